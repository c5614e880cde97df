"""Scrubbing closed segments: intact data, damage, and false alarms."""

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.segments.segment import SEAL_SUFFIX, read_whole, segment_name, write_whole
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.crash.log_harness import NAME, Harness, read_all


@pytest.fixture
def harness() -> Harness:
    """Return a log with closed segments."""
    harness = Harness(SimulatedDisk())
    harness.start()
    for _ in range(12):
        harness.append(2, None, 1, padding=90)
    harness.flush()
    return harness


def first(harness: Harness) -> SegmentCheck:
    closed = harness.log.closed_segment(Offset(0))
    assert closed is not None
    return SegmentCheck(closed)


def run(check: SegmentCheck) -> None:
    while check.run():
        pass


def flip(harness: Harness, name: str, at: int) -> None:
    path = f"{NAME}/{name}"
    data = harness.disk.durable_bytes(path)
    assert data is not None
    assert len(data) > at, path
    harness.disk.damage(path, at, bytes([data[at] ^ 1]))


def test_all_closed_segments_pass_in_order(harness: Harness) -> None:
    offset, bases = Offset(0), []
    while (closed := harness.log.closed_segment(offset)) is not None:
        check = SegmentCheck(closed)
        bases.append(offset)
        read = check.run()
        assert read
        assert check.run() == 0
        offset = check.next_offset
    assert bases == [segment.base_offset for segment in harness.log._segments][:-1]
    assert len(bases) > 2


@pytest.mark.parametrize("with_seal", [True, False])
def test_every_flipped_byte_of_a_closed_segment_is_found(
    harness: Harness, *, with_seal: bool
) -> None:
    name = segment_name(Offset(0))
    if not with_seal:
        harness.disk.directory().subdirectory(NAME).unlink(segment_name(Offset(0), SEAL_SUFFIX))
    data = harness.disk.durable_bytes(f"{NAME}/{name}")
    assert data is not None
    for at in range(len(data)):
        flip(harness, name, at)
        with pytest.raises(DamagedLog) as caught:
            run(first(harness))
        assert caught.value.path.endswith(name)
        harness.disk.damage(f"{NAME}/{name}", at, data[at : at + 1])
    run(first(harness))


def test_valid_batches_that_fail_the_seal_are_damage(harness: Harness) -> None:
    """The substituted batch differs only in its timestamp, so it passes all batch checks."""
    other = Harness(SimulatedDisk())
    other.start()
    for _ in range(12):
        other.append(2, None, 2, padding=90)
    other.flush()
    data = other.disk.durable_bytes(f"{NAME}/{segment_name(Offset(0))}")
    assert data is not None
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", 0, data)
    with pytest.raises(DamagedLog, match="not the one that this partition wrote"):
        run(first(harness))


def test_segment_deleted_during_a_check_is_not_damage(harness: Harness) -> None:
    check = first(harness)
    harness.move_log_start(check.next_offset)
    harness.flush()
    assert check.run() is None
    resume_at = first(harness)
    assert resume_at.next_offset > check.next_offset


def test_active_segment_and_blank_log_are_not_scrubbed() -> None:
    harness = Harness(SimulatedDisk())
    harness.start()
    harness.append(1, None, 1)
    harness.flush()
    assert harness.log.closed_segment(Offset(0)) is None


def test_unreadable_segment_is_damage(harness: Harness) -> None:
    harness.disk.fail(Call.READ, name=segment_name(Offset(0)))
    with pytest.raises(DamagedLog, match="cannot be read"):
        run(first(harness))


@pytest.mark.parametrize("piece_bytes", [1, 1 << 20])
def test_without_a_sealed_crc_each_byte_is_read_once(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, piece_bytes: int
) -> None:
    monkeypatch.setattr("ringlog.storage.integrity.scrub.PIECE_BYTES", piece_bytes)
    segment = next(iter(harness.log._segments))
    segment.sealed_bytes = None
    assert sum(size or 0 for size in iter(first(harness).run, 0)) == segment.size_bytes


@pytest.mark.parametrize("suffix", [".index", ".timeindex"])
def test_corrupt_index_is_not_damage_and_does_not_affect_reads(suffix: str) -> None:
    harness = Harness(SimulatedDisk())
    harness.start()
    for time_ms in range(12):
        harness.append(2, None, time_ms, padding=90)
    harness.flush()
    log, name = harness.log, segment_name(Offset(0), suffix)
    directory = harness.disk.directory().subdirectory(NAME)
    segment = log._segments.containing(Offset(0))

    def answers() -> list[object]:
        segment.replace_index(None)
        found = [log.offset_for_timestamp(time_ms, end=log.end.offset) for time_ms in range(12)]
        return [*found, *(read_all(log, Offset(at)) for at in range(segment.next_offset))]

    before, data = answers(), read_whole(directory, name)
    assert data
    for at in range(len(data)):
        write_whole(directory, name, data[:at] + bytes([data[at] ^ 0x80]) + data[at + 1 :])
        run(first(harness))
        assert answers() == before
