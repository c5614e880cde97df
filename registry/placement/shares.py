"""How much of a topic each broker should hold, and the most it may hold: pure arithmetic.

Owns shares and bounds. Must not know who holds what.

A broker's share is by weight. But it cannot hold two replicas of a partition, and a rack not more
of them than an even spread over the racks gives it; what is too much for one is shared by weight
among the others. Where neither limit bites, a share is replicas x weight / all weights.

Invariants:
    S1  The shares of a topic add up to its replicas, those of preferred leaders to its partitions.
    S2  A share of preferred leaders is never more than the share of replicas: who leads holds one.
    S3  A bound is ceil(1.25 x share), the product taken exactly (no floating point).
"""

import functools
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import NamedTuple

import msgspec

from ringlog.registry.model import BrokerInfo

SLACK = Fraction(5, 4)
"""A broker holds at most this many times its share, rounded up."""


class Member(NamedTuple):
    """A broker as placement sees it."""

    broker_id: int
    rack: str
    weight: int


class Bounds(msgspec.Struct, frozen=True):
    """The most that each broker, by id, may hold of a topic."""

    replicas: Mapping[int, int]
    leaders: Mapping[int, int]


def lone_rack(broker_id: int) -> str:
    """The rack of a broker whose rack is unknown: its own, equal to no name of a rack."""
    return f"\0{broker_id}"


def members_of(brokers: Sequence[BrokerInfo]) -> tuple[Member, ...]:
    """The brokers by id. One whose rack is unknown is alone in its rack."""
    found = {
        broker.broker_id: Member(
            broker.broker_id, broker.rack or lone_rack(broker.broker_id), broker.weight
        )
        for broker in brokers
    }
    assert len(found) == len(brokers), "a broker id is registered once"
    return tuple(found[broker_id] for broker_id in sorted(found))


@functools.lru_cache(maxsize=64)
def replica_shares(members: tuple[Member, ...], replication_factor: int) -> dict[int, Fraction]:
    """Each broker's share of the replicas of one partition, in [0, 1]; together they are all."""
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
    """Each broker's share of one preferred leader: its weight among all."""
    total = sum(member.weight for member in members)
    return {member.broker_id: Fraction(member.weight, total) for member in members}


@functools.lru_cache(maxsize=1024)
def load_bounds(members: tuple[Member, ...], sizes: tuple[tuple[int, int], ...]) -> Bounds:
    """The bounds of a topic (S3). `sizes` are (replication factor, number of partitions) pairs."""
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
    """One broker's share of a topic's replicas; `sizes` as for `load_bounds`."""
    shares = (count * replica_shares(members, factor)[broker_id] for factor, count in sizes)
    return sum(shares, start=Fraction())


def _ceil(value: Fraction) -> int:
    return -(-value.numerator // value.denominator)


def _fill(
    weights: Sequence[int], lowest: Sequence[int], highest: Sequence[int], total: Fraction
) -> list[Fraction]:
    """Shares in proportion to `weights`, each kept within its limits, that add up to `total`."""

    def at(level: Fraction) -> list[Fraction]:
        return [
            min(max(level * weight, Fraction(low)), Fraction(high))
            for weight, low, high in zip(weights, lowest, highest, strict=True)
        ]

    # The sum is piecewise linear in the level and bends only where a limit begins to hold.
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
