"""Offline repair: what it keeps, what it drops, and crashes during a repair."""

import random

import msgspec
import pytest

from ringlog.storage.errors import StorageError
from ringlog.storage.integrity.findings import Severity
from ringlog.storage.integrity.offline_repair import (
    REPLICATED_REASON,
    RepairPlan,
    apply_repair,
    plan_repair,
)
from ringlog.storage.integrity.verify import verify_partition
from ringlog.storage.segments.seal import encode_seal
from ringlog.storage.segments.segment import load_seal, segment_base, segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState, load_raft_state
from ringlog.storage.state.voters import encode_voters
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.simulator.disk.files import SimulatedCrash, SimulatedDisk
from tests.faults.crash.log_harness import (
    IDENTITY,
    KILL,
    LOSE_ALL,
    NAME,
    POWER_CUT,
    Harness,
    open_on,
    read_all,
)
from tests.unit.storage.integrity.test_verify_segments import filled as with_indexes
from tests.unit.storage.log.test_recovery import filled, stopped

NOWHERE = random.Random(0)
SEED = IDENTITY.checksum_seed


def plan_of(disk: SimulatedDisk) -> RepairPlan | None:
    root = disk.directory()
    return plan_repair(root.subdirectory(NAME), DurableMarks.open(root))


def repair(disk: SimulatedDisk) -> RepairPlan:
    root = disk.directory()
    plan = plan_of(disk)
    assert plan is not None
    apply_repair(root.subdirectory(NAME), DurableMarks.open(root), plan)
    return plan


def prefix(harness: Harness, end: int) -> bytes:
    return b"".join(e.data for e in harness.model.entries if e.header and e.end.offset <= end)


def test_a_healthy_partition_has_no_plan() -> None:
    assert plan_of(stopped()) is None


def test_repair_reports_the_loss_keeps_earlier_data_and_backs_up_the_rest() -> None:
    harness, disk = with_indexes()
    name = segment_name(Offset(0))
    directory = disk.directory().subdirectory(NAME)
    original = directory.open(name).pread(10_000, 0)
    position = sum(len(entry.data) for entry in harness.model.entries[:4])
    disk.damage(f"{NAME}/{name}", position + 70, b"\xff")
    plan = repair(disk)
    end = harness.model.end.offset
    assert (plan.end.offset, plan.lost_first, plan.lost_end) == (6, 6, end)
    assert any(f"LOSES offsets 6 to {end} (exclusive)" in line for line in plan.lines())
    copy = directory.open(f"{name}.damaged-{position}").pread(10_000, 0)
    assert len(copy) == len(original) - position
    assert copy[:70] == original[position : position + 70]
    bases = [base for n in directory.names() if (base := segment_base(n)) is not None]
    assert bases == [0]
    assert len([n for n in directory.names() if ".damaged-0" in n]) == 2  # the later segments
    _marks, opened = open_on(disk)
    assert opened.log.end.offset == 6
    assert read_all(opened.log, Offset(0)) == prefix(harness, 6)
    assert opened.report.cut_bytes == 0
    assert plan_of(disk) is None


def test_repair_removes_an_empty_segment_after_the_end() -> None:
    harness = Harness(SimulatedDisk())
    harness.start()
    for _i in range(3):
        harness.append(3, None, 1)
    harness.now_ms += 10 * harness.config.roll_age_ms
    harness.log.roll(harness.now_ms, if_due=True)
    harness.flush()
    disk = harness.disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    last = segment_name(max(b for n in directory.names() if (b := segment_base(n)) is not None))
    assert directory.open(last).size_bytes() == 0
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"\xff")
    plan = repair(disk)
    assert f"removes {last}, which is empty" in plan.lines()
    assert not directory.exists(last)
    assert not directory.exists(f"{last}.damaged-0")
    findings = verify_partition(directory, DurableMarks.open(disk.directory())).findings
    assert {finding.severity for finding in findings} == {Severity.HARMLESS}
    _marks, opened = open_on(disk)
    assert opened.log.end.offset == 0


def test_lost_control_entries_are_rebuilt_from_the_batches() -> None:
    harness = filled()
    disk = harness.disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    size = directory.open("raft-log").size_bytes()
    directory.open("raft-log").truncate(size - 1)
    plan = repair(disk)
    assert not any("LOSES" in line for line in plan.lines())
    assert directory.open("raft-log.damaged-0").size_bytes() == size - 1
    _marks, opened = open_on(disk)
    assert opened.log.end == harness.model.end
    assert read_all(opened.log, Offset(0)) == prefix(harness, 17)


def test_lost_mark_is_restored_at_the_log_end_without_data_loss() -> None:
    disk = stopped()
    disk.directory().unlink("durable-marks")
    plan = repair(disk)
    assert plan.lost_first == plan.lost_end
    _marks, opened = open_on(disk)
    assert opened.log.end.offset == 17


def test_lost_raft_state_is_recreated_with_the_latest_term() -> None:
    disk = stopped()
    disk.directory().subdirectory(NAME).unlink("raft-state")
    plan = repair(disk)
    assert plan.raft_state == RaftState(term=LeaderEpoch(2))
    _marks, opened = open_on(disk)
    assert opened.log.end.offset == 17


@pytest.mark.parametrize("lost", ["raft-state", "batches"])
@pytest.mark.parametrize("evidence", ["start-state", "raft-log", "a newer version"])
def test_repair_of_a_replicated_partition_is_refused(lost: str, evidence: str) -> None:
    harness = Harness(SimulatedDisk())
    if evidence == "start-state":
        harness.start()
        harness.reset(0, 0, 0)
        harness.append_own()
    else:
        harness.start()
        body = encode_voters(["a", "b"], []) if evidence == "raft-log" else b"\xff"
        harness.append_own(EntryKind.CONFIGURATION, body)
    for i in range(4):
        harness.append(2, None, i)
    harness.flush()
    disk = harness.disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    if lost == "raft-state":
        directory.unlink("raft-state")
    else:
        names = sorted(n for n in directory.names() if segment_base(n) is not None)
        disk.damage(f"{NAME}/{names[-1]}", 70, b"\xff")
    plan = plan_of(disk)
    assert plan is not None
    assert plan.refusal == REPLICATED_REASON
    assert plan.raft_state is None
    with pytest.raises(StorageError, match="cannot be repaired"):
        apply_repair(directory, DurableMarks.open(disk.directory()), plan)


def damaged_replica() -> SimulatedDisk:
    """Return one of three replicas, with a corrupt byte in its last segment."""
    harness = Harness(SimulatedDisk())
    harness.start()
    harness.append_own(EntryKind.CONFIGURATION, encode_voters(["a", "b", "c"], []))
    for i in range(4):
        harness.append(2, None, i)
    harness.flush()
    disk = harness.disk.image(NOWHERE, KILL)
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"\xff")
    return disk


def repair_one_of_several(disk: SimulatedDisk) -> None:
    root = disk.directory()
    marks = DurableMarks.open(root)
    plan = plan_repair(root.subdirectory(NAME), marks, replicated=True)
    assert plan is not None
    apply_repair(root.subdirectory(NAME), marks, plan)


def test_replicated_repair_restricts_voting_before_truncating() -> None:
    spare = damaged_replica()
    begin = spare.call_count
    repair_one_of_several(spare)
    end = spare.call_count
    _marks, opened = open_on(spare)
    assert (opened.raft_state.life, opened.raft_state.no_vote_up_to) == (1, opened.raft_state.term)
    assert plan_of(spare) is None
    path = f"{NAME}/{segment_name(Offset(0))}"
    before = damaged_replica().durable_bytes(path)
    for call in range(begin + 1, end + 1):
        disk = damaged_replica()
        disk.crash_at(call, after=False)
        with pytest.raises(SimulatedCrash):
            repair_one_of_several(disk)
        for mode in (KILL, LOSE_ALL, POWER_CUT):
            image = disk.crash(random.Random(call), mode)
            state = load_raft_state(image.directory().subdirectory(NAME), seed=SEED)
            assert state.life == 1 or image.durable_bytes(path) == before


def test_replicated_repair_is_refused_without_raft_state() -> None:
    disk = damaged_replica()
    directory = disk.directory().subdirectory(NAME)
    directory.unlink("raft-state")
    plan = plan_repair(directory, DurableMarks.open(disk.directory()), replicated=True)
    assert plan is not None
    assert "restore the file from a backup" in plan.refusal


@pytest.mark.parametrize("name", ["start-state", "partition.json"])
def test_repair_is_refused_and_names_a_lost_state_file(name: str) -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    directory.open(name).truncate(20)
    plan = plan_of(disk)
    assert plan is not None
    assert name in plan.lines()[0]
    with pytest.raises(StorageError, match="cannot be repaired"):
        apply_repair(directory, DurableMarks.open(disk.directory()), plan)


def test_segment_that_fails_its_seal_is_dropped_with_all_later_ones() -> None:
    harness, disk = with_indexes()
    segments = list(harness.log._segments)
    name = segment_name(segments[1].base_offset, ".seal")
    directory = disk.directory().subdirectory(NAME)

    files = harness.log._disk.files
    seal = load_seal(files, segments[1].base_offset)
    assert seal is not None
    wrong = msgspec.structs.replace(seal, segment_crc=seal.segment_crc ^ 1)
    directory.open(name).pwrite([encode_seal(wrong, seed=files.seed)], 0)
    plan = repair(disk)
    assert plan.end.offset == segments[1].base_offset
    _marks, opened = open_on(disk)
    assert opened.log.end == plan.end
    assert read_all(opened.log, Offset(0)) == prefix(harness, plan.end.offset)


def test_outdated_plan_is_not_applied() -> None:
    _harness, disk = with_indexes()
    name = f"{NAME}/{segment_name(Offset(0))}"
    disk.damage(name, 300, b"\xff")
    plan = plan_of(disk)
    assert plan is not None
    disk.damage(name, 70, b"\xff")
    root = disk.directory()
    with pytest.raises(StorageError, match="changed since the plan"):
        apply_repair(root.subdirectory(NAME), DurableMarks.open(root), plan)


def test_crash_during_repair_never_drops_data_before_its_backup() -> None:
    harness, disk = with_indexes()
    position = sum(len(entry.data) for entry in harness.model.entries[:4])
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", position + 70, b"\xff")
    spare = disk.image(NOWHERE, KILL)
    plan = repair(spare)
    for call in range(1, spare.call_count + 1):
        image = disk.image(NOWHERE, KILL)
        image.crash_at(call, after=False)
        with pytest.raises(SimulatedCrash):
            repair(image)
        for mode in (KILL, LOSE_ALL, POWER_CUT):
            resume_at = image.crash(random.Random(call), mode)
            if plan_of(resume_at) is not None:
                repair(resume_at)
            _marks, opened = open_on(resume_at)
            assert opened.log.end == plan.end
            directory = resume_at.directory().subdirectory(NAME)
            copies = [n for n in directory.names() if ".damaged-" in n]
            sizes = [directory.open(name).size_bytes() for name in copies]
            assert sorted(sizes) == sorted(cut.size_bytes for cut in plan.cuts)


def test_second_repair_keeps_the_first_backup() -> None:
    _harness, disk = with_indexes()
    directory = disk.directory().subdirectory(NAME)
    name = f"{segment_name(Offset(0))}.damaged-0"
    directory.open(name, create=True).pwrite([b"older"], 0)
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"\xff")
    plan = repair(disk)
    assert directory.open(name).pread(100, 0) == b"older"
    assert directory.open(f"{name}.2").size_bytes() == plan.cuts[0].size_bytes


def test_control_entries_after_the_damage_are_backed_up_and_dropped() -> None:
    disk = stopped()
    before = disk.durable_bytes(f"{NAME}/raft-log")
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"damage")
    (cut,) = (one for one in repair(disk).cuts if one.name == "raft-log")
    kept, copy = (disk.durable_bytes(f"{NAME}/{name}") for name in (cut.name, cut.copy_name))
    assert kept
    assert copy
    assert kept + copy == before


def test_repair_that_loses_no_records_reports_no_loss() -> None:
    disk = stopped()
    disk.directory().subdirectory(NAME).unlink("raft-state")
    assert "LOSES" not in " ".join(repair(disk).lines())


def test_raft_log_backup_is_durable_before_raft_log_is_truncated() -> None:
    disk = stopped()
    before = disk.durable_bytes(f"{NAME}/raft-log")
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"damage")
    spare = disk.image(NOWHERE, KILL)
    (cut,) = (one for one in repair(spare).cuts if one.name == "raft-log")
    for call in range(1, spare.call_count + 1):
        image = disk.image(NOWHERE, KILL)
        image.crash_at(call, after=False)
        with pytest.raises(SimulatedCrash):
            repair(image)
        resume_at = image.crash(NOWHERE, LOSE_ALL)
        if resume_at.durable_bytes(f"{NAME}/raft-log") != before:
            assert resume_at.directory().subdirectory(NAME).exists(cut.copy_name)
