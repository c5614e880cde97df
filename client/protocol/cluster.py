"""Wire messages for cluster status, reassignment plans and registry recovery.

The field order is the wire format. The sender limits the length of each list (see
`broker.handlers.admin.cluster`).
"""

from ringlog.client.protocol.health import Problem
from ringlog.client.protocol.struct import Int64, Message


class DescribeClusterRequest(Message):
    """Get the cluster's status as seen by one broker."""


class BrokerStatus(Message):
    """A broker's status as seen by the responding broker."""

    broker_id: Int64
    endpoint: str
    peer_endpoint: str
    rack: str
    weight: Int64
    software_version: str
    registered: bool
    """True if it is live in the registry."""
    connected: bool
    """True if the responder is connected to it, or is this broker."""
    replicas: Int64
    """Number of replicas assigned to it."""
    preferred: Int64
    """Number of partitions that prefer it as leader."""
    leading: Int64
    """Number of partitions it leads."""
    kafka_endpoint: str = ""
    """Its address for Kafka clients, or empty."""


class TopicTrouble(Message):
    """A problem with a partition, or with the whole topic if `partition` is -1."""

    topic: str
    partition: Int64
    trouble: str


class PlanMove(Message):
    """One partition's reassignment. The first replica is the preferred leader."""

    topic: str
    partition: Int64
    before: list[Int64]
    after: list[Int64]
    generation: Int64
    state: str = "waiting"
    """`waiting`, `moving`, `done` or `dropped` (deleted, or reassigned by other means)."""
    percent: Int64 = 0
    """Progress of the copy to the new replicas."""
    obstacle: str = ""
    """Why a started move is blocked, with a hint. Otherwise empty."""


class DescribeClusterResponse(Message):
    """The cluster's status. Times are Unix time in milliseconds."""

    cluster_id: str
    broker_id: Int64
    """The responding broker."""
    controller_id: Int64
    controller_epoch: Int64
    registry: str
    """The ZooKeeper address, or `standalone`."""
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
    """Number of deleted topics that still have directories on a broker that is down."""
    warnings: list[str]
    moves: list[PlanMove]
    """Reassignments in progress, at most 1,000."""
    is_at_risk: bool = False
    """True if one of `warning_details` is more than a warning."""
    warning_details: list[Problem] | None = None
    """The kind and severity of the first warnings."""
    registry_is_lost: bool | None = None
    """Whether the registry that it finds is missing, older or foreign. None comes from 0.14.0."""


class MakePlanRequest(Message):
    """Compute and store a reassignment plan without applying it. Sent to the controller."""

    kind: str
    """`join`, `decommission`, `replace`, `weight`, `replication`, `assignment` or `spread`."""
    broker_id: Int64
    """-1 for the last three."""
    by_broker_id: Int64
    """The replacement broker for `replace`, otherwise -1."""
    weight: Int64
    """The new weight for `weight`, otherwise 0."""
    timeout_ms: Int64
    topic: str = ""
    """For `replication`: the topic to change."""
    replication_factor: Int64 = 0
    """For `replication`: the new number of replicas of each partition."""
    targets: list[tuple[str, Int64, list[Int64]]] | None = None
    """For `assignment`: the topic, number and new brokers of each partition to move."""
    allow_fewer: bool = False
    """For `replication`: whether the plan may remove replicas."""


class PlanDescription(Message):
    """A stored plan. `replicas` is the number of replicas that the planner considered."""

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
    """`made`, `stale` (its replicas moved before it was applied), `running`, `cancelling`, `done`
    or `cancelled`.
    """
    max_bytes_per_second: Int64 = 0
    """Each broker's copy rate limit, or 0 if never applied."""
    waits_because: str = ""
    """Why the next move cannot start. Empty if nothing blocks it."""
    left_out: tuple[str, ...] = ()
    """Topics that the plan concerns but cannot move, at most 100."""


class ApplyPlanRequest(Message):
    """Start a plan, or change a running plan's rate limit. Sent to the controller."""

    plan_id: str
    max_bytes_per_second: Int64
    """0 uses the broker's setting."""
    timeout_ms: Int64


class CancelPlanRequest(Message):
    """Cancel a plan. Moves in progress roll back, or finish if closer. Sent to the controller."""

    plan_id: str
    timeout_ms: Int64


class ListPlansRequest(Message):
    """List the stored plans. Sent to any broker of a cluster."""

    timeout_ms: Int64


class ListPlansResponse(Message):
    """The stored plans, newest first."""

    plans: list[PlanDescription]


class DescribeBalancerRequest(Message):
    """Ask what the balancer does or waits for. Sent to the controller."""

    timeout_ms: Int64


class DescribeBalancerResponse(Message):
    """The balancer's state."""

    mode: str
    """`off`, `heal` or `full`."""
    is_paused: bool
    is_stuck: bool
    text: str


class PauseBalancerRequest(Message):
    """Pause or resume the balancer. Sent to the controller."""

    is_paused: bool
    timeout_ms: Int64


class RepublishRequest(Message):
    """Write this broker's cached metadata to a wiped or restored registry."""

    timeout_ms: Int64
