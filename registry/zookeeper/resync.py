"""Comparison of ZooKeeper's contents with the broker's cached registry, to detect data loss.

A broker follows the registry only if it belongs to the same cluster and is not older than the
cache. Otherwise the broker keeps its cached state and does not delete, move or rename any data.

ZooKeeper does not reveal that it was wiped or restored from a backup, so each change carries a
random stamp. Two versions are equal only if their stamps are equal too. This exposes a registry
that was restored and then changed again.

| Cluster id | Journal version    | Stamp of the cached version | Result      |
|------------|--------------------|-----------------------------|-------------|
| missing    | any                | any                         | WIPED       |
| different  | any                | any                         | FOREIGN     |
| same       | missing            | -                           | WIPED       |
| same       | lower than cached  | any                         | ROLLED_BACK |
| same       | equal or higher    | different                   | ROLLED_BACK |
| same       | equal              | same                        | SAME        |
| same       | higher             | same                        | CHANGED     |
| same       | higher             | no longer in the journal    | GAP         |

After CHANGED, only the znodes named in the journal need to be read. After GAP, all znodes are read
and `rolled_back` compares them with the cache. A znode that cannot be decoded keeps its cached
value and does not affect the others. If it holds the users and ACLs, or if those have vanished,
the cached value is marked as unreadable, and brokers refuse all users.
"""

import enum
from collections.abc import Collection, Mapping

import msgspec

from ringlog.registry.access import AccessState
from ringlog.registry.model import BrokerInfo, DeletedTopic, RegistryState, TopicInfo, TopicState
from ringlog.registry.zookeeper.znodes import ACCESS, ACCESS_ITEM, Item, Journal, state_items


class SyncStatus(enum.Enum):
    """The relation of the registry in ZooKeeper to the broker's cached copy."""

    SAME = "same"
    CHANGED = "changed"
    GAP = "gap"
    WIPED = "wiped"
    FOREIGN = "foreign"
    ROLLED_BACK = "rolled back"
    DISPUTED = "disputed"
    """Another broker has found a loss. See `registry.zookeeper.objections`."""

    @property
    def is_lost(self) -> bool:
        """Whether the registry has lost data or is foreign, so the broker must not follow it."""
        return self not in {SyncStatus.SAME, SyncStatus.CHANGED, SyncStatus.GAP}


class Known(msgspec.Struct, frozen=True):
    """The identity and version of the cached registry. Version 0 means that nothing is cached."""

    cluster_id: str
    version: int = 0
    stamp: str = ""


class Comparison(msgspec.Struct, frozen=True):
    """The result of `compare`: a status, with the paths to read or the reason for a loss."""

    verdict: SyncStatus
    paths: tuple[str, ...] = ()
    """The distinct paths that changed, relative to the root znode."""
    why: str = ""
    hint: str = ""
    """The next step, if it is more specific than the usual one for the verdict."""
    objectors: tuple[BrokerInfo, ...] = ()
    """The objecting brokers of this cluster that have a newer copy, with the newest first."""
    has_diverged: bool = False
    """For ROLLED_BACK, whether another history has since grown past the cached version."""


def compare(known: Known, cluster_id: str | None, journal: Journal | None) -> Comparison:
    """Compare the cluster id and journal read from ZooKeeper with the cached version."""
    if cluster_id is None or (journal is None and cluster_id == known.cluster_id):
        return Comparison(
            SyncStatus.WIPED, why="the registry was wiped: its cluster id or topic list is missing"
        )
    if cluster_id != known.cluster_id:
        return Comparison(
            SyncStatus.FOREIGN,
            why=f"the registry belongs to cluster {cluster_id}, but this broker belongs to "
            f"cluster {known.cluster_id}",
        )
    assert journal is not None
    if journal.version < known.version:
        return Comparison(
            SyncStatus.ROLLED_BACK,
            why=f"the registry was rolled back: it is at version {journal.version}, but "
            f"this broker has seen version {known.version}",
        )
    stamp = journal.stamp_of(known.version)
    if stamp is None:
        return Comparison(SyncStatus.GAP)
    if stamp != known.stamp:
        return Comparison(
            SyncStatus.ROLLED_BACK,
            why="the registry was rolled back and then changed: its version "
            f"{known.version} differs from the one that this broker has seen",
            has_diverged=journal.version > known.version,
        )
    if journal.version == known.version:
        return Comparison(SyncStatus.SAME)
    since = (entry.paths for entry in journal.recent if entry.version > known.version)
    return Comparison(
        SyncStatus.CHANGED, tuple(dict.fromkeys(path for paths in since for path in paths))
    )


def merged(
    known: RegistryState,
    version: int,
    found: Mapping[str, Item | None],
    *,
    unreadable: Collection[str] = (),
    everything: bool = False,
) -> RegistryState:
    """Return the cached state updated with the znodes that were read.

    Args:
        known: The cached state.
        version: The registry's current version.
        found: Znode contents by path relative to the root, with None for a missing znode.
        unreadable: Paths of undecodable znodes, which keep their cached values.
        everything: Whether `found` is complete, so that anything not in it has been deleted.
    """
    items = state_items(known)
    if everything:
        items = {path: item for path, item in items.items() if path in unreadable}
    for path, item in found.items():
        if item is None:
            items.pop(path, None)
        else:
            items[path] = item
    topics = {item.name: item for item in items.values() if isinstance(item, TopicInfo)}
    deleted = {
        item.topic.topic_uuid.hex(): item
        for item in items.values()
        if isinstance(item, DeletedTopic)
    }
    access = items.get(ACCESS_ITEM, AccessState())
    if ACCESS_ITEM in unreadable or (known.access.version and ACCESS_ITEM not in items):
        access = msgspec.structs.replace(
            known.access, error=f"znode {ACCESS} is invalid or missing"
        )
    assert isinstance(access, AccessState)
    return RegistryState(version, topics, deleted, access)


def rolled_back(
    known: RegistryState, found: RegistryState, *, broker_id: int, names: Collection[str]
) -> str:
    """Return the evidence that a fully read registry is older than the cache, or "" if none.

    `names` lists the data directory, in which partitions are named `<topic>-<partition>`.
    """
    if found.access.version < known.access.version:
        return "the registry was rolled back: its users and ACLs are older than this broker's"
    for topic in known.topics.values():
        present = found.topics.get(topic.name)
        if present is None or present.topic_uuid != topic.topic_uuid:
            if _is_missed(topic, found, broker_id, names):
                return (
                    f"the registry was rolled back: it lacks topic {topic.name!r} "
                    f"({topic.topic_uuid.hex()}), whose records are on this broker"
                )
        elif present.version < topic.version or _is_moved_back(topic, present):
            return (
                f"the registry was rolled back: topic {topic.name!r} is older in "
                f"ZooKeeper (version {present.version}) than on this broker (version "
                f"{topic.version})"
            )
    return ""


def _is_missed(
    topic: TopicInfo, found: RegistryState, broker_id: int, names: Collection[str]
) -> bool:
    """Return True if a topic missing from the registry has local data and was never deleted.

    A new topic with the same name does not prove a deletion, because it may have been created after
    the registry lost the old one.
    """
    row = found.deleted.get(topic.topic_uuid.hex())
    if row is not None and broker_id in row.pending:
        return False
    if topic.state is TopicState.DELETING:
        return False  # this broker saw the deletion, so no tombstone lists it
    return any(
        f"{topic.name}-{index}" in names
        for index, assignment in enumerate(topic.partitions)
        if broker_id in assignment.replicas
    )


def _is_moved_back(known: TopicInfo, found: TopicInfo) -> bool:
    if len(found.partitions) < len(known.partitions):
        return True
    pairs = zip(known.partitions, found.partitions, strict=False)
    return any(
        there.generation < here.generation
        # Every move increments the generation, so this means that the histories have diverged.
        or (there.generation == here.generation and there.replicas != here.replicas)
        for here, there in pairs
    )
