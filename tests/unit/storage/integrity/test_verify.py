"""Verification of whole partitions."""

import random

import pytest

from ringlog.storage.errors import LogDirFailed
from ringlog.storage.integrity.findings import Finding, Severity
from ringlog.storage.integrity.verify import verify_data_directory, verify_partition
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.types import Position
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.crash.log_harness import KILL, NAME, Harness, open_on
from tests.unit.storage.log.test_recovery import filled, stopped

NOWHERE = random.Random(0)


def findings(disk: SimulatedDisk) -> list[Finding]:
    (report,) = verify_data_directory(disk.directory())
    return report.findings


def test_healthy_partition_reports_counts_and_no_findings() -> None:
    (report,) = verify_data_directory(stopped().directory())
    assert report.findings == []
    assert not report.is_damaged
    assert (report.batch_count, report.record_count) == (9, 17)
    assert report.end == Position(report.end.offset, 2)
    assert report.end.offset == 17
    assert report.identity is not None
    assert report.identity.topic == "orders"


def test_torn_tail_above_the_mark_is_not_damage() -> None:
    harness = filled()
    harness.append(1, None, 1)
    harness.append_own()
    harness.write_only()
    disk = harness.disk.image(NOWHERE, KILL)
    active = harness.log._segments.active
    name = f"{active.base_offset:020d}.log"
    disk.damage(f"{NAME}/{name}", active.size_bytes - 3, b"\xff")
    torn = [finding for finding in findings(disk) if finding.path == name]
    assert [finding.severity for finding in torn] == [Severity.TORN_TAIL]
    disk.directory().subdirectory(NAME).open("raft-log").pwrite([b"rest"], 500)
    torn = [finding for finding in findings(disk) if finding.path == "raft-log"]
    assert [finding.severity for finding in torn] == [Severity.TORN_TAIL]


def test_unknown_files_and_repair_backups_are_listed() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    directory.open("notes.txt", create=True)
    directory.open("x.log.damaged-5", create=True)
    assert {finding.path for finding in findings(disk)} == {"notes.txt", "x.log.damaged-5"}
    assert {finding.severity for finding in findings(disk)} == {Severity.HARMLESS}


@pytest.mark.parametrize("name", PRODUCER_CACHES)
def test_corrupt_producer_snapshot_is_harmless(name: str) -> None:
    disk = stopped()
    disk.damage(f"{NAME}/{name}", 0, b"spoiled")
    found = [(finding.path, finding.severity) for finding in findings(disk)]
    assert found == [(name, Severity.HARMLESS)]


@pytest.mark.parametrize("name", ["partition.json", "raft-state", "start-state"])
def test_a_lost_state_file_is_damage(name: str) -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    directory.open(name).truncate(20)
    (report,) = verify_data_directory(disk.directory())
    assert report.is_damaged
    assert name in {finding.path for finding in report.findings}


def test_a_lost_mark_is_damage() -> None:
    disk = stopped()
    report = verify_partition(disk.directory().subdirectory(NAME), None)
    assert [finding.text for finding in report.findings] == ["has no mark for this partition"]
    assert report.is_damaged


def test_blank_replica_and_interrupted_reset_are_not_damage() -> None:
    harness = Harness(SimulatedDisk())
    harness.start()
    harness.append(1, None, 1)
    harness.flush()
    harness.reset(2, 0, 0)
    harness.advance_job()
    disk = harness.disk
    disk.crash_at(disk.call_count + 8, after=False)
    with pytest.raises(BaseException, match="crash"):
        harness.advance_job()
    (report,) = verify_data_directory(disk.crash(NOWHERE, KILL).directory())
    assert not report.is_damaged
    assert any("reset" in finding.text for finding in report.findings)


def test_lost_flushed_control_entries_are_the_first_finding() -> None:
    disk = stopped()
    disk.directory().subdirectory(NAME).open("raft-log").truncate(0)
    first = findings(disk)[0]
    assert (first.severity, first.path, first.position) == (Severity.DAMAGE, "raft-log", 0)
    assert "2 were flushed" in first.text


def test_one_damaged_copy_in_a_state_file_is_harmless() -> None:
    disk = stopped()
    disk.damage(f"{NAME}/start-state", 20, b"\xff")
    assert [(f.severity, f.path) for f in findings(disk)] == [(Severity.HARMLESS, "start-state")]


def test_interrupted_reset_reports_the_end_that_recovery_will_produce() -> None:
    harness = Harness(SimulatedDisk())
    harness.start()
    harness.append(1, None, 1)
    harness.flush()
    harness.reset(2, 0, 0)
    harness.disk.fail(Call.UNLINK, name=".log")
    with pytest.raises(LogDirFailed):
        harness.flush()
    disk = harness.disk.crash(NOWHERE, KILL)
    (report,) = verify_data_directory(disk.directory())
    assert [finding.path for finding in report.findings] == ["start-state"]
    assert report.end == open_on(disk)[1].log.end
