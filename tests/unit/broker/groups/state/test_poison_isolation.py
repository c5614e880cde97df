"""Which records are charged an attempt when a member crashes."""

import pytest

from ringlog.broker.groups.state.acks import IMMEDIATELY_MS
from ringlog.broker.groups.state.commands import Leased, LetGo, ParkingStarted, Retried
from ringlog.broker.groups.state.lease_policy import abandon_isolation, start_isolation_batch
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.poison_isolation import CRASH_REASON, HeldPartition, handle_crash
from ringlog.broker.groups.state.settings import Settings
from tests.unit.broker.groups.ledger_driver import UUID, LedgerDriver, nack


@pytest.mark.usefixtures("crashed_before")
def test_first_unfinished_record_is_charged_and_the_rest_become_suspects() -> None:
    steps = LedgerDriver()
    steps.settle([0, 3, 5, 6])
    steps.crash(9)
    assert steps.retries == [(3, 4, 2, IMMEDIATELY_MS)]
    assert steps.ledger.careful_until == 9
    waiting = steps.ledger.retries.get(3)
    assert waiting is not None
    assert waiting.reason == CRASH_REASON


@pytest.mark.parametrize(("acked", "careful_until"), [(0, 900), (499, 900), (500, 0)])
def test_isolation_starts_at_a_second_crash_without_progress(acked, careful_until) -> None:
    steps = LedgerDriver()
    steps.crash(900)
    assert (steps.retries, steps.ledger.careful_until) == ([(0, 1, 2, IMMEDIATELY_MS)], 0)
    snapshot, steps.ledger = steps.ledger.snapshot(), Ledger(UUID, 0)
    steps.run(snapshot)
    steps.settle([0, acked] if acked else [])
    steps.crash(900)
    assert steps.ledger.careful_until == careful_until


def test_crash_after_the_records_of_the_last_one_are_finished_starts_no_isolation() -> None:
    steps = LedgerDriver()
    steps.crash(3)
    steps.settle([0, 3])
    steps.crash(6)
    assert steps.ledger.careful_until == 0


def test_members_that_crash_together_on_different_leases_start_no_isolation() -> None:
    steps = LedgerDriver()
    for member_id in "mnm":
        steps.acquire(3, member_id)
    for member_id in "mn":
        steps.crash(None, member_id)
    assert not any(is_alone for *_, is_alone in steps.acquire(9))
    steps.crash(None)
    assert steps.ledger.careful_until == 9


def test_records_that_waited_behind_a_busy_key_keep_their_attempts() -> None:
    steps = LedgerDriver()
    steps.acquire(900)
    steps.settle([at for other_key in range(9, 900, 10) for at in (other_key, other_key + 1)])
    steps.crash(None)
    assert [start for start, _, attempt, _ in steps.retries if attempt > 1] == [0, 10, 20, 30]
    steps.acquire(810)
    steps.crash(None)
    assert steps.ledger.careful_until == 899  # any of them can still be found as a poison record


def test_retry_in_backoff_is_not_charged() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(0, 2))
    steps.crash(4)
    assert [retry[:3] for retry in steps.retries] == [(0, 2, 2), (2, 3, 2)]


def test_due_retry_is_charged() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(0, delay_ms=0))
    steps.crash(4)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 3)]


def test_crash_with_nothing_in_flight_changes_nothing() -> None:
    steps = LedgerDriver()
    steps.settle([0, 4], nack(4))
    assert steps.crash(5) == []
    assert steps.crash(0) == []


@pytest.mark.usefixtures("crashed_before")
def test_crash_with_several_records_in_flight_dead_letters_none() -> None:
    steps = LedgerDriver(Settings(max_attempts=1))
    steps.crash(4)
    steps.crash(6)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 1), (4, 5, 1)]
    assert len(steps.ledger.parking) == 0


def test_crash_on_an_isolated_record_dead_letters_it() -> None:
    steps = LedgerDriver(Settings(max_attempts=1))
    steps.isolate(2)
    parking, let_go = steps.crash(4)
    assert parking == ParkingStarted(UUID, 0, [2, 3], 1, CRASH_REASON, "m", steps.now_ms)
    assert let_go == LetGo(UUID, 0, "m", 3)


@pytest.mark.usefixtures("crashed_before")
def test_suspect_outside_the_isolation_batch_is_not_charged() -> None:
    steps = LedgerDriver()
    steps.crash(4)
    steps.now_ms += 60_000
    assert steps.crash(4) == []
    steps.crash(6)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 2), (4, 5, 2)]
    assert steps.ledger.careful_until == 6


@pytest.mark.usefixtures("crashed_before")
def test_poison_record_is_dead_lettered_without_its_neighbours() -> None:
    steps = LedgerDriver()
    steps.crash(9)  # caused by record 4, which the coordinator cannot know yet
    for attempt in range(1, 5):
        steps.isolate(4)
        assert steps.ledger.attempt_of(4) == attempt
        steps.crash(9)
        steps.now_ms += 60_000
    assert steps.ledger.parking.flat() == [4, 5]
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 2)]
    assert steps.leases == []


@pytest.mark.usefixtures("crashed_before")
def test_crash_in_a_batch_charges_its_unfinished_records_and_dead_letters_none() -> None:
    steps = LedgerDriver(Settings(max_attempts=2))
    steps.crash(9)
    steps.max_isolated = 5
    steps.isolate(1)
    steps.settle([2, 3])
    steps.crash(9)
    assert [retry[:3] for retry in steps.retries] == [(0, 2, 2), (3, 6, 2)]
    assert len(steps.ledger.parking) == 0
    assert steps.ledger.careful_until == 9
    steps.isolate(3)
    steps.crash(9)
    assert steps.ledger.parking.flat() == [3, 4], "now it was isolated"


def test_last_unfinished_record_of_a_batch_counts_as_isolated() -> None:
    steps = LedgerDriver(Settings(max_attempts=1))
    steps.max_isolated = 3
    steps.isolate(0)
    steps.settle([0, 2])
    steps.crash(9)
    assert steps.ledger.parking.flat() == [2, 3]


def test_last_record_left_by_retention_does_not_count_as_isolated() -> None:
    steps = LedgerDriver(Settings(max_attempts=1))
    steps.max_isolated = 3
    steps.isolate(0)
    steps.run(steps.ledger.skip_expired(2))
    steps.crash(9)
    assert steps.ledger.parking.flat() == []
    steps.isolate(2)
    steps.crash(9)
    assert steps.ledger.parking.flat() == [2, 3], "now it was isolated"


def test_isolated_record_stays_a_suspect_after_a_crash() -> None:
    steps = LedgerDriver()
    steps.isolate(7)
    steps.crash(20)
    assert steps.ledger.careful_until == 8


@pytest.mark.parametrize("is_first", [True, False])
def test_crash_on_an_isolated_record_does_not_charge_other_partitions(is_first: bool) -> None:
    alone, other = Ledger(UUID, 0), Ledger(UUID, 1)
    for ledger in (alone, other):
        ledger.apply(ledger.begin(0, 1)[0])
    for command in start_isolation_batch(alone, "m", 3, high_watermark=9):
        alone.apply(command)
    other.apply(Leased(UUID, 1, 1, 2, "m", 1, is_alone=False))
    held = [HeldPartition(alone, 5), HeldPartition(other, 5)]
    commands = handle_crash(held if is_first else held[::-1], "m", LedgerDriver().ack_context)
    assert [each for each in commands if each.partition == 1] == [LetGo(UUID, 1, "m", 0)]
    assert [type(each) for each in commands if each.partition == 0] == [Retried, LetGo]


@pytest.mark.usefixtures("crashed_before")
def test_one_record_in_each_of_two_partitions_is_not_isolated() -> None:
    ledgers = [Ledger(UUID, 0), Ledger(UUID, 1)]
    ack_context = LedgerDriver(Settings(max_attempts=1)).ack_context
    for ledger in ledgers:
        ledger.apply(ledger.begin(0, 1)[0])
    commands = handle_crash([HeldPartition(ledger, 1) for ledger in ledgers], "m", ack_context)
    assert not [each for each in commands if isinstance(each, ParkingStarted)]
    assert [each.careful_until for each in commands if isinstance(each, LetGo)] == [1, 1]


@pytest.mark.usefixtures("crashed_before")
def test_each_lease_of_a_crashed_member_is_charged_once() -> None:
    steps = LedgerDriver()
    steps.acquire(3)
    steps.acquire(2, "n")
    steps.acquire(3)
    steps.crash(None)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 2), (5, 6, 2)]
    assert steps.leases == [(3, 5, "n")]
    assert steps.ledger.careful_until == 8
    assert steps.crash(None) == []


@pytest.mark.usefixtures("crashed_before")
def test_isolated_lease_identifies_the_poison_record() -> None:
    steps = LedgerDriver(Settings(max_attempts=1))
    steps.acquire(1)
    steps.crash(None)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 1)], "other records may be leased too"
    steps.now_ms += 60_000
    assert steps.acquire(5) == [(0, 1, 1, True)]
    steps.crash(None)
    assert steps.ledger.parking.flat() == [0, 1]


def test_without_dead_letters_a_poison_record_is_retried_forever() -> None:
    steps = LedgerDriver(Settings(dead_letter_topic=""))
    for attempt in range(1, 12):
        steps.isolate(0)
        assert steps.ledger.attempt_of(0) == attempt
        steps.crash(1)
    assert steps.retries == [(0, 1, 12, steps.now_ms + 27_000)]  # 90 % of the maximum backoff


@pytest.mark.usefixtures("crashed_before")
def test_after_abandoned_isolation_a_record_is_not_charged_again() -> None:
    steps = LedgerDriver(Settings(max_attempts=9))
    for attempt in (2, 2):
        steps.crash(9)
        assert steps.ledger.attempt_of(0) == attempt
        assert steps.ledger.careful_until == 9
        steps.run(abandon_isolation(steps.ledger, "m", is_shared=False))
    steps.settle([], nack(0, attempt=2, delay_ms=0))
    steps.crash(9)
    assert steps.ledger.attempt_of(0) == 3
