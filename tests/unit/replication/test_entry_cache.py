"""Tests for the in-memory cache of a log's newest batches."""

import pytest

from ringlog.replication.entry_cache import CacheBudget, EntryCache
from ringlog.storage.types import Offset


def tail(*sizes: int) -> EntryCache:
    """Return a cache with batches of the given sizes and ten offsets each, from offset 100."""
    kept = EntryCache(CacheBudget())
    for i, size in enumerate(sizes):
        kept.add(Offset(100 + 10 * i), Offset(110 + 10 * i), bytes([i]) * size)
    return kept


def ends(kept: EntryCache, begin: int, limit: int = 1_000, max_bytes: int = 1_000) -> object:
    found = kept.batches(Offset(begin), Offset(limit), max_bytes)
    return found and (found[0], [batch[0] for batch in found[1]])


def test_read_respects_max_bytes_but_returns_at_least_one_batch() -> None:
    kept = tail(5, 5, 50)
    assert ends(kept, 100) == (130, [0, 1, 2])
    assert ends(kept, 110) == (130, [1, 2])
    assert ends(kept, 100, max_bytes=10) == (120, [0, 1])
    assert ends(kept, 100, max_bytes=1) == (110, [0])
    assert ends(kept, 120, max_bytes=1) == (130, [2])
    assert ends(kept, 130) == (130, [])


def test_read_stops_at_the_offset_limit() -> None:
    kept = tail(5, 5, 5)
    assert ends(kept, 100, limit=120) == (120, [0, 1])
    assert ends(kept, 100, limit=100) == (100, [])


def test_read_before_the_cached_range_returns_none() -> None:
    assert ends(tail(5), 90) is None
    assert ends(EntryCache(CacheBudget()), 100) is None


def test_truncate_drops_the_newest_batches() -> None:
    kept = tail(5, 5, 5)
    kept.truncate(Offset(110))
    assert ends(kept, 100) == (110, [0])
    assert kept.size_bytes == 5
    kept.add(Offset(110), Offset(111), b"\x09")
    assert ends(kept, 100) == (111, [0, 9])


def forget(kept: EntryCache, keep_from: int, written: int, cap_bytes: int = 1_000) -> list[int]:
    kept.trim(Offset(keep_from), written=Offset(written), cap_bytes=cap_bytes)
    begin = next((b for b in (100, 110, 120, 130) if ends(kept, b) is not None), 130)
    found = ends(kept, begin)
    assert isinstance(found, tuple | None)
    return found[1] if found else []


def test_trim_evicts_only_written_and_replicated_batches() -> None:
    assert forget(tail(5, 5, 5), 120, 130) == [2]
    assert forget(tail(5, 5, 5), 119, 130) == [1, 2]
    assert forget(tail(5, 5, 5), 130, 110) == [1, 2]
    assert forget(tail(5, 5, 5), 130, 130) == []
    assert forget(tail(5, 5, 5), 100, 130) == [0, 1, 2]


def test_written_batches_over_the_cap_are_evicted_even_if_needed() -> None:
    assert forget(tail(5, 5, 5), 100, 130, cap_bytes=10) == [1, 2]
    assert forget(tail(5, 5, 5), 100, 100, cap_bytes=0) == [0, 1, 2], "not written"


def test_gap_between_batches_fails_an_assertion() -> None:
    with pytest.raises(AssertionError, match="gap in the entry cache"):
        tail(5).add(Offset(120), Offset(130), b"x")
