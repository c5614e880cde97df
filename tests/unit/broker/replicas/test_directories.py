"""Partition directories on a worker: made, opened, put aside, removed."""

import random
from uuid import UUID

import msgspec
import pytest

from ringlog.broker.replicas.directories import LEFT_SUFFIX, Files, deleted_name
from ringlog.storage.errors import DamagedState, FileMissing, WrongDirectory
from ringlog.storage.fs.interface import MAX_NAME_BYTES
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.log.config import LogConfig
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState, save_raft_state
from ringlog.storage.state.voters import encode_voters
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, LeaderEpoch, TopicPartition
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedCrash, SimulatedDisk

CONFIG = LogConfig()


class Place:
    def __init__(self) -> None:
        self.root = MemoryDirectory()
        self.root.create()
        self.marks = DurableMarks.open(self.root)
        self.files = Files(self.root, self.marks, memory_bytes=1 << 20)

    def names(self) -> list[str]:
        return [name for name in self.root.names() if name != "durable-marks"]


@pytest.fixture
def place() -> Place:
    return Place()


def identity(uuid: int = 1, topic: str = "t") -> PartitionIdentity:
    return PartitionIdentity(topic=topic, topic_uuid=UUID(int=uuid), partition=0, created_ms=0)


def test_creating_may_be_repeated(place: Place) -> None:
    for _ in range(2):
        opened = place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
        assert opened.log.end.offset == 0
        opened.log.close()
    assert place.names() == ["t-0"]


def test_a_partition_of_many_is_made_with_four_flushes_of_its_own() -> None:
    disk = SimulatedDisk()
    disk.directory().create()
    files = Files(disk.directory(), DurableMarks.open(disk.directory()), memory_bytes=1 << 20)
    many = [msgspec.structs.replace(identity(), partition=number) for number in range(64)]
    before = disk.flush_count
    files.prepare(many, in_memory=False)
    assert disk.flush_count - before == 1 + 2 * 2, "of names, and of two pages of marks twice"
    for one in many:
        files.create(one, CONFIG, ["voter"], in_memory=False, now_ms=0)
    assert disk.flush_count - before == 5 + 4 * len(many), "three state files, and their names"
    root = disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory()
    again = Files(root, DurableMarks.open(root), memory_bytes=1 << 20)
    for one in many:
        assert again.open(one, CONFIG, in_memory=False, now_ms=0).report.clean


def test_names_that_a_killed_process_left_unflushed_are_flushed_before_they_count() -> None:
    def make(disk: SimulatedDisk) -> None:
        root = disk.directory()
        root.create()
        files = Files(root, DurableMarks.open(root), memory_bytes=1 << 20)
        files.prepare([identity()], in_memory=False)
        files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)

    whole = SimulatedDisk()
    make(whole)
    for number in range(1, whole.call_count + 1):
        disk = SimulatedDisk()
        disk.crash_at(number, after=False)
        with pytest.raises(SimulatedCrash):
            make(disk)
        killed = disk.crash(random.Random(0), CrashMode.KILL)
        make(killed)
        root = killed.crash(random.Random(0), CrashMode.LOSE_ALL).directory()
        again = Files(root, DurableMarks.open(root), memory_bytes=1 << 20)
        assert again.open(identity(), CONFIG, in_memory=False, now_ms=0).report.clean


def test_a_half_made_directory_is_taken_over(place: Place) -> None:
    place.root.make_directory("t-0")
    place.root.subdirectory("t-0").open("raft-log", create=True).close()
    place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)


def test_opening_wants_the_partition_to_be_there_and_the_right_one(place: Place) -> None:
    with pytest.raises(FileMissing):
        place.files.open(identity(), CONFIG, in_memory=False, now_ms=0)
    place.files.create(identity(1), CONFIG, ["voter"], in_memory=False, now_ms=0)
    with pytest.raises(WrongDirectory):
        place.files.open(identity(2), CONFIG, in_memory=False, now_ms=0)
    with pytest.raises(WrongDirectory):
        place.files.create(identity(2), CONFIG, ["voter"], in_memory=False, now_ms=0)


def test_a_replica_is_given_up_only_where_it_is_known_whose_it_is(place: Place) -> None:
    place.files.create(
        identity(), CONFIG, ["voter", "other"], in_memory=False, now_ms=0
    ).log.close()
    directory = place.root.subdirectory("t-0")
    kept = directory.open("partition.json")
    whole = kept.pread(kept.size_bytes(), 0)
    kept.pwrite([b"?" * len(whole)], 0)
    before = directory.names()
    with pytest.raises(DamagedState):
        place.files.renew(identity(), CONFIG, None, cause=FileMissing("gone"), now_ms=0)
    assert directory.names() == before
    kept.pwrite([whole], 0)
    opened = place.files.renew(identity(), CONFIG, None, cause=FileMissing("gone"), now_ms=0)
    assert opened.log.is_blank
    assert opened.state.life == 1


def test_a_removed_partition_is_put_aside_first(place: Place) -> None:
    place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
    for _ in range(2):
        place.files.put_aside(identity(), in_memory=False)
    assert place.names() == [deleted_name(TopicPartition("t", 0), UUID(int=1))]
    assert place.marks.keys() == []
    for _ in range(2):
        place.files.remove_aside(identity(), in_memory=False)
    assert place.names() == []


def test_another_topics_partition_is_not_put_aside(place: Place) -> None:
    place.files.create(identity(1), CONFIG, ["voter"], in_memory=False, now_ms=0)
    place.files.put_aside(identity(2), in_memory=False)
    assert place.names() == ["t-0"]


def test_what_a_stop_left_put_aside_is_removed(place: Place) -> None:
    place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
    place.files.put_aside(identity(), in_memory=False)
    place.files.create(identity(2), CONFIG, ["voter"], in_memory=False, now_ms=0)
    place.files.remove_deleted()
    assert place.names() == ["t-0"]


def test_a_partition_in_memory_leaves_the_data_directory_alone(place: Place) -> None:
    place.files.create(identity(), CONFIG, ["voter"], in_memory=True, now_ms=0)
    assert place.names() == []
    assert place.marks.keys() == []
    place.files.put_aside(identity(), in_memory=True)
    place.files.remove_aside(identity(), in_memory=True)
    with pytest.raises(FileMissing):
        place.files.open(identity(), CONFIG, in_memory=True, now_ms=0)


def test_partitions_in_memory_share_their_room(place: Place) -> None:
    before = place.files.memory_free_bytes()
    assert before <= 1 << 20
    place.files.create(identity(), CONFIG, ["voter"], in_memory=True, now_ms=0)
    assert place.files.memory_free_bytes() < before


def test_what_a_replica_has_promised_outlives_its_leaving(place: Place) -> None:
    opened = place.files.create(identity(), CONFIG, ["voter", "other"], in_memory=False, now_ms=0)
    state = RaftState(term=LeaderEpoch(7), voted_for="other")
    save_raft_state(opened.directory, state, seed=identity().checksum_seed)
    opened.log.close()
    for _ in range(2):
        assert place.files.leave(identity(), CONFIG, 1)
    assert not place.root.exists("t-0")
    assert place.files.is_untouched(identity()), "it may come back"
    back = place.files.create(identity(), CONFIG, None, in_memory=False, now_ms=0)
    assert back.log.is_blank
    assert (back.state.term, back.state.voted_for, back.state.life) == (7, "other", 1)
    back.log.close()
    place.files.leave(identity(), CONFIG, 3)
    place.files.forget_left([identity()])
    assert (place.names(), place.marks.keys()) == ([], [])


def left() -> tuple[SimulatedDisk, Files]:
    """A disk whose replica has left its partition."""
    disk = SimulatedDisk()
    root = disk.directory()
    root.create()
    files = Files(root, DurableMarks.open(root), memory_bytes=1 << 20)
    files.create(identity(), CONFIG, ["v", "o"], in_memory=False, now_ms=0).log.close()
    assert files.leave(identity(), CONFIG, 1)
    return disk, files


def test_a_promise_is_forgotten_whole_wherever_the_power_is_cut() -> None:
    """What is left of it always has its mark: else it would look damaged."""

    disk, files = left()
    before = disk.call_count
    files.forget_left([identity()])
    for call in range(1, disk.call_count - before + 1):
        disk, files = left()
        disk.crash_at(disk.call_count + call, after=bool(call % 2))
        with pytest.raises(SimulatedCrash):
            files.forget_left([identity()])
        root = disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory()
        has_left = any(name.endswith(LEFT_SUFFIX) for name in root.names())
        assert not has_left or DurableMarks.open(root).keys() == [identity().mark_key], call


@pytest.mark.parametrize(("told", "goes"), [(4, False), (5, True), (6, True)])
def test_a_log_that_knows_a_newer_assignment_stays(place: Place, told: int, goes: bool) -> None:
    opened = place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
    members = encode_voters(["voter", "other"], generation=5)
    opened.log.append_own(EntryKind.CONFIGURATION, LeaderEpoch(1), members)
    job = opened.log.take_job(flush=True)
    assert job is not None
    job.write()
    for file in job.files_to_sync():
        file.sync()
    job.mark()
    opened.log.on_job_done(job)
    opened.log.close()
    assert place.files.leave(identity(), CONFIG, told) is goes
    assert place.root.exists("t-0") is not goes


def test_names_of_what_is_put_aside_fit_and_stay_apart() -> None:
    long = "x" * MAX_TOPIC_NAME_LENGTH
    made = {
        deleted_name(TopicPartition(long, number), UUID(int=uuid))
        for number in (0, 99_999)
        for uuid in (1, 2)
    }
    assert len(made) == 4
    assert max(map(len, made)) <= MAX_NAME_BYTES


def test_a_replica_that_has_come_back_is_there_behind_a_power_cut() -> None:
    disk, files = left()
    files.create(identity(), CONFIG, None, in_memory=False, now_ms=0)
    assert disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory().exists("t-0")
