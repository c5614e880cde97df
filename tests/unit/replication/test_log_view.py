"""Tests for positions, terms and slices of a log that is only partly written."""

import pytest

from ringlog.replication.log_view import MAX_SLICE_CONTROL_ENTRIES
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LeaderEpoch, Offset, Position
from tests.unit.replication.raft_bench import Bench, Replica, at

OPENING = EntryKind.TERM_OPENING
ONE, TWO = encode_batch([b"v"]), encode_batch([b"v", b"w"])


def own(replica: Replica, term: int) -> None:
    replica.raft.view.append_control(OPENING, LeaderEpoch(term), b"")


@pytest.fixture
def replica() -> Replica:
    """Return a replica with control entries at offsets 0, 0, 3 and 6, and four batches."""
    bench = Bench("abc")
    one = bench["a"]
    view = one.raft.view
    one.hold = True
    own(one, 1)
    own(one, 1)
    for batch, term in ((ONE, 1), (TWO, 1)):
        view.append_batch(batch, read_header(batch), LeaderEpoch(term))
    own(one, 4)
    for batch, term in ((ONE, 4), (TWO, 4)):
        view.append_batch(batch, read_header(batch), LeaderEpoch(term))
    own(one, 6)
    return one


def test_entry_has_the_term_of_the_last_control_entry(replica: Replica) -> None:
    view = replica.raft.view
    begins = [at(0, 0), at(0, 1), at(0, 2), at(1, 2), at(3, 2), at(3, 3), at(4, 3), at(6, 3)]
    assert [view.term_of_entry(begin) for begin in begins] == [1, 1, 1, 1, 4, 4, 4, 6]
    assert view.last_term == 6


def test_position_matches_only_with_the_term_of_the_preceding_entry(replica: Replica) -> None:
    view = replica.raft.view
    assert view.matches(at(3, 2), LeaderEpoch(1))
    assert not view.matches(at(3, 2), LeaderEpoch(4))
    assert view.matches(at(3, 3), LeaderEpoch(4))
    assert not view.matches(at(3, 4), LeaderEpoch(6)), "not a position in this log"
    assert not view.matches(at(7, 4), LeaderEpoch(6)), "beyond the log end"


@pytest.mark.parametrize(
    ("position", "begin"),
    [
        (at(9, 4), at(6, 4)),
        (at(5, 3), at(3, 2)),
        (at(3, 3), at(3, 2)),
        (at(3, 2), at(0, 0)),
        (at(5, 2), at(0, 0)),
        (at(2, 9), at(0, 0)),
        (at(0, 0), at(0, 0)),
    ],
)
def test_conflict_hint_is_the_start_of_the_conflicting_term(
    replica: Replica, position: Position, begin: Position
) -> None:
    assert replica.raft.view.conflict_begin(position) == begin


def test_boundary_is_the_hint_if_terms_match_else_a_control_entry(
    replica: Replica,
) -> None:
    view = replica.raft.view
    assert view.boundary_at_or_below(at(4, 3), LeaderEpoch(4)) == at(4, 3)
    assert view.boundary_at_or_below(at(5, 3), LeaderEpoch(3)) == at(3, 2)
    assert view.boundary_at_or_below(at(9, 9), LeaderEpoch(6)) == at(6, 3)
    assert view.boundary_at_or_below(at(2, 2), LeaderEpoch(9)) == at(0, 1)


def test_slice_holds_whole_entries_in_order(replica: Replica) -> None:
    view = replica.raft.view
    piece = view.slice(at(0, 0), 1_000)
    assert piece is not None
    assert (piece.end, len(piece.own), len(piece.batches)) == (at(6, 4), 4, 4)
    piece = view.slice(at(0, 1), 1)
    assert piece is not None
    assert (piece.end, len(piece.own), piece.batches) == (at(1, 2), 1, [ONE])
    piece = view.slice(at(6, 3), 1)
    assert piece is not None
    assert (piece.end, len(piece.own), piece.batches) == (at(6, 4), 1, [])


def test_evicted_batches_must_be_read_from_disk(replica: Replica) -> None:
    view = replica.raft.view
    view.trim_cache(at(6, 4).offset)
    assert view.slice(at(0, 0), 1_000) is not None, "unwritten batches stay cached"
    replica.hold = False
    replica.driver.pump()
    replica.flush()
    view.trim_cache(at(6, 4).offset)
    assert view.slice(at(0, 0), 1_000) is None
    assert view.read_limit(at(0, 0)) == 6
    result = replica.log.read(at(0, 0).offset, 1_000, end=at(3, 0).offset, from_base=True)
    assert result is not None
    piece = view.slice_read(at(0, 0), result.data, result.next_offset)
    assert (piece.end, len(piece.own)) == (at(3, 3), 3)


def test_control_entry_limit_bounds_a_slice(replica: Replica) -> None:
    view = replica.raft.view
    for _ in range(MAX_SLICE_CONTROL_ENTRIES):
        own(replica, 6)
    piece = view.slice(at(6, 3), 1_000)
    assert piece is not None
    assert piece.end == at(6, 3 + MAX_SLICE_CONTROL_ENTRIES)


def test_truncation_between_control_entries_at_one_offset_keeps_the_first(replica: Replica) -> None:
    view = replica.raft.view
    view.truncate(at(0, 1))
    assert view.end == at(0, 1)
    piece = view.slice(at(0, 0), 1_000)
    assert piece is not None
    assert (piece.end, len(piece.own), piece.batches) == (at(0, 1), 1, [])


def test_conflict_hint_is_never_below_the_base(replica: Replica) -> None:
    view = replica.raft.view
    view.reset(StartState(base_offset=Offset(20), base_own=7, log_start=Offset(20)))
    assert view.conflict_begin(at(5, 3)) == at(20, 7)
