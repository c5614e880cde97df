"""Creating, opening, renaming and removing partition directories."""

import random
from uuid import UUID

import msgspec
import pytest

from ringlog.broker.replicas.directories import LEFT_SUFFIX, PartitionDirectories, deleted_name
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
        self.files = PartitionDirectories(self.root, self.marks, memory_bytes=1 << 20)

    def names(self) -> list[str]:
        return [name for name in self.root.names() if name != "durable-marks"]


@pytest.fixture
def place() -> Place:
    return Place()


def identity(uuid: int = 1, topic: str = "t") -> PartitionIdentity:
    return PartitionIdentity(topic=topic, topic_uuid=UUID(int=uuid), partition=0, created_ms=0)


def test_create_can_be_repeated(place: Place) -> None:
    for _ in range(2):
        opened = place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
        assert opened.log.end.offset == 0
        opened.log.close()
    assert place.names() == ["t-0"]


def test_prepared_partition_is_created_with_four_flushes() -> None:
    disk = SimulatedDisk()
    disk.directory().create()
    files = PartitionDirectories(
        disk.directory(), DurableMarks.open(disk.directory()), memory_bytes=1 << 20
    )
    many = [msgspec.structs.replace(identity(), partition=number) for number in range(64)]
    before = disk.flush_count
    files.prepare(many, in_memory=False)
    assert disk.flush_count - before == 1 + 2 * 2, "the directory, and two pages of marks twice"
    for one in many:
        files.create(one, CONFIG, ["voter"], in_memory=False, now_ms=0)
    assert disk.flush_count - before == 5 + 4 * len(many), "three state files and their directory"
    root = disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory()
    again = PartitionDirectories(root, DurableMarks.open(root), memory_bytes=1 << 20)
    for one in many:
        assert again.open(one, CONFIG, in_memory=False, now_ms=0).report.clean


def test_directory_entries_left_unflushed_by_a_kill_are_flushed() -> None:
    def make(disk: SimulatedDisk) -> None:
        root = disk.directory()
        root.create()
        files = PartitionDirectories(root, DurableMarks.open(root), memory_bytes=1 << 20)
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
        again = PartitionDirectories(root, DurableMarks.open(root), memory_bytes=1 << 20)
        assert again.open(identity(), CONFIG, in_memory=False, now_ms=0).report.clean


def test_half_created_directory_is_reused(place: Place) -> None:
    place.root.make_directory("t-0")
    place.root.subdirectory("t-0").open("raft-log", create=True).close()
    place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)


def test_open_rejects_a_missing_or_foreign_partition(place: Place) -> None:
    with pytest.raises(FileMissing):
        place.files.open(identity(), CONFIG, in_memory=False, now_ms=0)
    place.files.create(identity(1), CONFIG, ["voter"], in_memory=False, now_ms=0)
    with pytest.raises(WrongDirectory):
        place.files.open(identity(2), CONFIG, in_memory=False, now_ms=0)
    with pytest.raises(WrongDirectory):
        place.files.create(identity(2), CONFIG, ["voter"], in_memory=False, now_ms=0)


def test_log_is_discarded_only_if_its_identity_is_readable(place: Place) -> None:
    place.files.create(
        identity(), CONFIG, ["voter", "other"], in_memory=False, now_ms=0
    ).log.close()
    directory = place.root.subdirectory("t-0")
    kept = directory.open("partition.json")
    whole = kept.pread(kept.size_bytes(), 0)
    kept.pwrite([b"?" * len(whole)], 0)
    before = directory.names()
    with pytest.raises(DamagedState):
        place.files.discard_log(identity(), CONFIG, None, cause=FileMissing("gone"), now_ms=0)
    assert directory.names() == before
    kept.pwrite([whole], 0)
    opened = place.files.discard_log(identity(), CONFIG, None, cause=FileMissing("gone"), now_ms=0)
    assert opened.log.is_blank
    assert opened.state.life == 1


def test_deleted_partition_is_renamed_before_removal(place: Place) -> None:
    place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
    for _ in range(2):
        place.files.rename_to_deleted(identity(), in_memory=False)
    assert place.names() == [deleted_name(TopicPartition("t", 0), UUID(int=1))]
    assert place.marks.keys() == []
    for _ in range(2):
        place.files.remove_renamed(identity(), in_memory=False)
    assert place.names() == []


def test_partition_of_another_topic_is_not_renamed(place: Place) -> None:
    place.files.create(identity(1), CONFIG, ["voter"], in_memory=False, now_ms=0)
    place.files.rename_to_deleted(identity(2), in_memory=False)
    assert place.names() == ["t-0"]


def test_leftovers_of_an_interrupted_delete_are_removed(place: Place) -> None:
    place.files.create(identity(), CONFIG, ["voter"], in_memory=False, now_ms=0)
    place.files.rename_to_deleted(identity(), in_memory=False)
    place.files.create(identity(2), CONFIG, ["voter"], in_memory=False, now_ms=0)
    place.files.remove_deleted()
    assert place.names() == ["t-0"]


def test_in_memory_partition_creates_no_directory_on_disk(place: Place) -> None:
    place.files.create(identity(), CONFIG, ["voter"], in_memory=True, now_ms=0)
    assert place.names() == []
    assert place.marks.keys() == []
    place.files.rename_to_deleted(identity(), in_memory=True)
    place.files.remove_renamed(identity(), in_memory=True)
    with pytest.raises(FileMissing):
        place.files.open(identity(), CONFIG, in_memory=True, now_ms=0)


def test_in_memory_partitions_share_one_limit(place: Place) -> None:
    before = place.files.memory_free_bytes()
    assert before <= 1 << 20
    place.files.create(identity(), CONFIG, ["voter"], in_memory=True, now_ms=0)
    assert place.files.memory_free_bytes() < before


def test_term_and_vote_survive_leaving_the_group(place: Place) -> None:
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
    place.files.remove_left([identity()])
    assert (place.names(), place.marks.keys()) == ([], [])


def left() -> tuple[SimulatedDisk, PartitionDirectories]:
    """Return a disk whose replica has left its Raft group."""
    disk = SimulatedDisk()
    root = disk.directory()
    root.create()
    files = PartitionDirectories(root, DurableMarks.open(root), memory_bytes=1 << 20)
    files.create(identity(), CONFIG, ["v", "o"], in_memory=False, now_ms=0).log.close()
    assert files.leave(identity(), CONFIG, 1)
    return disk, files


def test_removing_a_left_directory_is_atomic_under_power_cuts() -> None:
    """A remaining directory must keep its durable mark, or it would look damaged."""

    disk, files = left()
    before = disk.call_count
    files.remove_left([identity()])
    for call in range(1, disk.call_count - before + 1):
        disk, files = left()
        disk.crash_at(disk.call_count + call, after=bool(call % 2))
        with pytest.raises(SimulatedCrash):
            files.remove_left([identity()])
        root = disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory()
        has_left = any(name.endswith(LEFT_SUFFIX) for name in root.names())
        assert not has_left or DurableMarks.open(root).keys() == [identity().mark_key], call


@pytest.mark.parametrize(("generation", "is_removed"), [(4, False), (5, True), (6, True)])
def test_log_with_a_newer_assignment_is_kept(
    place: Place, generation: int, is_removed: bool
) -> None:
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
    assert place.files.leave(identity(), CONFIG, generation) is is_removed
    assert place.root.exists("t-0") is not is_removed


def test_deleted_names_fit_the_length_limit_and_are_unique() -> None:
    long = "x" * MAX_TOPIC_NAME_LENGTH
    made = {
        deleted_name(TopicPartition(long, number), UUID(int=uuid))
        for number in (0, 99_999)
        for uuid in (1, 2)
    }
    assert len(made) == 4
    assert max(map(len, made)) <= MAX_NAME_BYTES


def test_returned_replica_survives_a_power_cut() -> None:
    disk, files = left()
    files.create(identity(), CONFIG, None, in_memory=False, now_ms=0)
    assert disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory().exists("t-0")
