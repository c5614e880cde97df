"""What a broker makes of the registry it finds: follow it, or keep what it knows.

Owns the verdict and the merge. Must not know how nodes are read.

Invariants:
    RS1 A registry is followed only if it is provably the same cluster's and not older than what
        this broker knows. Otherwise nothing here changes: no data is deleted, moved or renamed.
    RS2 A version is the same only with the same stamp: a random number drawn for each change. So
        a registry that was put back and then changed again is told from the one it replaced.
    RS3 Where the journal reaches back to what is known, only what it names can have changed.
    RS4 A node that cannot be read leaves what was known of it, and nothing else, as it was.

| cluster_id  | journal version      | its stamp of the version known | verdict     |
|-------------|----------------------|--------------------------------|-------------|
| absent      | any                  | any                            | WIPED       |
| another     | any                  | any                            | FOREIGN     |
| same        | absent               | -                              | WIPED       |
| same        | lower than known     | any                            | ROLLED_BACK |
| same        | equal or higher      | another                        | ROLLED_BACK |
| same        | equal                | same                           | SAME        |
| same        | higher               | same                           | CHANGED     |
| same        | higher               | the journal does not reach it  | GAP         |

After GAP everything is read, and `rolled_back` compares it with what is known.

Source: ZooKeeper has no incarnation of its data; KIP-516 tells topics apart by UUID.
"""

import enum
from collections.abc import Collection, Mapping

import msgspec

from ringlog.registry.model import DeletedTopic, RegistryState, TopicInfo, TopicState
from ringlog.registry.zookeeper.znodes import Journal, state_items


class Verdict(enum.Enum):
    """What the registry is to this broker."""

    SAME = "same"
    CHANGED = "changed"
    GAP = "gap"
    WIPED = "wiped"
    FOREIGN = "foreign"
    ROLLED_BACK = "rolled back"

    @property
    def is_lost(self) -> bool:
        """Whether it must not be followed (RS1)."""
        return self in {Verdict.WIPED, Verdict.FOREIGN, Verdict.ROLLED_BACK}


class Known(msgspec.Struct, frozen=True):
    """What this broker knows of the registry. Version 0 without a stamp: nothing yet."""

    cluster_id: str
    version: int = 0
    stamp: str = ""


class Judgement(msgspec.Struct, frozen=True):
    """A verdict, with the nodes to read (CHANGED) and the reason (lost)."""

    verdict: Verdict
    paths: tuple[str, ...] = ()
    """Below the root, each once."""
    why: str = ""


def judge(known: Known, cluster_id: str | None, journal: Journal | None) -> Judgement:
    """The verdict on what was found; see the table above."""
    if cluster_id is None or (journal is None and cluster_id == known.cluster_id):
        return Judgement(
            Verdict.WIPED, why="the registry was wiped: it has no cluster id or no list of topics"
        )
    if cluster_id != known.cluster_id:
        return Judgement(
            Verdict.FOREIGN,
            why=f"the registry belongs to cluster {cluster_id}, this broker to {known.cluster_id}",
        )
    assert journal is not None
    if journal.version < known.version:
        return Judgement(
            Verdict.ROLLED_BACK,
            why=f"the registry was put back: it is at version {journal.version}, this broker "
            f"knows version {known.version}",
        )
    stamp = journal.stamp_of(known.version)
    if stamp is None:
        return Judgement(Verdict.GAP)
    if stamp != known.stamp:
        return Judgement(
            Verdict.ROLLED_BACK,
            why=f"the registry was put back and changed: its version {known.version} is not the "
            f"one this broker knows",
        )
    if journal.version == known.version:
        return Judgement(Verdict.SAME)
    since = (entry.paths for entry in journal.recent if entry.version > known.version)
    return Judgement(
        Verdict.CHANGED, tuple(dict.fromkeys(path for paths in since for path in paths))
    )


def merged(
    known: RegistryState,
    version: int,
    found: Mapping[str, TopicInfo | DeletedTopic | None],
    *,
    unreadable: Collection[str] = (),
    everything: bool = False,
) -> RegistryState:
    """What is known, with what was found in its place.

    Args:
        known: the state before.
        version: the registry's version.
        found: nodes by path below the root; None: absent.
        unreadable: paths of nodes that stay as they are known (RS4).
        everything: whether `found` is all there is, so that what it lacks is gone.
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
    return RegistryState(version, topics, deleted)


def rolled_back(
    known: RegistryState, found: RegistryState, *, broker_id: int, names: Collection[str]
) -> str:
    """Why a registry read as a whole is older than what is known; empty: it is not.

    `names` are the entries of the data directory: a partition's is `<topic>-<partition>`.
    """
    for topic in known.topics.values():
        present = found.topics.get(topic.name)
        if present is None or present.topic_uuid != topic.topic_uuid:
            if _is_missed(topic, found, broker_id, names):
                return (
                    f"the registry was put back: it does not know topic {topic.name!r} "
                    f"({topic.topic_uuid.hex()}), whose records are here"
                )
        elif present.version < topic.version or _is_moved_back(topic, present):
            return (
                f"the registry was put back: topic {topic.name!r} is older there (version "
                f"{present.version}) than here ({topic.version})"
            )
    return ""


def _is_missed(
    topic: TopicInfo, found: RegistryState, broker_id: int, names: Collection[str]
) -> bool:
    """Whether a topic that is gone was here, with no word that it was deleted.

    That its name was made again is no such word: it may have been by somebody who never knew it.
    """
    row = found.deleted.get(topic.topic_uuid.hex())
    if row is not None and broker_id in row.pending:
        return False
    if topic.state is TopicState.DELETING:
        return False  # seen here, so put aside here: nobody waits for this broker's word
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
        # A move raises the generation: two assignments of one are of two histories.
        or (there.generation == here.generation and there.replicas != here.replicas)
        for here, there in pairs
    )
