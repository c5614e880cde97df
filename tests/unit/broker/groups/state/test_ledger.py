"""What each command does to a ledger, one at a time; the twin does the rest."""

import pytest

from ringlog.broker.groups.state.commands import Begun, Gone, decode_commands, encode_commands
from ringlog.broker.groups.state.ledger import CopyNumbers, Ledger
from ringlog.client.errors import InvalidRequest
from ringlog.client.protocol.groups import MAX_METADATA_BYTES, REJECT, Retry
from tests.unit.broker.groups.ledger_steps import UUID, Steps, failure, nack


def test_a_beginning_is_only_for_the_first() -> None:
    ledger = Ledger(UUID, 0)
    assert not ledger.has_begun
    (begun,) = ledger.begin(7, 2)
    ledger.apply(begun)
    assert (ledger.committed, ledger.leader_epoch) == (7, 2)
    assert ledger.begin(9, 3) == []
    ledger.apply(Begun(UUID, 0, 9, 3))  # two decided before either was applied
    assert (ledger.committed, ledger.leader_epoch) == (7, 2)


def test_committed_goes_over_what_is_settled_without_a_gap() -> None:
    steps = Steps()
    steps.settle([3, 5, 6, 8])
    assert (steps.ledger.committed, steps.ledger.settled.flat()) == (0, [3, 5, 6, 8])
    steps.settle([0, 3])
    assert (steps.ledger.committed, steps.ledger.settled.flat()) == (5, [6, 8])
    assert steps.ledger.unsettled_ranges == 1


def test_committed_stays_below_a_retrying_and_a_parking_record() -> None:
    steps = Steps()
    steps.settle([1, 3, 4, 9], nack(0), failure(3, None, REJECT))
    assert steps.ledger.committed == 0
    steps.settle([0, 1])
    assert steps.ledger.committed == 3
    steps.settle([3, 4])
    assert steps.ledger.committed == 3, "an ack does not settle what is being copied"
    steps.run(steps.ledger.copied(3))
    assert (steps.ledger.committed, steps.ledger.parked) == (9, 1)


def test_a_commit_forgets_what_is_above_and_settles_what_is_below() -> None:
    steps = Steps()
    steps.settle([3, 5], nack(7), failure(9, None, REJECT))
    steps.lose(20)
    steps.acquire(5)
    steps.run(steps.ledger.commit(2, 4, "x"))
    ledger = steps.ledger
    assert (ledger.committed, ledger.leader_epoch, ledger.metadata) == (2, 4, "x")
    assert not ledger.settled
    assert steps.retries == []
    assert steps.leases == []
    assert ledger.careful_until == 0
    assert ledger.parking.flat() == [9, 10]
    assert steps.acquire(100)[0] == (2, 9, 1, False)


def test_a_copy_outlives_a_commit_above_it_and_does_not_bring_it_back() -> None:
    steps = Steps()
    steps.settle([], failure(4, None, REJECT))
    steps.run(steps.ledger.commit(9, 1, ""))
    assert steps.ledger.view(0).parking == []
    assert [each.offset for each in steps.ledger.to_copy(9)] == [4]
    steps.run(steps.ledger.copied(4))
    assert (steps.ledger.committed, steps.ledger.parked) == (9, 1)
    assert steps.ledger.unsettled_ranges == 0


def test_a_commit_to_where_a_copy_was_stored_goes_on_behind_it() -> None:
    steps = Steps()
    steps.settle([], failure(4, None, REJECT))
    steps.run(steps.ledger.commit(4, 1, ""))
    steps.run(steps.ledger.copied(4))
    assert steps.ledger.committed == 5


@pytest.mark.parametrize("offset", [-1, 2**62 + 1])
def test_no_offset_is_refused(offset: int) -> None:
    steps = Steps()
    with pytest.raises(InvalidRequest, match="no offset"):
        steps.ledger.commit(offset, 1, "")
    with pytest.raises(InvalidRequest, match="no offset"):
        steps.ledger.begin(offset, 1)


def test_metadata_has_a_limit_in_bytes() -> None:
    steps = Steps()
    steps.ledger.commit(1, 1, "é" * (MAX_METADATA_BYTES // 2))
    with pytest.raises(InvalidRequest, match="4098 bytes"):
        steps.ledger.commit(1, 1, "é" * (MAX_METADATA_BYTES // 2 + 1))


def test_what_retention_took_unsettled_is_lost_and_counted() -> None:
    steps = Steps()
    steps.settle([2, 4], nack(5, 7), failure(8, None, REJECT))
    steps.run(steps.ledger.gone(10))
    assert (steps.ledger.committed, steps.ledger.lost) == (10, 8)
    assert steps.ledger.unsettled_ranges == 0
    assert steps.ledger.gone(10) == []


def test_retention_takes_copies_that_outlived_a_commit() -> None:
    steps = Steps()
    steps.settle([], failure(4, 6, REJECT))
    steps.run(steps.ledger.number_copy(4, 7, 0, 1))
    steps.run(steps.ledger.commit(20, 1, ""))
    steps.run(steps.ledger.gone(5))
    assert (steps.ledger.lost, steps.ledger.copies) == (1, {})
    assert [each.offset for each in steps.ledger.to_copy(9)] == [5]
    assert steps.ledger.committed == 20


def test_retention_below_everything_is_no_news() -> None:
    steps = Steps()
    steps.settle([0, 5])
    assert steps.ledger.gone(5) == []
    assert Ledger(UUID, 0).gone(5) == []
    unbegun = Ledger(UUID, 0)
    unbegun.apply(Gone(UUID, 0, 5))
    assert (unbegun.committed, unbegun.lost) == (-1, 0)


def test_a_copy_that_may_be_stored_is_overtaken_by_no_other() -> None:
    steps = Steps()
    steps.settle([], failure(4, None, REJECT))
    steps.run(steps.ledger.number_copy(4, 70, 0, 0))
    steps.settle([], failure(1, 3, REJECT))
    assert [each.offset for each in steps.ledger.to_copy(9)] == [4, 1, 2]


def test_a_copy_has_the_numbers_that_were_logged_last() -> None:
    steps = Steps()
    steps.settle([], failure(4, 6, REJECT))
    (first, second) = steps.ledger.to_copy(2)
    assert (first.offset, first.numbers, first.why.reason) == (4, None, "why")
    assert (second.offset, second.why.member_id) == (5, "m")
    steps.run(steps.ledger.number_copy(4, 69, 1, 4))
    steps.run(steps.ledger.number_copy(4, 70, 1, 5))
    assert steps.ledger.to_copy(1)[0].numbers == CopyNumbers(70, 1, 5)
    assert steps.ledger.number_copy(9, 70, 1, 6) == [], "nothing is parking there"
    steps.run(steps.ledger.copied(4))
    assert steps.ledger.copies == {}


def test_a_view_says_what_a_new_owner_needs() -> None:
    steps = Steps()
    steps.settle([4, 6], nack(1, 3, delay_ms=700), failure(8, None, REJECT))
    steps.now_ms += 200
    view = steps.ledger.view(steps.now_ms)
    assert (view.committed, view.settled, view.parking) == (0, [4, 6], [8, 9])
    assert view.retries == [Retry(1, 3, 2, 500)]
    assert steps.ledger.view(steps.now_ms + 9_000).retries == [Retry(1, 3, 2, 0)]
    steps.lose(30)
    assert steps.ledger.view(0).careful_until == 30


def test_an_image_makes_an_equal_ledger() -> None:
    steps = Steps()
    steps.settle([4, 6, 11, 12], nack(1), nack(2, 3, attempt=2), failure(8, None, REJECT))
    steps.run(steps.ledger.number_copy(8, 1, 2, 3))
    steps.acquire(1)
    steps.lose(30, "other")
    steps.hold(20)
    image = steps.ledger.image()
    made = Ledger(UUID, 0)
    for command in decode_commands(encode_commands(image)):
        made.apply(command)  # type: ignore[arg-type]  # an image has only those of a ledger
    assert made.image() == image
    assert made.view(5) == steps.ledger.view(5)


def test_an_image_of_many_ranges_is_in_pieces() -> None:
    steps = Steps()
    steps.high_watermark = 100_000
    steps.settle([bound for at in range(1, 20_000, 2) for bound in (at, at + 1)])
    image = steps.ledger.image()
    assert len(image) == 1 + 3
    assert max(len(encode_commands([each])) for each in image) < 80 << 10


def test_full_is_a_matter_of_ranges() -> None:
    steps = Steps()
    steps.settle([2, 3], nack(4), failure(6, None, REJECT))
    assert steps.ledger.is_full(3)
    assert not steps.ledger.is_full(4)
    assert not steps.ledger.is_full()


def test_whoever_lets_go_is_not_blamed() -> None:
    steps = Steps()
    steps.acquire(5)
    steps.acquire(5, "n")
    steps.run(steps.ledger.let_go("m"))
    assert (steps.leases, steps.retries) == ([(5, 10, "n")], [])
    assert steps.ledger.let_go("m") == []
    assert steps.acquire(5, "o") == [(0, 5, 1, False)]


def test_careful_ends_where_everything_is_through() -> None:
    steps = Steps()
    steps.lose(4)
    steps.settle([0, 3])
    assert steps.ledger.careful_until == 4
    steps.settle([3, 4])
    assert steps.ledger.careful_until == 0
