"""Choose and validate a topic's replication factor.

- An explicit factor is used or rejected, never changed.
- The default is 3, or the number of known brokers if that is lower. It is 1 for `storage=memory`
  and for flush policies other than `majority`, which allow only one replica.
- A topic that got fewer than 3 by default is raised to 3 by the balancer, once it can be.
- Known brokers include those that are down but still have replicas. They get new replicas only if
  too few others are up (`registry.placement.assign.stand_ins`), and never a majority of them.
"""

from collections.abc import Collection

from ringlog.broker.cluster.reassignment_status import unmovable_error
from ringlog.broker.cluster.topic_lifecycle import durability_warning, replication_factor_of
from ringlog.client.errors import InvalidReplicationFactor
from ringlog.client.protocol.owned_topics import Replicas, owner_of
from ringlog.registry.model import TopicInfo
from ringlog.storage.shell import shell_command

USE_DEFAULT = -1
DEFAULT_REPLICATION_FACTOR = 3

SHOWN_BROKERS = 10

MAX_REPLICATION_FACTOR = 1024
"""The most replicas that a registry entry can list."""


def choose(requested: int, brokers: int, *, is_weak: bool, offline: Collection[int] = ()) -> int:
    """Return the replication factor for a new topic, given `brokers` registered brokers.

    `offline` holds the ids of unregistered brokers that still have replicas.

    Raises:
        InvalidReplicationFactor: The requested factor is out of range, or too few brokers are up
            for the default.
    """
    if requested == USE_DEFAULT:
        default = 1 if is_weak else default_factor(brokers + len(offline))
        if brokers_needed(default, offline) > max(1, brokers):
            raise _too_few_brokers_error(default, brokers, offline)
        return default
    check(requested, brokers, offline)
    return requested


def default_factor(known: int) -> int:
    """Return the default replication factor for a cluster of `known` brokers."""
    return max(1, min(DEFAULT_REPLICATION_FACTOR, known))


def brokers_needed(factor: int, offline: Collection[int]) -> int:
    """Return how many brokers must be up to create a partition with `factor` replicas."""
    return max(factor // 2 + 1, factor - len(offline))


def check_brokers_up(factor: int, brokers: int, offline: Collection[int]) -> None:
    """Check that enough brokers are up for a factor that the client cannot choose.

    This applies to added partitions and to topics that the broker creates itself, so the hint does
    not suggest a lower factor.

    Raises:
        InvalidReplicationFactor: Too few brokers are up.
    """
    if (needed := brokers_needed(factor, offline)) > max(1, brokers):
        raise InvalidReplicationFactor(
            f"{factor} replicas need {needed} brokers, but only {brokers} "
            f"{'is' if brokers == 1 else 'are'} up{_offline_suffix(offline)}",
            hint=f"start {needed - brokers} more; ringlog cluster brokers shows which are up",
        )


def _offline_suffix(offline: Collection[int]) -> str:
    named = ", ".join(map(str, sorted(offline)[:SHOWN_BROKERS]))
    more = "" if len(offline) <= SHOWN_BROKERS else f" and {len(offline) - SHOWN_BROKERS} more"
    return f" (down: {named}{more})" if offline else ""


def _too_few_brokers_error(
    default: int, brokers: int, offline: Collection[int]
) -> InvalidReplicationFactor:
    known = brokers + len(offline)
    return InvalidReplicationFactor(
        f"the default replication factor is {default}, but only {brokers} of {known} "
        f"known brokers {'is' if brokers == 1 else 'are'} up{_offline_suffix(offline)}",
        hint="start the others, or accept fewer replicas (--replication-factor "
        f"{brokers}) and raise the factor later with ringlog topic alter",
    )


def check(requested: int, brokers: int, offline: Collection[int] = ()) -> None:
    """Check an explicitly requested replication factor.

    Raises:
        InvalidReplicationFactor: The factor is out of range, or too few brokers are up for it.
    """
    cause = f"replication factor {requested} was requested"
    most = max(1, min(brokers, MAX_REPLICATION_FACTOR))
    if requested < 1:
        raise InvalidReplicationFactor(
            f"{cause}; a topic has at least 1 replica",
            hint=f"use 1 to {most}, or omit the replication factor",
        )
    if requested > MAX_REPLICATION_FACTOR:
        raise InvalidReplicationFactor(
            f"{cause}; a partition has at most {MAX_REPLICATION_FACTOR} replicas",
            hint=f"use 1 to {most}, or omit the replication factor",
        )
    if (needed := brokers_needed(requested, offline)) > brokers:
        raise InvalidReplicationFactor(
            f"{cause}; {brokers} broker{'s are' if brokers != 1 else ' is'} registered, "
            "and each replica needs its own broker",
            hint=f"start {needed - brokers} more (ringlog cluster brokers shows which are up; "
            f"a new broker takes a moment to register), or use 1 to {most}",
        )


def check_standalone(requested: int, broker_id: int) -> None:
    """Raise InvalidReplicationFactor unless the factor suits a standalone broker."""
    if requested not in {USE_DEFAULT, 1}:
        raise InvalidReplicationFactor(
            f"replication factor {requested} was requested; broker {broker_id} is "
            "standalone and supports only 1 replica",
            hint="omit the replication factor, or start a cluster",
        )


def two_replica_warning(topic: TopicInfo) -> str:
    """Return a warning if the topic has two replicas, which tolerate no failure, else ""."""
    if replication_factor_of(topic) != 2:
        return ""
    return (
        f"topic {topic.name}: replication factor 2; losing either broker stops writes, "
        "and losing the leader also stops reads; 3 replicas tolerate the loss of one "
        "broker"
    )


def _follows_cluster(topic: TopicInfo) -> bool:
    return topic.is_internal or owner_of(topic).kind.replicas is Replicas.CLUSTER


def _lacks_replicas(topic: TopicInfo) -> bool:
    """Return True if a topic has fewer than three replicas, and nobody is known to want that."""
    return (
        replication_factor_of(topic) < DEFAULT_REPLICATION_FACTOR
        and topic.factor_choice != "stated"
        and owner_of(topic).kind.replicas is not Replicas.OWNER
        and unmovable_error(topic) is None
    )


def is_due_to_grow(topic: TopicInfo) -> bool:
    """Return True if the balancer should raise a topic to three replicas."""
    is_automatic = topic.factor_choice == "automatic" or _follows_cluster(topic)
    return is_automatic and _lacks_replicas(topic)


def few_replicas_warning(topic: TopicInfo, brokers: int) -> str:
    """Return a warning if a topic dates from a smaller cluster, else ""."""
    if brokers < DEFAULT_REPLICATION_FACTOR or not _lacks_replicas(topic):
        return ""
    factor, wanted = replication_factor_of(topic), DEFAULT_REPLICATION_FACTOR
    advice = "run " + shell_command("ringlog topic alter", topic.name, replication_factor=wanted)
    if is_due_to_grow(topic):
        advice = f"wait for the balancer to raise it, or {advice}"
    else:
        advice += f", or the same with {factor} to keep it"
    return (
        f"topic {topic.name}: replication factor {factor} in a cluster of {brokers} brokers, so "
        f"losing one broker can stop it; {advice}"
    )


def warnings_of(topic: TopicInfo) -> tuple[str, ...]:
    """Return the warnings about a topic's durability settings and replication factor."""
    return tuple(text for text in (durability_warning(topic), two_replica_warning(topic)) if text)
