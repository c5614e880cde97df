"""Choosing records for shared-mode leases and isolation batches."""

import random
from collections import Counter

import pytest

from ringlog.broker.groups.state.lease_policy import (
    acquire,
    isolation_batch,
    sample,
    start_isolation_batch,
)
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.groups import NOT_SEEN, REJECT, RELEASED, Failure
from tests.unit.broker.groups.ledger_driver import UUID, LedgerDriver, failure, holds, nack


def test_fresh_records_are_leased_once_and_in_order() -> None:
    steps = LedgerDriver()
    steps.high_watermark = 12
    assert steps.acquire(5) == [(0, 5, 1, False)]
    assert steps.acquire(5, "n") == [(5, 10, 1, False)]
    assert steps.acquire(5) == [(10, 12, 1, False)]
    assert steps.acquire(5) == []


def test_finished_dead_lettered_and_backing_off_records_are_skipped() -> None:
    steps = LedgerDriver()
    steps.settle([1, 2, 8, 9], nack(3), failure(5, None, REJECT))
    assert steps.acquire(6) == [
        (0, 1, 1, False),
        (2, 3, 1, False),
        (4, 5, 1, False),
        (6, 8, 1, False),
        (9, 10, 1, False),
    ]


def test_due_retries_are_leased_first() -> None:
    steps = LedgerDriver()
    steps.acquire(9)
    steps.settle([], nack(3, 6), nack(7))
    assert steps.acquire(2, "n") == [(9, 11, 1, False)]
    assert steps.ledger.due.next_ms(steps.now_ms) == steps.now_ms + 500
    steps.now_ms += 500
    assert steps.acquire(2, "n") == [(3, 5, 2, False)]
    assert steps.acquire(9, "n") == [(5, 6, 2, False), (7, 8, 2, False), (11, 18, 1, False)]
    assert steps.ledger.due.next_ms(steps.now_ms) is None


def test_returned_records_are_leased_first_and_block_nothing() -> None:
    steps = LedgerDriver(Settings(retry_order="key"))
    steps.acquire(2)
    steps.settle([], failure(1, None, RELEASED))
    assert steps.acquire(1, "n") == [(1, 2, 1, False)]
    assert steps.acquire(1, "o") == [(2, 3, 1, False)]


def test_clean_leave_keeps_the_attempt_number() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(0, delay_ms=0))
    assert steps.acquire(1) == [(0, 1, 2, False)]
    steps.run(steps.ledger.release_leases("m"))
    assert steps.acquire(1, "n") == [(0, 1, 2, False)]


@pytest.mark.parametrize("retry_order", ["block", "key"])
def test_ordered_retries_block_fresh_records(retry_order: str) -> None:
    steps = LedgerDriver(Settings(retry_order=retry_order))
    steps.acquire(2)
    steps.settle([1, 2], nack(0))
    assert steps.acquire(9) == []
    steps.now_ms += 500
    assert steps.acquire(9) == [(0, 1, 2, False)]
    assert steps.acquire(9, "n") == []
    steps.settle([0, 1])
    assert steps.acquire(1, "n") == [(2, 3, 1, False)]


def test_full_ledger_leases_no_fresh_records() -> None:
    steps = LedgerDriver(max_unsettled=3)
    steps.acquire(1)
    steps.acquire(1, "n")
    steps.settle([1, 2])
    assert steps.acquire(1, "n") == [(2, 3, 1, False)]
    assert steps.acquire(1, "o") == []
    steps.settle([0, 1])
    assert steps.acquire(1, "o") == [(3, 4, 1, False)]


@pytest.mark.usefixtures("crashed_before")
def test_suspects_are_leased_in_isolation_to_idle_members() -> None:
    steps = LedgerDriver()
    steps.acquire(4, "lost")
    steps.acquire(2, "busy")
    steps.crash(None, "lost")
    assert steps.acquire(9, "busy") == [], "the member must become idle first"
    assert steps.acquire(9) == [(0, 1, 2, True)]
    assert isolation_batch(steps.ledger, "m") == [(0, 1)]
    assert isolation_batch(steps.ledger, "busy") == []
    assert steps.acquire(9, "n") == [(1, 2, 1, True)]
    steps.settle([0, 2])
    assert steps.acquire(9, "n") == [(2, 3, 1, True)]
    steps.settle([2, 3])
    assert steps.acquire(9, "m") == [(3, 4, 1, True)]
    assert steps.acquire(3, "busy") == [(6, 9, 1, False)], "no suspect is available"


@pytest.mark.usefixtures("crashed_before")
def test_suspects_in_backoff_block_nothing() -> None:
    steps = LedgerDriver()
    steps.acquire(1, "lost")
    steps.crash(None, "lost")
    assert steps.ledger.careful_until == 1
    assert steps.acquire(1) == [(0, 1, 2, True)]
    steps.settle([], nack(0, attempt=2))
    steps.ledger.harmless.clear()  # as after a coordinator failover
    assert steps.acquire(2) == [(1, 3, 1, False)]
    steps.now_ms += 60_000
    assert steps.acquire(2) == []
    assert steps.acquire(2, "n") == [(0, 1, 3, True)]


def test_nothing_is_leased_without_an_initial_offset() -> None:
    ledger = Ledger(UUID, 0)
    given = acquire(ledger, "m", 5, is_idle=True, high_watermark=9, settings=Settings(), now_ms=0)
    assert given == []
    assert start_isolation_batch(ledger, "m", 0, high_watermark=9) == []
    steps = LedgerDriver()
    steps.settle([], nack(3, delay_ms=0))
    assert steps.acquire(0) == [], "zero records were requested"


def test_owner_declares_its_isolated_record() -> None:
    steps = LedgerDriver()
    steps.isolate(5)
    assert isolation_batch(steps.ledger, "m") == [(5, 6)]
    assert steps.isolate(5) == []
    steps.isolate(6)
    assert steps.leases == [(6, 7, "m")]
    steps.isolate(6, "n")
    assert steps.leases == [(6, 7, "n")], "there is one owner"
    assert holds(steps.ledger, "n")
    assert not holds(steps.ledger, "m")
    steps.settle([6, 7])
    assert steps.leases == []


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.usefixtures("crashed_before")
def test_isolation_batch_has_consecutive_fresh_records_or_one_retry(*, is_shared: bool) -> None:
    steps = LedgerDriver()
    steps.max_isolated = 4
    steps.acquire(12, "lost")
    steps.settle([8, 9], nack(0, delay_ms=0))
    steps.crash(None, "lost")  # charges the first record of each lease
    steps.now_ms += 60_000
    for start, end in ((0, 1), (1, 2), (2, 6), (6, 8), (9, 10), (10, 12)):
        if is_shared:
            ((*batch, _, is_alone),) = steps.acquire(9)
            assert (tuple(batch), is_alone) == ((start, end), True)
        else:
            steps.isolate(start)
        further = [(10, 12)] if start == 6 and not is_shared else []
        assert isolation_batch(steps.ledger, "m") == [(start, end), *further]
        steps.settle([start, end])
        steps.run(steps.ledger.release_leases("m"))


@pytest.mark.usefixtures("crashed_before")
def test_shared_isolation_batch_continues_past_finished_records() -> None:
    steps = LedgerDriver()
    steps.max_isolated = 3
    steps.acquire(18, "lost")
    steps.settle([at for odd in range(1, 18, 2) for at in (odd, odd + 1)])
    steps.crash(None, "lost")
    for batch in ([0], [2], [4], [6], [8, 10, 12], [14, 16]):
        leased = [(start, end, is_alone) for start, end, _, is_alone in steps.acquire(9)]
        assert leased == [(at, at + 1, True) for at in batch]
        steps.settle([batch[0], batch[-1] + 1])


def test_undeliverable_record_cannot_be_isolated() -> None:
    steps = LedgerDriver()
    steps.settle([0, 2, 4, 5], failure(7, None, REJECT))
    for offset in (-1, 1, 4, 7, 1_000, 2**63):
        assert steps.isolate(offset) == []
    assert steps.leases == []


def test_search_hint_does_not_affect_leases() -> None:
    """A ledger rebuilt from a snapshot leases the same records as the original."""
    steps = LedgerDriver()
    steps.acquire(20, "lost")
    steps.settle([3, 5])
    steps.run(steps.ledger.release_leases("lost"))
    moved = LedgerDriver()
    moved.ledger = Ledger(UUID, 0)
    moved.run(steps.ledger.snapshot())
    assert steps.acquire(30) == moved.acquire(30) == [(0, 3, 1, False), (5, 32, 1, False)]


@pytest.mark.parametrize("most", [1, 3, 21])
@pytest.mark.parametrize("crashed", [0, 10, 20, 30])
@pytest.mark.parametrize("settings", [Settings(dead_letter_topic=""), Settings(max_attempts=1_000)])
@pytest.mark.usefixtures("crashed_before")
def test_records_that_keep_failing_do_not_starve_others(
    most: int, crashed: int, settings: Settings
) -> None:
    """The first 20 always fail and are due at once. A tenth of the rest fail three times."""
    steps = LedgerDriver(settings)
    if crashed:
        steps.acquire(crashed, "lost")
        steps.crash(None, "lost")
    given: Counter[int] = Counter()
    while given.total() < 1_200:
        leased = steps.acquire(most)
        assert leased
        for start, end, attempt, is_alone in leased:
            assert is_alone == (start < crashed and not given[start])
            for at in range(start, end):
                given[at] += 1
                if at < 20 or (at % 10 == 0 and attempt < 4):
                    steps.settle([], nack(at, attempt=attempt, delay_ms=0))
                else:
                    steps.settle([at, at + 1])
    assert steps.ledger.is_settled(20, 200)
    assert min(given[at] for at in range(20)) >= 6


def test_retry_is_not_delayed_when_no_fresh_record_can_be_leased() -> None:
    steps = LedgerDriver(Settings(retry_order="block", dead_letter_topic=""))
    for attempt in range(1, 7):
        assert steps.acquire(1) == [(0, 1, attempt, False)]
        steps.settle([], nack(0, attempt=attempt, delay_ms=0))


def failing_all(settings: Settings, deliveries: int) -> list[int]:
    """Return the offsets in delivery order when every record fails and is due at once."""
    steps, given = LedgerDriver(settings), []
    for _ in range(deliveries):
        ((at, _, attempt, _),) = steps.acquire(1)
        steps.settle([], nack(at, attempt=attempt, delay_ms=0))
        given.append(at)
    return given


def test_early_retries_do_not_wait_for_fresh_records() -> None:
    assert failing_all(Settings(), 12) == [0] * 4 + [1] * 4 + [2] * 4


def test_sweep_ends_even_if_later_records_keep_failing() -> None:
    given = failing_all(Settings(dead_letter_topic="", max_attempts=1), 1_200)
    assert 0 in given[200:]


def failed_often(count: int) -> LedgerDriver:
    """Return a ledger whose records failed four times and were then in flight at two crashes."""
    steps = LedgerDriver(Settings(max_attempts=20))
    steps.settle([], nack(0, count, attempt=4, delay_ms=0))
    assert steps.acquire(count, "lost") == [(0, count, 5, False)]
    for _ in range(2):
        steps.ledger.fresh_owed = 0
        if not steps.leases:
            steps.acquire(count, "lost")
        steps.crash(None, "lost")
    steps.ledger.fresh_owed = 0
    return steps


def test_isolating_a_long_failing_record_owes_fresh_records_a_whole_lease() -> None:
    steps = failed_often(2)
    assert steps.acquire(9) == [(0, 1, 6, True)]
    steps.settle([], nack(0, attempt=6))
    assert steps.acquire(20) == [(2, 12, 1, False)]


def test_long_failing_record_is_isolated_once_per_crash() -> None:
    steps = failed_often(1)
    steps.high_watermark = 1
    for attempt in (7, 9):
        assert steps.acquire(9) == [(0, 1, attempt, True)]
        steps.settle([], nack(0, attempt=attempt, delay_ms=0))
        assert steps.acquire(9) == [(0, 1, attempt + 1, False)]
        steps.settle([], nack(0, attempt=attempt + 1, delay_ms=0))
        assert steps.acquire(9, "lost") == [(0, 1, attempt + 2, False)]
        steps.crash(None, "lost")


def test_record_stays_isolated_if_it_is_returned_or_crashes_its_member() -> None:
    steps = failed_often(1)
    steps.high_watermark = 1
    assert steps.acquire(9) == [(0, 1, 7, True)]
    steps.settle([], Failure(0, 1, RELEASED, -1, NOT_SEEN, 7))
    assert steps.acquire(9) == [(0, 1, 7, True)]
    steps.crash(None)
    assert steps.acquire(9) == [(0, 1, 8, True)]


def test_record_that_has_had_to_wait_in_isolation_is_harmless() -> None:
    steps = failed_often(1)
    steps.high_watermark = 1
    assert steps.acquire(9) == [(0, 1, 7, True)]
    steps.settle([], failure(0, None, RELEASED, attempt=7, delay_ms=0))
    assert steps.acquire(9) == [(0, 1, 7, False)]


def sampled(steps, count, seed=0, most_alone=0):
    found = sample(
        steps.ledger,
        "m",
        count,
        most_alone=most_alone,
        high_watermark=steps.high_watermark,
        now_ms=steps.now_ms,
        rng=random.Random(seed),
    )
    return [(at, one.is_alone) for one in found for at in range(one.start, one.end)]


@pytest.mark.parametrize("seed", range(20))
def test_a_sample_has_the_newest_records_and_none_that_is_leased_or_waits(seed) -> None:
    steps = LedgerDriver()
    steps.high_watermark = 30
    steps.acquire(20)
    steps.settle([0, 4], failure(4, 10, RELEASED), Failure(10, 15, RELEASED, -1, NOT_SEEN, 1))
    free = [*range(10, 15), *range(20, 30)]
    offsets = [at for at, _ in sampled(steps, 8, seed)]
    start = free.index(offsets[0])
    assert offsets == [*free[start : start + 4], 26, 27, 28, 29]
    assert len(set(offsets)) == 8
    assert sampled(steps, 99, seed) == [(at, False) for at in free]


def test_a_sample_of_suspects_is_an_isolation_batch() -> None:
    steps = LedgerDriver()
    steps.acquire(50)
    steps.crash(None)
    steps.acquire(50)
    steps.crash(None)
    assert steps.ledger.careful_until == 50
    assert sampled(steps, 8) == []
    batch = sampled(steps, 8, most_alone=4)
    assert batch[2:] == [(48, True), (49, True)]
    assert all(is_alone and steps.ledger.attempt_of(at) == 1 for at, is_alone in batch)


def test_harmless_records_are_not_leased_with_suspects_and_do_not_delay_them() -> None:
    steps = failed_often(3)
    steps.high_watermark = 3
    steps.ledger.harmless.add(0, 2)
    assert steps.acquire(9) == [(0, 1, 6, False), (1, 2, 5, False)]
    steps.settle([], nack(0, attempt=6, delay_ms=0), nack(1, attempt=5, delay_ms=0))
    assert steps.acquire(9) == [(2, 3, 5, True)]


@pytest.mark.usefixtures("crashed_before")
def test_declared_isolation_batch_skips_processed_records() -> None:
    steps = LedgerDriver()
    steps.settle([2, 3, 4, 6, 7, 8, 10, 11], nack(0, delay_ms=0), nack(9))
    steps.crash(12)
    steps.max_isolated = 9
    steps.isolate(1)
    assert isolation_batch(steps.ledger, "m") == [(1, 2), (3, 4), (6, 7), (8, 9), (11, 12)]
    steps.isolate(1, "n")
    assert isolation_batch(steps.ledger, "n") == [(1, 2)], (
        "the previous owner's batch cannot be skipped"
    )
