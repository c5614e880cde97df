"""Fetches that name ranges of offsets, and the cache of the batches that they cut."""

from random import Random
from unittest.mock import Mock

import pytest

from ringlog.broker.replicas import batch_cache
from ringlog.client.errors import InvalidRequest, OffsetOutOfRange
from ringlog.client.protocol import messages as m
from ringlog.storage.log.read import ReadPlan
from ringlog.storage.records import cutting
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from tests.unit.broker.core_bench import Bench, batch, ok


def value_at(offset):
    return Random(offset).randbytes(100) + bytes(100)


def log_of(*counts, compression=None):
    bench = Bench()
    bench.create()
    end = 0
    for count in counts:
        bench.produce(batch(*map(value_at, range(end, end + count)), compression=compression))
        end += count
    return bench


def fetch(bench, *ranges, offset=None, max_bytes=1 << 20, **fields):
    """Return the offsets of the records in each part, by the part's start."""
    offset = ranges[0][0] if offset is None else offset
    target = m.FetchPartition("t", b"", 0, offset, max_bytes, ranges=ranges)
    request = m.FetchRequest(0, 1, max_bytes, [target], **{"reads_gaps": True} | fields)
    reply = bench.send(m.ApiKey.FETCH, request)
    bench.settle()
    result = ok(reply.result(m.FetchResponse).results[0])
    (data,) = reply.frames
    parts = {}
    for start, size_bytes in result.parts:
        part, data = data[:size_bytes], data[size_bytes:]
        records = [one for at, _ in iter_batches(part) for one in decode_records(part, at)]
        assert all(one.value == value_at(one.offset) for one in records)
        parts[start] = [one.offset for one in records]
    assert not data
    return parts


@pytest.fixture
def read_sizes(monkeypatch):
    sizes = []
    run = ReadPlan.run

    def noting(plan, **options):
        if (result := run(plan, **options)) is not None:
            sizes.append(len(result.data))
        return result

    monkeypatch.setattr(ReadPlan, "run", noting)
    return sizes


@pytest.mark.parametrize("compression", [None, "lz4", "gzip"])
def test_only_the_ranges_are_sent(compression):
    bench = log_of(20, 1, 1, 20, 20, compression=compression)
    found = fetch(bench, (3, 5), (5, 6), (19, 24), (60, 99))
    assert found == {3: [3, 4], 5: [5], 19: [19, 20, 21, 22, 23], 60: [60, 61]}


@pytest.mark.parametrize("compression", [None, "lz4", "gzip"])
def test_batch_is_read_and_decompressed_once_for_all_its_jobs(compression, read_sizes, monkeypatch):
    bench = log_of(100, compression=compression)
    monkeypatch.setattr(cutting, "decompress", Mock(wraps=cutting.decompress))
    for offset in Random(1).sample(range(100), 100):
        assert fetch(bench, (offset, offset + 1)) == {offset: [offset]}
        bench.advance(3_000)
    assert len(read_sizes) == 1
    assert cutting.decompress.call_count == bool(compression)


def test_returned_leases_and_retries_cause_no_second_read(read_sizes):
    bench = log_of(100)
    for start in (0, 25, 25, 50, 75, 0):
        assert fetch(bench, (start, start + 25)) == {start: list(range(start, start + 25))}
    assert len(read_sizes) == 1


@pytest.mark.parametrize(
    ("limit", "value"), [("CACHE_BYTES", 100_000), ("BATCHES_PER_SOURCE", 4), ("SPENT_BATCHES", 3)]
)
def test_spent_batches_do_not_displace_that_of_a_slow_group(limit, value, read_sizes, monkeypatch):
    monkeypatch.setattr(batch_cache, limit, value)
    bench = log_of(*[100] * 10)
    fetch(bench, (0, 1))
    for start in range(100, 1_000, 50):
        fetch(bench, (start, start + 50))
    fetch(bench, (1, 2))
    assert len(read_sizes) == 10
    assert bench.core.fetch.batches.size_bytes <= 100_000


def test_small_lease_across_two_batches_does_not_read_the_first_again(read_sizes):
    bench = log_of(100, 100)
    fetch(bench, (0, 1))
    assert fetch(bench, (98, 102)) == {98: [98, 99]}
    assert len(read_sizes) == 1


def test_read_of_small_batches_ends_near_the_last_range(read_sizes):
    bench = log_of(*[5] * 200)
    assert fetch(bench, (7, 12)) == {7: [7, 8, 9, 10, 11]}
    assert 0 < sum(read_sizes) < 20_000


def test_only_the_first_batch_may_exceed_the_size_limit():
    bench = log_of(100)
    for _ in ("read", "cached"):
        assert fetch(bench, (0, 3), (7, 9), max_bytes=100) == {0: [0, 1, 2]}


def test_deleted_records_are_not_served_from_the_cache():
    bench = log_of(100)
    fetch(bench, (0, 1))
    bench.delete_records(50)
    with pytest.raises(OffsetOutOfRange):
        fetch(bench, (1, 2))


def test_cache_is_bounded_and_empties_when_idle(monkeypatch):
    monkeypatch.setattr(batch_cache, "CACHE_BYTES", 100_000)
    bench = log_of(*[100] * 10)
    for offset in range(0, 1_000, 100):
        fetch(bench, (offset, offset + 1))
    assert 70_000 < bench.core.fetch.batches.size_bytes <= 100_000
    bench.advance(batch_cache.IDLE_MS + batch_cache.SWEEP_MS)
    assert bench.core.fetch.batches.size_bytes == 0


def test_batch_that_decompresses_to_too_much_is_sent_whole(monkeypatch):
    monkeypatch.setattr(batch_cache, "CACHE_BYTES", 10_000)
    assert fetch(log_of(100, compression="lz4"), (5, 6), (8, 9)) == {5: list(range(100))}


@pytest.mark.parametrize(
    ("ranges", "fields"),
    [
        ([(2, 2)], {}),
        ([(2, 5), (4, 6)], {}),
        ([(2, 3)], {"offset": 1}),
        ([(at, at + 1) for at in range(m.MAX_FETCH_RANGES + 1)], {}),
        ([(2, 3)], {"session_id": 1}),
        ([(2, 3)], {"uncommitted": True}),
    ],
)
def test_invalid_ranges_are_refused(ranges, fields):
    with pytest.raises(InvalidRequest, match="ranges"):
        fetch(log_of(10), *ranges, **fields)
