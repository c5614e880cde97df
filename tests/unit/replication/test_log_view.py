"""Places, terms and slices of a log that is partly in memory only."""

import pytest

from ringlog.replication.log_view import MAX_SLICE_OWN
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LeaderEpoch, Offset, Position
from tests.unit.replication.raft_bench import Bench, Replica, at

OPENING = EntryKind.TERM_OPENING
ONE, TWO = encode_batch([b"v"]), encode_batch([b"v", b"w"])


def own(replica: Replica, term: int) -> None:
    replica.raft.view.append_own(OPENING, LeaderEpoch(term), b"")


@pytest.fixture
def replica() -> Replica:
    """Own 0 and 1 at offset 0, two batches up to 3, own 2 at 3, two batches up to 6, own 3."""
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


def test_the_term_of_an_entry_is_that_of_the_last_own_entry(replica: Replica) -> None:
    view = replica.raft.view
    begins = [at(0, 0), at(0, 1), at(0, 2), at(1, 2), at(3, 2), at(3, 3), at(4, 3), at(6, 3)]
    assert [view.term_of_entry(begin) for begin in begins] == [1, 1, 1, 1, 4, 4, 4, 6]
    assert view.last_term == 6


def test_a_position_matches_only_behind_an_entry_of_its_term(replica: Replica) -> None:
    view = replica.raft.view
    assert view.matches(at(3, 2), LeaderEpoch(1))
    assert not view.matches(at(3, 2), LeaderEpoch(4))
    assert view.matches(at(3, 3), LeaderEpoch(4))
    assert not view.matches(at(3, 4), LeaderEpoch(6)), "no place in this log"
    assert not view.matches(at(7, 4), LeaderEpoch(6)), "behind its end"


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
def test_after_a_conflict_one_goes_on_where_its_term_begins(
    replica: Replica, position: Position, begin: Position
) -> None:
    assert replica.raft.view.conflict_begin(position) == begin


def test_an_edge_is_the_hint_where_the_terms_agree_else_the_begin_of_an_own_entry(
    replica: Replica,
) -> None:
    view = replica.raft.view
    assert view.edge_at_or_below(at(4, 3), LeaderEpoch(4)) == at(4, 3)
    assert view.edge_at_or_below(at(5, 3), LeaderEpoch(3)) == at(3, 2)
    assert view.edge_at_or_below(at(9, 9), LeaderEpoch(6)) == at(6, 3)
    assert view.edge_at_or_below(at(2, 2), LeaderEpoch(9)) == at(0, 1)


def test_a_slice_is_whole_entries_in_order(replica: Replica) -> None:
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


def test_what_was_forgotten_has_to_be_read(replica: Replica) -> None:
    view = replica.raft.view
    view.forget(at(6, 4).offset)
    assert view.slice(at(0, 0), 1_000) is not None, "RV1: it is not written"
    replica.hold = False
    replica.driver.pump()
    replica.flush()
    view.forget(at(6, 4).offset)
    assert view.slice(at(0, 0), 1_000) is None
    assert view.read_limit(at(0, 0)) == 6
    result = replica.log.read(at(0, 0).offset, 1_000, end=at(3, 0).offset, from_base=True)
    assert result is not None
    piece = view.slice_read(at(0, 0), result.data, result.next_offset)
    assert (piece.end, len(piece.own)) == (at(3, 3), 3)


def test_own_entries_beyond_one_slice_bound_it(replica: Replica) -> None:
    view = replica.raft.view
    for _ in range(MAX_SLICE_OWN):
        own(replica, 6)
    piece = view.slice(at(6, 3), 1_000)
    assert piece is not None
    assert piece.end == at(6, 3 + MAX_SLICE_OWN)


def test_a_cut_between_own_entries_of_one_offset_keeps_the_first(replica: Replica) -> None:
    view = replica.raft.view
    view.truncate(at(0, 1))
    assert view.end == at(0, 1)
    piece = view.slice(at(0, 0), 1_000)
    assert piece is not None
    assert (piece.end, len(piece.own), piece.batches) == (at(0, 1), 1, [])


def test_after_a_conflict_below_the_base_one_goes_on_at_the_base(replica: Replica) -> None:
    view = replica.raft.view
    view.reset(StartState(base_offset=Offset(20), base_own=7, log_start=Offset(20)))
    assert view.conflict_begin(at(5, 3)) == at(20, 7)
