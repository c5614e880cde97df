"""Bodies about the cluster as such: its state, plans, and a registry put right.

Owns their field order on the wire, as `client.protocol.messages` does for the others. Must not know
frames or sockets.

Invariants:
    CM1 Lists are bounded by who sends them; see `broker.handlers.cluster`.
"""

from ringlog.client.protocol.struct import Int64, Message


class DescribeClusterRequest(Message):
    """How one broker sees the cluster."""


class BrokerStatus(Message):
    """One broker of the cluster, as the broker that answers sees it."""

    broker_id: Int64
    endpoint: str
    peer_endpoint: str
    rack: str
    weight: Int64
    software_version: str
    registered: bool
    """The registry lists it."""
    connected: bool
    """The broker that answers has a link to it (or is it)."""
    replicas: Int64
    """Replicas assigned to it."""
    preferred: Int64
    """Partitions of which it is the preferred leader."""
    leading: Int64
    """Partitions it leads now."""


class TopicTrouble(Message):
    """A topic that is not whole. `partition` -1: the topic as such."""

    topic: str
    partition: Int64
    trouble: str


class PlanMove(Message):
    """One partition's replicas before and after; the first is the preferred leader."""

    topic: str
    partition: Int64
    before: list[Int64]
    after: list[Int64]
    generation: Int64
    state: str = "waiting"
    """`waiting`, `moving`, `done`, or `dropped`: the partition is gone, or was moved otherwise."""
    percent: Int64 = 0
    """How much of it the new replicas hold."""
    obstacle: str = ""
    """Why it does not get on, and what helps; empty: it does, or is not under way."""


class DescribeClusterResponse(Message):
    """The cluster as one broker sees it. Times are milliseconds since 1970."""

    cluster_id: str
    broker_id: Int64
    """Who answers."""
    controller_id: Int64
    controller_epoch: Int64
    registry: str
    """`standalone` or the address of ZooKeeper."""
    registry_connected: bool
    registry_trouble: str
    registry_hint: str
    registry_since_ms: Int64
    registry_version: Int64
    feature_level: Int64
    brokers: list[BrokerStatus]
    topics: Int64
    partitions: Int64
    troubles: list[TopicTrouble]
    """At most 1,000."""
    pending_deletions: Int64
    """Deleted topics whose directories some absent broker still holds."""
    warnings: list[str]
    moves: list[PlanMove]
    """Partitions that move now. At most 1,000."""


class MakePlanRequest(Message):
    """Compute a plan and keep it; nothing moves. Ask the controller."""

    kind: str
    """`join`, `decommission`, `replace` or `weight`."""
    broker_id: Int64
    by_broker_id: Int64
    """`replace`: who takes over; else -1."""
    weight: Int64
    """`weight`: the new one; else 0."""
    timeout_ms: Int64


class PlanDescription(Message):
    """A plan that was kept. `replicas`: of all partitions looked at."""

    plan_id: str
    kind: str
    broker_id: Int64
    by_broker_id: Int64
    weight: Int64
    registry_version: Int64
    created_ms: Int64
    replicas: Int64
    moves: list[PlanMove]
    state: str = "made"
    """`made`, `stale` (made, and its replicas were moved since), `running`, `cancelling`, `done` or
    `cancelled`."""
    max_bytes_per_second: Int64 = 0
    """Most that one broker sends to new replicas; 0: it was never carried out."""
    waits_because: str = ""
    """Why the next move does not begin though it could; empty: it does, or none is left."""


class ApplyPlanRequest(Message):
    """Carry a plan out, or change the speed of one that runs. Ask the controller."""

    plan_id: str
    max_bytes_per_second: Int64
    """0: as the broker is set."""
    timeout_ms: Int64


class CancelPlanRequest(Message):
    """End a plan: what moves goes back, or to its end where that is nearer. Ask the controller."""

    plan_id: str
    timeout_ms: Int64


class ListPlansRequest(Message):
    """Plans that were kept, the newest first. Ask any broker of a cluster."""

    timeout_ms: Int64


class ListPlansResponse(Message):
    """The plans."""

    plans: list[PlanDescription]


class RepublishRequest(Message):
    """Write what this broker knows into a registry that was wiped or put back."""

    timeout_ms: Int64
