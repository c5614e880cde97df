"""A follower whose leader has compacted its log."""

import pytest

from ringlog.replication.entry_cache import CacheBudget, EntryCache
from ringlog.replication.messages import Append, Heartbeat
from ringlog.storage.errors import LogDiscarded
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.gaps import gap_batch
from tests.fixtures.compaction import batches_of
from tests.unit.replication.follower_bench import ONE, FollowerBench, filled, term_start
from tests.unit.replication.raft_bench import at


def ranges(one):
    return [(h.base_offset, h.next_offset, h.record_count) for h, _ in batches_of(one.replica.log)]


def test_only_the_rest_of_an_empty_batch_is_appended():
    one = filled()
    one.append((2, 3), 2, (10, 3), payload=(gap_batch(2, 9, 2), ONE))
    assert one.stored() == (10, 3)
    assert ranges(one) == [(0, 1, 1), (1, 2, 1), (2, 3, 1), (3, 9, 0), (9, 10, 1)]
    assert one.replica.log.start_state.compaction


def test_entries_of_a_deposed_leader_inside_an_empty_batch_are_truncated():
    one = filled()
    one.append((0, 1), 1, (6, 2), term_start(6, 3), payload=(gap_batch(0, 6, 1),))
    assert one.log == "[1]111111[3]"
    assert ranges(one) == [(0, 1, 1), (1, 2, 1), (2, 6, 0)]


def test_a_new_leader_sends_the_rest_of_a_cached_empty_batch():
    cache = EntryCache(CacheBudget())
    cache.add(0, 9, gap_batch(0, 9, 1, lost=True))
    end, (batch,) = cache.batches(4, 9, 1000)
    header = read_header(batch)
    assert (end, header.base_offset, header.next_offset, header.is_lost) == (9, 4, 9, True)


def test_a_log_that_may_have_missed_a_tombstone_is_discarded():
    one = filled()
    with pytest.raises(LogDiscarded, match="tombstones"):
        one.deliver(Append(3, at(3, 3), 2, at(9, 3), at(9, 3), horizon=4), (gap_batch(3, 9, 2),))


def test_a_log_that_reaches_the_horizon_has_all_tombstones():
    one = filled()
    one.deliver(Append(3, at(3, 3), 2, at(9, 3), at(9, 3), horizon=3), (gap_batch(3, 9, 2),))
    assert one.stored() == (9, 3)


def test_a_new_replica_cannot_continue_from_a_leader_with_an_older_horizon():
    one, opening = FollowerBench(), (term_start(0, 3),)
    one.deliver(Append(3, at(0, 0), 0, at(1, 1), at(1, 1), opening, horizon=8), (ONE,))
    assert one.replica.log.compaction.horizon == 8
    with pytest.raises(LogDiscarded):
        one.deliver(Append(4, at(1, 1), 3, at(2, 1), at(2, 1), horizon=5), (ONE,))


def test_the_target_is_adopted_only_when_it_is_committed_here():
    one = filled()
    one.deliver(Heartbeat(2, at(2, 1), target=3))
    assert not one.replica.log.has_gaps
    one.deliver(Heartbeat(2, at(3, 3), target=3, horizon=3))
    state = one.replica.log.compaction
    assert (state.target, state.horizon) == (3, 0), "tombstones stay until their keys are removed"
