"""Where the replicas of new partitions go.

Owns the choice; made once, when partitions are made, and stored. Must not know ZooKeeper, nor
who is busy: brokers come as a list, and the same list gives the same answer on every machine.

A partition's replicas are the first brokers clockwise from its point on the ring, of which those
are skipped that a rule forbids. Rules, the stronger first:

Invariants:
    PL1 The replicas of a partition are on distinct brokers.
    PL2 They are on distinct racks where there are enough; else each rack that has a free broker
        gets its n-th replica before any gets one more. The default rack is the host.
    PL3 Of the topic's preferred leaders, and of its replicas, no broker holds more than
        ceil(1.25 x its share); `shares` says what a share is where weights and racks conflict.
        For a new topic with enough racks that can always be kept. Partitions that were there
        before do not move: where they make it impossible, the bounds of brokers that could take
        a replica grow together, by a sixteenth and one.
    PL4 The order in which brokers are given means nothing.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from ringlog.registry.errors import BadPartitionCount, BadReplicationFactor
from ringlog.registry.model import Assignment, BrokerInfo
from ringlog.registry.placement.ring import broker_ring
from ringlog.registry.placement.shares import Bounds, load_bounds, members_of
from ringlog.registry.placement.spread import Followers
from ringlog.storage.types import TopicPartition


def place(
    topic: str,
    partitions: int,
    replication_factor: int,
    brokers: Sequence[BrokerInfo],
    existing: Sequence[Assignment] = (),
) -> tuple[Assignment, ...]:
    """Assignments of `partitions` new partitions, numbered from `len(existing)` on.

    Raises:
        BadPartitionCount: less than one.
        BadReplicationFactor: less than one, or more than there are brokers.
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
    rows = [[_leader(ring.walk(key), load, leaders, bounds)] for key in keys]
    followers = Followers(members, rows, load, bounds.replicas)
    for row, key in enumerate(keys):
        for _ in range(replication_factor - 1):
            followers.add(row, ring.walk(key))
    return tuple(Assignment(tuple(row)) for row in rows)


def with_directories(
    rows: Iterable[Assignment], brokers: Sequence[BrokerInfo]
) -> tuple[Assignment, ...]:
    """The assignments with the data directory that each broker has now.

    Raises:
        BadReplicationFactor: of several replicas, two have the same directory or one has none
            that is known: who votes for the partition would be open.
    """
    known = {broker.broker_id: broker.directory_id for broker in brokers}
    return tuple(
        msgspec.structs.replace(row, directories=_directories(row.replicas, known)) for row in rows
    )


def sizes(factors: Iterable[int]) -> tuple[tuple[int, int], ...]:
    """(Replication factor, number of partitions) pairs from the factor of each partition."""
    counts: dict[int, int] = {}
    for factor in factors:
        counts[factor] = counts.get(factor, 0) + 1
    return tuple(sorted(counts.items()))


def loads(rows: Iterable[Sequence[int]]) -> tuple[dict[int, int], dict[int, int]]:
    """How many replicas, and how many preferred leaders, each broker holds of some partitions."""
    load: dict[int, int] = {}
    leaders: dict[int, int] = {}
    for replicas in rows:
        leaders[replicas[0]] = leaders.get(replicas[0], 0) + 1
        for broker in replicas:
            load[broker] = load.get(broker, 0) + 1
    return load, leaders


def _leader(
    order: Iterable[int], load: dict[int, int], leaders: dict[int, int], bounds: Bounds
) -> int:
    """The first in `order` with room for a leader and a replica, else for a leader; noted."""
    chosen = -1
    for broker in order:
        if leaders.get(broker, 0) < bounds.leaders[broker]:
            if load.get(broker, 0) < bounds.replicas[broker]:
                chosen = broker
                break
            if chosen < 0:
                chosen = broker
    assert chosen >= 0, "the bounds of leaders add up to more than the partitions"
    load[chosen] = load.get(chosen, 0) + 1
    leaders[chosen] = leaders.get(chosen, 0) + 1
    return chosen


def _directories(replicas: Sequence[int], known: Mapping[int, str]) -> tuple[str, ...]:
    found = tuple(known.get(broker, "") for broker in replicas)
    if all(found) and len(set(found)) == len(found):
        return found
    if len(replicas) == 1:
        return ()
    told = ", ".join(
        f"broker {broker}: {directory or 'not known'}"
        for broker, directory in zip(replicas, found, strict=True)
    )
    raise BadReplicationFactor(
        f"each replica needs a data directory of its own, and registered are: {told}",
        hint="start the brokers again, each with its own --data-dir",
    )


def _check(topic: str, partitions: int, replication_factor: int, brokers: int) -> None:
    if partitions < 1:
        raise BadPartitionCount(f"topic {topic!r} cannot get {partitions} partitions")
    if replication_factor < 1:
        raise BadReplicationFactor(
            f"topic {topic!r} cannot have {replication_factor} replicas", hint="ask for 1 to 3"
        )
    if replication_factor > brokers:
        raise BadReplicationFactor(
            f"{replication_factor} replicas were asked for topic {topic!r}, and "
            f"{brokers} brokers are registered: each replica needs a broker of its own",
            hint="start more brokers, or ask for fewer replicas",
        )
