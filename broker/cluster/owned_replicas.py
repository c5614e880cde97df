"""Keeps the replication factor of owned topics, such as dead letters, with that of their owner."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from ringlog.broker.cluster.reassignment_status import unmovable_error
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of
from ringlog.client.protocol.owned_topics import Kind, Ownership, Replicas, apparent_owner, owner_of
from ringlog.registry.model import RegistryState, TopicState
from ringlog.registry.plan import Move
from ringlog.storage.shell import shell_command


def _follows(kind: Kind) -> bool:
    return kind.replicas is Replicas.OWNER


def owned_factors(factors: Mapping[str, int], view: RegistryState) -> dict[str, int]:
    """Given new replication factors by topic, return those of the topics that follow them.

    Topics that no plan can move now are left out. `left_behind_warnings` reports them afterwards.
    """
    ownership = Ownership(view.topics.values())
    return {
        topic.name: factor
        for name, factor in factors.items()
        for topic in ownership.followers([name], _follows)
        if topic.state is TopicState.ONLINE
        and not any(row.creating for row in topic.partitions)
        and unmovable_error(topic) is None
    }


def owned_names(names: Iterable[str], view: RegistryState) -> set[str]:
    """Return the other topics whose replication factor follows that of the named ones."""
    return {topic.name for topic in Ownership(view.topics.values()).followers(names, _follows)}


def changed_factors(moves: Iterable[Move], view: RegistryState) -> dict[str, int]:
    """Return the new replication factor of each topic for which these moves change it."""
    counts = defaultdict[str, dict[int, int]](dict)
    for move in moves:
        counts[move.topic][move.partition] = len(move.after)
    factors = {}
    for name, moved in counts.items():
        topic = view.topics[name]
        factor = min(moved.get(n, len(row.replicas)) for n, row in enumerate(topic.partitions))
        if factor != replication_factor_of(topic):
            factors[name] = factor
    return factors


def inherited_factor(name: str, view: RegistryState) -> int | None:
    """Return the replication factor that a new topic takes from its owner, if it has one."""
    owner = apparent_owner(name)
    topic = view.topics.get(owner.topic) if _follows(owner.kind) else None
    return None if topic is None else replication_factor_of(topic)


def left_behind_warnings(view: RegistryState) -> Iterator[str]:
    """Yield a warning for each topic that has fewer replicas than its owner."""
    topics = [topic for topic in view.topics.values() if topic.state is TopicState.ONLINE]
    ownership = Ownership(topics)
    for topic in topics:
        owning = ownership.owning(topic.name)
        if owning is None:
            continue
        kind = owner_of(topic).kind
        factor = replication_factor_of(topic)
        wanted = replication_factor_of(owning)
        if _follows(kind) and factor < wanted:
            yield (
                f"topic {topic.name}: replication factor {factor}, but it holds the {kind.holds} "
                f"of topic {owning.name}, which has {wanted}; run "
                + shell_command("ringlog topic alter", topic.name, replication_factor=wanted)
            )
