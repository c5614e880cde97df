"""How many replicas a topic gets, and what to know about that number.

Owns the choice and its texts. Must not know where replicas go (`registry.placement.assign`), nor
what
requests look like.

| asked for  | settings               | replicas                                             |
|------------|------------------------|------------------------------------------------------|
| left out   | the defaults           | 3, or one on each known broker where fewer are;      |
|            |                        | refused while fewer of them are there                |
| left out   | weak (`topic_settings`)| 1: only that goes with them                          |
| 1 or more  | any                    | as asked, or refused; `topic_settings` refuses weak  |

Invariants:
    RN1 A number that was asked for is taken or refused, never changed.
    RN2 Only brokers that are registered count: every replica has to be made before a topic is
        online, and that of a broker that is not there could not be.
    RN3 Whoever leaves the number out never gets fewer replicas because brokers are away: nobody
        would add them later. Known are brokers that are registered, and those that hold something.
    RN4 Who cannot choose the number is not told to ask for another (`check_there`).
"""

from collections.abc import Collection

from ringlog.broker.cluster.topic_lifecycle import replication_factor_of, weakness_of
from ringlog.client.errors import InvalidReplicationFactor
from ringlog.registry.model import TopicInfo

LEFT_OUT = -1
DEFAULT_REPLICATION_FACTOR = 3

SHOWN_BROKERS = 10

MAX_REPLICATION_FACTOR = 1024
"""As many as the registry's nodes name."""


def choose(asked: int, brokers: int, *, is_weak: bool, away: Collection[int] = ()) -> int:
    """Replicas of each partition of a new topic in a cluster of `brokers` registered ones.

    `away` are the ids of those that hold something and are not registered.

    Raises:
        InvalidReplicationFactor: fewer than one was asked for, or more than can be, or the number
            was left out and too few of the known brokers are there.
    """
    if asked == LEFT_OUT:
        usual = 1 if is_weak else usual_factor(brokers + len(away))
        if usual > max(1, brokers):
            raise _too_few_are_there(usual, brokers, away)
        return usual
    check(asked, brokers)
    return asked


def usual_factor(known: int) -> int:
    """Replicas where the number is left out, with so many known brokers (RN3)."""
    return max(1, min(DEFAULT_REPLICATION_FACTOR, known))


def check_there(factor: int, brokers: int, away: Collection[int]) -> None:
    """Refuse a number that is given, of a topic that grows or that the broker makes by itself.

    Raises:
        InvalidReplicationFactor: too few brokers are there.
    """
    if factor > max(1, brokers):
        raise InvalidReplicationFactor(
            f"{factor} replicas need {factor} brokers, and {brokers} "
            f"{'is' if brokers == 1 else 'are'} there{_named(away)}",
            hint=f"start {factor - brokers} more; ringlog cluster brokers shows who is there",
        )


def _named(away: Collection[int]) -> str:
    named = ", ".join(map(str, sorted(away)[:SHOWN_BROKERS]))
    more = "" if len(away) <= SHOWN_BROKERS else f" and {len(away) - SHOWN_BROKERS} more"
    return f" (away: {named}{more})" if away else ""


def _too_few_are_there(usual: int, brokers: int, away: Collection[int]) -> InvalidReplicationFactor:
    known = brokers + len(away)
    return InvalidReplicationFactor(
        f"{usual} replicas are usual, and {brokers} of {known} known brokers "
        f"{'is' if brokers == 1 else 'are'} there{_named(away)}",
        hint=f"start them, or ask for fewer for good (--replication-factor {brokers})",
    )


def check(asked: int, brokers: int) -> None:
    """Refuse a number of replicas that cannot be made now.

    Raises:
        InvalidReplicationFactor: naming it, how many can be, and the next step.
    """
    cause = f"replication factor {asked} was asked for"
    most = max(1, min(brokers, MAX_REPLICATION_FACTOR))
    if asked < 1:
        raise InvalidReplicationFactor(
            f"{cause}; a topic has at least 1 replica",
            hint=f"ask for 1 to {most}, or leave the replication factor out",
        )
    if asked > MAX_REPLICATION_FACTOR:
        raise InvalidReplicationFactor(
            f"{cause}; a partition has at most {MAX_REPLICATION_FACTOR} replicas",
            hint=f"ask for 1 to {most}, or leave the replication factor out",
        )
    if asked > brokers:
        raise InvalidReplicationFactor(
            f"{cause}; {brokers} broker{'s are' if brokers != 1 else ' is'} registered, and each "
            f"replica needs a broker of its own",
            hint=f"start {asked - brokers} more (ringlog cluster brokers shows who is there; one "
            f"that is just starting takes a moment), or ask for 1 to {most}",
        )


def check_alone(asked: int, broker_id: int) -> None:
    """Refuse several replicas where there is no cluster. Raises InvalidReplicationFactor."""
    if asked not in {LEFT_OUT, 1}:
        raise InvalidReplicationFactor(
            f"replication factor {asked} was asked for; broker {broker_id} stands alone and holds "
            f"1 replica",
            hint="leave the replication factor out, or start a cluster",
        )


def fragility(topic: TopicInfo) -> str:
    """What a number of replicas does not do though it looks so, a sentence; empty: nothing."""
    if replication_factor_of(topic) != 2:
        return ""
    return (
        f"topic {topic.name}: replication factor 2; with one of the two brokers lost nothing can "
        f"be written to it, nor read if that one led; 3 replicas go on without one"
    )


def warnings_of(topic: TopicInfo) -> tuple[str, ...]:
    """What works and should be known about a topic's settings and replicas, sentences."""
    return tuple(text for text in (weakness_of(topic), fragility(topic)) if text)
