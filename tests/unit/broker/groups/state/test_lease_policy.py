"""What a member is given: mode `shared`, and records that go out alone."""

from collections import Counter

import pytest

from ringlog.broker.groups.state.lease_policy import acquire, held_alone, hold_alone
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.groups import GIVEN_BACK, REJECT
from tests.unit.broker.groups.ledger_steps import UUID, Steps, failure, holds, nack


def test_fresh_records_go_out_once_and_in_order() -> None:
    steps = Steps()
    steps.high_watermark = 12
    assert steps.acquire(5) == [(0, 5, 1, False)]
    assert steps.acquire(5, "n") == [(5, 10, 1, False)]
    assert steps.acquire(5) == [(10, 12, 1, False)]
    assert steps.acquire(5) == []


def test_what_is_settled_parking_or_waiting_is_stepped_over() -> None:
    steps = Steps()
    steps.settle([1, 2, 8, 9], nack(3), failure(5, None, REJECT))
    assert steps.acquire(6) == [
        (0, 1, 1, False),
        (2, 3, 1, False),
        (4, 5, 1, False),
        (6, 8, 1, False),
        (9, 10, 1, False),
    ]


def test_retries_that_are_due_go_first() -> None:
    steps = Steps()
    steps.acquire(9)
    steps.settle([], nack(3, 6), nack(7))
    assert steps.acquire(2, "n") == [(9, 11, 1, False)]
    assert steps.ledger.due.next_ms(steps.now_ms) == steps.now_ms + 500
    steps.now_ms += 500
    assert steps.acquire(2, "n") == [(3, 5, 2, False)]
    assert steps.acquire(9, "n") == [(5, 6, 2, False), (7, 8, 2, False), (11, 18, 1, False)]
    assert steps.ledger.due.next_ms(steps.now_ms) is None


def test_what_was_given_back_comes_first_and_holds_up_nothing() -> None:
    steps = Steps(Settings(retry_order="key"))
    steps.acquire(2)
    steps.settle([], failure(1, None, GIVEN_BACK))
    assert steps.acquire(1, "n") == [(1, 2, 1, False)]
    assert steps.acquire(1, "o") == [(2, 3, 1, False)]


def test_an_attempt_is_kept_through_a_clean_leave() -> None:
    steps = Steps()
    steps.settle([], nack(0, delay_ms=0))
    assert steps.acquire(1) == [(0, 1, 2, False)]
    steps.run(steps.ledger.let_go("m"))
    assert steps.acquire(1, "n") == [(0, 1, 2, False)]


@pytest.mark.parametrize("retry_order", ["block", "key"])
def test_in_order_nothing_fresh_goes_out_while_a_record_is_retrying(retry_order: str) -> None:
    steps = Steps(Settings(retry_order=retry_order))
    steps.acquire(2)
    steps.settle([1, 2], nack(0))
    assert steps.acquire(9) == []
    steps.now_ms += 500
    assert steps.acquire(9) == [(0, 1, 2, False)]
    assert steps.acquire(9, "n") == []
    steps.settle([0, 1])
    assert steps.acquire(1, "n") == [(2, 3, 1, False)]


def test_a_full_ledger_gives_nothing_fresh() -> None:
    steps = Steps(max_unsettled=3)
    steps.acquire(1)
    steps.acquire(1, "n")
    steps.settle([1, 2])
    assert steps.acquire(1, "n") == [(2, 3, 1, False)]
    assert steps.acquire(1, "o") == []
    steps.settle([0, 1])
    assert steps.acquire(1, "o") == [(3, 4, 1, False)]


def test_careful_records_go_out_alone_to_who_holds_nothing() -> None:
    steps = Steps()
    steps.acquire(4, "lost")
    steps.acquire(2, "busy")
    steps.lose(None, "lost")
    assert steps.acquire(9, "busy") == [], "it is to become idle"
    assert steps.acquire(9) == [(0, 1, 2, True)]
    assert held_alone(steps.ledger, "m") == [(0, 1)]
    assert held_alone(steps.ledger, "busy") == []
    assert steps.acquire(9, "n") == [(1, 2, 1, True)]
    steps.settle([0, 2])
    assert steps.acquire(9, "n") == [(2, 3, 1, True)]
    steps.settle([2, 3])
    assert steps.acquire(9, "m") == [(3, 4, 1, True)]
    assert steps.acquire(3, "busy") == [(6, 9, 1, False)], "no careful one is to be had"


def test_careful_records_that_wait_hold_nobody_up() -> None:
    steps = Steps()
    steps.acquire(1, "lost")
    steps.lose(None, "lost")
    assert steps.ledger.careful_until == 1
    assert steps.acquire(1) == [(0, 1, 2, True)]
    steps.settle([], nack(0, attempt=2))
    steps.ledger.harmless.clear()  # as for another coordinator
    assert steps.acquire(2) == [(1, 3, 1, False)]
    steps.now_ms += 60_000
    assert steps.acquire(2) == []
    assert steps.acquire(2, "n") == [(0, 1, 3, True)]


def test_nothing_is_given_before_the_beginning() -> None:
    ledger = Ledger(UUID, 0)
    given = acquire(ledger, "m", 5, is_idle=True, high_watermark=9, settings=Settings(), now_ms=0)
    assert given == []
    assert hold_alone(ledger, "m", 0, high_watermark=9) == []
    steps = Steps()
    steps.settle([], nack(3, delay_ms=0))
    assert steps.acquire(0) == [], "nobody asked for anything"


def test_the_owner_says_which_record_goes_out_alone() -> None:
    steps = Steps()
    steps.hold(5)
    assert held_alone(steps.ledger, "m") == [(5, 6)]
    assert steps.hold(5) == []
    steps.hold(6)
    assert steps.leases == [(6, 7, "m")]
    steps.hold(6, "n")
    assert steps.leases == [(6, 7, "n")], "there is one owner"
    assert holds(steps.ledger, "n")
    assert not holds(steps.ledger, "m")
    steps.settle([6, 7])
    assert steps.leases == []


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_lot_has_fresh_records_in_a_row_and_one_that_comes_again_is_its_own(
    *, is_shared: bool
) -> None:
    steps = Steps()
    steps.most_alone = 4
    steps.acquire(12, "lost")
    steps.settle([8, 9], nack(0, delay_ms=0))
    steps.lose(None, "lost")  # blames the first of each lease
    steps.now_ms += 60_000
    for start, end in ((0, 1), (1, 2), (2, 6), (6, 8), (9, 10), (10, 12)):
        if is_shared:
            ((*lot, _, is_alone),) = steps.acquire(9)
            assert (tuple(lot), is_alone) == ((start, end), True)
        else:
            steps.hold(start)
        further = [(10, 12)] if start == 6 and not is_shared else []
        assert held_alone(steps.ledger, "m") == [(start, end), *further]
        steps.settle([start, end])
        steps.run(steps.ledger.let_go("m"))


def test_what_nobody_may_have_is_not_held() -> None:
    steps = Steps()
    steps.settle([0, 2, 4, 5], failure(7, None, REJECT))
    for offset in (-1, 1, 4, 7, 1_000, 2**63):
        assert steps.hold(offset) == []
    assert steps.leases == []


def test_where_to_look_is_no_state() -> None:
    """A ledger made from an image gives out the same as the one that made it."""
    steps = Steps()
    steps.acquire(20, "lost")
    steps.settle([3, 5])
    steps.run(steps.ledger.let_go("lost"))
    moved = Steps()
    moved.ledger = Ledger(UUID, 0)
    moved.run(steps.ledger.image())
    assert steps.acquire(30) == moved.acquire(30) == [(0, 3, 1, False), (5, 32, 1, False)]


@pytest.mark.parametrize("most", [1, 3, 21])
@pytest.mark.parametrize("crashed", [0, 10, 20, 30])
@pytest.mark.parametrize("settings", [Settings(dead_letter_topic=""), Settings(max_attempts=1_000)])
def test_records_that_keep_failing_starve_nobody(
    most: int, crashed: int, settings: Settings
) -> None:
    """The first twenty fail for ever and are due at once; one in ten of the others fails thrice."""
    steps = Steps(settings)
    if crashed:
        steps.acquire(crashed, "lost")
        steps.lose(None, "lost")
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


def test_a_turn_that_no_fresh_record_can_take_holds_up_no_retry() -> None:
    steps = Steps(Settings(retry_order="block", dead_letter_topic=""))
    for attempt in range(1, 7):
        assert steps.acquire(1) == [(0, 1, attempt, False)]
        steps.settle([], nack(0, attempt=attempt, delay_ms=0))


def failing_all(settings: Settings, deliveries: int) -> list[int]:
    """Offsets as they are delivered, where everything fails and is due at once."""
    steps, given = Steps(settings), []
    for _ in range(deliveries):
        ((at, _, attempt, _),) = steps.acquire(1)
        steps.settle([], nack(at, attempt=attempt, delay_ms=0))
        given.append(at)
    return given


def test_the_usual_retries_wait_for_no_fresh_record() -> None:
    assert failing_all(Settings(), 12) == [0] * 4 + [1] * 4 + [2] * 4


def test_a_sweep_does_not_chase_what_fails_ahead_of_it() -> None:
    given = failing_all(Settings(dead_letter_topic="", max_attempts=1), 1_200)
    assert 0 in given[200:]


def failed_often(count: int) -> Steps:
    """So many records have failed four times, and were in the hands of a member that was lost."""
    steps = Steps(Settings(max_attempts=20))
    steps.settle([], nack(0, count, attempt=4, delay_ms=0))
    assert steps.acquire(count, "lost") == [(0, count, 5, False)]
    steps.lose(None, "lost")
    steps.ledger.fresh_owed = 0
    return steps


def test_a_whole_lease_is_owed_for_the_lot_of_a_record_that_keeps_failing() -> None:
    steps = failed_often(2)
    assert steps.acquire(9) == [(0, 1, 6, True)]
    steps.settle([], nack(0, attempt=6))
    assert steps.acquire(20) == [(2, 12, 1, False)]


def test_one_that_keeps_failing_is_a_lot_once_for_each_loss_and_not_blamed_beside_others() -> None:
    steps = failed_often(1)
    steps.high_watermark = 1
    for attempt in (6, 8):
        assert steps.acquire(9) == [(0, 1, attempt, True)]
        steps.settle([], nack(0, attempt=attempt, delay_ms=0))
        assert steps.acquire(9) == [(0, 1, attempt + 1, False)]
        steps.settle([], nack(0, attempt=attempt + 1, delay_ms=0))
        assert steps.acquire(9, "lost") == [(0, 1, attempt + 2, False)]
        steps.lose(None, "lost")


def test_a_lot_that_is_given_back_or_kills_stays_one() -> None:
    steps = failed_often(1)
    steps.high_watermark = 1
    assert steps.acquire(9) == [(0, 1, 6, True)]
    steps.settle([], failure(0, None, GIVEN_BACK, attempt=6))
    assert steps.acquire(9) == [(0, 1, 6, True)]
    steps.lose(None)
    assert steps.acquire(9) == [(0, 1, 7, True)]


def test_no_suspect_goes_out_beside_harmless_ones_nor_waits_for_them() -> None:
    steps = failed_often(3)
    steps.high_watermark = 3
    steps.ledger.harmless.add(0, 2)
    assert steps.acquire(9) == [(0, 1, 6, False), (1, 2, 5, False)]
    steps.settle([], nack(0, attempt=6, delay_ms=0), nack(1, attempt=5, delay_ms=0))
    assert steps.acquire(9) == [(2, 3, 5, True)]


def test_a_lot_that_is_named_goes_on_behind_what_has_had_its_turn() -> None:
    steps = Steps()
    steps.settle([2, 3, 4, 6, 7, 8, 10, 11], nack(0, delay_ms=0), nack(9))
    steps.lose(12)
    steps.most_alone = 9
    steps.hold(1)
    assert held_alone(steps.ledger, "m") == [(1, 2), (3, 4), (6, 7), (8, 9), (11, 12)]
    steps.hold(1, "n")
    assert held_alone(steps.ledger, "n") == [(1, 2)], "those that m had would not be in it"
