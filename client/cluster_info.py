"""The cluster and its plans as `Admin` shows them.

Owns the public shapes. Must not know who is asked.

Invariants:
    CI1 What is healthy is said in one place, for programs and for people.
"""

from typing import Self

import msgspec

from ringlog.client.protocol import cluster

NO_CONTROLLER = -1
PLAN_KINDS = ("join", "decommission", "replace", "weight")


class BrokerInfo(msgspec.Struct, frozen=True):
    """One broker and the address it advertises."""

    broker_id: int
    endpoint: str
    rack: str


class ClusterInfo(msgspec.Struct, frozen=True):
    """The brokers, and which of them is the controller (a broker id, -1: none).

    `Admin.cluster_status` tells more.
    """

    cluster_id: str
    controller: int
    brokers: tuple[BrokerInfo, ...]


class BrokerStatus(msgspec.Struct, frozen=True):
    """One broker, as the broker that was asked sees it."""

    broker_id: int
    endpoint: str
    """`host:port` for clients."""
    peer_endpoint: str
    """`host:port` for other brokers."""
    rack: str
    weight: int
    software_version: str
    registered: bool
    """The registry lists it."""
    connected: bool
    """The broker that was asked has a link to it, or is it."""
    replicas: int
    """Replicas assigned to it."""
    preferred: int
    """Partitions of which it is the preferred leader."""
    leading: int
    """Partitions it leads now."""


class TopicTrouble(msgspec.Struct, frozen=True):
    """A topic that is not whole. `partition` -1: the topic as such."""

    topic: str
    partition: int
    trouble: str


class PlanMove(msgspec.Struct, frozen=True):
    """One partition's replicas (broker ids, the first the preferred leader)."""

    topic: str
    partition: int
    before: tuple[int, ...]
    after: tuple[int, ...]
    generation: int
    """Of the assignment `before`."""
    state: str
    """`waiting`, `moving`, `done`, or `dropped`: the partition is gone, or was moved otherwise."""
    percent: int
    """How much of it the new replicas hold, 0 to 100."""
    obstacle: str = ""
    """Why it does not get on, and what helps, such as a broker to start; empty: it does."""

    @classmethod
    def of(cls, found: cluster.PlanMove) -> Self:
        """From how it travels."""
        fields = {name: getattr(found, name) for name in cls.__struct_fields__}
        return cls(**fields | {"before": tuple(found.before), "after": tuple(found.after)})


class ClusterStatus(msgspec.Struct, frozen=True):
    """The cluster as one broker sees it. Times are milliseconds since 1970."""

    cluster_id: str
    broker_id: int
    """Who was asked."""
    controller: int
    """Broker id, -1: none just now."""
    controller_epoch: int
    registry: str
    """`standalone`, or the address of ZooKeeper."""
    registry_connected: bool
    registry_trouble: str
    """Empty: none."""
    registry_hint: str
    registry_since_ms: int
    """Since when it is as it is."""
    registry_version: int
    feature_level: int
    brokers: tuple[BrokerStatus, ...]
    topics: int
    partitions: int
    troubles: tuple[TopicTrouble, ...]
    """At most 1,000; where there are more, a warning says how many."""
    pending_deletions: int
    """Deleted topics whose directories some absent broker still holds."""
    warnings: tuple[str, ...]
    """What works and should be known, such as topics with a weak flush policy."""
    moves: tuple[PlanMove, ...] = ()
    """Partitions that move to other brokers now, also where the plans cannot be read; at most
    1,000, as `troubles`."""

    @property
    def is_healthy(self) -> bool:
        """Whether every topic is whole, there is a controller, and the registry is well."""
        has_controller = self.controller != NO_CONTROLLER
        registry_is_well = self.registry_connected and not self.registry_trouble
        return has_controller and registry_is_well and not self.troubles

    @classmethod
    def of(cls, found: cluster.DescribeClusterResponse) -> Self:
        """From how it travels."""
        fields = {name: getattr(found, name) for name in _SAME}
        return cls(
            **fields,
            controller=found.controller_id,
            brokers=tuple(
                BrokerStatus(
                    **{name: getattr(row, name) for name in BrokerStatus.__struct_fields__}
                )
                for row in found.brokers
            ),
            troubles=tuple(
                TopicTrouble(row.topic, row.partition, row.trouble) for row in found.troubles
            ),
            warnings=tuple(found.warnings),
            moves=tuple(map(PlanMove.of, found.moves)),
        )


_SAME = set(ClusterStatus.__struct_fields__) - {
    "controller",
    "brokers",
    "troubles",
    "warnings",
    "moves",
}
"""Fields that are the same as they travel."""


class Plan(msgspec.Struct, frozen=True):
    """Moves of replicas that together reach one aim."""

    plan_id: str
    kind: str
    """`join`, `decommission`, `replace` or `weight`."""
    broker_id: int
    """Who joins, leaves, is replaced or weighed anew."""
    by: int | None
    """Who replaces it."""
    weight: int | None
    """The new weight of `broker_id`."""
    registry_version: int
    """What the plan was made from."""
    created_ms: int
    """Milliseconds since 1970."""
    replicas: int
    """Replicas of all partitions that were looked at."""
    moves: tuple[PlanMove, ...]
    state: str
    """`made`, `stale` (made, and its replicas were moved since), `running`, `cancelling`, `done` or
    `cancelled`."""
    max_bytes_per_second: int
    """Most that one broker sends to new replicas; 0: it was never carried out."""
    waits_because: str
    """What the next move waits for, such as room on a disk; empty: for nothing but its turn."""

    @property
    def is_under_way(self) -> bool:
        """Whether replicas move for it, or are to."""
        return self.state in {"running", "cancelling"}

    @property
    def percent(self) -> int:
        """How much of it is done, 0 to 100; each move counts the same."""
        there = sum(100 if move.state == "dropped" else move.percent for move in self.moves)
        return there // len(self.moves)

    @classmethod
    def of(cls, found: cluster.PlanDescription) -> Self:
        """From how it travels."""
        return cls(
            found.plan_id,
            found.kind,
            found.broker_id,
            None if found.by_broker_id < 0 else found.by_broker_id,
            found.weight or None,
            found.registry_version,
            found.created_ms,
            found.replicas,
            tuple(map(PlanMove.of, found.moves)),
            found.state,
            found.max_bytes_per_second,
            found.waits_because,
        )
