"""Tests for the state transitions of a partition's fetch state."""

from collections.abc import Callable

import pytest

from ringlog.client.errors import Busy, PartitionDamaged
from ringlog.client.fetch.partition_state import (
    NO_OFFSET,
    Chunk,
    FetchedData,
    FetchState,
    FetchStatus,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import EARLIEST, LATEST
from ringlog.storage.types import TopicPartition


@pytest.fixture
def slot() -> FetchState:
    return FetchState(TopicPartition("t", 0))


def test_position_is_unknown_until_the_lookup_completes(slot: FetchState) -> None:
    slot.start_at(5)
    slot.resolve(EARLIEST)
    assert (slot.status, slot.position, slot.fetch_from) == (FetchStatus.RESOLVING, -1, -1)
    slot.on_resolved(7, 9)
    assert (slot.status, slot.position, slot.fetch_from) == (FetchStatus.READY, 7, 7)
    assert slot.found == 7


@pytest.mark.parametrize(
    ("target_ms", "found", "is_fresh", "position"),
    [
        (EARLIEST, 7, True, 7),
        (EARLIEST, 9, True, 9),
        (LATEST, 9, False, 9),
        (1_000, 8, True, 8),
        (1_000, NO_OFFSET, False, 9),
    ],
)
def test_only_earliest_and_matched_timestamps_may_be_looked_up_again(
    slot: FetchState, target_ms: int, found: int, is_fresh: bool, position: int
) -> None:
    slot.resolve(target_ms)
    slot.on_resolved(found, 9)
    assert (slot.is_fresh, slot.position, slot.found) == (is_fresh, position, found)
    slot.start_at(3)
    assert not slot.is_fresh


def test_restart_bumps_the_version_and_abandons_the_request(slot: FetchState) -> None:
    starts: list[Callable[[int], None]] = [slot.start_at, slot.resolve]
    for start in starts:
        before = slot.version
        slot.fetching = True
        slot.chunks.append(Chunk(slot, 0, FetchedData(memoryview(b"x"))))
        slot.halt(PartitionDamaged("bad"))
        start(4)
        assert slot.version > before
        assert (slot.fetching, len(slot.chunks)) == (False, 0)
        assert (slot.error, slot.current_error) == (None, None)


def test_success_clears_the_backoff_and_halt_records_the_error(slot: FetchState) -> None:
    slot.start_at(1)
    slot.attempts = 3
    slot.back_off(Busy("full"), 500)
    assert slot.not_before_ms == 500
    slot.clear_backoff()
    assert not slot.current_error
    assert (slot.attempts, slot.not_before_ms) == (0, 0)
    error = PartitionDamaged("bad")
    slot.halt(error)
    assert (slot.status, slot.error, slot.current_error) == (FetchStatus.HALTED, error, error)


def test_chunk_is_live_only_while_it_is_the_partitions_first(slot: FetchState) -> None:
    one, two = (Chunk(slot, offset, FetchedData(memoryview(b"xx"))) for offset in (0, 1))
    slot.chunks.extend((one, two))
    assert (one.is_live, two.is_live) == (True, False)
    slot.chunks.popleft()
    assert (one.is_live, two.is_live) == (False, True)
    slot.chunks.clear()
    assert not two.is_live


def test_chunk_is_done_when_its_bytes_and_records_are_consumed(slot: FetchState) -> None:
    chunk = Chunk(slot, 0, FetchedData(memoryview(b"xx")))
    assert not chunk.is_done
    chunk.position_bytes = 2
    assert chunk.is_done


def test_seek_to_the_current_position_clears_the_previous_epoch(slot: FetchState) -> None:
    """A seek reads the log as it is now, even if it has diverged from what was read."""
    slot.start_at(5)
    slot.read_to = (5, 3)
    before = slot.previous_epoch
    slot.start_at(5)
    assert (before, slot.previous_epoch) == (3, NO_EPOCH)
