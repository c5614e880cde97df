"""Tests for rewinding a partition from buffered and cached data."""

import pytest

from ringlog.client.errors import CorruptRecord
from ringlog.client.fetch import partition_state
from ringlog.client.fetch.gaps import Lost
from ringlog.client.fetch.requests import FetchLimits
from tests.unit.client.fetch_world import FetchWorld, ready

BATCH_BYTES = 1_000
"""A fetch size that fits one batch but not two."""


def read_to(end: int, *, batches: int = 100, goes_back: bool = True) -> FetchWorld:
    """Consume partition 0 up to `end`. Each response has one batch of ten records."""
    world = FetchWorld(2, limits=FetchLimits(1, 500, 10_000, BATCH_BYTES, batches * BATCH_BYTES))
    for _ in range(20):
        world.leader.append(0, 10, padding=75)
    world.assign(0)
    world.exchange()
    if goes_back:
        world.take(1)
        world.fetcher.rewind(world.partition_state(), 0)
    while world.partition_state().position < end:
        world.exchange()
        world.take(end - world.partition_state().position)
    return world


def test_rewind_within_the_buffer_fetches_nothing_again() -> None:
    world = ready()
    world.leader.append(0, 10)
    world.exchange(1)
    on_its_way = world.only_request()
    assert world.offsets(15) == list(range(15))
    world.fetcher.rewind(world.partition_state(), 12)
    assert world.offsets(2) == [12, 13]
    world.fetcher.rewind(world.partition_state(), 3)
    assert world.due_requests() == []
    world.leader.append(0, 5)
    world.reply(on_its_way)
    assert world.offsets() == list(range(3, 25))
    assert world.fetcher.buffered_bytes == 0


def test_consumed_data_is_cached_after_the_first_rewind() -> None:
    assert read_to(60, goes_back=False).fetcher.rewind_cache.size_bytes == 0
    world = read_to(60)
    for offset in (45, 5, 58, 20):
        world.fetcher.rewind(world.partition_state(), offset)
        assert world.offsets(2) == [offset, offset + 1]
    assert world.offsets(38) == list(range(22, 60))


def test_forward_jump_keeps_the_cache_and_a_rewind_does_not_skip_the_gap() -> None:
    world = read_to(20)
    world.fetcher.rewind(world.partition_state(), 155)
    world.exchange(1)
    world.fetcher.rewind(world.partition_state(), 151)
    assert world.offsets(1) == [151]
    on_its_way = world.only_request()
    world.fetcher.rewind(world.partition_state(), 5)
    world.reply(on_its_way)
    assert world.offsets() == list(range(5, 20))
    world.exchange(1)
    assert world.offsets() == list(range(20, 30))


def test_rewind_to_deleted_records_reports_them_as_lost() -> None:
    world = read_to(20)
    world.leader.delete(0, 8)
    world.exchange(1)
    world.fetcher.rewind(world.partition_state(), 5)
    world.exchange()
    assert world.fetcher.lost == [Lost(world.partition_state().partition, 5, 8)]
    assert world.offsets(1) == [8]


@pytest.mark.parametrize("how", ["seek", "remove", "halt"])
def test_cache_is_cleared_when_the_partition_restarts(how: str) -> None:
    world = read_to(20)
    if how == "seek":
        world.fetcher.seek(world.partition_state(), 5)
    elif how == "remove":
        world.assign(1)
    else:
        world.partition_state().halt(CorruptRecord("bad"))
        world.fetcher.rewind(world.partition_state(), 5)
    assert world.fetcher.rewind_cache.size_bytes == world.fetcher.buffered_bytes == 0


@pytest.mark.parametrize("bound", ["buffer", "MAX_BYTES", "MAX_RESPONSES"])
def test_oldest_response_is_evicted_when_the_cache_is_full(
    bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if bound != "buffer":
        monkeypatch.setattr(partition_state, bound, 4 * BATCH_BYTES if bound == "MAX_BYTES" else 4)
    world = read_to(160, batches=6 if bound == "buffer" else 100)
    world.exchange()
    assert world.fetcher.rewind_cache.size_bytes <= 4 * BATCH_BYTES + BATCH_BYTES // 2
    world.fetcher.rewind(world.partition_state(), 145)
    assert world.offsets(1) == [145]
    world.fetcher.rewind(world.partition_state(), 5)
    assert world.offsets(1) == []


def test_long_rewind_yields_buffer_space_to_other_partitions() -> None:
    world = read_to(160, batches=8)
    world.fetcher.rewind(world.partition_state(), 80)
    assert len(world.partition_state().chunks) > 4
    world.leader.append(1, 10)
    world.assign(0, 1)
    world.exchange()
    assert len(world.partition_state().chunks) == 2
    assert world.partition_state(1).chunks
