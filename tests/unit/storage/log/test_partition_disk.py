"""The order of writes and flushes in `PartitionDisk`."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from ringlog.storage.log.partition_disk import PartitionDisk, mark_at
from ringlog.storage.segments.index import SparseIndex
from ringlog.storage.segments.segment import PartitionFiles, Segment, segment_name, write_whole
from ringlog.storage.state.durable_marks import DurableMarks, Mark, MarkKey
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import Offset, Position
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.crash.log_harness import IDENTITY


class RecordingDisk(SimulatedDisk):
    """A disk that records each mutating call as `kind name`."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []

    @contextlib.contextmanager
    def counted(self, call: Call, path: str) -> Iterator[Any]:
        self.calls.append(f"{call.name} {path.rsplit('/', 1)[-1]}")
        with super().counted(call, path) as fault:
            yield fault

    def taken(self) -> list[str]:
        calls, self.calls = self.calls, []
        return calls


def make_disk(identity: PartitionIdentity = IDENTITY) -> tuple[RecordingDisk, PartitionDisk]:
    recording = RecordingDisk()
    root = recording.directory()
    root.create()
    directory = root.subdirectory("p")
    directory.create()
    files = PartitionFiles(directory, identity.checksum_seed, 100)
    disk = PartitionDisk(files, DurableMarks.open(root), identity.mark_key)
    disk.replace_control(b"")
    recording.taken()
    return recording, disk


def make_segment(disk: PartitionDisk, base: int = 0) -> Segment:
    segment = Segment(Offset(base), created_ms=0, index=SparseIndex(Offset(base), 100))
    segment.create_file(disk.files)
    return segment


def test_control_entries_are_flushed_before_the_next_batch_is_written() -> None:
    recording, disk = make_disk()
    segment = make_segment(disk)
    recording.taken()
    disk.append_control(b"own")
    disk.write_batches(segment, 0, [b"batch"])
    disk.write_batches(segment, 5, [b"batch"])
    log = segment_name(Offset(0))
    assert recording.taken() == [
        "WRITE raft-log", "SYNC raft-log", f"WRITE {log}", f"WRITE {log}",
    ]  # fmt: skip
    assert [file.name.rsplit("/", 1)[-1] for file in disk.dirty_files()] == [log]


def test_dirty_files_lists_unflushed_files() -> None:
    _recording, disk = make_disk()
    segment = make_segment(disk)
    disk.write_batches(segment, 0, [b"batch"])
    disk.append_control(b"own")
    assert len(disk.dirty_files()) == 2
    disk.sync_segment(segment)
    disk.sync_control()
    assert disk.dirty_files() == []
    disk.append_control(b"own")
    disk.note_synced()
    assert disk.dirty_files() == []


def test_new_raft_log_is_flushed_before_it_replaces_the_old_one() -> None:
    recording, disk = make_disk()
    disk.replace_control(b"rest")
    disk.append_control(b"more")
    assert recording.taken() == [
        "CREATE raft-log.new", "TRUNCATE raft-log.new", "WRITE raft-log.new", "SYNC raft-log.new",
        "RENAME raft-log.new", "SYNC_DIRECTORY p", "WRITE raft-log",
    ]  # fmt: skip
    file = disk.files.directory.open("raft-log")
    assert file.pread(100, 0) == b"restmore"
    disk.truncate_control(4)
    assert file.pread(100, 0) == b"rest"


def test_segments_are_removed_newest_first_and_after_their_caches() -> None:
    recording, disk = make_disk()
    for base in (0, 5):
        make_segment(disk, base)
        write_whole(disk.files.directory, segment_name(Offset(base), ".seal"), b"x")
    recording.taken()
    disk.remove_segments([Offset(0), Offset(5)])
    assert recording.taken() == [
        f"UNLINK {segment_name(Offset(base), suffix)}"
        for base in (5, 0)
        for suffix in (".timeindex", ".index", ".seal", ".log")
    ] + ["SYNC_DIRECTORY p"]
    assert disk.segment_bases() == []


def test_put_mark_only_advances_but_set_mark_can_lower() -> None:
    _recording, disk = make_disk()
    segment = make_segment(disk)
    segment.size_bytes = 40
    disk.put_mark(mark_at(Position(Offset(3), 1), segment))
    with pytest.raises(AssertionError, match="only set_mark may lower"):
        disk.put_mark(mark_at(Position(Offset(2), 1), segment))
    disk.set_mark(mark_at(Position(Offset(1), 0), segment))
    assert disk.marks.get(disk.key) == Mark(Position(Offset(1), 0), Offset(0), 40, clean=False)
    assert isinstance(disk.key, MarkKey)
