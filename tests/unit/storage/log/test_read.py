"""Reads: limits, cached and uncached pages, wrong indexes and damage."""

import pytest

from ringlog.storage.errors import DamagedLog, OffsetOutOfRange
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.segments.index import Coverage, SparseIndex
from ringlog.storage.segments.segment import segment_name, write_whole
from ringlog.storage.segments.segment_list import KEPT_INDEXES
from ringlog.storage.types import Offset, Position
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.crash.log_harness import NAME, Harness

CONFIG = LogConfig(segment_size_bytes=1000, index_interval_bytes=250, retention_ms=-1)


def filled(config: LogConfig = CONFIG) -> Harness:
    """Return a log of three segments, with two-record batches of about 100 bytes."""
    harness = Harness(SimulatedDisk(), config)
    harness.start()
    for _i in range(24):
        harness.append(2, None, 1, 10)
    harness.flush()
    assert len(harness.log._segments) == 3
    return harness


def data_of(harness: Harness, first: int, end: int) -> bytes:
    return b"".join(
        e.data for e in harness.model.entries if first < e.end.offset <= end and e.header
    )


def offsets(log: PartitionLog, offset: int, max_bytes: int, end: int | None = None) -> range:
    found = log.read(Offset(offset), max_bytes, end=Offset(log.end.offset if end is None else end))
    assert found is not None
    return range(offset, found.next_offset)


def test_read_returns_whole_batches_from_the_one_containing_the_offset() -> None:
    harness = filled()
    size = len(harness.model.entries[1].data)
    for offset in range(8):
        found = harness.log.read(Offset(offset), 3 * size, end=Offset(8))
        assert found is not None
        first = offset - offset % 2
        assert found.data == data_of(harness, first, found.next_offset)
        # A read stops at an index entry, so it may return fewer batches than would fit.
        assert offset < found.next_offset <= min(first + 6, 8)
        assert len(found.data) <= 3 * size


def test_first_batch_is_returned_even_if_it_exceeds_max_bytes() -> None:
    harness = filled()
    assert offsets(harness.log, 5, 1) == range(5, 6)
    harness.append(1, None, 1, 50_000)
    harness.flush()
    last = harness.log.end.offset - 1
    assert offsets(harness.log, last, 1) == range(last, last + 1)


def test_read_stops_at_the_segment_end_and_the_requested_end() -> None:
    harness = filled()
    bases = [segment.base_offset for segment in harness.log._segments]
    assert offsets(harness.log, 0, 10**6) == range(bases[1])
    assert offsets(harness.log, 0, 10**6, end=6) == range(6)
    assert offsets(harness.log, 0, 10**6, end=7) == range(6)  # no partial batch
    assert offsets(harness.log, 6, 10**6, end=7) == range(6, 6)


def test_unwritten_batches_are_not_read() -> None:
    harness = filled()
    end = harness.log.end.offset
    harness.append(2, None, 1)
    assert offsets(harness.log, end, 100) == range(end, end)
    with pytest.raises(OffsetOutOfRange, match=f"offset {end + 1} is outside"):
        harness.log.read(Offset(end + 1), 100, end=harness.log.end.offset)


def test_cached_only_read_returns_none_instead_of_blocking() -> None:
    harness = filled()
    harness.restart_cleanly()
    log, end = harness.log, harness.log.end.offset
    assert log.read(Offset(0), 100, end=end, cached_only=True) is None  # not opened yet
    plan = log.plan_read(Offset(0), 100, end=end)
    assert plan is not None
    assert plan.run(cached_only=False) is not None
    assert log.read(Offset(0), 100, end=end, cached_only=True) is not None
    harness.disk.cold = True
    assert log.read(Offset(0), 100, end=end, cached_only=True) is None


@pytest.mark.parametrize(("cut", "appended"), [(20, 3), (46, 3), (46, 0)])
def test_plan_returns_none_after_a_truncation(cut: int, appended: int) -> None:
    """The planned batches may be deleted with their file, overwritten, or truncated away."""
    harness = filled()
    log = harness.log
    plan = log.plan_read(Offset(46), 1000, end=log.end.offset)
    assert plan is not None
    harness.truncate(Position(Offset(cut), 1))
    if appended:
        harness.append(appended, None, 1)
    harness.flush()
    assert plan.run(cached_only=False) is None


def test_plan_returns_none_after_its_segment_is_deleted() -> None:
    harness = filled()
    log = harness.log
    plan = log.plan_read(Offset(0), 1000, end=log.end.offset)
    assert plan is not None
    harness.move_log_start(Offset(30))
    harness.flush()
    assert plan.run(cached_only=False) is None


def test_externally_deleted_file_is_an_error() -> None:
    harness = filled()
    harness.disk.directory().subdirectory(NAME).unlink(segment_name(Offset(0)))
    with pytest.raises(DamagedLog):
        harness.log.read(Offset(0), 100, end=harness.log.end.offset)


def test_wrong_index_with_a_valid_crc_is_rebuilt() -> None:
    harness = filled()
    harness.restart_cleanly()
    log, files = harness.log, harness.log._disk.files
    segment = log._segments.containing(Offset(0))
    wrong = SparseIndex(Offset(0), 250)
    for i in range(6):
        wrong.note(Offset(2 * i + 1), 260 * i, -1)
    coverage = Coverage(Offset(0), segment.size_bytes, segment.next_offset, 1, 0, 0)
    offset_file, time_file = wrong.encode(coverage, seed=files.seed)
    write_whole(files.directory, segment_name(Offset(0), ".index"), offset_file)
    write_whole(files.directory, segment_name(Offset(0), ".timeindex"), time_file)
    for offset in range(segment.next_offset):
        found = log.read(Offset(offset), 1, end=log.end.offset)
        assert found is not None
        assert found.data == data_of(harness, offset - offset % 2, found.next_offset)
    index = segment.index_if_loaded()
    assert index is not None
    assert list(index.entries()) != list(wrong.entries())


def test_damage_error_names_file_position_and_offsets_of_one_batch() -> None:
    harness = filled()
    size = len(harness.model.entries[1].data)
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", 4 * size + 70, b"\xff")
    log, end = harness.log, harness.log.end.offset
    with pytest.raises(DamagedLog) as caught:
        log.read(Offset(8), 100, end=end)
    error = caught.value
    assert error.path.endswith(segment_name(Offset(0)))
    assert error.position == 4 * size
    assert error.first_offset == 8
    assert 10 <= error.end_offset <= log._segments.containing(Offset(8)).next_offset
    assert offsets(log, 4, size) == range(4, 6)
    assert offsets(log, 6, size) == range(6, 8)
    after = error.end_offset
    assert offsets(log, after, size) == range(after, after + 2)


def test_batches_after_a_damaged_one_are_readable() -> None:
    """The batches all lie between two index entries, or the index is missing."""
    harness = filled(LogConfig(segment_size_bytes=1000, retention_ms=-1))
    log, end = harness.log, harness.log.end.offset
    size, last = len(harness.model.entries[1].data), log._segments.containing(Offset(0)).next_offset
    for damaged in (2, 5):
        name = f"{NAME}/{segment_name(Offset(0))}"
        harness.disk.damage(name, damaged * size + 70, b"\xff")
    for offset in range(last):
        if offset // 2 in {2, 5}:
            with pytest.raises(DamagedLog) as caught:
                log.read(Offset(offset), 100, end=end)
            first = offset - offset % 2
            assert (caught.value.first_offset, caught.value.end_offset) == (first, first + 2)
        else:
            found = log.read(Offset(offset), 1, end=end)
            assert found is not None
            assert found.data == data_of(harness, offset - offset % 2, found.next_offset)


def test_corrupt_length_is_not_used_to_skip_a_batch() -> None:
    harness = filled(LogConfig(segment_size_bytes=1000, retention_ms=-1))
    log, end = harness.log, harness.log.end.offset
    size, last = len(harness.model.entries[1].data), log._segments.containing(Offset(0)).next_offset
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", 2 * size + 8, b"\0\0\0\x77")
    with pytest.raises(DamagedLog) as caught:
        log.read(Offset(8), 100, end=end)
    assert (caught.value.first_offset, caught.value.end_offset) == (4, last)


def test_a_length_that_points_beyond_the_segment_is_damage() -> None:
    harness = filled()
    log = harness.log
    active = log._segments.active
    name = f"{NAME}/{segment_name(active.base_offset)}"
    harness.disk.damage(name, 8, (2**31 - 100).to_bytes(4, "big"))
    with pytest.raises(DamagedLog, match="declares 2147483560 bytes"):
        log.read(active.base_offset, 100, end=log.end.offset)


def test_unused_closed_segments_unload_their_index() -> None:
    harness = Harness(SimulatedDisk(), LogConfig(segment_size_bytes=100, retention_ms=-1))
    harness.start()
    for _i in range(20):
        harness.append(1, None, 1)
        harness.flush()
    log, end = harness.log, harness.log.end.offset

    def loaded() -> int:
        return sum(segment.index_if_loaded() is not None for segment in log._segments)

    assert loaded() <= KEPT_INDEXES + 1
    for _turn in range(2):
        for offset in range(end):
            found = log.read(Offset(offset), 1, end=end)
            assert found is not None
            assert found.data == data_of(harness, offset, offset + 1)
        assert loaded() <= KEPT_INDEXES + 1
    assert log.offset_for_timestamp(1, end=end) == (0, 1)
    assert log.offset_for_timestamp(2, end=end) is None
    assert loaded() <= KEPT_INDEXES + 1


@pytest.mark.parametrize(
    ("bad", "at", "damage"),
    [pytest.param(2, 70, b"\xff", id="crc"), pytest.param(4, 15, b"\x01", id="the old epoch")],
)
def test_a_run_of_small_batches_ends_before_a_damaged_one(bad, at, damage):
    harness = Harness(SimulatedDisk(), LogConfig(retention_ms=-1))
    harness.start()
    for offset in range(8):
        if offset == 4:
            harness.append_own()
        harness.append(1, None, 1, 10)
    harness.flush()
    assert offsets(harness.log, 0, 10_000) == range(8)
    size = len(harness.model.entries[1].data)
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", bad * size + at, damage)
    assert offsets(harness.log, 0, 10_000) == range(bad)
    with pytest.raises(DamagedLog):
        offsets(harness.log, bad, 10_000)
