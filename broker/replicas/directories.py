"""What is done to partition directories on a worker: make, open, put aside, remove.

Owns the names below the data directory and the order in which they change. Must not know the
registry, the reactor or open logs.

Invariants:
    F1  Creating may be repeated: what an unfinished attempt left is taken over or removed, but
        never the partition of another topic, which is neither overwritten nor removed.
    F2  A deleted partition is renamed, durably, before any of it is removed, so that half of it
        never passes for a partition.
    F3  A log is given up only after its vote state was read: without it nobody could tell to whom
        this replica has promised what.
    F4  What a replica has promised, its term and its vote, outlives its leaving: the directory goes
        to a name of its own, without its log, and is taken up again if the replica comes back. Were
        it forgotten, a leader of long ago could commit, or be elected, with the new one's help.
    F5  Of a partition in memory the data directory holds a mark alone, its offset ceiling: it is
        made anew there, and never gives an offset out twice.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from uuid import UUID

import msgspec

from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    DamagedState,
    FileMissing,
    GivenUp,
    ReadFailed,
    UncutLog,
)
from ringlog.storage.fs.interface import MAX_NAME_BYTES, Directory, Inodes
from ringlog.storage.fs.memory import MemoryDirectory, MemoryTree
from ringlog.storage.integrity.quarantine import open_without_end, quarantine_partition
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.log.segment_recovery import RecoveryReport
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.offset_ceiling import OffsetCeiling
from ringlog.storage.state.partition_identity import (
    PARTITION_IDENTITY_NAME,
    PartitionIdentity,
    load_partition_identity,
)
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.state.voters import decode_voters
from ringlog.storage.types import LOG_BEGIN, Position, TopicPartition

DELETED_SUFFIX = ".deleted"
LEFT_SUFFIX = ".left"


class Opened(msgspec.Struct, frozen=True):
    """A partition after recovery."""

    log: PartitionLog
    state: RaftState
    directory: Directory
    report: RecoveryReport
    is_new: bool = False
    """Whether it was made just now, by this process."""


class Files:
    """The data directory, `root`, and what all its partitions share. Any thread may call."""

    def __init__(self, root: Directory, marks: DurableMarks, *, memory_bytes: int) -> None:
        """Share `root`.

        Args:
            root: the data directory.
            marks: of the data directory.
            memory_bytes: most that all partitions in memory take together.
        """
        self.root = root
        self._marks = marks
        self._memory_root = MemoryDirectory(MemoryTree(memory_bytes))
        self._memory_root.create()
        self._memory_marks = DurableMarks.open(self._memory_root)

    @property
    def path(self) -> str:
        """Path of the data directory."""
        return self.root.path

    def prepare(self, identities: Iterable[PartitionIdentity], *, in_memory: bool) -> None:
        """Make the directories and first marks of partitions that `create` is about to make.

        That takes a few flushes for thousands of them. May be repeated, as `create` may.
        """
        root, marks = self._place(in_memory=in_memory)
        wanted = list(identities)
        for identity in wanted:
            root.make_directory(str(identity.topic_partition))
        root.sync()
        for each in {marks, self._marks}:  # F5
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
        """Make a partition durably and open it (F1).

        `voters` are the directory UUIDs of the first replicas, the preferred leader first: it has
        the first vote of each. None for a replica that comes later: it is blank and waits.

        Raises:
            WrongDirectory: the directory holds another topic's partition, which stays as it is.
            DamagedState: it is in memory, and its offset ceiling is lost.
            DiskFull, LogDirFailed: as the file seam.
        """
        root, marks = self._place(in_memory=in_memory)
        name = str(identity.topic_partition)
        left = _aside(identity, LEFT_SUFFIX)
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
        """Whether no replica of this data directory has ever stored anything of a partition."""
        mark = self._marks.get(identity.mark_key)
        has_left = self.root.exists(_aside(identity, LEFT_SUFFIX))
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
        """Recover a partition that exists; `is_new`, `others_have` as in `open_partition_log`.

        Raises:
            DamagedLog, DamagedState, FileMissing, ReadFailed: flushed bytes are lost.
            WrongDirectory: it is another topic's, or of a newer version.
        """
        root, marks = self._place(in_memory=in_memory)
        directory = root.subdirectory(str(identity.topic_partition))
        opened = open_partition_log(
            directory, marks, identity, config,
            now_ms=now_ms, is_new=is_new, others_have=others_have,
            ceiling=self._ceiling(identity, in_memory=in_memory),
        )  # fmt: skip
        return Opened(opened.log, opened.raft_state, directory, opened.report, is_new)

    def renew(
        self,
        identity: PartitionIdentity,
        config: LogConfig,
        end: Position | None,
        *,
        cause: Exception,
        now_ms: int,
    ) -> Opened:
        """Give up what a replica has lost, which others hold too, and open it with the rest.

        If its `cause` is GivenUp all of it goes, whatever could be kept; `end`: as for
        `quarantine_partition`.

        Raises:
            DamagedState, FileMissing, WrongDirectory: what says which partition it is, or how
                it voted, is lost: nothing was changed.
        """
        directory = self.root.subdirectory(str(identity.topic_partition))
        load_partition_identity(directory)
        reopen = partial(
            self.open, identity, config, in_memory=False, now_ms=now_ms, others_have=True
        )
        if not isinstance(cause, GivenUp):
            uncut = cause.first_offset if isinstance(cause, UncutLog) else None
            opened = open_without_end(directory, self._marks, identity, reopen, end, uncut)
            if opened is not None:
                return opened
        quarantine_partition(directory, self._marks, identity, end)
        return reopen()

    def leave(self, identity: PartitionIdentity, config: LogConfig, generation: int) -> bool:
        """Drop the log of a replica that is no member any more; what it promised stays (F4).

        `generation` is that of the assignment that does not name this broker. False: the log knows
        a newer one, and stays. May be repeated after a crash; no error when there is nothing.

        Raises:
            DamagedState, FileMissing: what it promised is lost: nothing was changed.
        """
        root, marks = self.root, self._marks  # what is in memory is never moved
        name = str(identity.topic_partition)
        directory = root.subdirectory(name)
        if not root.exists(name) or not _may_be(directory, identity):
            return True
        if _generation_of(directory, marks, identity, config) > generation:
            return False
        quarantine_partition(directory, marks, identity)
        root.rename(name, _aside(identity, LEFT_SUFFIX))
        root.sync()
        return True

    def put_aside(self, identity: PartitionIdentity, *, in_memory: bool) -> None:
        """Rename a closed partition, durably, and drop its mark (F2). No error when absent."""
        root, marks = self._place(in_memory=in_memory)
        name = str(identity.topic_partition)
        if root.exists(name) and _may_be(root.subdirectory(name), identity):
            root.rename(name, deleted_name(identity.topic_partition, identity.topic_uuid))
            root.sync()
        for each in {marks, self._marks}:  # F5
            each.forget(identity.mark_key)

    def forget_left(self, identities: Iterable[PartitionIdentity]) -> None:
        """Forget what replicas that left had promised: their topic is deleted (F2)."""
        root, names = self.root, set(self.root.names())
        left = [one for one in identities if _aside(one, LEFT_SUFFIX) in names]
        if not left:
            return
        for identity in left:
            root.rename(_aside(identity, LEFT_SUFFIX), _aside(identity, DELETED_SUFFIX))
        root.sync()
        for identity in left:
            self._marks.forget(identity.mark_key)
            root.remove_tree(_aside(identity, DELETED_SUFFIX))

    def remove_aside(self, identity: PartitionIdentity, *, in_memory: bool) -> None:
        """Remove what was put aside. No error when absent."""
        root, _marks = self._place(in_memory=in_memory)
        root.remove_tree(deleted_name(identity.topic_partition, identity.topic_uuid))

    def remove_deleted(self) -> None:
        """Remove what a stop in the middle of a delete left behind."""
        for name in self.root.names():
            if name.endswith(DELETED_SUFFIX):
                self.root.remove_tree(name)

    def strangers(self, known: frozenset[str]) -> list[str]:
        """Directories of partitions whose names are not `known`, without those put aside."""
        return [
            name
            for name in self.root.names()
            if name not in known
            and not name.endswith((DELETED_SUFFIX, LEFT_SUFFIX))
            and _may_hold_partition(self.root.subdirectory(name))
        ]

    def space(self) -> tuple[int, Inodes | None]:
        """Free bytes of the data directory, and its inodes."""
        return self.root.free_bytes(), self.root.inodes()

    def memory_free_bytes(self) -> int:
        """Room left for partitions in memory. Never waits."""
        return self._memory_root.free_bytes()

    def _ceiling(self, identity: PartitionIdentity, *, in_memory: bool) -> OffsetCeiling | None:
        return OffsetCeiling(self._marks, identity.mark_key) if in_memory else None

    def _place(self, *, in_memory: bool) -> tuple[Directory, DurableMarks]:
        if in_memory:
            return self._memory_root, self._memory_marks
        return self.root, self._marks


def _may_hold_partition(directory: Directory) -> bool:
    try:
        return directory.exists(PARTITION_IDENTITY_NAME)
    except AccessRefused:
        return True  # it cannot be told: better named than passed over


def _may_be(directory: Directory, identity: PartitionIdentity) -> bool:
    """Whether a directory holds this partition: only another topic's identity says that not."""
    try:
        found = load_partition_identity(directory)
    except (FileMissing, DamagedState):
        # Half made, or damaged: it stands where this partition belongs.
        return True
    return found.topic_uuid == identity.topic_uuid


def _generation_of(
    directory: Directory, marks: DurableMarks, identity: PartitionIdentity, config: LogConfig
) -> int:
    """Of the newest assignment that the log of a closed replica knows; 0: it tells of none."""
    try:
        log = open_partition_log(directory, marks, identity, config, now_ms=0).log
    except (DamagedLog, DamagedState, FileMissing, ReadFailed):
        return 0  # nobody can read it any more, and nobody has to
    start, told = log.start_state, log.raft_log.last_of(EntryKind.CONFIGURATION)
    log.close()
    if told is not None:
        return decode_voters(told.body).generation
    return 0 if start is None else start.generation


def deleted_name(key: TopicPartition, topic_uuid: UUID) -> str:
    """Name of a partition put aside; a long topic name is cut, the UUID keeps it unique."""
    return _aside_name(key, topic_uuid, DELETED_SUFFIX)


def left_name(key: TopicPartition, topic_uuid: UUID) -> str:
    """Name of what a replica that left has promised; cut likewise."""
    return _aside_name(key, topic_uuid, LEFT_SUFFIX)


def _aside(identity: PartitionIdentity, suffix: str) -> str:
    return _aside_name(identity.topic_partition, identity.topic_uuid, suffix)


def _aside_name(key: TopicPartition, topic_uuid: UUID, suffix: str) -> str:
    end = f"-{key.partition}.{topic_uuid.hex}{suffix}"
    return key.topic[: MAX_NAME_BYTES - len(end)] + end
