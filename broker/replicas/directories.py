"""Create, open, rename and remove partition directories. Runs on worker threads.

- Creation can be repeated. Leftovers of an unfinished attempt are reused or removed, but another
  topic's partition is never overwritten or removed.
- A deleted partition is durably renamed to `*.deleted` before any of its files are removed, so a
  half-removed directory is never mistaken for a partition.
- A log is discarded only if its Raft state can be read. Otherwise the replica would not know how it
  has voted.
- When a replica leaves its Raft group, its log is dropped but its term and vote are kept in a
  `*.left` directory, which is reused if the replica returns. Without them, the returning replica
  could help a stale leader to commit or to be elected.
- A log is never opened before its journal entries have been replayed.
- For a `storage=memory` partition, the data directory holds only a durable mark with the offset
  ceiling. The partition is recreated at that offset, so no offset is ever reused.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from uuid import UUID

import msgspec

from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    DamagedState,
    FileMissing,
    LogDiscarded,
    ReadFailed,
    UntruncatableLog,
)
from ringlog.storage.fs.interface import MAX_NAME_BYTES, Directory, Inodes
from ringlog.storage.fs.memory import MemoryDirectory, MemoryTree
from ringlog.storage.integrity.quarantine import open_without_tail, quarantine_partition
from ringlog.storage.journal.replay import JournalReplay
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.log.segment_recovery import RecoveryReport
from ringlog.storage.state.durable_marks import DurableMarks, MarkKey
from ringlog.storage.state.last_run import LastRun, begin_run, end_run
from ringlog.storage.state.offset_ceiling import OffsetCeiling
from ringlog.storage.state.partition_identity import (
    DELETED_SUFFIX,
    PARTITION_IDENTITY_NAME,
    PartitionIdentity,
    load_partition_identity,
    name_ending,
)
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.state.voters import decode_voters
from ringlog.storage.types import LOG_BEGIN, Position, TopicPartition

LEFT_SUFFIX = ".left"

SYNC_ALL_PARTITIONS = 128
"""Fewer logs are flushed one by one after a crash, so as not to wait for other programs' data."""


class Opened(msgspec.Struct, frozen=True):
    """A partition's log and Raft state after recovery."""

    log: PartitionLog
    state: RaftState
    directory: Directory
    report: RecoveryReport
    is_new: bool = False
    """Whether this process has just created the partition."""
    last_run: LastRun = LastRun.UNKNOWN
    """How the partition was last closed. `CLEAN` only if its log needed no recovery."""


class PartitionDirectories:
    """The partition directories in the data directory and in memory. Thread-safe."""

    def __init__(self, root: Directory, marks: DurableMarks, *, memory_bytes: int) -> None:
        """`root` is the data directory, and `marks` are its durable marks.

        `memory_bytes` limits the total size of all in-memory partitions.
        """
        self.root = root
        self._marks = marks
        self._memory_root = MemoryDirectory(MemoryTree(memory_bytes))
        self._memory_root.create()
        self._memory_marks = DurableMarks.open(self._memory_root)
        self.replay = JournalReplay.load(root, marks)
        self._unopened = set(marks.keys())
        self.run = begin_run(root, marks, sync_all=len(self._unopened) >= SYNC_ALL_PARTITIONS)
        if self.run.is_flushed:
            self.replay.apply_together()

    def opens_without_flush(self, identity: PartitionIdentity) -> bool:
        """Return True if opening the log will probably need only the CPU."""
        return self.run.is_flushed and identity.mark_key in self._unopened

    def end_run(self) -> None:
        """Record a clean shutdown, after every log has been closed cleanly."""
        end_run(self.root, self._marks)

    @property
    def path(self) -> str:
        """Path of the data directory."""
        return self.root.path

    def prepare(self, identities: Iterable[PartitionIdentity], *, in_memory: bool) -> None:
        """Create the directories and initial durable marks of many partitions at once.

        Call this before `create`. It needs only a few flushes for thousands of partitions, and can
        be repeated.
        """
        root, marks = self._root_and_marks(in_memory=in_memory)
        wanted = list(identities)
        for identity in wanted:
            root.make_directory(str(identity.topic_partition))
        root.sync()
        for each in {marks, self._marks}:  # in-memory partitions also have a mark on disk
            each.begin(identity.mark_key for identity in wanted)

    def create(
        self,
        identity: PartitionIdentity,
        config: LogConfig,
        voters: Sequence[str] | None,
        *,
        in_memory: bool,
        now_ms: int,
    ) -> Opened:
        """Create a partition durably and open it.

        `voters` are the directory UUIDs of the initial replicas. The first is the preferred leader,
        which gets every replica's first vote. Pass None for a replica that joins later: it starts
        empty and waits for the leader.

        Raises:
            WrongDirectory: The directory holds another topic's partition, which is left unchanged.
            DamagedState: The offset ceiling of an in-memory partition is lost.
            DiskFull, LogDirFailed: A write failed.
        """
        root, marks = self._root_and_marks(in_memory=in_memory)
        name = str(identity.topic_partition)
        left = _suffixed_name_of(identity, LEFT_SUFFIX)
        if voters is None and root.exists(left) and not root.exists(name):
            root.rename(left, name)
            root.sync()
        ceiling = self._ceiling(identity, in_memory=in_memory) if voters else None
        is_new = create_partition(
            root.subdirectory(name),
            marks,
            identity,
            configuration=voters,
            first_vote=voters[0] if voters else None,
            first_offset=LOG_BEGIN.offset if ceiling is None else ceiling.first,
        )
        return self.open(identity, config, in_memory=in_memory, now_ms=now_ms, is_new=is_new)

    def is_untouched(self, identity: PartitionIdentity) -> bool:
        """Return True if the partition never stored data here, or its replica left the group."""
        mark = self._marks.get(identity.mark_key)
        has_left = self.root.exists(_suffixed_name_of(identity, LEFT_SUFFIX))
        return mark is None or has_left or (mark.clean and mark.position == LOG_BEGIN)

    def open(
        self,
        identity: PartitionIdentity,
        config: LogConfig,
        *,
        in_memory: bool,
        now_ms: int,
        is_new: bool = False,
        others_have: bool = False,
    ) -> Opened:
        """Recover and open an existing partition. The flags are passed to `open_partition_log`.

        Raises:
            DamagedLog, DamagedState, FileMissing, ReadFailed: Flushed data is lost.
            WrongDirectory: The directory belongs to another topic or to a newer ringlog version.
        """
        root, marks = self._root_and_marks(in_memory=in_memory)
        directory = root.subdirectory(str(identity.topic_partition))
        is_first_open = identity.mark_key in self._unopened
        self._unopened.discard(identity.mark_key)
        self.replay.apply(identity.mark_key)
        opened = open_partition_log(
            directory, marks, identity, config,
            now_ms=now_ms, is_new=is_new, others_have=others_have,
            is_flushed=is_first_open and self.run.is_flushed,
            ceiling=self._ceiling(identity, in_memory=in_memory),
        )  # fmt: skip
        report = opened.report
        last_run = self.run.for_log(
            is_first_open=is_first_open,
            is_clean=report.clean,
            # Other policies may have lost records that were read, which a new term reveals.
            is_intact=(report.clean or report.is_intact) and config.flush_policy == "majority",
        )
        if is_new:
            last_run = LastRun.UNKNOWN
        return Opened(opened.log, opened.raft_state, directory, opened.report, is_new, last_run)

    def discard_log(
        self,
        identity: PartitionIdentity,
        config: LogConfig,
        end: Position | None,
        *,
        cause: Exception,
        now_ms: int,
    ) -> Opened:
        """Discard the damaged part of a replicated log, and open what remains.

        If `cause` says that the leader ordered the discard, the whole log is discarded. `end` is
        the log's end position before the discard, if known.

        Raises:
            DamagedState, FileMissing, WrongDirectory: The partition's identity or Raft state is
                lost. Nothing was changed.
        """
        directory = self.root.subdirectory(str(identity.topic_partition))
        load_partition_identity(directory)
        reopen = partial(
            self.open, identity, config, in_memory=False, now_ms=now_ms, others_have=True
        )
        with self.replay.paused(identity.mark_key):
            # Keep the journaled batches if possible. Otherwise the discard voids them.
            with suppress(DamagedLog, ReadFailed):
                self.replay.apply(identity.mark_key)
            if not isinstance(cause, LogDiscarded):
                uncut = cause.first_offset if isinstance(cause, UntruncatableLog) else None
                opened = open_without_tail(directory, self._marks, identity, reopen, end, uncut)
                if opened is not None:
                    return opened
            quarantine_partition(directory, self._marks, identity, end)
            return reopen()

    def leave(self, identity: PartitionIdentity, config: LogConfig, generation: int) -> bool:
        """Drop the log of a replica that has left its Raft group, keeping its term and vote.

        `generation` is that of the assignment that no longer includes this broker. If the log
        contains a newer generation, keep it and return False. The call can be repeated after a
        crash, and does nothing if the directory is missing.

        Raises:
            DamagedState, FileMissing: The Raft state is lost. Nothing was changed.
        """
        root, marks = self.root, self._marks  # in-memory partitions are never reassigned
        name = str(identity.topic_partition)
        directory = root.subdirectory(name)
        if not root.exists(name) or not _is_same_partition(directory, identity):
            return True
        with self.replay.paused(identity.mark_key):
            with suppress(DamagedLog):  # a segment is missing, so there is no log worth keeping
                self.replay.apply(identity.mark_key)
                if _generation_of(directory, marks, identity, config) > generation:
                    return False
            quarantine_partition(directory, marks, identity)
        root.rename(name, _suffixed_name_of(identity, LEFT_SUFFIX))
        root.sync()
        return True

    def rename_to_deleted(self, identity: PartitionIdentity, *, in_memory: bool) -> None:
        """Durably rename a closed partition to `*.deleted`, if it exists, and drop its mark."""
        root, marks = self._root_and_marks(in_memory=in_memory)
        name = str(identity.topic_partition)
        with self.replay.paused(identity.mark_key):
            if root.exists(name) and _is_same_partition(root.subdirectory(name), identity):
                root.rename(name, deleted_name(identity.topic_partition, identity.topic_uuid))
                root.sync()
            for each in {marks, self._marks}:  # in-memory partitions also have a mark on disk
                each.forget(identity.mark_key)

    def remove_left(self, identities: Iterable[PartitionIdentity]) -> None:
        """Remove the `*.left` directories of a deleted topic."""
        root, names = self.root, set(self.root.names())
        left = [one for one in identities if _suffixed_name_of(one, LEFT_SUFFIX) in names]
        if not left:
            return
        for identity in left:
            root.rename(
                _suffixed_name_of(identity, LEFT_SUFFIX),
                _suffixed_name_of(identity, DELETED_SUFFIX),
            )
        root.sync()
        for identity in left:
            self._marks.forget(identity.mark_key)
            root.remove_tree(_suffixed_name_of(identity, DELETED_SUFFIX))

    def remove_renamed(self, identity: PartitionIdentity, *, in_memory: bool) -> None:
        """Remove a partition's `*.deleted` directory, if it exists."""
        root, _marks = self._root_and_marks(in_memory=in_memory)
        root.remove_tree(deleted_name(identity.topic_partition, identity.topic_uuid))

    def remove_deleted(self) -> None:
        """Remove all `*.deleted` directories, which an interrupted deletion may have left."""
        for name in self.root.names():
            if name.endswith(DELETED_SUFFIX):
                self.root.remove_tree(name)

    def unknown_directories(self, known: frozenset[str]) -> list[str]:
        """Return the partition directories not in `known`, except `*.deleted` and `*.left`."""
        return [
            name
            for name in self.root.names()
            if name not in known
            and not name.endswith((DELETED_SUFFIX, LEFT_SUFFIX))
            and _may_hold_partition(self.root.subdirectory(name))
        ]

    def space(self) -> tuple[int, Inodes | None]:
        """Return the free bytes and the inode counts of the data directory."""
        return self.root.free_bytes(), self.root.inodes()

    def memory_free_bytes(self) -> int:
        """Return the bytes still available to in-memory partitions. Does not block."""
        return self._memory_root.free_bytes()

    def _ceiling(self, identity: PartitionIdentity, *, in_memory: bool) -> OffsetCeiling | None:
        return OffsetCeiling(self._marks, identity.mark_key) if in_memory else None

    def _root_and_marks(self, *, in_memory: bool) -> tuple[Directory, DurableMarks]:
        if in_memory:
            return self._memory_root, self._memory_marks
        return self.root, self._marks


def _may_hold_partition(directory: Directory) -> bool:
    try:
        return directory.exists(PARTITION_IDENTITY_NAME)
    except AccessRefused:
        return True  # report a directory that cannot be inspected instead of skipping it


def _is_same_partition(directory: Directory, identity: PartitionIdentity) -> bool:
    """Return False only if the directory's identity file names another topic."""
    try:
        found = load_partition_identity(directory)
    except FileMissing, DamagedState:
        # A half-created or damaged directory with this name is assumed to be this partition.
        return True
    return found.topic_uuid == identity.topic_uuid


def _generation_of(
    directory: Directory, marks: DurableMarks, identity: PartitionIdentity, config: LogConfig
) -> int:
    """Return the newest assignment generation in a closed replica's log, or 0 if it has none."""
    try:
        log = open_partition_log(directory, marks, identity, config, now_ms=0).log
    except DamagedLog, DamagedState, FileMissing, ReadFailed:
        return 0  # the log is unreadable, so there is no reason to keep it
    start, entry = log.start_state, log.raft_log.last_of(EntryKind.CONFIGURATION)
    log.close()
    if entry is not None:
        return decode_voters(entry.body).generation
    return 0 if start is None else start.generation


def deleted_name(key: TopicPartition, topic_uuid: UUID) -> str:
    """Return a partition's `*.deleted` name. The UUID keeps a truncated topic name unique."""
    return _suffixed_name(key, topic_uuid, DELETED_SUFFIX)


def left_name(key: TopicPartition, topic_uuid: UUID) -> str:
    """Return the name of the `*.left` directory that keeps a removed replica's term and vote."""
    return _suffixed_name(key, topic_uuid, LEFT_SUFFIX)


def _suffixed_name_of(identity: PartitionIdentity, suffix: str) -> str:
    return _suffixed_name(identity.topic_partition, identity.topic_uuid, suffix)


def _suffixed_name(key: TopicPartition, topic_uuid: UUID, suffix: str) -> str:
    end = name_ending(MarkKey(topic_uuid, key.partition), suffix)
    return key.topic[: MAX_NAME_BYTES - len(end)] + end
