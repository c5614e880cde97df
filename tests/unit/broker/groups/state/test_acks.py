"""Effects of acks, nacks and rejects: attempts, backoff, dead letters and the range limit."""

import random

import pytest

from ringlog.broker.groups.state.acks import (
    AckContext,
    acknowledged_end,
    backoff_ms,
    first_unleased,
    settle,
)
from ringlog.broker.groups.state.commands import Leased, ParkingStarted, Retried, Settled
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.errors import InvalidRequest
from ringlog.client.group.failure_reasons import MAX_REASON_CHARACTERS
from ringlog.client.protocol.groups import ACK_TIMEOUT, NACK, REJECT, RELEASED, Failure
from tests.unit.broker.groups.ledger_driver import UUID, LedgerDriver, NoJitter, failure, nack

OFF = Settings(dead_letter_topic="")


@pytest.mark.parametrize("kind", [NACK, ACK_TIMEOUT])
def test_fourth_failure_dead_letters_the_record(kind: int) -> None:
    steps = LedgerDriver()
    waits = []
    for attempt in (1, 2, 3):
        steps.settle([], failure(5, None, kind, attempt=attempt))
        ((_, _, following, not_before_ms),) = steps.retries
        waits.append(not_before_ms - steps.now_ms)
        assert following == attempt + 1
    assert waits == [500, 1_000, 2_000]
    (command,) = steps.settle([], failure(5, None, kind, attempt=4)).commands
    assert command == ParkingStarted(UUID, 0, [5, 6], 4, "why", "m", steps.now_ms)
    assert steps.retries == []


def test_rejected_record_is_dead_lettered_immediately() -> None:
    steps = LedgerDriver()
    (command,) = steps.settle([], failure(5, 7, REJECT)).commands
    assert command == ParkingStarted(UUID, 0, [5, 7], 1, "why", "m", steps.now_ms)


def test_without_dead_letters_nacks_retry_forever_and_rejects_are_dropped() -> None:
    steps = LedgerDriver(OFF)
    for attempt in range(1, 30):
        steps.settle([], nack(5, attempt=attempt))
    assert steps.retries == [(5, 6, 30, steps.now_ms + 27_000)]  # 90 % of the maximum backoff
    steps.settle([], failure(7, 9, REJECT))
    assert (steps.ledger.settled.flat(), steps.ledger.rejected) == ([7, 9], 2)
    steps.settle([], failure(7, 9, REJECT))
    assert steps.ledger.rejected == 2


def test_returned_record_keeps_its_attempt_number() -> None:
    steps = LedgerDriver()
    for _ in range(6):
        steps.settle([], failure(5, 9, RELEASED))
        assert steps.retries == [(5, 9, 1, steps.now_ms)]
    steps.settle([], nack(5))
    steps.settle([], failure(5, None, RELEASED, attempt=2))
    assert steps.retries == [(5, 6, 2, steps.now_ms), (6, 9, 1, steps.now_ms)]


def test_explicit_delay_overrides_backoff() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(5, delay_ms=0), nack(6, delay_ms=90_000))
    assert [retry[3] - steps.now_ms for retry in steps.retries] == [0, 90_000]


def test_backoff_is_capped_and_has_20_percent_jitter() -> None:
    rng = random.Random(3)
    ack_context = AckContext(Settings(), 0, rng)
    for attempt, middle in ((1, 500), (3, 2_000), (7, 30_000), (2**31, 30_000)):
        waits = [backoff_ms(attempt, ack_context) for _ in range(400)]
        assert middle * 0.8 <= min(waits) < middle * 0.85
        most = min(middle * 1.2, 30_000)
        assert most * 0.96 < max(waits) <= most
        assert waits.count(max(waits)) < 20, "delays must not cluster at the maximum"
    near = AckContext(Settings(retry_backoff_ms=29_000), 0, rng)
    assert max(backoff_ms(1, near) for _ in range(400)) <= 30_000


def test_jitter_is_drawn_once_per_failed_range() -> None:
    class Once(random.Random):
        drawn = 0

        def uniform(self, a: float, b: float) -> float:
            self.drawn += 1
            return 1

    steps = LedgerDriver()
    steps.settle([12, 13])
    rng = Once()
    failed = [nack(10, 20), nack(30)]
    settle(
        steps.ledger,
        [],
        failed,
        member_id="m",
        high_watermark=100,
        ack_context=AckContext(Settings(), 0, rng),
    )
    assert rng.drawn == 2


def test_duplicate_acknowledgement_counts_once() -> None:
    steps = LedgerDriver()
    failed = [nack(0, 5, delay_ms=0), failure(7, None, REJECT)]
    assert len(steps.settle([9, 12], *failed).commands) == 3
    steps.now_ms += 60_000
    assert steps.settle([9, 12], *failed).commands == []


def test_late_ack_is_applied_and_late_failure_is_ignored() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(5, None, ACK_TIMEOUT))
    assert steps.settle([], nack(5, attempt=1)).commands == []
    steps.settle([5, 6])
    assert (steps.retries, steps.ledger.settled.flat()) == ([], [5, 6])


def test_failure_applies_only_to_records_whose_latest_attempt_it_names() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(4, 6, delay_ms=0))
    steps.settle([], nack(2, 9, delay_ms=10))
    now = steps.now_ms
    assert steps.retries == [(2, 4, 2, now + 10), (4, 6, 2, now), (6, 9, 2, now + 10)]
    (command,) = steps.settle([], nack(2, 9, attempt=2, delay_ms=20)).commands
    assert command == Retried(UUID, 0, [2, 9], 3, now + 20, "why")
    assert steps.retries == [(2, 9, 3, now + 20)]


def test_ack_overrides_failure_in_the_same_request() -> None:
    steps = LedgerDriver()
    steps.settle([5, 7], nack(4, 9, delay_ms=0))
    assert [retry[:2] for retry in steps.retries] == [(4, 5), (7, 9)]
    assert steps.ledger.settled.flat() == [5, 7]


def test_acknowledgements_beyond_the_high_watermark_are_ignored() -> None:
    steps = LedgerDriver()
    steps.high_watermark = 10
    (settled, _) = steps.settle([8, 2**62], nack(4, 6), nack(10, 2**62)).commands
    assert settled == Settled(UUID, 0, [8, 10])
    assert steps.retries[0][:2] == (4, 6)
    assert acknowledged_end([8, 2**62], [nack(10, 11)]) == 2**62
    assert acknowledged_end([], [nack(4, 6), nack(10, 2**63)]) == 2**63
    assert acknowledged_end([], []) == 0


def test_ack_is_not_split_by_finished_ranges() -> None:
    steps = LedgerDriver()
    steps.settle([2, 3, 5, 6])
    (command,) = steps.settle([1, 9]).commands
    assert command == Settled(UUID, 0, [1, 9])


def test_ack_skips_a_record_that_is_being_dead_lettered() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(4, None, REJECT))
    (command,) = steps.settle([2, 9]).commands
    assert command == Settled(UUID, 0, [2, 4, 5, 9])
    assert steps.settle([2, 9]).commands == []


def test_long_failure_reason_is_truncated() -> None:
    steps = LedgerDriver()
    steps.settle([], Failure(0, 1, NACK, -1, "x" * 1_000, 1))
    waiting = steps.ledger.retries.get(0)
    assert waiting is not None
    assert waiting.reason == "x" * MAX_REASON_CHARACTERS


@pytest.mark.parametrize(
    ("acked", "failed"),
    [
        ([5], []),
        ([5, 5], []),
        ([5, 7, 6, 8], []),
        ([5, 7, 7, 8], []),
        ([], [nack(5, 5)]),
        ([], [nack(5, 8), nack(7, 9)]),
        ([], [nack(5, attempt=0)]),
        ([], [nack(5, attempt=2**31)]),
        ([], [nack(5, delay_ms=-2)]),
        ([], [nack(5, delay_ms=2**31)]),
    ],
)
def test_malformed_acknowledgements_are_rejected(acked: list[int], failed: list[Failure]) -> None:
    steps = LedgerDriver()
    image = steps.ledger.snapshot()
    with pytest.raises(InvalidRequest):
        steps.settle(acked, *failed)
    assert steps.ledger.snapshot() == image


def test_failures_may_be_unsorted() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(7, delay_ms=0), nack(5, delay_ms=0))
    assert [retry[:2] for retry in steps.retries] == [(5, 6), (7, 8)]


def test_ack_without_an_initial_offset_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="has no committed offset"):
        settle(
            Ledger(UUID, 0),
            [0, 1],
            [],
            member_id="m",
            high_watermark=9,
            ack_context=AckContext(Settings(), 0, NoJitter()),
        )


# -- Range limit ---------------------------------------------------------------------------


def full() -> LedgerDriver:
    """Return a ledger at twice its limit of 4 ranges, with records 2, 4, ... 16 finished."""
    steps = LedgerDriver(max_unsettled=4)
    assert not steps.settle([bound for at in range(2, 18, 2) for bound in (at, at + 1)]).is_refused
    assert steps.ledger.unsettled_ranges == 8
    return steps


def test_full_ledger_rejects_a_new_range() -> None:
    for failed in ([], [nack(20)], [failure(20, None, REJECT)]):
        steps = full()
        outcome = steps.settle([] if failed else [30, 31], *failed)
        assert (outcome.commands, outcome.is_refused) == ([], True)


def test_full_ledger_accepts_acks_that_merge_ranges_or_advance_the_offset() -> None:
    steps = full()
    outcome = steps.settle([0, 1, 3, 4, 20, 21])
    assert outcome.commands == [Settled(UUID, 0, [0, 1, 3, 4])]
    assert outcome.is_refused
    assert not steps.settle([1, 2]).is_refused
    assert steps.ledger.committed == 5


def test_full_ledger_accepts_a_failure_of_the_oldest_record() -> None:
    steps = full()
    outcome = steps.settle([0, 1], nack(1), nack(20))
    assert outcome.is_refused
    assert [retry[:2] for retry in steps.retries] == [(1, 2)]
    assert steps.ledger.committed == 1


def test_rejected_acks_eventually_succeed_when_retried() -> None:
    steps = LedgerDriver(max_unsettled=3)
    rng = random.Random(1)
    offsets = rng.sample(range(200), 200)
    rounds = 0
    while offsets:
        rounds += 1
        assert rounds < 250
        chosen = sorted(offsets[:20])
        outcome = steps.settle([], *(nack(at, delay_ms=0) for at in chosen[:1]))
        outcome = steps.settle(_flat(chosen))
        assert steps.ledger.unsettled_ranges <= 7
        if outcome.is_refused:
            rng.shuffle(offsets)
            offsets.sort(key=lambda at: rng.random() + at / 200)
        offsets = [at for at in offsets if not steps.ledger.is_settled(at, at + 1)]
    assert steps.ledger.committed == 200


def _flat(offsets: list[int]) -> list[int]:
    flat: list[int] = []
    for at in offsets:
        if flat and flat[-1] == at:
            flat[-1] = at + 1
        else:
            flat += (at, at + 1)
    return flat


# -- Lease checks in shared mode -----------------------------------------------------------


def test_acknowledgement_needs_a_lease_on_every_changed_record() -> None:
    steps = LedgerDriver()
    steps.acquire(5, "m")
    steps.acquire(5, "n")
    assert first_unleased(steps.ledger, "m", [0, 5], []) is None
    assert first_unleased(steps.ledger, "m", [3, 7], []) == (5, 7)
    assert first_unleased(steps.ledger, "n", [3, 7], []) == (3, 7)
    assert first_unleased(steps.ledger, "m", [], [nack(4, 6)]) == (5, 6)
    assert first_unleased(steps.ledger, "m", [20, 21], []) == (20, 21)
    steps.run(steps.ledger.release_leases("n"))
    steps.ledger.apply(Leased(UUID, 0, 8, 9, "m", 1, is_alone=False))
    assert first_unleased(steps.ledger, "m", [0, 9], []) == (5, 9)


def test_range_without_an_end_is_rejected_before_the_lease_check() -> None:
    with pytest.raises(InvalidRequest):
        first_unleased(LedgerDriver().ledger, "m", [3], [])


def test_repeated_acknowledgement_needs_no_lease() -> None:
    steps = LedgerDriver()
    steps.acquire(9)
    acked, failed = [0, 2], [nack(4), failure(6, None, REJECT)]
    steps.settle(acked, *failed)
    assert first_unleased(steps.ledger, "m", acked, failed) is None
    assert first_unleased(steps.ledger, "m", [4, 5], []) == (4, 5)


def test_acknowledgement_may_span_adjacent_leases() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(1, delay_ms=0))
    steps.acquire(4)
    assert len(steps.leases) == 3
    assert first_unleased(steps.ledger, "m", [0, 4], []) is None
