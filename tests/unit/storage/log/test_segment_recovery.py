"""Which segments recovery reads, and what it reports."""

import random

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.log.segment_recovery import RecoveryReport
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import LOG_BEGIN, Offset, Position
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.crash.log_harness import KILL, NAME, Harness, check, open_on
from tests.unit.storage.log.test_recovery import filled, stopped

NOWHERE = random.Random(0)


def sealed(harness: Harness) -> list[int]:
    return [segment.base_offset for segment in harness.log._segments if segment.is_sealed]


def test_after_a_kill_closed_segments_below_the_mark_are_not_read() -> None:
    harness = filled()
    assert len(sealed(harness)) > 1
    disk = harness.disk.image(NOWHERE, KILL)
    for base in sealed(harness):
        disk.fail(Call.READ, name=segment_name(Offset(base)))
    _marks, opened = open_on(disk)
    assert opened.log.end == harness.log.end


def test_missing_seal_is_rebuilt() -> None:
    harness = filled()
    disk = harness.disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    name = segment_name(Offset(sealed(harness)[0]), ".seal")
    directory.unlink(name)
    _marks, opened = open_on(disk)
    check(opened.log, harness.model.versions())
    assert name in opened.report.rebuilt
    assert directory.exists(name)


def test_truncated_closed_segment_is_reported_when_read() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    name = segment_name(Offset(0))
    directory.open(name).truncate(directory.open(name).size_bytes() - 1)
    log = open_on(disk)[1].log
    with pytest.raises(DamagedLog, match=name):
        log.read(Offset(0), 1 << 20, end=log.end.offset, from_base=True)


def test_gap_ends_the_log_above_the_mark_and_is_damage_below_it() -> None:
    harness = Harness(SimulatedDisk())
    harness.start()
    harness.append(1, None, 1, 600)
    harness.flush()
    for _i in range(3):
        harness.append(1, None, 1, 600)
    harness.write_only()
    disk = harness.disk.image(NOWHERE, KILL)
    disk.directory().subdirectory(NAME).unlink(segment_name(Offset(2)))
    _marks, opened = open_on(disk)
    assert opened.log.end == Position(Offset(2), 1)
    assert "no segment begins at offset 2" in opened.report.cut_reason
    assert opened.report.cut_bytes > 600


def test_report_has_one_note_per_recovery_action() -> None:
    assert RecoveryReport(clean=True, end=LOG_BEGIN, mark=LOG_BEGIN).notes() == []
    report = RecoveryReport(
        clean=False,
        end=LOG_BEGIN,
        mark=LOG_BEGIN,
        cut_bytes=3,
        cut_own_entries=1,
        cut_reason="the CRC-32C differs",
        rewritten_bytes=9,
        rebuilt=["x.seal"],
    )
    assert len(report.notes()) == 4
    assert "truncated 3 bytes and 1 control entries" in report.notes()[1]
