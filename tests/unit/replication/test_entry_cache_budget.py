"""Tests for the memory budget that all entry caches share."""

import gc

from ringlog.replication.entry_cache import CacheBudget, EntryCache
from ringlog.storage.types import Offset
from tests.unit.replication.raft_bench import SETTINGS, Bench

LIMIT = 800


def fill(tail: EntryCache, count: int, written: int, size: int = 100) -> None:
    """Add `count` single-record batches, and mark the cache's first `written` as written."""
    begin = tail._ends[-1] if tail._ends else 0
    for offset in range(begin, begin + count):
        tail.add(Offset(offset), Offset(offset + 1), bytes(size))
        tail.trim(Offset(0), written=Offset(min(written, offset + 1)), cap_bytes=1 << 30)


def test_largest_cache_is_evicted_first_when_over_budget() -> None:
    budget = CacheBudget(LIMIT)
    small, large = EntryCache(budget), EntryCache(budget)
    fill(small, 3, written=3)
    fill(large, 5, written=5)
    assert (small.size_bytes, large.size_bytes, budget.used_bytes) == (300, 500, LIMIT)
    fill(large, 1, written=6)
    assert (small.size_bytes, large.size_bytes, budget.used_bytes) == (300, 400, 700)
    assert large._begins[0] == 2, "the oldest batches were evicted"


def test_unwritten_batches_are_never_evicted() -> None:
    budget = CacheBudget(LIMIT)
    small, large = EntryCache(budget), EntryCache(budget)
    fill(small, 2, written=2)
    fill(large, 6, written=1)
    fill(large, 3, written=1)
    assert small.size_bytes == 0, "the next largest cache is evicted too"
    assert large.size_bytes == 800
    fill(large, 12, written=1)
    assert large.size_bytes == budget.used_bytes == 2_000


def test_truncate_and_trim_return_bytes_to_the_budget() -> None:
    budget = CacheBudget(LIMIT)
    tail = EntryCache(budget)
    fill(tail, 6, written=6)
    tail.truncate(Offset(4))
    assert budget.used_bytes == 400
    tail.trim(Offset(3), written=Offset(4), cap_bytes=LIMIT)
    assert budget.used_bytes == 100


def test_batches_appended_after_a_truncation_count_as_unwritten() -> None:
    tail = EntryCache(CacheBudget(LIMIT))
    fill(tail, 6, written=6)
    tail.truncate(Offset(4))
    tail.add(Offset(4), Offset(5), bytes(100))
    tail.evict(1_000)
    assert tail.size_bytes == 100


def test_garbage_collected_cache_is_eventually_uncounted() -> None:
    budget = CacheBudget(LIMIT)
    gone, tail = EntryCache(budget), EntryCache(budget)
    fill(gone, 8, written=8)
    del gone
    gc.collect()
    fill(tail, 3, written=3)
    assert tail.size_bytes == budget.used_bytes == 300


def test_futile_eviction_is_not_retried_for_every_batch() -> None:
    budget = CacheBudget(LIMIT)
    asked = []

    class Stubborn:
        size_bytes = 0

        def evict(self, size_bytes: int) -> None:
            asked.append(size_bytes)

    holder = Stubborn()
    budget.register(holder)
    for _ in range(40):
        holder.size_bytes += 50
        budget.grew(50)
    assert len(asked) < 15
    holder.size_bytes = 0
    budget.shrank(2_000)
    asked.clear()
    for _ in range(17):
        holder.size_bytes += 50
        budget.grew(50)
    assert len(asked) == 1, "eviction resumes after usage has dropped"


def test_slow_follower_is_served_from_disk_after_eviction() -> None:
    bench = Bench("abc", tail_bytes=1_000)
    bench.elect("a")
    bench.pass_time(SETTINGS.heartbeat_ms)
    bench.cut_off = {"c"}
    for _ in range(50):
        bench["a"].append(5)
        bench.settle()
    assert bench["a"].raft.view._cache.size_bytes <= 1_000
    bench.cut_off = set()
    bench["a"].peer("c", is_up=True)
    bench.settle()
    assert bench.reads
    assert bench["c"].log.end == bench["a"].log.end
