"""The effect of each ledger command. tests/property covers sequences of commands."""

import pytest

from ringlog.broker.groups.state.commands import Begun, Gone, decode_commands, encode_commands
from ringlog.broker.groups.state.ledger import CopySequence, Ledger
from ringlog.client.errors import InvalidRequest
from ringlog.client.protocol.groups import MAX_METADATA_BYTES, REJECT, Retry
from tests.unit.broker.groups.ledger_driver import UUID, LedgerDriver, failure, nack


def test_only_the_first_initial_offset_counts() -> None:
    ledger = Ledger(UUID, 0)
    assert not ledger.has_offset
    (begun,) = ledger.begin(7, 2)
    ledger.apply(begun)
    assert (ledger.committed, ledger.leader_epoch) == (7, 2)
    assert ledger.begin(9, 3) == []
    ledger.apply(Begun(UUID, 0, 9, 3))  # both were computed before either was applied
    assert (ledger.committed, ledger.leader_epoch) == (7, 2)


def test_committed_offset_advances_over_contiguous_finished_records() -> None:
    steps = LedgerDriver()
    steps.settle([3, 5, 6, 8])
    assert (steps.ledger.committed, steps.ledger.settled.flat()) == (0, [3, 5, 6, 8])
    steps.settle([0, 3])
    assert (steps.ledger.committed, steps.ledger.settled.flat()) == (5, [6, 8])
    assert steps.ledger.unsettled_ranges == 1


def test_committed_offset_stops_at_a_retry_or_pending_dead_letter() -> None:
    steps = LedgerDriver()
    steps.settle([1, 3, 4, 9], nack(0), failure(3, None, REJECT))
    assert steps.ledger.committed == 0
    steps.settle([0, 1])
    assert steps.ledger.committed == 3
    steps.settle([3, 4])
    assert steps.ledger.committed == 3, "an ack does not finish a pending dead letter"
    steps.run(steps.ledger.finish_copies([3]))
    assert (steps.ledger.committed, steps.ledger.parked) == (9, 1)


def test_commit_finishes_lower_records_and_clears_higher_state() -> None:
    steps = LedgerDriver()
    steps.settle([3, 5], nack(7), failure(9, None, REJECT))
    steps.crash(20)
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


def test_pending_dead_letter_survives_a_higher_commit_without_rewinding_it() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(4, None, REJECT))
    steps.run(steps.ledger.commit(9, 1, ""))
    assert steps.ledger.view(0).parking == []
    assert list(steps.ledger.pending_dead_letters(9)[0]) == [4]
    steps.run(steps.ledger.finish_copies([4]))
    assert (steps.ledger.committed, steps.ledger.parked) == (9, 1)
    assert steps.ledger.unsettled_ranges == 0


def test_stored_dead_letter_advances_a_commit_at_its_offset() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(4, None, REJECT))
    steps.run(steps.ledger.commit(4, 1, ""))
    steps.run(steps.ledger.finish_copies([4]))
    assert steps.ledger.committed == 5


@pytest.mark.parametrize("offset", [-1, 2**62 + 1])
def test_invalid_offset_is_rejected(offset: int) -> None:
    steps = LedgerDriver()
    with pytest.raises(InvalidRequest, match="not a valid offset"):
        steps.ledger.commit(offset, 1, "")
    with pytest.raises(InvalidRequest, match="not a valid offset"):
        steps.ledger.begin(offset, 1)


def test_metadata_is_limited_in_bytes() -> None:
    steps = LedgerDriver()
    steps.ledger.commit(1, 1, "é" * (MAX_METADATA_BYTES // 2))
    with pytest.raises(InvalidRequest, match="4098 bytes"):
        steps.ledger.commit(1, 1, "é" * (MAX_METADATA_BYTES // 2 + 1))


def test_unfinished_records_deleted_by_retention_count_as_lost() -> None:
    steps = LedgerDriver()
    steps.settle([2, 4], nack(5, 7), failure(8, None, REJECT))
    steps.run(steps.ledger.skip_expired(10))
    assert (steps.ledger.committed, steps.ledger.lost) == (10, 8)
    assert steps.ledger.unsettled_ranges == 0
    assert steps.ledger.skip_expired(10) == []


def test_retention_removes_pending_dead_letters_below_the_committed_offset() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(4, 6, REJECT))
    steps.run(steps.ledger.set_copy_sequence([4], CopySequence(7, 0, 1)))
    steps.run(steps.ledger.commit(20, 1, ""))
    steps.run(steps.ledger.skip_expired(5))
    assert (steps.ledger.lost, steps.ledger.copies) == (1, {})
    assert list(steps.ledger.pending_dead_letters(9)[0]) == [5]
    assert steps.ledger.committed == 20


def test_retention_below_the_committed_offset_changes_nothing() -> None:
    steps = LedgerDriver()
    steps.settle([0, 5])
    assert steps.ledger.skip_expired(5) == []
    assert Ledger(UUID, 0).skip_expired(5) == []
    unbegun = Ledger(UUID, 0)
    unbegun.apply(Gone(UUID, 0, 5))
    assert (unbegun.committed, unbegun.lost) == (-1, 0)


def test_dead_letter_with_a_sequence_is_copied_first() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(4, None, REJECT))
    steps.run(steps.ledger.set_copy_sequence([4], CopySequence(70, 0, 0)))
    steps.settle([], failure(1, 3, REJECT))
    assert list(steps.ledger.pending_dead_letters(9)[0]) == [4]


def test_dead_letter_uses_the_last_logged_sequence() -> None:
    steps = LedgerDriver()
    steps.settle([], failure(4, 6, REJECT))
    pending, numbers = steps.ledger.pending_dead_letters(2)
    assert (pending[4].reason, pending[5].member_id, numbers) == ("why", "m", None)
    steps.run(steps.ledger.set_copy_sequence([4], CopySequence(69, 1, 4)))
    steps.run(steps.ledger.set_copy_sequence([4], CopySequence(70, 1, 5)))
    assert steps.ledger.pending_dead_letters(1)[1] == CopySequence(70, 1, 5)
    assert steps.ledger.set_copy_sequence([9], CopySequence(70, 1, 6)) == [], (
        "no dead letter is pending there"
    )
    steps.run(steps.ledger.finish_copies([4]))
    assert steps.ledger.copies == {}


@pytest.mark.usefixtures("crashed_before")
def test_view_has_the_state_that_a_new_owner_needs() -> None:
    steps = LedgerDriver()
    steps.settle([4, 6], nack(1, 3, delay_ms=700), failure(8, None, REJECT))
    steps.now_ms += 200
    view = steps.ledger.view(steps.now_ms)
    assert (view.committed, view.settled, view.parking) == (0, [4, 6], [8, 9])
    assert view.retries == [Retry(1, 3, 2, 500)]
    assert steps.ledger.view(steps.now_ms + 9_000).retries == [Retry(1, 3, 2, 0)]
    steps.crash(30)
    assert steps.ledger.view(0).careful_until == 30


def test_snapshot_rebuilds_an_equal_ledger() -> None:
    steps = LedgerDriver()
    steps.settle([4, 6, 11, 12], nack(1), nack(2, 3, attempt=2), failure(8, None, REJECT))
    steps.run(steps.ledger.set_copy_sequence([8], CopySequence(1, 2, 3)))
    steps.acquire(1)
    steps.crash(30, "other")
    steps.isolate(20)
    image = steps.ledger.snapshot()
    made = Ledger(UUID, 0)
    for command in decode_commands(encode_commands(image)):
        made.apply(command)  # type: ignore[arg-type]  # the snapshot has only ledger commands
    assert made.snapshot() == image
    assert made.view(5) == steps.ledger.view(5)


def test_snapshot_of_many_ranges_is_split() -> None:
    steps = LedgerDriver()
    steps.high_watermark = 100_000
    steps.settle([bound for at in range(1, 20_000, 2) for bound in (at, at + 1)])
    image = steps.ledger.snapshot()
    assert len(image) == 1 + 3
    assert max(len(encode_commands([each])) for each in image) < 80 << 10


def test_ledger_limit_counts_ranges() -> None:
    steps = LedgerDriver()
    steps.settle([2, 3], nack(4), failure(6, None, REJECT))
    assert steps.ledger.is_full(2)
    assert not steps.ledger.is_full(3)
    assert not steps.ledger.is_full()


def test_releasing_leases_charges_no_attempt() -> None:
    steps = LedgerDriver()
    steps.acquire(5)
    steps.acquire(5, "n")
    steps.run(steps.ledger.release_leases("m"))
    assert (steps.leases, steps.retries) == ([(5, 10, "n")], [])
    assert steps.ledger.release_leases("m") == []
    assert steps.acquire(5, "o") == [(0, 5, 1, False)]


@pytest.mark.usefixtures("crashed_before")
def test_isolation_ends_when_all_suspects_are_finished() -> None:
    steps = LedgerDriver()
    steps.crash(4)
    steps.settle([0, 3])
    assert steps.ledger.careful_until == 4
    steps.settle([3, 4])
    assert steps.ledger.careful_until == 0


def test_ten_thousand_scattered_retries_fit() -> None:
    steps = LedgerDriver()
    steps.high_watermark = 20_000
    for offset in range(0, 20_000, 2):
        assert not steps.ledger.is_full()
        steps.settle([offset + 1, offset + 2], nack(offset))
    assert len(steps.ledger.retries) == 10_000
    assert steps.ledger.is_full()
