"""Each broker's fair share of a topic's replicas and leaders, and the resulting bounds.

A broker's share is normally replicas x weight / total weight. However, a broker cannot hold two
replicas of one partition, and a rack cannot hold more than an even spread over the racks gives it.
Any excess is divided among the others by weight. Hosts do not affect the shares.

A topic's replica shares add up to its number of replicas, and its leader shares to its number of
partitions. A broker's leader share never exceeds its replica share. A bound is ceil(1.25 x share),
computed with exact fractions.
"""

import functools
from collections import Counter
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import NamedTuple

import msgspec

from ringlog.registry.model import BrokerInfo

SLACK = Fraction(5, 4)
"""Factor by which a broker may exceed its share, before rounding up."""


class Member(NamedTuple):
    """The attributes of a broker that affect placement."""

    broker_id: int
    rack: str
    weight: int
    host: str = ""
    """Empty if unknown."""


class Crowding(NamedTuple):
    """How many other replicas of a partition share a broker's rack and host. Lower is better."""

    rack: int
    host: int

    def is_within(self, other: Crowding) -> bool:
        """Return True if neither number is higher than that of `other`."""
        return self.rack <= other.rack and self.host <= other.host


class Bounds(msgspec.Struct, frozen=True):
    """The maximum numbers of a topic's replicas and preferred leaders, by broker id."""

    replicas: Mapping[int, int]
    leaders: Mapping[int, int]


def placeholder_rack(broker_id: int) -> str:
    """Return a unique placeholder rack name for a broker whose rack is unknown."""
    return f"\0{broker_id}"


def members_of(brokers: Sequence[BrokerInfo]) -> tuple[Member, ...]:
    """Convert brokers to members sorted by id. Each broker without a rack gets its own."""
    found = {
        broker.broker_id: Member(
            broker.broker_id,
            broker.rack or placeholder_rack(broker.broker_id),
            broker.weight,
            broker.host,
        )
        for broker in brokers
    }
    assert len(found) == len(brokers), "each broker id must appear only once"
    return tuple(found[broker_id] for broker_id in sorted(found))


def shared_hosts(members: Sequence[Member]) -> dict[int, str]:
    """Return the host of each member that shares it, or nothing if all are on one host."""
    sizes = Counter(member.host for member in members if member.host)
    if len(sizes) < 2:
        return {}
    return {one.broker_id: one.host for one in members if sizes[one.host] > 1}


def on_host_of(hosts: Mapping[int, str], row: Sequence[int], broker_id: int, without: int) -> int:
    """Count the brokers in `row`, excluding `without`, that share the host of `broker_id`."""
    host = hosts.get(broker_id)
    return sum(hosts.get(other) == host for other in row if other != without) if host else 0


@functools.lru_cache(maxsize=64)
def replica_shares(members: tuple[Member, ...], replication_factor: int) -> dict[int, Fraction]:
    """Return each broker's share, from 0 to 1, of the replicas of one partition."""
    wanted = min(replication_factor, len(members))
    racks: dict[str, list[Member]] = {}
    for member in members:
        racks.setdefault(member.rack, []).append(member)
    level, left = 0, wanted
    while left and left >= (open_racks := sum(len(rack) > level for rack in racks.values())):
        level, left = level + 1, left - open_racks
    by_rack = _fill(
        [sum(member.weight for member in rack) for rack in racks.values()],
        [min(len(rack), level) for rack in racks.values()],
        [min(len(rack), level + 1) for rack in racks.values()],
        Fraction(wanted),
    )
    shares: dict[int, Fraction] = {}
    for rack, share in zip(racks.values(), by_rack, strict=True):
        weights = [member.weight for member in rack]
        parts = _fill(weights, [0] * len(rack), [1] * len(rack), share)
        shares.update(zip((member.broker_id for member in rack), parts, strict=True))
    return shares


@functools.lru_cache(maxsize=64)
def leader_shares(members: tuple[Member, ...]) -> dict[int, Fraction]:
    """Return each broker's fraction of the total weight, which is its share of leaders."""
    total = sum(member.weight for member in members)
    return {member.broker_id: Fraction(member.weight, total) for member in members}


@functools.lru_cache(maxsize=1024)
def load_bounds(members: tuple[Member, ...], sizes: tuple[tuple[int, int], ...]) -> Bounds:
    """Return a topic's bounds. `sizes` holds (replication factor, partition count) pairs."""
    leaders = leader_shares(members)
    partitions = sum(count for _, count in sizes)
    return Bounds(
        replicas={
            member.broker_id: _ceil(SLACK * topic_share(members, sizes, member.broker_id))
            for member in members
        },
        leaders={broker: _ceil(SLACK * partitions * share) for broker, share in leaders.items()},
    )


def topic_share(
    members: tuple[Member, ...], sizes: tuple[tuple[int, int], ...], broker_id: int
) -> Fraction:
    """Return one broker's share of a topic's replicas.

    `sizes` holds (replication factor, partition count) pairs.
    """
    shares = (count * replica_shares(members, factor)[broker_id] for factor, count in sizes)
    return sum(shares, start=Fraction())


def _ceil(value: Fraction) -> int:
    return -(-value.numerator // value.denominator)


def _fill(
    weights: Sequence[int], lowest: Sequence[int], highest: Sequence[int], total: Fraction
) -> list[Fraction]:
    """Divide `total` in proportion to `weights`, keeping each share within its limits."""

    def at(level: Fraction) -> list[Fraction]:
        return [
            min(max(level * weight, Fraction(low)), Fraction(high))
            for weight, low, high in zip(weights, lowest, highest, strict=True)
        ]

    # The sum is piecewise linear in the level, with breakpoints where a share reaches a limit.
    limits = zip(weights, lowest, highest, strict=True)
    bends = sorted({Fraction(x, weight) for weight, *both in limits for x in (0, *both)})
    low, high = 0, len(bends) - 1
    while low < high:
        middle = (low + high) // 2
        if sum(at(bends[middle])) >= total:
            high = middle
        else:
            low = middle + 1
    above = sum(at(bends[low]))
    if above == total:
        return at(bends[low])
    below = sum(at(bends[low - 1]))
    part = (total - below) / (above - below)
    return at(bends[low - 1] + part * (bends[low] - bends[low - 1]))
