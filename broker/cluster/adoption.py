"""A broker that stood alone joins a cluster: the order of the steps of an adoption.

Owns that order, and what is looked at on the disk before it begins. `registry.adoption` decides
which topics go and whether they arrived. Must not know sockets or ZooKeeper's client.

    1  `registry.json` is read
    2  refusals: id in use, unfinished topics, names taken, records that the cluster expects and
       that are not here, a listed partition that is not in the directory
    3  topics are published in the cluster, with this broker as their only replica
    4  what the cluster holds is read back and compared
    5  `broker.json` becomes the cluster's: from here on the broker never stands alone again
    6  `registry.json` becomes `registry.json.adopted`, which nobody reads

Partitions stay as they are: their directories name the topic's UUID, and their voter is the
data directory, whose UUID does not change. So records keep their offsets. What groups have
committed is kept in topics and comes along with them.

Invariants:
    AO1 Until step 5 the directory stands alone, after it it is the cluster's; a crash at any
        point is finished by the same command. Nothing of a partition is written.
    AO2 `broker.json` changes only after every topic was read back from the cluster.
    AO3 Step 3 is not reached when anything was refused.
"""

import logging
from collections.abc import Sequence
from typing import Final, Protocol

from ringlog.registry.adoption import (
    check_adopted,
    check_broker_id,
    deleted_since,
    topics_to_publish,
)
from ringlog.registry.errors import RegistryAway, RegistryRefused
from ringlog.registry.interface import Membership
from ringlog.registry.model import RegistryState, TopicInfo
from ringlog.registry.standalone import FILE_NAME, open_registry_file
from ringlog.registry.zookeeper.local_cache import FILE_NAME as KEPT_NAME
from ringlog.storage.errors import (
    AccessRefused,
    DamagedState,
    FileMissing,
    ReadFailed,
    WrongDirectory,
)
from ringlog.storage.fs.interface import Directory
from ringlog.storage.state.data_directory import DataDirectory, RegistryKind
from ringlog.storage.state.partition_identity import load_partition_identity
from ringlog.storage.types import BrokerId, TopicPartition

ADOPTED_NAME: Final = FILE_NAME + ".adopted"

_log = logging.getLogger(__name__)


class AdoptingRegistry(Protocol):
    """What an adoption needs of a cluster's registry, connected and in step with it."""

    def view(self) -> RegistryState:
        """The topics of the cluster as read last; after `adopt` with what it published."""

    def membership(self) -> Membership:
        """The brokers that are registered."""

    def adopt(self, topics: Sequence[TopicInfo]) -> None:
        """Add topics as they are, online, all or none, and read them back into `view`.

        Raises:
            RegistryError: nothing was added, or (ChangeUnknown) it is not known.
        """


def forget_attempt(data: DataDirectory) -> None:
    """Before the registry is opened: drop what an adoption cut short kept of a cluster.

    A directory that stands alone has served nothing from it, and the next attempt may be made
    with another cluster. In a directory of a cluster it is left alone.

    Raises:
        LogDirFailed: it cannot be removed.
    """
    standalone = data.identity.registry is RegistryKind.STANDALONE
    if standalone and data.directory.exists(KEPT_NAME):
        data.directory.unlink(KEPT_NAME)
        data.directory.sync()


def adopt(
    data: DataDirectory, registry: AdoptingRegistry, *, cluster_id: str, broker_id: BrokerId
) -> None:
    """Take an open data directory that stands alone into a cluster; on one of it, do nothing.

    Blocks on disk and network: call it at start, before anything is served.

    Args:
        data: opened with `adopt=True`.
        registry: of the cluster.
        cluster_id: what the registry says it is.
        broker_id: what the broker is in it.

    Raises:
        RegistryRefused: a reason against it; nothing was changed.
        RegistryError: ZooKeeper is away or failed; start again with --adopt.
        StorageError: the directory cannot be read or written.
    """
    if data.identity.registry is RegistryKind.ZOOKEEPER:
        _put_away(data.directory)
        _log.info("adopt: the data directory is the cluster's already, nothing to do")
        return
    kept = open_registry_file(data.directory)
    membership = registry.membership()
    if not membership.connected:
        raise RegistryAway(
            f"an adoption needs the cluster's registry: {membership.trouble or 'it is away'}",
            hint=membership.hint or "start again with --adopt once ZooKeeper can be reached",
        )
    check_broker_id(membership.brokers, broker_id, data.identity.directory_id)
    topics = topics_to_publish(kept, registry.view(), broker_id, data.identity.directory_id)
    _check_partitions(data.directory, kept)
    if topics:
        registry.adopt(topics)
    there = registry.view()
    check_adopted(kept, there, broker_id)
    for name in deleted_since(kept, there):
        _log.warning("adopt: the cluster deleted topic %s since; its records here go too", name)
    data.become(cluster_id, broker_id)
    _put_away(data.directory)
    partitions = sum(len(topic.partitions) for topic in kept.topics.values())
    _log.info(
        "adopted: %d topics with %d partitions are cluster %s's now, as broker %d",
        len(kept.topics),
        partitions,
        cluster_id,
        broker_id,
    )


def _check_partitions(directory: Directory, kept: RegistryState) -> None:
    """Whether each listed partition's directory is there and its own. Raises RegistryRefused."""
    for topic in kept.topics.values():
        if topic.config.get("storage") == "memory":
            continue
        for number in range(len(topic.partitions)):
            _check_partition(directory, topic, number)


def _check_partition(directory: Directory, topic: TopicInfo, number: int) -> None:
    name = str(TopicPartition(topic.name, number))
    hint = (
        "start the broker without --zookeeper and --adopt, mend what it reports or delete the "
        "topic, then adopt"
    )
    try:
        found = load_partition_identity(directory.subdirectory(name))
    except (AccessRefused, DamagedState, FileMissing, ReadFailed, WrongDirectory) as error:
        raise RegistryRefused(f"partition {name} is not whole: {error}", hint=hint) from error
    if found.topic_uuid.bytes != topic.topic_uuid or found.partition != number:
        raise RegistryRefused(
            f"directory {name} holds partition {found.partition} of another topic {found.topic} "
            f"({found.topic_uuid.hex})",
            hint=hint,
        )


def _put_away(directory: Directory) -> None:
    if directory.exists(FILE_NAME):
        directory.rename(FILE_NAME, ADOPTED_NAME)
        directory.sync()
