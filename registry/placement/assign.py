"""Replica assignment for new partitions.

The assignment is computed once, when the partitions are created, and then stored. It depends only
on the arguments, and not on the order of the brokers. A partition's replicas are the first brokers
clockwise from its point on the hash ring that satisfy these rules, in order of priority:

1. The replicas of a partition are on different brokers.
2. They are on different racks. If there are too few racks, replicas are spread as evenly as
   possible over the racks that have a free broker. A broker's default rack is its host. Within
   that, they are spread over hosts in the same way.
3. Each broker leads its share of the topic's partitions, rounded up or down, and holds at most
   ceil(1.25 x its share) of the replicas. The `shares` module defines a share. A new topic can
   always meet these bounds if there are enough racks. Existing partitions are never moved, so if
   they make the bound on replicas impossible, it is raised by a sixteenth plus one for all eligible
   brokers.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from math import ceil, floor
from uuid import UUID

import msgspec

from ringlog.registry.errors import BadPartitionCount, BadReplicationFactor
from ringlog.registry.model import Assignment, BrokerInfo
from ringlog.registry.placement.ring import broker_ring
from ringlog.registry.placement.shares import Bounds, leader_shares, load_bounds, members_of
from ringlog.registry.placement.spread import Followers
from ringlog.storage.types import TopicPartition


def place(
    topic: str,
    partitions: int,
    replication_factor: int,
    brokers: Sequence[BrokerInfo],
    existing: Sequence[Assignment] = (),
) -> tuple[Assignment, ...]:
    """Return assignments for `partitions` new partitions, numbered from `len(existing)`.

    Raises:
        BadPartitionCount: `partitions` is less than one.
        BadReplicationFactor: The factor is less than one or exceeds the number of brokers.
    """
    _check(topic, partitions, replication_factor, len(brokers))
    members = members_of(brokers)
    load, leaders = loads(assignment.replicas for assignment in existing)
    bounds = load_bounds(
        members,
        sizes([*(len(old.replicas) for old in existing), *[replication_factor] * partitions]),
    )
    ring = broker_ring(tuple((member.broker_id, member.weight) for member in members))
    keys = [str(TopicPartition(topic, len(existing) + number)) for number in range(partitions)]
    total = len(existing) + partitions
    shares = {broker: total * share for broker, share in leader_shares(members).items()}
    walks = [ring.walk(key) for key in keys]
    rows = [[one] for one in _even_leaders(walks, load, leaders, shares, bounds.replicas)]
    followers = Followers(members, rows, load, bounds.replicas)
    for row, key in enumerate(keys):
        for _ in range(replication_factor - 1):
            followers.add(row, ring.walk(key))
    return tuple(Assignment(tuple(row)) for row in rows)


def check_chosen(replicas: Sequence[int], known: Collection[int]) -> None:
    """Raise BadReplicationFactor unless `replicas` are distinct brokers among the `known` ones."""
    if not replicas or len(set(replicas).intersection(known)) != len(replicas):
        raise BadReplicationFactor(
            f"{list(replicas[:16])} is not a valid list of replicas",
            hint=f"choose from brokers {sorted(known)}, and name each at most once",
        )


def place_on(
    chosen: Sequence[Sequence[int]],
    partitions: int,
    replication_factor: int,
    up: Sequence[BrokerInfo],
    down: Iterable[BrokerInfo],
) -> tuple[Assignment, ...]:
    """Return the assignments that a client has chosen. Raises BadReplicationFactor."""
    if len(chosen) != partitions or any(len(row) != replication_factor for row in chosen):
        raise BadReplicationFactor(
            f"the assignment must list {replication_factor} brokers for each of the "
            f"{partitions} new partitions"
        )
    brokers, live = [*up, *stand_ins(down)], {broker.broker_id for broker in up}
    known = {broker.broker_id for broker in brokers}
    for row in chosen:
        check_chosen(row, known)
        if len(live.intersection(row)) <= len(row) // 2:
            raise BadReplicationFactor(
                f"no majority of brokers {list(row)} is up", hint="start them, or choose others"
            )
    return with_directories((Assignment(tuple(row)) for row in chosen), brokers)


def with_directories(
    rows: Iterable[Assignment], brokers: Sequence[BrokerInfo]
) -> tuple[Assignment, ...]:
    """Return the assignments with each broker's current data directory UUID filled in.

    Raises:
        BadReplicationFactor: A partition has several replicas, and their directories are unknown or
            not distinct, so its Raft voters cannot be determined.
    """
    known = {broker.broker_id: broker.directory_id for broker in brokers}
    return tuple(
        msgspec.structs.replace(row, directories=_directories(row.replicas, known)) for row in rows
    )


def stand_ins(brokers: Iterable[BrokerInfo]) -> list[BrokerInfo]:
    """Return brokers that are down in the form in which they can be assigned new replicas.

    Their real data directory must not be a voter, because a voter without files counts as damaged.
    With a placeholder, a returning broker joins the partition as it would after a disk replacement.
    """
    return [
        msgspec.structs.replace(broker, directory_id=placeholder_directory(broker.broker_id))
        for broker in brokers
    ]


def placeholder_directory(broker_id: int) -> str:
    """Return the voter that stands in for a broker. No data directory has this UUID."""
    return str(UUID(int=broker_id + 1))


def sizes(factors: Iterable[int]) -> tuple[tuple[int, int], ...]:
    """Count partitions by replication factor, and return sorted (factor, count) pairs."""
    counts: dict[int, int] = {}
    for factor in factors:
        counts[factor] = counts.get(factor, 0) + 1
    return tuple(sorted(counts.items()))


def loads(rows: Iterable[Sequence[int]]) -> tuple[dict[int, int], dict[int, int]]:
    """Return the number of replicas and the number of preferred leaders on each broker."""
    load: dict[int, int] = {}
    leaders: dict[int, int] = {}
    for replicas in rows:
        leaders[replicas[0]] = leaders.get(replicas[0], 0) + 1
        for broker in replicas:
            load[broker] = load.get(broker, 0) + 1
    return load, leaders


def _even_leaders(
    walks: Sequence[Iterable[int]],
    load: dict[int, int],
    leaders: dict[int, int],
    shares: Mapping[int, Fraction],
    max_replicas: Mapping[int, int],
) -> Iterator[int]:
    """Choose a leader from each walk. A share is rounded up only if no other then falls short."""
    lower = Bounds(max_replicas, {broker: floor(share) for broker, share in shares.items()})
    upper = Bounds(max_replicas, {broker: ceil(share) for broker, share in shares.items()})
    owed = sum(max(0, count - leaders.get(broker, 0)) for broker, count in lower.leaders.items())
    spare = len(walks) - owed
    for walk in walks:
        chosen = _leader(walk, load, leaders, upper if spare > 0 else lower)
        if leaders[chosen] > lower.leaders[chosen]:
            spare -= 1
        yield chosen


def _leader(
    order: Iterable[int], load: dict[int, int], leaders: dict[int, int], bounds: Bounds
) -> int:
    """Choose a preferred leader from `order` and add it to `load` and `leaders`.

    Take the first broker below both of its bounds, or else the first below its leader bound.
    """
    chosen = -1
    for broker in order:
        if leaders.get(broker, 0) < bounds.leaders[broker]:
            if load.get(broker, 0) < bounds.replicas[broker]:
                chosen = broker
                break
            if chosen < 0:
                chosen = broker
    assert chosen >= 0, "every broker has reached its leader bound"
    load[chosen] = load.get(chosen, 0) + 1
    leaders[chosen] = leaders.get(chosen, 0) + 1
    return chosen


def _directories(replicas: Sequence[int], known: Mapping[int, str]) -> tuple[str, ...]:
    found = tuple(known.get(broker, "") for broker in replicas)
    if all(found) and len(set(found)) == len(found):
        return found
    if len(replicas) == 1:
        return ()
    listing = ", ".join(
        f"broker {broker}: {directory or 'unknown'}"
        for broker, directory in zip(replicas, found, strict=True)
    )
    raise BadReplicationFactor(
        f"each replica needs its own data directory, but the registered directories are: {listing}",
        hint="restart the brokers, each with its own --data-dir",
    )


def _check(topic: str, partitions: int, replication_factor: int, brokers: int) -> None:
    if partitions < 1:
        raise BadPartitionCount(f"topic {topic!r} cannot have {partitions} partitions")
    if replication_factor < 1:
        raise BadReplicationFactor(
            f"topic {topic!r} cannot have {replication_factor} replicas",
            hint="use a replication factor from 1 to 3",
        )
    if replication_factor > brokers:
        raise BadReplicationFactor(
            f"topic {topic!r} needs {replication_factor} brokers, one for each replica, "
            f"but the number of registered brokers is {brokers}",
            hint="start more brokers, or use a lower replication factor",
        )
