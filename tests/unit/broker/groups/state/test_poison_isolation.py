"""Who is blamed when a member is lost."""

import pytest

from ringlog.broker.groups.state.acks import AT_ONCE_MS
from ringlog.broker.groups.state.commands import Leased, LetGo, ParkingStarted, Retried
from ringlog.broker.groups.state.lease_policy import end_care, hold_alone
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.poison_isolation import REASON, Held, lose
from ringlog.broker.groups.state.settings import Settings
from tests.unit.broker.groups.ledger_steps import UUID, Steps, nack


def test_the_first_unsettled_record_counts_an_attempt_and_the_rest_is_careful() -> None:
    steps = Steps()
    steps.settle([0, 3, 5, 6])
    steps.lose(9)
    assert steps.retries == [(3, 4, 2, AT_ONCE_MS)]
    assert steps.ledger.careful_until == 9
    waiting = steps.ledger.retries.get(3)
    assert waiting is not None
    assert waiting.reason == REASON


def test_a_record_that_waits_was_in_nobodys_hands() -> None:
    steps = Steps()
    steps.settle([], nack(0, 2))
    steps.lose(4)
    assert [retry[:3] for retry in steps.retries] == [(0, 2, 2), (2, 3, 2)]


def test_a_retry_that_is_due_is_blamed() -> None:
    steps = Steps()
    steps.settle([], nack(0, delay_ms=0))
    steps.lose(4)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 3)]


def test_who_had_nothing_in_hand_leaves_no_trace() -> None:
    steps = Steps()
    steps.settle([0, 4], nack(4))
    assert steps.lose(5) == []
    assert steps.lose(0) == []


def test_one_among_many_is_never_parked_for_a_loss() -> None:
    steps = Steps(Settings(max_attempts=1))
    steps.lose(4)
    steps.lose(6)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 1), (4, 5, 1)]
    assert len(steps.ledger.parking) == 0


def test_a_record_that_was_held_alone_is_parked() -> None:
    steps = Steps(Settings(max_attempts=1))
    steps.hold(2)
    parking, let_go = steps.lose(4)
    assert parking == ParkingStarted(UUID, 0, [2, 3], 1, REASON, "m", steps.now_ms)
    assert let_go == LetGo(UUID, 0, "m", 3)


def test_what_is_careful_and_not_held_was_in_nobodys_hands() -> None:
    steps = Steps()
    steps.lose(4)
    steps.now_ms += 60_000
    assert steps.lose(4) == []
    steps.lose(6)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 2), (4, 5, 2)]
    assert steps.ledger.careful_until == 6


def test_a_record_alone_is_parked_after_its_last_attempt_and_its_neighbours_are_not() -> None:
    steps = Steps()
    steps.lose(9)  # of the record 4, but who knows
    for attempt in range(1, 5):
        steps.hold(4)
        assert steps.ledger.attempt_of(4) == attempt
        steps.lose(9)
        steps.now_ms += 60_000
    assert steps.ledger.parking.flat() == [4, 5]
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 2)]
    assert steps.leases == []


def test_of_a_lot_all_that_is_left_counts_an_attempt_and_nothing_is_parked() -> None:
    steps = Steps(Settings(max_attempts=2))
    steps.lose(9)
    steps.most_alone = 5
    steps.hold(1)
    steps.settle([2, 3])
    steps.lose(9)
    assert [retry[:3] for retry in steps.retries] == [(0, 2, 2), (3, 6, 2)]
    assert len(steps.ledger.parking) == 0
    assert steps.ledger.careful_until == 9
    steps.hold(3)
    steps.lose(9)
    assert steps.ledger.parking.flat() == [3, 4], "this time it was alone"


def test_the_last_of_a_lot_that_is_left_was_alone() -> None:
    steps = Steps(Settings(max_attempts=1))
    steps.most_alone = 3
    steps.hold(0)
    steps.settle([0, 2])
    steps.lose(9)
    assert steps.ledger.parking.flat() == [2, 3]


def test_the_one_that_retention_has_left_of_a_lot_was_not_alone() -> None:
    steps = Steps(Settings(max_attempts=1))
    steps.most_alone = 3
    steps.hold(0)
    steps.run(steps.ledger.gone(2))
    steps.lose(9)
    assert steps.ledger.parking.flat() == []
    steps.hold(2)
    steps.lose(9)
    assert steps.ledger.parking.flat() == [2, 3], "this time it was"


def test_a_record_alone_stays_careful() -> None:
    steps = Steps()
    steps.hold(7)
    steps.lose(20)
    assert steps.ledger.careful_until == 8


@pytest.mark.parametrize("is_first", [True, False])
def test_a_record_alone_acquits_the_other_partitions(is_first: bool) -> None:
    alone, other = Ledger(UUID, 0), Ledger(UUID, 1)
    for ledger in (alone, other):
        ledger.apply(ledger.begin(0, 1)[0])
    for command in hold_alone(alone, "m", 3, high_watermark=9):
        alone.apply(command)
    other.apply(Leased(UUID, 1, 1, 2, "m", 1, is_alone=False))
    held = [Held(alone, 5), Held(other, 5)]
    commands = lose(held if is_first else held[::-1], "m", Steps().judge)
    assert [each for each in commands if each.partition == 1] == [LetGo(UUID, 1, "m", 0)]
    assert [type(each) for each in commands if each.partition == 0] == [Retried, LetGo]


def test_one_record_of_each_of_two_partitions_proves_nothing() -> None:
    ledgers = [Ledger(UUID, 0), Ledger(UUID, 1)]
    judge = Steps(Settings(max_attempts=1)).judge
    for ledger in ledgers:
        ledger.apply(ledger.begin(0, 1)[0])
    commands = lose([Held(ledger, 1) for ledger in ledgers], "m", judge)
    assert not [each for each in commands if isinstance(each, ParkingStarted)]
    assert [each.careful_until for each in commands if isinstance(each, LetGo)] == [1, 1]


def test_every_lease_of_a_lost_member_counts_an_attempt_once() -> None:
    steps = Steps()
    steps.acquire(3)
    steps.acquire(2, "n")
    steps.acquire(3)
    steps.lose(None)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 2), (5, 6, 2)]
    assert steps.leases == [(3, 5, "n")]
    assert steps.ledger.careful_until == 8
    assert steps.lose(None) == []


def test_a_lease_that_is_alone_is_proof() -> None:
    steps = Steps(Settings(max_attempts=1))
    steps.acquire(1)
    steps.lose(None)
    assert [retry[:3] for retry in steps.retries] == [(0, 1, 1)], "other records may be leased too"
    steps.now_ms += 60_000
    assert steps.acquire(5) == [(0, 1, 1, True)]
    steps.lose(None)
    assert steps.ledger.parking.flat() == [0, 1]


def test_without_dead_letters_a_killer_comes_again_for_ever() -> None:
    steps = Steps(Settings(dead_letter_topic=""))
    for attempt in range(1, 12):
        steps.hold(0)
        assert steps.ledger.attempt_of(0) == attempt
        steps.lose(1)
    assert steps.retries == [(0, 1, 12, steps.now_ms + 27_000)]  # amid 80 and 100 % of the cap


def test_where_care_was_given_up_only_a_failure_of_its_own_lets_a_record_be_blamed_again() -> None:
    steps = Steps(Settings(max_attempts=9))
    for attempt in (2, 2):
        steps.lose(9)
        assert steps.ledger.attempt_of(0) == attempt
        assert steps.ledger.careful_until == 9
        steps.run(end_care(steps.ledger, "m", is_shared=False))
    steps.settle([], nack(0, attempt=2, delay_ms=0))
    steps.lose(9)
    assert steps.ledger.attempt_of(0) == 4
