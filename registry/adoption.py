"""Which topics a broker that stood alone brings into a cluster, and whether the cluster has them.

Owns the decisions, as functions of two registry states: the `kept` one (of the data directory)
and the one `there` (of the cluster). Must not know files or ZooKeeper. `broker.cluster.adoption`
owns
the order of the steps.

A crash may fall between any two steps, so an earlier attempt may have published everything,
and the cluster may have gone on with it since: more settings, more partitions, a topic deleted.

Invariants:
    ADP1 A topic keeps its name, UUID, settings, time of creation and number of partitions; only
        its replicas change: to the adopting broker, alone.
    ADP2 What the cluster already has of a topic is never written again, nor is one that was
        published and deleted there since.
    ADP3 Nothing is published when anything is refused: no half of a directory is adopted.
    ADP4 A partition of the cluster never counts on records that this directory does not hold.

How the topics of a broker that stood alone enter a cluster's registry.

Owns that change. Must not know how it is written.

Invariants:
    AO1 All or none: a name that another topic has refuses the whole before anything is written.
    AO2 Repeating it changes nothing: topics are told by UUID. One that was deleted since stays so.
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
    """Refuse topics whose names are taken (AO1). Raises RegistryRefused, BadTopicName."""
    taken = {folded_name(topic.name): topic for topic in state.topics.values()}
    for topic in topics:
        check_topic_name(topic.name)
        other = taken.setdefault(folded_name(topic.name), topic)
        if other.topic_uuid != topic.topic_uuid:
            raise RegistryRefused(
                f"topic {topic.name!r} ({topic.topic_uuid.hex()}) cannot join the cluster: it has "
                f"topic {other.name!r} ({other.topic_uuid.hex()}); nothing was published",
                hint="copy the records of one of them to a topic of another name and delete it",
            )


def adopt_topic(state: RegistryState, topic: TopicInfo, broker: BrokerInfo) -> RegistryState:
    """Add one topic, online, held by `broker`; the same state if it is or was there (AO2).

    Raises RegistryRefused as `check_adoptable`.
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


_MOST_NAMED = 3
"""Topics that an error's text lists."""


def check_broker_id(brokers: Sequence[BrokerInfo], broker_id: int, directory_id: str) -> None:
    """Refuse an id that a registered broker with another data directory has.

    Raises:
        RegistryRefused: topics would be given to that broker.
    """
    for broker in brokers:
        if broker.broker_id == broker_id and broker.directory_id != directory_id:
            raise RegistryRefused(
                f"broker {broker_id} is in the cluster already, at {broker.endpoint}, with "
                f"another data directory",
                hint="give this one a number of its own (--id N)",
            )


def topics_to_publish(
    kept: RegistryState, there: RegistryState, broker_id: int, directory_id: str
) -> tuple[TopicInfo, ...]:
    """The topics that the cluster does not have yet, as it should have them, by name.

    Raises:
        RegistryRefused: a topic is unfinished, its name is taken, it was adopted under another
            broker id, or the cluster counts on this broker for records it does not hold (ADP4).
    """
    _check_finished(kept)
    _check_no_debt(kept, there, broker_id)
    _check_names(kept, there)
    _check_present(kept, there, broker_id)
    return tuple(
        _of_broker(topic, broker_id, directory_id)
        for name, topic in sorted(kept.topics.items())
        if name not in there.topics and topic.topic_uuid.hex() not in there.deleted
    )


def check_adopted(kept: RegistryState, there: RegistryState, broker_id: int) -> None:
    """Whether the cluster has every topic, with every partition assigned to this broker.

    Raises:
        RegistryRefused: it has not.
    """
    missing = [
        name
        for name, topic in kept.topics.items()
        if topic.topic_uuid.hex() not in there.deleted
        and (name not in there.topics or there.topics[name].topic_uuid != topic.topic_uuid)
    ]
    if missing:
        raise RegistryRefused(
            f"the cluster's registry does not hold {_named(missing)} after taking it",
            hint="nothing is lost, the data directory still stands alone: start again with --adopt",
        )
    _check_present(kept, there, broker_id)


def deleted_since(kept: RegistryState, there: RegistryState) -> list[str]:
    """Names of topics that an earlier attempt published and the cluster has deleted since."""
    return [name for name, topic in kept.topics.items() if topic.topic_uuid.hex() in there.deleted]


def _of_broker(topic: TopicInfo, broker_id: int, directory_id: str) -> TopicInfo:
    partitions = tuple(
        Assignment((broker_id,), assignment.generation, directories=(directory_id,))
        for assignment in topic.partitions
    )
    return msgspec.structs.replace(topic, partitions=partitions)


def _check_finished(kept: RegistryState) -> None:
    unfinished = [
        name
        for name, topic in kept.topics.items()
        if topic.state is not TopicState.ONLINE
        or any(assignment.creating for assignment in topic.partitions)
    ]
    if unfinished:
        raise RegistryRefused(
            f"{_named(unfinished)} was being created, grown or deleted when the broker stopped",
            hint="start it once without --zookeeper and --adopt: it finishes that; then adopt",
        )


def _check_no_debt(kept: RegistryState, there: RegistryState, broker_id: int) -> None:
    """Refuse to pass for a broker that had this id before, and lost its directory (ADP4)."""
    foreign = [
        name
        for name, topic in there.topics.items()
        if topic.state is not TopicState.CREATING  # those are still made, by whoever is there
        and any(
            broker_id in assignment.replicas and not assignment.creating
            for assignment in topic.partitions
        )
        and not _holds(kept, topic)
    ]
    if foreign:
        raise RegistryRefused(
            f"broker {broker_id} of the cluster holds {_named(foreign)}, and this data directory "
            f"does not",
            hint="give this broker a number of its own (--id N), or delete there what is lost",
        )


def _holds(kept: RegistryState, topic: TopicInfo) -> bool:
    own = kept.topics.get(topic.name)
    return own is not None and own.topic_uuid == topic.topic_uuid


def _check_names(kept: RegistryState, there: RegistryState) -> None:
    taken = {folded_name(topic.name): topic for topic in there.topics.values()}
    for name, topic in kept.topics.items():
        other = taken.get(folded_name(name))
        if other is not None and other.topic_uuid != topic.topic_uuid:
            has = "one" if other.name == name else f"{other.name}, which collides with it,"
            raise RegistryRefused(
                f"topic {name} cannot be adopted: the cluster has {has} already",
                hint="delete one of the two (ringlog topic delete); to keep both, copy one under "
                "another name first",
            )


def _check_present(kept: RegistryState, there: RegistryState, broker_id: int) -> None:
    """Whether the topics of `kept` that the cluster has are this broker's there."""
    for name, topic in kept.topics.items():
        present = there.topics.get(name)
        if present is None:
            continue
        if len(present.partitions) < len(topic.partitions):
            raise RegistryRefused(
                f"topic {name} has {len(topic.partitions)} partitions here and "
                f"{len(present.partitions)} in the cluster: this broker ran alone after an "
                f"adoption that was cut short, and grew it",
                hint="if no other broker is in the cluster yet, adopt under a chroot of its own "
                "(--zookeeper HOSTS/CHROOT); else copy the new partitions' records by hand",
            )
        for number in range(len(topic.partitions)):
            replicas = present.partitions[number].replicas
            if broker_id not in replicas:
                brokers = ", ".join(map(str, replicas))
                raise RegistryRefused(
                    f"partition {name}-{number} belongs to broker {brokers} in the cluster, not "
                    f"to {broker_id}: an adoption under that number was begun",
                    hint=f"finish it with that number (--id {brokers} --adopt)",
                )


def _named(names: Sequence[str]) -> str:
    """`topic a`, `topics a, b`, `topics a, b, c and 4 more`."""
    shown = ", ".join(sorted(names)[:_MOST_NAMED])
    more = f" and {len(names) - _MOST_NAMED} more" if len(names) > _MOST_NAMED else ""
    return f"topic{'s' if len(names) > 1 else ''} {shown}{more}"
