"""Locating the byte position of a truncation point."""

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.log.truncation import UnwrittenBatches, find_batch_start
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from tests.faults.crash.log_harness import NAME, Harness
from tests.unit.storage.log.test_read import filled


def test_positions_of_unwritten_batches_are_tracked() -> None:
    batches = UnwrittenBatches()
    for i in range(5):
        batches.add(Offset(10 + 2 * i), 100 * i, i)
    found = batches.find(Offset(14))
    assert found is not None
    assert (found.size_bytes, found.max_before) == (200, 2)
    assert batches.find(Offset(13)) is None
    batches.forget_below(Offset(14))
    assert batches.find(Offset(12)) is None
    assert batches.find(Offset(14)) is not None
    batches.cut(Offset(16))
    assert batches.find(Offset(16)) is None
    assert batches.find(Offset(14)) is not None


def test_every_batch_boundary_is_found_without_a_full_scan() -> None:
    harness: Harness = filled()
    log = harness.log
    segment = log._segments.containing(Offset(0))
    batches = [entry.data for entry in harness.model.entries if entry.header is not None]
    for i in range(segment.next_offset // 2 + 1):
        size = sum(map(len, batches[:i]))
        files = find_batch_start(log._disk.files, segment, Offset(2 * i), log.raft_log.epoch_at)
        assert (files.size_bytes, files.max_before) == (size, 1 if i else -1)


def test_locating_a_boundary_reports_damage() -> None:
    harness = filled()
    log = harness.log
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", 30, b"\xff")
    with pytest.raises(DamagedLog):
        find_batch_start(
            log._disk.files,
            log._segments.containing(Offset(0)),
            Offset(2),
            log.raft_log.epoch_at,
        )
