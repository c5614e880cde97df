"""Creating, opening and recovering a partition."""

import random

import msgspec
import pytest

from ringlog.storage.errors import DamagedLog, DamagedState, LogDirFailed, WrongDirectory
from ringlog.storage.fs.interface import Directory
from ringlog.storage.integrity.replica_repair import NEW_SEGMENT_NAME
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.segments.segment import CACHE_SUFFIXES, segment_name, write_whole
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PARTITION_IDENTITY_NAME
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import FIRST_TERM, RaftState, load_raft_state, save_raft_state
from ringlog.storage.state.start_state import StartState, load_start_state, save_start_state
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Offset, Position
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk
from tests.faults.crash.log_harness import IDENTITY, KILL, LOSE_ALL, NAME, Harness, check, open_on

SEED = IDENTITY.checksum_seed
NOWHERE = random.Random(0)


def empty() -> tuple[SimulatedDisk, Directory, DurableMarks]:
    disk = SimulatedDisk()
    root = disk.directory()
    root.create()
    return disk, root.subdirectory(NAME), DurableMarks.open(root)


def filled() -> Harness:
    harness = Harness(SimulatedDisk())
    harness.start()
    for i in range(8):
        harness.append(2, i % 2, i, 100)
    harness.append_own()
    harness.append(1, None, 9)
    harness.flush()
    return harness


def stopped() -> SimulatedDisk:
    harness = filled()
    job = harness.log.close_job()
    job.write()
    job.sync()
    job.mark()
    harness.log.close()
    return harness.disk.image(NOWHERE, KILL)


def test_partition_creation_can_be_interrupted_and_repeated() -> None:
    disk, directory, marks = empty()
    before = disk.call_count
    create_partition(directory, marks, IDENTITY, configuration=["b", "a"], first_vote="b")
    calls = disk.call_count - before
    for call in range(1, calls + 1):
        disk, directory, marks = empty()
        disk.crash_at(disk.call_count + call, after=bool(call % 2))
        with pytest.raises(SimulatedCrash):
            create_partition(directory, marks, IDENTITY, configuration=["b", "a"], first_vote="b")
        for mode in (CrashMode.KILL, CrashMode.LOSE_ALL):
            again = disk.crash(NOWHERE, mode)
            marks = DurableMarks.open(again.directory())
            directory = again.directory().subdirectory(NAME)
            create_partition(directory, marks, IDENTITY, configuration=["b", "a"], first_vote="b")
            opened = open_partition_log(directory, marks, IDENTITY, LogConfig(), now_ms=0)
            assert opened.log.end == LOG_BEGIN
            start = opened.log.start_state
            assert start is not None
            assert start.configuration == ("a", "b")
            voted = load_raft_state(directory, seed=IDENTITY.checksum_seed)
            assert (voted.term, voted.voted_for) == (FIRST_TERM, "b")


def test_another_partitions_directory_is_rejected() -> None:
    _disk, directory, marks = empty()
    create_partition(directory, marks, IDENTITY, configuration=["a"])
    create_partition(directory, marks, IDENTITY, configuration=["a"])
    other = msgspec.structs.replace(IDENTITY, partition=4)
    with pytest.raises(WrongDirectory, match="holds partition 3"):
        create_partition(directory, marks, other, configuration=["a"])
    with pytest.raises(WrongDirectory, match="holds partition 3"):
        open_partition_log(directory, marks, other, LogConfig(), now_ms=0)


def test_blank_replica_accepts_appends_only_after_a_reset() -> None:
    disk, directory, marks = empty()
    create_partition(directory, marks, IDENTITY, configuration=None)
    log = open_partition_log(directory, marks, IDENTITY, LogConfig(), now_ms=0).log
    assert log.is_blank
    assert not log.start_state
    start = StartState(
        base_offset=Offset(40),
        base_own=3,
        term_before=LeaderEpoch(2),
        configuration=("a",),
        log_start=Offset(41),
    )
    log.reset(start, now_ms=5)
    job = log.take_job()
    assert job is not None
    job.write()
    assert not log.start_state
    job.sync()
    job.mark()
    log.on_job_done(job)
    assert log.start_state == start
    for mode in (KILL, LOSE_ALL):
        _marks, opened = open_on(disk.image(NOWHERE, mode))
        assert not opened.log.is_blank
        assert (opened.log.end, opened.log.log_start) == (Position(Offset(40), 3), 41)


def test_a_blank_replica_can_be_closed_and_opened() -> None:
    _disk, directory, marks = empty()
    create_partition(directory, marks, IDENTITY, configuration=None)
    for _turn in range(2):
        log = open_partition_log(directory, marks, IDENTITY, LogConfig(), now_ms=0).log
        assert log.is_blank
        job = log.close_job()
        job.write()
        job.sync()
        job.mark()
        log.on_job_done(job)
        log.close()


def test_interrupted_reset_is_completed() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    start = StartState(
        base_offset=Offset(70), base_own=9, log_start=Offset(70), reset_under_way=True
    )
    save_start_state(directory, start, seed=SEED)
    _marks, opened = open_on(disk)
    assert opened.log.end == opened.log.base == Position(Offset(70), 9)
    names = directory.names()
    assert segment_name(Offset(70)) in names
    assert segment_name(Offset(0)) not in names
    saved = load_start_state(directory, seed=SEED)
    assert saved is not None
    assert not saved.reset_under_way


def test_a_clean_start_reads_no_segment() -> None:
    disk = stopped()
    disk.fail(Call.READ, name=".log")
    _marks, opened = open_on(disk)
    assert opened.report.clean
    assert opened.report.notes() == []


def test_repeated_crashes_scan_only_the_last_segment() -> None:
    disk = filled().disk
    for _ in range(3):
        disk = disk.image(NOWHERE, KILL)
        logs = [name for name in disk.directory().subdirectory(NAME).names() if ".log" in name]
        assert len(logs) > 1
        for name in sorted(logs)[:-1]:
            disk.fail(Call.READ, name=name)
        _marks, opened = open_on(disk)
        assert not opened.report.clean
        assert opened.log.end == Position(Offset(17), 2)


@pytest.mark.parametrize(
    "name", ["index", "timeindex", "seal", "producer-snapshot", "producer-snapshot-roll"]
)
def test_missing_caches_are_rebuilt(name: str) -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    for found in directory.names():
        if found.endswith(name):
            directory.unlink(found)
    _marks, opened = open_on(disk)
    assert opened.log.end == Position(Offset(17), 2)
    made_again = any("rebuilt" in note for note in opened.report.notes())
    assert made_again == (name != "producer-snapshot-roll")


def test_partition_without_a_durable_mark_does_not_open() -> None:
    disk = stopped()
    disk.directory().unlink("durable-marks")
    with pytest.raises(DamagedState, match="no durable mark"):
        open_on(disk)


def test_partition_that_lost_start_state_is_not_treated_as_blank() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    directory.unlink("start-state")
    with pytest.raises(DamagedState, match="start-state is missing"):
        open_on(disk)
    for name in directory.names():
        if name not in {PARTITION_IDENTITY_NAME, "raft-state"}:
            directory.unlink(name)
    with pytest.raises(DamagedState, match="start-state is missing"):
        open_on(disk)


def test_lost_control_entries_are_distinguished_from_lost_batches() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    directory.open("raft-log").truncate(10)
    with pytest.raises(DamagedLog, match="control entries from number 0 on") as caught:
        open_on(disk)
    assert caught.value.path.endswith("raft-log")


@pytest.mark.parametrize("kind", [*CACHE_SUFFIXES, *PRODUCER_CACHES])
def test_unreadable_caches_are_rebuilt(kind: str) -> None:
    """The files cannot be overwritten in place either. One of seal and index must survive."""
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    caches = [name for name in directory.names() if name.endswith(kind)]
    for name in caches:
        disk.lose_page(f"{NAME}/{name}", 0)
    _marks, opened = open_on(disk)
    assert opened.log.end == Position(Offset(17), 2)
    job = opened.log.close_job()
    job.write()
    job.sync()
    job.mark()
    assert open_on(disk)[1].report.clean


def test_files_below_the_base_and_partial_files_are_removed() -> None:
    disk = filled().disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    write_whole(directory, segment_name(Offset(900)), b"torn")
    write_whole(directory, segment_name(Offset(900), ".seal"), b"torn")
    write_whole(directory, NEW_SEGMENT_NAME, b"torn")
    _marks, opened = open_on(disk)
    assert opened.log.end == Position(Offset(17), 2)
    assert segment_name(Offset(900)) not in directory.names()
    assert segment_name(Offset(900), ".seal") not in directory.names()
    assert NEW_SEGMENT_NAME not in directory.names()
    assert opened.report.cut_bytes == 4


def test_recovery_repairs_raft_state_without_changing_it() -> None:
    disk = filled().disk.image(NOWHERE, KILL)
    directory = disk.directory().subdirectory(NAME)
    state = RaftState(term=LeaderEpoch(9), voted_for="a", life=2)
    save_raft_state(directory, state, seed=SEED)
    disk.damage(f"{NAME}/raft-state", 12, b"?")
    _marks, opened = open_on(disk)
    assert not opened.report.clean
    assert load_raft_state(directory, seed=SEED) == state
    disk.damage(f"{NAME}/raft-state", 0, b"?" * 30)
    half = len(directory.open("raft-state").pread(10_000, 0)) // 2
    disk.damage(f"{NAME}/raft-state", half, b"?" * 30)
    with pytest.raises(DamagedState):
        open_on(disk)


def test_data_above_the_mark_is_rewritten_and_flushed() -> None:
    harness = filled()
    harness.append(1, None, 1)
    harness.write_only()
    disk = harness.disk.image(NOWHERE, KILL)
    marks, opened = open_on(disk)
    assert opened.log.end == harness.log.end
    mark = marks.get(IDENTITY.mark_key)
    assert mark is not None
    assert mark.position == opened.log.end  # later corruption now counts as damage
    assert opened.report.rewritten_bytes == len(harness.model.entries[-1].data)
    assert any("wrote" in note for note in opened.report.notes())
    _marks, again = open_on(disk.crash(NOWHERE, LOSE_ALL))
    check(again.log, harness.model.versions())
    assert again.log.end == harness.log.end


def test_truncation_whose_flush_failed_is_repeated() -> None:
    """The file is short in the page cache, but the truncated data is still on disk."""
    harness = Harness(SimulatedDisk())
    harness.start()
    for _ in range(3):
        harness.append(1, None, 1)
    harness.flush()
    path = f"{NAME}/{segment_name(Offset(0))}"
    before = harness.disk.durable_bytes(path)
    harness.truncate(harness.model.edges()[-2])
    harness.disk.fail(Call.SYNC, name=path)
    with pytest.raises(LogDirFailed):
        harness.flush()
    disk = harness.disk.crash(NOWHERE, KILL)
    assert disk.durable_bytes(path) == before
    _marks, opened = open_on(disk)
    assert opened.log.end.offset == 2
    after = disk.durable_bytes(path)
    assert after is not None
    assert before is not None
    assert len(after) == opened.log.size_bytes < len(before)


def test_unflushed_truncation_is_made_durable_by_a_clean_start() -> None:
    """The log's length matches its clean mark, but the truncation was never flushed."""
    for call in range(1, 9):
        harness = Harness(SimulatedDisk())
        harness.start()
        harness.append(1, None, 1)
        harness.restart_cleanly()
        end = harness.log.end
        harness.append(1, None, 1)
        job = harness.log.take_job()
        assert job is not None
        job.write()
        job.sync()
        harness.log.on_job_done(job)
        harness.log.truncate(end)
        job = harness.log.take_job()
        assert job is not None
        harness.disk.crash_at(harness.disk.call_count + call, after=False)
        try:
            job.write()
        except SimulatedCrash:
            killed = harness.disk.crash(NOWHERE, KILL)
            _marks, opened = open_on(killed)
            _marks, again = open_on(killed.crash(NOWHERE, LOSE_ALL))
            assert again.log.end == opened.log.end


def test_truncated_batches_never_reappear() -> None:
    """A valid batch after a torn one must not reappear after the torn one's replacement."""
    harness = Harness(SimulatedDisk())
    harness.start()
    harness.append_own()
    harness.flush()
    harness.append(1, None, 1)
    harness.append(1, None, 1)
    harness.write_only()
    disk = harness.disk.image(NOWHERE, KILL)
    disk.damage(f"{NAME}/{segment_name(Offset(0))}", 70, b"?")
    marks, opened = open_on(disk)
    harness.take_over(opened, marks, disk)
    assert opened.log.end.offset == 0
    harness.append(1, None, 1)  # same size as the torn batch
    harness.write_only()
    _marks, again = open_on(disk.crash(NOWHERE, KILL))
    assert again.log.end.offset == 1


@pytest.mark.parametrize("name", ["raft-log", "raft-state", "start-state"])
def test_another_partitions_file_is_rejected(name: str) -> None:
    """The two partitions have identical histories, so only the partition seed differs."""
    disk = SimulatedDisk()
    root = disk.directory()
    root.create()
    marks = DurableMarks.open(root)
    other = msgspec.structs.replace(IDENTITY, partition=IDENTITY.partition + 1)
    for identity in (IDENTITY, other):
        directory = root.subdirectory(str(identity.topic_partition))
        create_partition(directory, marks, identity, configuration=["a"])
        log = open_partition_log(directory, marks, identity, LogConfig(), now_ms=0).log
        log.append_own(EntryKind.TERM_OPENING, LeaderEpoch(1), b"")
        job = log.close_job()
        job.write()
        job.sync()
        job.mark()
        log.on_job_done(job)
        log.close()
    mine = root.subdirectory(str(IDENTITY.topic_partition))
    theirs = root.subdirectory(str(other.topic_partition)).open(name)
    data = theirs.pread(theirs.size_bytes(), 0)
    file = mine.open(name)
    file.truncate(0)
    file.pwrite([data], 0)
    with pytest.raises((DamagedLog, DamagedState)):
        open_partition_log(mine, marks, IDENTITY, LogConfig(), now_ms=0)


def test_blank_replica_inherits_no_voters_from_a_failed_creation() -> None:
    disk, directory, marks = empty()
    disk.fail(Call.WRITE, name=PARTITION_IDENTITY_NAME)
    with pytest.raises(LogDirFailed):
        create_partition(directory, marks, IDENTITY, configuration=["a"])
    create_partition(directory, marks, IDENTITY, configuration=None)
    assert open_partition_log(directory, marks, IDENTITY, LogConfig(), now_ms=0).log.is_blank
