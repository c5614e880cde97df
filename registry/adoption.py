"""Checks and state changes for adopting a standalone broker's topics into a cluster.

The functions here are pure. They compare two registry states: `local`, from the broker's data
directory, and `cluster`. `broker.cluster.adoption` runs the steps in order.

Adoption can be interrupted and repeated. An earlier attempt may already have published topics, and
the cluster may since have reconfigured, extended or deleted them.

- An adopted topic keeps its name, UUID, settings, creation time and partition count. The adopting
  broker becomes its only replica.
- Topics are identified by UUID. A topic that the cluster already has, or has since deleted, is not
  published again.
- All checks run before anything is written, so one rejected topic prevents the whole adoption.
- Adoption is rejected if the cluster expects this broker id to hold records that are not in the
  data directory.
"""

from collections.abc import Sequence

import msgspec

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import (
    Assignment,
    BrokerInfo,
    RegistryState,
    TopicInfo,
    TopicState,
    check_topic_name,
    folded_name,
)


def check_adoptable(state: RegistryState, topics: Sequence[TopicInfo]) -> None:
    """Check that the topics' names are valid and not used by other topics in `state`.

    Raises:
        RegistryRefused: A name is taken.
        BadTopicName: A name is invalid.
    """
    taken = {folded_name(topic.name): topic for topic in state.topics.values()}
    for topic in topics:
        check_topic_name(topic.name)
        other = taken.setdefault(folded_name(topic.name), topic)
        if other.topic_uuid != topic.topic_uuid:
            raise RegistryRefused(
                f"cannot adopt topic {topic.name!r} ({topic.topic_uuid.hex()}): its "
                f"name conflicts with the cluster's topic {other.name!r} "
                f"({other.topic_uuid.hex()}); nothing was published",
                hint="copy one of the two topics to a different name, then delete the original",
            )


def adopt_topic(state: RegistryState, topic: TopicInfo, broker: BrokerInfo) -> RegistryState:
    """Return `state` with the topic added as online, with `broker` as its only replica.

    Return `state` unchanged if the topic already exists or has been deleted.

    Raises:
        RegistryRefused: The name is taken by another topic.
    """
    check_adoptable(state, [topic])
    if topic.name in state.topics or topic.topic_uuid.hex() in state.deleted:
        return state
    version = state.version + 1
    directories = (broker.directory_id,) if broker.directory_id else ()
    partitions = tuple(
        Assignment((broker.broker_id,), row.generation, directories=directories)
        for row in topic.partitions
    )
    online = msgspec.structs.replace(
        topic, state=TopicState.ONLINE, partitions=partitions, version=version
    )
    return msgspec.structs.replace(
        state, version=version, topics={**state.topics, topic.name: online}
    )


_MAX_LISTED_TOPICS = 3
"""Maximum number of topics listed in an error message."""


def check_broker_id(brokers: Sequence[BrokerInfo], broker_id: int, directory_id: str) -> None:
    """Check that no broker with a different data directory is registered under this id.

    Raises:
        RegistryRefused: The id is in use, so the topics would be assigned to the wrong broker.
    """
    for broker in brokers:
        if broker.broker_id == broker_id and broker.directory_id != directory_id:
            raise RegistryRefused(
                f"broker {broker_id} is already registered in the cluster at "
                f"{broker.endpoint}, with a different data directory",
                hint="give this broker an unused id (--id N)",
            )


def topics_to_publish(
    local: RegistryState, cluster: RegistryState, broker_id: int, directory_id: str
) -> tuple[TopicInfo, ...]:
    """Return the local topics that the cluster lacks, sorted and assigned to this broker.

    Raises:
        RegistryRefused: A topic is still being created, extended or deleted, its name is taken, it
            was adopted under another broker id, or the cluster expects this broker to hold records
            that it lacks.
    """
    _check_finished(local)
    _check_no_missing_topics(local, cluster, broker_id)
    _check_histories(local)
    _check_names(local, cluster)
    _check_present(local, cluster, broker_id)
    return tuple(
        _assigned_to_broker(topic, broker_id, directory_id)
        for name, topic in sorted(local.topics.items())
        if name not in cluster.topics and topic.topic_uuid.hex() not in cluster.deleted
    )


def check_adopted(local: RegistryState, cluster: RegistryState, broker_id: int) -> None:
    """Check that the cluster has every local topic, with all partitions on this broker.

    Raises:
        RegistryRefused: A topic or partition is missing or assigned to another broker.
    """
    missing = [
        name
        for name, topic in local.topics.items()
        if topic.topic_uuid.hex() not in cluster.deleted
        and (name not in cluster.topics or cluster.topics[name].topic_uuid != topic.topic_uuid)
    ]
    if missing:
        raise RegistryRefused(
            f"the cluster's registry is missing {_format_topics(missing)} after publishing",
            hint="no data was lost and the data directory is still standalone; start again "
            "with --adopt",
        )
    _check_present(local, cluster, broker_id)


def deleted_since(local: RegistryState, cluster: RegistryState) -> list[str]:
    """Return the names of topics that an earlier attempt published and the cluster deleted."""
    return [
        name for name, topic in local.topics.items() if topic.topic_uuid.hex() in cluster.deleted
    ]


def _assigned_to_broker(topic: TopicInfo, broker_id: int, directory_id: str) -> TopicInfo:
    partitions = tuple(
        Assignment((broker_id,), assignment.generation, directories=(directory_id,))
        for assignment in topic.partitions
    )
    return msgspec.structs.replace(topic, partitions=partitions)


def _check_histories(local: RegistryState) -> None:
    if tiered := [name for name, topic in local.topics.items() if topic.live_history is not None]:
        raise RegistryRefused(
            f"cannot adopt tiered {_format_topics(tiered)}: a history is stored under the id of "
            "its cluster, which an adoption changes",
            hint="start the broker as before, and bring its topics over with ringlog restore",
        )


def _check_finished(local: RegistryState) -> None:
    unfinished = [
        name
        for name, topic in local.topics.items()
        if topic.state is not TopicState.ONLINE
        or any(assignment.creating for assignment in topic.partitions)
    ]
    if unfinished:
        raise RegistryRefused(
            f"{_format_topics(unfinished)} was being created, extended or deleted "
            "when the broker stopped",
            hint="start the broker once without --zookeeper and --adopt so that it can "
            "finish, then adopt it",
        )


def _check_no_missing_topics(local: RegistryState, cluster: RegistryState, broker_id: int) -> None:
    """Reject the broker id if the cluster expects it to hold topics that are not here."""
    foreign = [
        name
        for name, topic in cluster.topics.items()
        if topic.state is not TopicState.CREATING  # any broker with this id can still create it
        and any(
            broker_id in assignment.replicas and not assignment.creating
            for assignment in topic.partitions
        )
        and not _holds(local, topic)
    ]
    if foreign:
        raise RegistryRefused(
            f"the cluster expects broker {broker_id} to hold {_format_topics(foreign)}, which "
            "this data directory does not contain",
            hint="give this broker an unused id (--id N), or delete the lost topics from "
            "the cluster",
        )


def _holds(local: RegistryState, topic: TopicInfo) -> bool:
    own = local.topics.get(topic.name)
    return own is not None and own.topic_uuid == topic.topic_uuid


def _check_names(local: RegistryState, cluster: RegistryState) -> None:
    taken = {folded_name(topic.name): topic for topic in cluster.topics.values()}
    for name, topic in local.topics.items():
        other = taken.get(folded_name(name))
        if other is not None and other.topic_uuid != topic.topic_uuid:
            has = (
                "a topic with that name"
                if other.name == name
                else f"the colliding topic {other.name}"
            )
            raise RegistryRefused(
                f"cannot adopt topic {name}: the cluster already has {has}",
                hint="delete one of the two topics (ringlog topic delete); to keep both, "
                "first copy one to a different name",
            )


def _check_present(local: RegistryState, cluster: RegistryState, broker_id: int) -> None:
    """Check that topics already in the cluster have every local partition on this broker."""
    for name, topic in local.topics.items():
        present = cluster.topics.get(name)
        if present is None:
            continue
        if len(present.partitions) < len(topic.partitions):
            raise RegistryRefused(
                f"topic {name} has {len(topic.partitions)} partitions here and "
                f"{len(present.partitions)} in the cluster: partitions were added in "
                "standalone mode after an interrupted adoption",
                hint="if the cluster has no other brokers yet, adopt under a new chroot "
                "(--zookeeper HOSTS/CHROOT); otherwise copy the records of the new "
                "partitions manually",
            )
        for number in range(len(topic.partitions)):
            replicas = present.partitions[number].replicas
            if broker_id not in replicas:
                brokers = ", ".join(map(str, replicas))
                raise RegistryRefused(
                    f"partition {name}-{number} belongs to broker {brokers} in the "
                    f"cluster, not to {broker_id}: an earlier adoption was started with "
                    "that id",
                    hint=f"finish the adoption with that id (--id {brokers} --adopt)",
                )


def _format_topics(names: Sequence[str]) -> str:
    """Format names as `topic a`, `topics a, b` or `topics a, b, c and 4 more`."""
    shown = ", ".join(sorted(names)[:_MAX_LISTED_TOPICS])
    more = f" and {len(names) - _MAX_LISTED_TOPICS} more" if len(names) > _MAX_LISTED_TOPICS else ""
    return f"topic{'s' if len(names) > 1 else ''} {shown}{more}"
