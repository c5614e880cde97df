"""Choose and validate a topic's replication factor.

- An explicit factor is used or rejected, never changed.
- The default is 3, or the number of known brokers if that is lower. It is 1 for `storage=memory`
  and for flush policies other than `majority`, which allow only one replica.
- Replicas are assigned only to registered brokers, because a topic goes online only after all of
  its replicas have been created.
- Known brokers include those that are down but still have replicas. If too few are up for the
  default, creation is rejected, since nothing would add the missing replicas later.
"""

from collections.abc import Collection

from ringlog.broker.cluster.topic_lifecycle import replication_factor_of, weakness_of
from ringlog.client.errors import InvalidReplicationFactor
from ringlog.registry.model import TopicInfo

LEFT_OUT = -1
DEFAULT_REPLICATION_FACTOR = 3

SHOWN_BROKERS = 10

MAX_REPLICATION_FACTOR = 1024
"""The most replicas that a registry entry can list."""


def choose(asked: int, brokers: int, *, is_weak: bool, away: Collection[int] = ()) -> int:
    """Return the replication factor for a new topic, given `brokers` registered brokers.

    `offline` holds the ids of unregistered brokers that still have replicas.

    Raises:
        InvalidReplicationFactor: The requested factor is out of range, or too few brokers are up
            for the default.
    """
    if asked == LEFT_OUT:
        usual = 1 if is_weak else usual_factor(brokers + len(away))
        if usual > max(1, brokers):
            raise _too_few_are_there(usual, brokers, away)
        return usual
    check(asked, brokers)
    return asked


def usual_factor(known: int) -> int:
    """Return the default replication factor for a cluster of `known` brokers."""
    return max(1, min(DEFAULT_REPLICATION_FACTOR, known))


def check_there(factor: int, brokers: int, away: Collection[int]) -> None:
    """Check that enough brokers are up for a factor that the client cannot choose.

    This applies to added partitions and to topics that the broker creates itself, so the hint does
    not suggest a lower factor.

    Raises:
        InvalidReplicationFactor: Too few brokers are up.
    """
    if factor > max(1, brokers):
        raise InvalidReplicationFactor(
            f"{factor} replicas need {factor} brokers, but only {brokers} "
            f"{'is' if brokers == 1 else 'are'} up{_named(away)}",
            hint=f"start {factor - brokers} more; ringlog cluster brokers shows which are up",
        )


def _named(away: Collection[int]) -> str:
    named = ", ".join(map(str, sorted(away)[:SHOWN_BROKERS]))
    more = "" if len(away) <= SHOWN_BROKERS else f" and {len(away) - SHOWN_BROKERS} more"
    return f" (down: {named}{more})" if away else ""


def _too_few_are_there(usual: int, brokers: int, away: Collection[int]) -> InvalidReplicationFactor:
    known = brokers + len(away)
    return InvalidReplicationFactor(
        f"the default replication factor is {usual}, but only {brokers} of {known} "
        f"known brokers {'is' if brokers == 1 else 'are'} up{_named(away)}",
        hint="start the others, or accept permanently fewer replicas (--replication-factor "
        f"{brokers})",
    )


def check(asked: int, brokers: int) -> None:
    """Check an explicitly requested replication factor.

    Raises:
        InvalidReplicationFactor: The factor is out of range or exceeds the number of brokers.
    """
    cause = f"replication factor {asked} was requested"
    most = max(1, min(brokers, MAX_REPLICATION_FACTOR))
    if asked < 1:
        raise InvalidReplicationFactor(
            f"{cause}; a topic has at least 1 replica",
            hint=f"use 1 to {most}, or omit the replication factor",
        )
    if asked > MAX_REPLICATION_FACTOR:
        raise InvalidReplicationFactor(
            f"{cause}; a partition has at most {MAX_REPLICATION_FACTOR} replicas",
            hint=f"use 1 to {most}, or omit the replication factor",
        )
    if asked > brokers:
        raise InvalidReplicationFactor(
            f"{cause}; {brokers} broker{'s are' if brokers != 1 else ' is'} registered, "
            "and each replica needs its own broker",
            hint=f"start {asked - brokers} more (ringlog cluster brokers shows which are up; "
            f"a new broker takes a moment to register), or use 1 to {most}",
        )


def check_alone(asked: int, broker_id: int) -> None:
    """Raise InvalidReplicationFactor unless the factor suits a standalone broker."""
    if asked not in {LEFT_OUT, 1}:
        raise InvalidReplicationFactor(
            f"replication factor {asked} was requested; broker {broker_id} is "
            "standalone and supports only 1 replica",
            hint="omit the replication factor, or start a cluster",
        )


def fragility(topic: TopicInfo) -> str:
    """Return a warning if the topic has two replicas, which tolerate no failure, else ""."""
    if replication_factor_of(topic) != 2:
        return ""
    return (
        f"topic {topic.name}: replication factor 2; losing either broker stops writes, "
        "and losing the leader also stops reads; 3 replicas tolerate the loss of one "
        "broker"
    )


def warnings_of(topic: TopicInfo) -> tuple[str, ...]:
    """Return the warnings about a topic's durability settings and replication factor."""
    return tuple(text for text in (weakness_of(topic), fragility(topic)) if text)
