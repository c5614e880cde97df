"""Result types of the `Admin` calls for clusters and reassignment plans."""

from collections.abc import Iterator
from typing import Self

import msgspec

from ringlog.client.protocol import cluster
from ringlog.client.protocol.health import (
    AT_RISK,
    STUCK,
    broken_link,
    by_severity,
    problem,
)
from ringlog.client.protocol.health import (
    Problem as Problem,
)
from ringlog.client.protocol.mirror import DIFFERS

NO_CONTROLLER = -1
PLAN_KINDS = ("join", "decommission", "replace", "weight")


class BrokerInfo(msgspec.Struct, frozen=True):
    """A broker and its advertised address."""

    broker_id: int
    """The broker's id."""
    endpoint: str
    """The `host:port` that clients connect to."""
    rack: str
    """The broker's failure domain, which in a cluster defaults to its host name."""


class ClusterInfo(msgspec.Struct, frozen=True):
    """The cluster's brokers and the id of its controller (-1 if there is none).

    `Admin.cluster_status` returns more detail.
    """

    cluster_id: str
    """The cluster's unique id."""
    controller: int
    """The controller's broker id, or -1."""
    brokers: tuple[BrokerInfo, ...]
    """The brokers and their addresses."""


class BrokerStatus(msgspec.Struct, frozen=True):
    """The status of a broker, as seen by the broker that handled the request."""

    broker_id: int
    """The broker's id."""
    endpoint: str
    """The `host:port` that clients connect to."""
    peer_endpoint: str
    """The `host:port` that other brokers connect to."""
    rack: str
    """The broker's failure domain, which in a cluster defaults to its host name."""
    weight: int
    """The broker's relative share of the replicas when they are placed."""
    software_version: str
    """The version of ringlog that the broker runs."""
    registered: bool
    """True if the broker is registered as live in the registry."""
    connected: bool
    """True if the reporting broker is connected to this broker, or is this broker."""
    replicas: int
    """The number of replicas assigned to the broker."""
    preferred: int
    """The number of partitions for which the broker is the preferred leader."""
    leading: int
    """The number of partitions that the broker currently leads."""
    kafka_endpoint: str = ""
    """The `host:port` that Kafka clients connect to, or empty if there is no Kafka listener."""


class TopicTrouble(msgspec.Struct, frozen=True):
    """A problem with one partition, or with the whole topic if `partition` is -1."""

    topic: str
    """The topic's name."""
    partition: int
    """The partition number, or -1."""
    trouble: str
    """A description of the problem."""


class PlanMove(msgspec.Struct, frozen=True):
    """The reassignment of one partition.

    `before` and `after` list the replicas' broker ids, with the preferred leader first.
    """

    topic: str
    """The topic's name."""
    partition: int
    """The partition number."""
    before: tuple[int, ...]
    """The replicas before the move."""
    after: tuple[int, ...]
    """The replicas after the move."""
    generation: int
    """The generation of the `before` assignment."""
    state: str
    """`waiting`, `moving`, `done` or `dropped` (the partition was deleted or reassigned by other
    means).
    """
    percent: int
    """The percentage of the partition that has been copied to the new replicas."""
    obstacle: str = ""
    """Why the move is blocked and how to unblock it. Empty if it is not blocked."""

    @classmethod
    def of(cls, found: cluster.PlanMove) -> Self:
        """Convert from the wire message."""
        fields = {name: getattr(found, name) for name in cls.__struct_fields__}
        fields.update(before=tuple(found.before), after=tuple(found.after))
        return cls(**fields)


class ClusterStatus(msgspec.Struct, frozen=True):
    """The cluster's status as seen by one broker. Times are Unix time in milliseconds."""

    cluster_id: str
    """The cluster's unique id."""
    broker_id: int
    """The id of the reporting broker."""
    controller: int
    """The controller's broker id, or -1 if there is currently no controller."""
    controller_epoch: int
    """A number that grows each time that a broker becomes the controller."""
    registry: str
    """The ZooKeeper address, or `standalone`."""
    registry_connected: bool
    """True if the reporting broker is connected to the registry."""
    registry_trouble: str
    """The current problem with the registry. Empty if there is none."""
    registry_hint: str
    """What to do about `registry_trouble`."""
    registry_since_ms: int
    """The time at which the registry's status last changed."""
    registry_version: int
    """The version of the reporting broker's copy of the registry."""
    feature_level: int
    """The cluster's feature level. Brokers that do not support it refuse to start."""
    brokers: tuple[BrokerStatus, ...]
    """The status of each broker."""
    topics: int
    """The number of topics, including internal ones."""
    partitions: int
    """The total number of partitions of those topics."""
    troubles: tuple[TopicTrouble, ...]
    """Problems with topics and partitions.

    At most 1,000 are listed, and a warning gives the number if there are more.
    """
    pending_deletions: int
    """The number of deleted topics that still have directories on a broker that is down."""
    warnings: tuple[str, ...]
    """The text of each problem that the other fields do not show. See `problems`."""
    moves: tuple[PlanMove, ...] = ()
    """The reassignments in progress (at most 1,000). Available even if the plans cannot be read."""
    is_at_risk: bool = False
    """True if a safeguard is missing: for example, a replica lags or a link is broken."""
    warning_details: tuple[Problem, ...] = ()
    """The kind and severity of the first `warnings`."""

    @property
    def problems(self) -> tuple[Problem, ...]:
        """Everything that is stuck, at risk or worth a warning, the most severe first."""
        found = [*self._registry_problems(), *self._broker_problems()]
        found += [
            problem("partition", row.trouble, topic=row.topic, partition=row.partition)
            for row in self.troubles
        ]
        found += self.warning_details
        found += [
            problem("mirror" if text.startswith(DIFFERS) else "other", text)
            for text in self.warnings[len(self.warning_details) :]
        ]
        return tuple(by_severity(found))

    @property
    def is_healthy(self) -> bool:
        """True if nothing is stuck or at risk."""
        is_at_risk = self.is_at_risk or any(one.severity == AT_RISK for one in self.problems)
        return not (is_at_risk or self.is_stuck)

    @property
    def is_stuck(self) -> bool:
        """True if some work cannot proceed, such as writes to a partition without a leader."""
        return any(one.severity == STUCK for one in self.problems)

    def _registry_problems(self) -> Iterator[Problem]:
        where = f"broker {self.broker_id}"
        if self.registry_trouble or not self.registry_connected:
            cause = self.registry_trouble or "not connected"
            hint = self.registry_hint or "see ringlog cluster status"
            yield problem("registry", f"{where}: {cause}; {hint}", broker_id=self.broker_id)
        elif self.controller == NO_CONTROLLER:
            yield problem("controller", f"{where}: there is no controller; retry in a few seconds")

    def _broker_problems(self) -> Iterator[Problem]:
        for row in self.brokers:
            name = f"broker {row.broker_id}"
            if row.registered and not row.connected:
                yield broken_link(self.broker_id, row.broker_id)
            elif not row.connected:
                replicas = f"{row.replicas} replica{'s' if row.replicas != 1 else ''}"
                text = f"{name} is down and holds {replicas}; start it"
                yield problem("broker_down", text, broker_id=row.broker_id)
            elif self.registry_connected and not row.registered:
                text = f"{name} has no ZooKeeper session; read its log"
                yield problem("broker_unregistered", text, broker_id=row.broker_id)

    @classmethod
    def of(cls, found: cluster.DescribeClusterResponse) -> Self:
        """Convert from the wire message."""
        fields = {name: getattr(found, name) for name in _COPIED_FIELDS}
        status = cls(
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
            warning_details=tuple(found.warning_details or ()),
        )
        is_at_risk = found.is_at_risk or any(one.severity == AT_RISK for one in status.problems)
        return msgspec.structs.replace(status, is_at_risk=is_at_risk)


_COPIED_FIELDS = set(ClusterStatus.__struct_fields__) - {
    "controller",
    "brokers",
    "troubles",
    "warnings",
    "warning_details",
    "moves",
}
"""The fields that are copied unchanged from the wire message."""


class StopCheck(msgspec.Struct, frozen=True):
    """Whether a broker can stop now. It is true in a condition only if the broker can."""

    obstacles: tuple[str, ...]
    """Why replicated partitions would or might lose their majority. Empty if none would."""
    is_permanent: bool
    """True if waiting cannot help, because a partition has two replicas."""
    unreplicated: int
    """The number of partitions with one replica, which are unavailable while the broker is down."""

    def __bool__(self) -> bool:
        return not self.obstacles


class Plan(msgspec.Struct, frozen=True):
    """A reassignment plan: the replica moves needed for one change to the cluster."""

    plan_id: str
    """The id to pass to `apply_plan` or `cancel_plan`."""
    kind: str
    """`join`, `decommission`, `replace`, `weight` or `replication`."""
    broker_id: int
    """The broker that joins, is decommissioned, is replaced or gets a new weight, or -1."""
    by: int | None
    """The replacement broker of a `replace` plan."""
    weight: int | None
    """The broker's new weight in a `weight` plan."""
    registry_version: int
    """The registry version from which the plan was computed."""
    created_ms: int
    """Unix time in milliseconds."""
    replicas: int
    """The total number of replicas that the planner considered."""
    moves: tuple[PlanMove, ...]
    """One move for each partition whose replicas change."""
    state: str
    """`made` (not yet applied), `stale` (not applied, and its replicas have moved since),
    `running`, `cancelling`, `done` or `cancelled`.
    """
    max_bytes_per_second: int
    """Each broker's rate limit for copying to new replicas, or 0 if the plan was never applied."""
    waits_because: str
    """Why the next move cannot start, such as a lack of disk space. Empty if nothing blocks it."""
    left_out: tuple[str, ...] = ()
    """Topics that the plan concerns but cannot move, such as those with `storage=memory`."""

    @property
    def is_under_way(self) -> bool:
        """True if the plan is running or being cancelled."""
        return self.state in {"running", "cancelling"}

    @property
    def percent(self) -> int:
        """The plan's progress from 0 to 100, with all moves weighted equally."""
        there = sum(100 if move.state == "dropped" else move.percent for move in self.moves)
        return there // len(self.moves) if self.moves else 100

    @classmethod
    def of(cls, found: cluster.PlanDescription) -> Self:
        """Convert from the wire message."""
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
            found.left_out,
        )


class BalancerStatus(msgspec.Struct, frozen=True):
    """The state of the balancer, which moves replicas by itself."""

    mode: str
    """`off`, `heal` or `full`, from the controller's setting `auto_balance`."""
    is_paused: bool
    """True from `pause_balancer`, or the cancellation of one of its plans, until it is resumed."""
    is_stuck: bool
    """True if a lost broker's replicas are due to be rebuilt, but an operator must act first."""
    text: str
    """What it does, what it will do and when, or why it cannot."""
