"""Verifying and repairing a data directory that no broker has open.

Owns the claim on the directory, what is checked beside the partitions, which partitions a repair
touches, and the next step for those that it does not. Must not know how damage is found or mended:
`storage.integrity.verify` and `storage.integrity.offline_repair` do.

Invariants:
    LC1 Nothing is read before the lock is held, so no broker writes meanwhile.
    LC2 Without `repair` no file but the lock is written.
    LC3 What is reported after a repair was read anew.
    LC4 A partition has other replicas if its own files say so, or what is kept of the registry.
    LC5 The next step for a replica is what its broker does with it, and says itself
        (`broker.replicas.damage`): a log is fetched anew, lost votes keep it out.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from ringlog.broker.replicas.damage import LOST_REPLICA_HINT
from ringlog.broker.replicas.directories import deleted_name, left_name
from ringlog.registry.model import INTERNAL_PREFIX, Assignment, RegistryState, TopicInfo, TopicState
from ringlog.registry.standalone import FILE_NAME as REGISTRY_NAME
from ringlog.registry.standalone import FORMAT as REGISTRY_FORMAT
from ringlog.registry.standalone import LOST_HINT
from ringlog.registry.zookeeper.local_cache import FILE_NAME as KEPT_NAME
from ringlog.registry.zookeeper.local_cache import FORMAT as KEPT_FORMAT
from ringlog.registry.zookeeper.local_cache import KeptRegistry
from ringlog.storage.errors import (
    AccessRefused,
    DamagedState,
    DirectoryInUse,
    FileMissing,
    StorageError,
    WrongDirectory,
)
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.fs.state_file import load_state
from ringlog.storage.integrity.findings import PartitionVerdict, Severity
from ringlog.storage.integrity.offline_repair import (
    REPLICATED,
    RepairPlan,
    apply_repair,
    plan_repair,
    refuse,
)
from ringlog.storage.integrity.verify import verify_partition
from ringlog.storage.state.data_directory import (
    IDENTITY_FORMAT,
    IDENTITY_NAME,
    DirectoryIdentity,
    RegistryKind,
)
from ringlog.storage.state.durable_marks import DURABLE_MARKS_NAME, DurableMarks
from ringlog.storage.state.partition_identity import (
    PARTITION_IDENTITY_NAME,
    PartitionIdentity,
    load_partition_identity,
)
from ringlog.storage.state.raft_state import RAFT_STATE_NAME
from ringlog.storage.state.start_state import START_STATE_NAME
from ringlog.storage.types import TopicPartition

T = TypeVar("T", bound=msgspec.Struct)

ANEW = (
    "start the broker; when it meets the damage it gives this one up and fetches it anew; there is "
    "nothing to repair by hand"
)
_VOTES = (RAFT_STATE_NAME, PARTITION_IDENTITY_NAME)
_REFUSED = "cannot be judged"


@contextmanager
def claimed(path: Path) -> Iterator[RealDirectory]:
    """Hold the lock of a data directory.

    Raises:
        FileNotFoundError: there is no such path.
        WrongDirectory: it is no data directory; nothing was made in it.
        DirectoryInUse: a broker, or another command, has it open; the text names the process.
    """
    path.stat()
    if not (path / IDENTITY_NAME).exists() and not (path / DURABLE_MARKS_NAME).exists():
        raise WrongDirectory(
            f"{path} is no data directory: it holds no {IDENTITY_NAME}",
            hint="name the directory that the broker's data_dir names",
        )
    root = RealDirectory(path)
    try:
        lock = root.lock()
    except DirectoryInUse as error:
        raise DirectoryInUse(
            str(error), hint="stop that process first: only a log at rest can be judged"
        ) from error
    try:
        yield root
    finally:
        lock.release()


def partition_names(root: Directory) -> list[str]:
    """Names of the directories that say they are a partition."""
    return [name for name in root.names() if _says_partition(root, name)]


def _says_partition(root: Directory, name: str) -> bool:
    try:
        return root.subdirectory(name).exists(PARTITION_IDENTITY_NAME)
    except AccessRefused:
        return False  # the verdict on the data directory names it


def verdict_of(
    root: Directory, name: str, marks: DurableMarks | None, replicas: int = 1
) -> PartitionVerdict:
    """Read one partition; what may not be read is damage of it alone. Raises ReadFailed.

    `replicas` is how many it has at least, as somebody else says.
    """
    directory = root.subdirectory(name)
    try:
        verdict = verify_partition(directory, marks)
        verdict.replicas = max(verdict.replicas, replicas)
        return verdict
    except AccessRefused as error:
        verdict = PartitionVerdict(directory.path, [], replicas=replicas)
        verdict.add(Severity.DAMAGE, PARTITION_IDENTITY_NAME, f"{_REFUSED}: {_told(error)}")
        return verdict


def _told(error: StorageError) -> str:
    return f"{error}; {error.hint}"


def open_marks(root: Directory) -> DurableMarks | None:
    """The durable marks, None when the file is gone. Raises WrongDirectory."""
    return DurableMarks.open(root, mend=False) if root.exists(DURABLE_MARKS_NAME) else None


def verify_root(root: Directory) -> PartitionVerdict:
    """Read what a data directory holds beside partitions, and ask for those that should be."""
    verdict = PartitionVerdict(root.path, [])
    identity = _state(root, IDENTITY_NAME, DirectoryIdentity, IDENTITY_FORMAT, verdict)
    if not root.exists(DURABLE_MARKS_NAME):
        verdict.add(Severity.DAMAGE, DURABLE_MARKS_NAME, "is missing")
    listing = _listing(root, identity, verdict)
    expected = _expected(listing)
    for name in root.names():
        try:
            root.subdirectory(name).exists(PARTITION_IDENTITY_NAME)
        except AccessRefused as error:
            verdict.add(Severity.DAMAGE, name, f"{_REFUSED}: {_told(error)}")
            expected.pop(name, None)
    for name, topic in expected.items():
        assignment = topic.partitions[int(name.rpartition("-")[2])]
        hint = f"; {LOST_REPLICA_HINT}" if len(assignment.holders) > 1 else ""
        if not root.exists(name):
            text = f"is missing; {listing.file} lists this partition{hint}"
            verdict.add(Severity.DAMAGE, name, text)
        elif not root.subdirectory(name).exists(PARTITION_IDENTITY_NAME):
            verdict.add(Severity.DAMAGE, f"{name}/{PARTITION_IDENTITY_NAME}", f"is missing{hint}")
    for name in partition_names(root):
        _compare(root, name, listing, expected, verdict)
    return verdict


def _compare(
    root: Directory,
    name: str,
    listing: "_Listing",
    expected: Mapping[str, TopicInfo],
    verdict: PartitionVerdict,
) -> None:
    """Whether a directory holds the partition that its name and the registry say."""
    path = f"{name}/{PARTITION_IDENTITY_NAME}"
    try:
        found = load_partition_identity(root.subdirectory(name))
    except (AccessRefused, DamagedState, FileMissing, WrongDirectory):
        return  # the verdict on the partition names it
    holds = f"holds partition {found.partition} of topic {found.topic}"
    if name == deleted_name(found.topic_partition, found.topic_uuid):
        verdict.add(Severity.HARMLESS, name, "was deleted; the next start removes it")
    elif name == left_name(found.topic_partition, found.topic_uuid):
        text = "went to other brokers; the votes that it gave here are kept, and belong here"
        verdict.add(Severity.HARMLESS, name, text)
    elif name != str(found.topic_partition):
        verdict.add(
            Severity.DAMAGE,
            path,
            f"{holds}; no broker opens it here: give the directory (or this file) back the place "
            f"it had, {found.topic_partition}, or move it out of the data directory",
        )
    elif name in expected and expected[name].topic_uuid != found.topic_uuid.bytes:
        verdict.add(
            Severity.DAMAGE,
            path,
            f"{holds} with UUID {found.topic_uuid.hex}, {listing.file} lists it with "
            f"{expected[name].topic_uuid.hex()}; restore both from the same backup",
        )
    elif listing.state is not None and not _is_listed(listing, found):
        verdict.add(
            Severity.HARMLESS,
            name,
            f"{listing.file} does not list it; the broker leaves it alone, and nobody reads it",
        )


class _Listing(NamedTuple):
    """What says which partitions should be here."""

    file: str
    state: RegistryState | None
    """None: it cannot be told."""
    broker_id: int | None
    """Whose partitions of it; None: all."""

    def places(self, assignment: Assignment) -> bool:
        """Whether a partition is this broker's."""
        return self.broker_id is None or self.broker_id in assignment.replicas

    def admits(self, assignment: Assignment) -> bool:
        """Whether it is, or is on its way here."""
        return self.broker_id is None or self.broker_id in assignment.holders


def _listing(
    root: Directory, identity: DirectoryIdentity | None, verdict: PartitionVerdict
) -> _Listing:
    """`registry.json` where the broker stands alone; in a cluster what it kept of ZooKeeper."""
    if identity is None and root.exists(KEPT_NAME):
        return _Listing(KEPT_NAME, None, None)  # whose partitions of it is not known
    if identity is not None and identity.registry is RegistryKind.ZOOKEEPER:
        kept = None
        if root.exists(KEPT_NAME):  # else the broker takes ZooKeeper's word
            kept = _state(root, KEPT_NAME, KeptRegistry, KEPT_FORMAT, verdict)
        return _Listing(KEPT_NAME, kept.state if kept else None, identity.broker_id)
    state = None
    if root.exists(REGISTRY_NAME):
        state = _state(root, REGISTRY_NAME, RegistryState, REGISTRY_FORMAT, verdict)
    else:
        verdict.add(Severity.DAMAGE, REGISTRY_NAME, f"is missing; {LOST_HINT}")
    return _Listing(REGISTRY_NAME, state, None)


def _is_listed(listing: _Listing, found: PartitionIdentity) -> bool:
    assert listing.state is not None
    topic = listing.state.topics.get(found.topic)
    return (
        topic is not None
        and topic.topic_uuid == found.topic_uuid.bytes
        and found.partition < len(topic.partitions)
        and listing.admits(topic.partitions[found.partition])
    )


def _state(
    root: Directory,
    name: str,
    kind: type[T],
    newest_format: int,
    verdict: PartitionVerdict,
) -> T | None:
    if not root.exists(name):
        verdict.add(Severity.DAMAGE, name, "is missing")
        return None
    try:
        loaded = load_state(root, name, kind, format=newest_format)
    except (DamagedState, WrongDirectory) as error:
        verdict.add(Severity.DAMAGE, name, str(error))
        return None
    if loaded.damaged_copy:
        verdict.add(Severity.HARMLESS, name, "one of its two copies is damaged")
    return loaded.value


def _expected(listing: _Listing) -> dict[str, TopicInfo]:
    """Directories of partitions that the registry says are whole and on disk, with their topic."""
    topics = listing.state.topics if listing.state is not None else {}
    return {
        str(TopicPartition(topic.name, number)): topic
        for topic in topics.values()
        if topic.state is TopicState.ONLINE and topic.config.get("storage") != "memory"
        for number, assignment in enumerate(topic.partitions)
        if not assignment.creating and listing.places(assignment)
    }


def replicas_listed(root: Directory) -> dict[str, int]:
    """Directory of each partition that the registry lists -> how many replicas it has there."""
    unread = PartitionVerdict(root.path, [])  # what is wrong with the listing, `verify_root` tells
    identity = _state(root, IDENTITY_NAME, DirectoryIdentity, IDENTITY_FORMAT, unread)
    listing = _listing(root, identity, unread)
    topics = listing.state.topics if listing.state is not None else {}
    return {
        str(TopicPartition(topic.name, number)): len(row.holders)
        for topic in topics.values()
        for number, row in enumerate(topic.partitions)
    }


def _lost(verdict: PartitionVerdict, names: Iterable[str]) -> list[str]:
    """Those of `names` that are damaged."""
    damaged = {one.path for one in verdict.findings if one.severity is Severity.DAMAGE}
    return [name for name in names if name in damaged]


def next_step(verdict: PartitionVerdict) -> str:
    """What to do about a partition that other brokers hold, too; empty: nothing, or it is said."""
    if not verdict.is_damaged or any(one.text.startswith(_REFUSED) for one in verdict.findings):
        return ""
    return LOST_REPLICA_HINT if _lost(verdict, _VOTES) else ANEW


def plan_of(
    root: Directory,
    verdict: PartitionVerdict,
    marks: DurableMarks | None,
    *,
    replicated: bool = False,
) -> RepairPlan | None:
    """What a repair of a partition would do; None when it is not damaged.

    `replicated`: those with other replicas as well.
    """
    has_others = verdict.replicas > 1
    if verdict.is_damaged and has_others and not replicated:
        return refuse(verdict, LOST_REPLICA_HINT if _lost(verdict, _VOTES) else REPLICATED)
    if has_others and (lost := _lost(verdict, (*_VOTES, START_STATE_NAME))):
        # Nor from a backup: it would forget what was promised since.
        text = f"nothing can take the place of {' and '.join(lost)}"
        return refuse(verdict, f"{text}: repair the replica of another broker")
    directory = root.subdirectory(Path(verdict.path).name)
    marks = marks if marks is not None else _no_marks()
    return plan_repair(directory, marks, replicated=has_others)


def other_way(verdict: PartitionVerdict, plan: RepairPlan) -> list[str]:
    """A line on how to lose the oldest records instead of the newest; none where that cannot be."""
    identity, edge = verdict.identity, plan.whole_from
    if identity is None or edge is None or identity.topic.startswith(INTERNAL_PREFIX):
        return []
    line = (
        f"OR keep offsets from {edge} on, and lose the {max(0, edge - verdict.log_start)} records "
        "before them: repair nothing, start the broker, and before any consumer reads: ringlog "
        f"topic delete-records {identity.topic} --partition {identity.partition} "
        f"--before-offset {edge}"
    )
    return [line]


def repair(root: Directory, name: str, plan: RepairPlan) -> PartitionVerdict:
    """Carry out a plan and read the partition anew. Raises StorageError as `apply_repair`."""
    marks = DurableMarks.open(root)
    apply_repair(root.subdirectory(name), marks, plan)
    return verdict_of(root, name, marks)


def check_owner(path: Path) -> None:
    """Refuse to write files that the broker could not open afterwards. Raises WrongDirectory."""
    identity = path / IDENTITY_NAME
    if identity.exists() and (owner := identity.stat().st_uid) != os.geteuid():
        raise WrongDirectory(
            f"{path} belongs to user {owner}; files that a repair by user {os.geteuid()} makes "
            f"would not open for its broker",
            hint=f"sudo -u '#{owner}' ringlog log verify --repair {path}",
        )


def _no_marks() -> DurableMarks:
    """Marks of a directory that lost them, without making the file (LC2)."""
    nowhere = MemoryDirectory()
    nowhere.create()
    return DurableMarks.open(nowhere)
