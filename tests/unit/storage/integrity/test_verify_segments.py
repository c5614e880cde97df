"""Verification of segments, including the data after a damaged batch."""

import random

import pytest

from ringlog.storage.integrity.findings import PartitionReport, Severity
from ringlog.storage.integrity.verify import verify_data_directory
from ringlog.storage.log.config import LogConfig
from ringlog.storage.segments.segment import (
    PartitionFiles,
    Segment,
    save_seal,
    segment_name,
    whole_crc,
)
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.crash.log_harness import KILL, NAME, Harness

NOWHERE = random.Random(0)
CONFIG = LogConfig(segment_size_bytes=1000, index_interval_bytes=1, retention_ms=-1)


def filled() -> tuple[Harness, SimulatedDisk]:
    """Return a log of three segments with one index entry per batch."""
    harness = Harness(SimulatedDisk(), CONFIG)
    harness.start()
    for _i in range(24):
        harness.append(2, None, 1, 10)
    harness.restart_cleanly()
    return harness, harness.disk.image(NOWHERE, KILL)


def report_of(disk: SimulatedDisk) -> PartitionReport:
    (report,) = verify_data_directory(disk.directory())
    return report


def test_damage_affects_one_batch_if_the_index_locates_the_next() -> None:
    harness, disk = filled()
    data = harness.model.entries[4].data  # offsets 6 and 7
    name = segment_name(Offset(0))
    position = sum(len(entry.data) for entry in harness.model.entries[:4])
    disk.damage(f"{NAME}/{name}", position + 70, b"\xff")
    report = report_of(disk)
    (finding,) = report.findings
    assert (finding.severity, finding.path, finding.position) == (Severity.DAMAGE, name, position)
    assert (finding.first_offset, finding.end_offset) == (6, 8)
    assert report.end.offset == 6
    assert report.batch_count == 23
    assert report.size_bytes + len(data) == harness.log.size_bytes


def test_without_an_index_the_rest_of_the_segment_counts_as_lost() -> None:
    harness, disk = filled()
    directory = disk.directory().subdirectory(NAME)
    directory.unlink(segment_name(Offset(0), ".index"))
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"\xff")
    damage = [f for f in report_of(disk).findings if f.severity is Severity.DAMAGE]
    next_base = [segment.base_offset for segment in harness.log._segments][1]
    assert [(f.first_offset, f.end_offset) for f in damage] == [(0, next_base)]


def test_two_damaged_batches_are_two_findings() -> None:
    _harness, disk = filled()
    name = segment_name(Offset(0))
    for position in (70, 400):
        disk.damage(f"{NAME}/{name}", position, b"\xff")
    assert [f.severity for f in report_of(disk).findings] == [Severity.DAMAGE] * 2


def test_index_that_does_not_match_its_segment_is_harmless() -> None:
    harness, disk = filled()
    directory = disk.directory().subdirectory(NAME)
    files = harness.log._disk.files
    segment = harness.log._segments.containing(Offset(0))
    index = segment.index(files, harness.log.raft_log.epoch_at).prefix(segment.size_bytes)
    index._positions[2] += 1
    offsets, _times = index.encode(segment.coverage(whole_crc(files, segment)), seed=files.seed)
    directory.open(segment_name(Offset(0), ".index")).pwrite([offsets], 0)
    (finding,) = report_of(disk).findings
    assert finding.severity is Severity.HARMLESS
    assert "does not match" in finding.text


def test_leftover_files_are_reported() -> None:
    _harness, disk = filled()
    directory = disk.directory().subdirectory(NAME)
    directory.open(segment_name(Offset(999), ".seal"), create=True)
    (finding,) = report_of(disk).findings
    assert (finding.severity, finding.text) == (Severity.HARMLESS, "has no segment")


def test_segment_after_the_log_end_is_reported_but_not_the_gap() -> None:
    harness = Harness(SimulatedDisk(), CONFIG)
    harness.start()
    harness.append(2, None, 1, 10)
    harness.restart_cleanly()
    disk = harness.disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    left = segment_name(Offset(99))
    directory.open(left, create=True)
    (finding,) = (f for f in report_of(disk).findings if f.path == left)
    assert (finding.severity, finding.first_offset, finding.end_offset) == (
        Severity.HARMLESS, 99, 99,
    )  # fmt: skip
    assert "starts after the log end at offset 2" in finding.text
    directory.open(left).pwrite([b"bytes"], 0)
    torn = [f for f in report_of(disk).findings if f.path == left and f.position == 0]
    assert torn[0].severity is Severity.TORN_TAIL
    assert torn[0].first_offset == torn[0].end_offset


def damage_of(disk: SimulatedDisk) -> list[tuple[object, ...]]:
    found = [f for f in report_of(disk).findings if f.severity is Severity.DAMAGE]
    return [(f.path, f.position, f.first_offset, f.end_offset) for f in found]


@pytest.mark.parametrize("place", [0, 1, -1])
def test_missing_segment_is_reported_with_its_offsets(place: int) -> None:
    harness, disk = filled()
    segments = list(harness.log._segments)
    lost = segments[place]
    disk.directory().subdirectory(NAME).unlink(segment_name(lost.base_offset))
    # A missing middle segment looks the same as a preceding segment that ends early.
    named, position = (segments[0], segments[0].size_bytes) if place == 1 else (lost, 0)
    name = segment_name(named.base_offset)
    assert damage_of(disk) == [(name, position, lost.base_offset, lost.next_offset)]
    assert report_of(disk).end.offset == lost.base_offset


def test_adjacent_damaged_batches_are_one_finding() -> None:
    harness, disk = filled()
    name = segment_name(Offset(0))
    for position in (0, len(harness.model.entries[1].data)):
        disk.damage(f"{NAME}/{name}", position + 70, b"\xff")
    assert damage_of(disk) == [(name, 0, 0, 4)]


def test_segment_matching_another_logs_seal_is_damage() -> None:
    harness, disk = filled()
    directory = disk.directory().subdirectory(NAME)
    ours = next(iter(harness.log._segments))
    directory.unlink(segment_name(Offset(0), ".index"))
    theirs = Segment(Offset(0), created_ms=0, index=None, size_bytes=ours.size_bytes)
    theirs.next_offset, theirs.rolled_ms = ours.next_offset, 0
    save_seal(PartitionFiles(directory, harness.log._disk.files.seed ^ 1, 1), theirs)
    assert damage_of(disk) == [(segment_name(Offset(0)), 0, 0, ours.next_offset)]


@pytest.mark.parametrize("is_flipped", [False, True])
def test_bytes_after_the_sealed_size_are_harmless_and_do_not_hide_damage(is_flipped: bool) -> None:
    harness, disk = filled()
    name, first = segment_name(Offset(0)), next(iter(harness.log._segments))
    disk.directory().subdirectory(NAME).open(name).pwrite([b"junk" * 100], first.size_bytes)
    if is_flipped:
        disk.damage(f"{NAME}/{name}", 70, b"\xff")
        assert damage_of(disk)[0] == (name, 0, 0, 2)
        return
    report = report_of(disk)
    (junk,) = report.findings
    assert (junk.severity, junk.path, junk.position) == (Severity.HARMLESS, name, first.size_bytes)
    assert report.end == harness.log.end
