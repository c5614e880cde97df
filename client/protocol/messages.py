"""Request and response bodies, typed, and the table of APIs.

Owns the field order on the wire (arrays), and so `docs/protocol.md`. Must not know frames or
sockets. A version adds trailing fields with defaults; an older reader ignores those it knows not.

Invariants:
    M1  Structs decode strictly: wrong types and missing fields are refused by msgspec.
    M2  Produce: `partitions[i]` goes with payload frame i, which holds exactly one batch.
    M3  Fetch response: a result with data names its payload frame by index; frames hold whole
        batches, the first of which contains the offset asked for.
    M4  Topic UUIDs are 16 bytes, or empty for "whatever topic has this name now".
"""

from typing import NamedTuple

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.api_keys import ApiKey as ApiKey
from ringlog.client.protocol.cluster import (
    ApplyPlanRequest,
    CancelPlanRequest,
    DescribeClusterRequest,
    DescribeClusterResponse,
    ListPlansRequest,
    ListPlansResponse,
    MakePlanRequest,
    PlanDescription,
    RepublishRequest,
)
from ringlog.client.protocol.group_admin import (
    AlterGroupRequest,
    DeleteGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    ListGroupsRequest,
    ListGroupsResponse,
    ResetGroupRequest,
)
from ringlog.client.protocol.groups import (
    AcquireRequest,
    AcquireResponse,
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    FetchCommittedRequest,
    FetchCommittedResponse,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    PrepareGroupRequest,
    PrepareGroupResponse,
    SettleRequest,
    SettleResponse,
)
from ringlog.client.protocol.replicas import (
    DamageMet,
    DigestReplicaRequest,
    DigestReplicaResponse,
    ForceReplicaRequest,
    ForceReplicaResponse,
    RefetchReplicaRequest,
    WatchEndsRequest,
    WatchEndsResponse,
)
from ringlog.client.protocol.replicas import TransferLeaderRequest as TransferLeaderRequest
from ringlog.client.protocol.struct import Int64
from ringlog.client.protocol.struct import Message as Message

LATEST = -1
"""ListOffsets timestamp: the high watermark."""

EARLIEST = -2
"""ListOffsets timestamp: the log start offset."""

ACKS_ALL = -1
"""Answer when flushed on a majority."""


# -- Versions: the first request on a connection -----------------------------------------


class VersionsRequest(Message):
    """Who asks. Names are for logs and for the spare places of coordinators; no identity."""

    client_name: str
    client_version: str


class ApiVersions(Message):
    """One API with the versions this broker speaks, both ends inclusive."""

    api_key: Int64
    min_version: Int64
    max_version: Int64


class VersionsResponse(Message):
    """What the broker is and what it accepts."""

    cluster_id: str
    broker_id: Int64
    broker_version: str
    apis: list[ApiVersions]
    max_message_bytes: Int64
    """Largest payload frame, in bytes."""
    max_payload_frames: Int64
    now_ms: Int64
    """Wall clock of the broker, milliseconds since 1970."""


# -- Metadata -----------------------------------------------------------------------------


class MetadataRequest(Message):
    """`topics` None means all (without internal ones)."""

    topics: list[str] | None = None
    for_use: bool = False
    """A topic that is being made refuses the whole request, for the moment, and not its row."""


class BrokerEndpoint(Message):
    """A broker and the address its clients should use."""

    broker_id: Int64
    endpoint: str
    """`host:port`, as advertised."""
    rack: str = ""


class PartitionMetadata(Message, gc=False):
    """Who leads one partition. `leader` -1: nobody; then `error` says why."""

    partition: Int64
    leader: Int64
    leader_epoch: Int64
    replicas: list[Int64]
    error: ErrorInfo | None = None


class TopicMetadata(Message):
    """One topic; with an `error` no partitions. If it then has a UUID, it is there, not online."""

    name: str
    topic_uuid: bytes
    partitions: list[PartitionMetadata]
    error: ErrorInfo | None = None
    dead_letter_of: str = ""
    """Whose dead letters it holds, as `<topic UUID in hex>:<group id>`; empty: nobody's."""
    max_batch_bytes: Int64 = 0
    """Its `max.message.bytes`; 0: not told."""


class MetadataResponse(Message):
    """Brokers and the topics asked for, in the order asked."""

    cluster_id: str
    controller_id: Int64
    brokers: list[BrokerEndpoint]
    topics: list[TopicMetadata]


# -- Topics -------------------------------------------------------------------------------


class CreateTopicRequest(Message):
    """`request_id` (16 random bytes) makes a retry after a lost answer succeed once."""

    name: str
    partitions: Int64
    replication_factor: Int64
    """-1: 3, or the number of brokers where fewer are known, refused while too few of these are
    there; 1 with weak settings."""
    config: dict[str, str]
    request_id: bytes
    timeout_ms: Int64


class CreateTopicResponse(Message):
    """The topic is online."""

    topic_uuid: bytes
    replication_factor: Int64 = 0
    """0: an older broker does not tell."""
    warnings: tuple[str, ...] = ()
    """What works and should be known."""


class DeleteTopicRequest(Message):
    """Delete by name; a `topic_uuid` that is not the present one is refused."""

    name: str
    topic_uuid: bytes
    timeout_ms: Int64


class Done(Message):
    """Answer of requests that have nothing to say but success."""


class DescribeTopicRequest(Message):
    """One topic, in full."""

    name: str


class PartitionDescription(Message):
    """State of one partition on this broker. Offsets as in design words; sizes in bytes."""

    partition: Int64
    leader: Int64
    leader_epoch: Int64
    replicas: list[Int64]
    log_start: Int64
    high_watermark: Int64
    log_end: Int64
    size_bytes: Int64
    error: ErrorInfo | None = None
    conditions: tuple[str, ...] = ()
    """Of each of `replicas`, as the broker that answers sees it: `leading`, `following`,
    `waiting` (nobody leads), `no link`, `not there`, `learner, does not vote`, `being fetched
    anew`, or a few words on why it does none of it. Empty: an older broker does not tell."""
    adding_replicas: tuple[Int64, ...] = ()
    """Brokers that a plan is filling; they are not among `replicas` yet."""


class DescribeTopicResponse(Message):
    """`config` holds every setting with its value in force; `overrides` those set by hand."""

    name: str
    topic_uuid: bytes
    state: str
    replication_factor: Int64
    config: dict[str, str]
    overrides: list[str]
    partitions: list[PartitionDescription]
    warnings: tuple[str, ...] = ()
    """What works and should be known."""


class AlterTopicRequest(Message):
    """Settings to change; None takes a setting back to its default."""

    name: str
    config: dict[str, str | None]
    timeout_ms: Int64


class AddPartitionsRequest(Message):
    """`total` is the new number of partitions, larger than the present one."""

    name: str
    total: Int64
    timeout_ms: Int64


# -- Produce ------------------------------------------------------------------------------


class InitProducerIdRequest(Message):
    """Ask for a fresh producer id."""


class InitProducerIdResponse(Message):
    """43 random bits drawn by the broker and a 20-bit counter; epochs are the client's."""

    producer_id: Int64
    producer_epoch: Int64


class ProducePartition(Message):
    """Where payload frame i goes. The same partition may be named more than once, in order."""

    topic: str
    topic_uuid: bytes
    partition: Int64


class ProduceRequest(Message):
    """`acks` 0: appended, not flushed; 1: flushed on the leader; -1: flushed on a majority."""

    acks: Int64
    timeout_ms: Int64
    partitions: list[ProducePartition]


class ProduceResult(Message):
    """Result of one batch. `base_offset` -1 with an error, and with `acks` 0."""

    base_offset: Int64
    log_start: Int64
    error: ErrorInfo | None = None
    limit: Int64 = -1
    """Most that was allowed: a timestamp (INVALID_TIMESTAMP), or bytes (BATCH_TOO_LARGE)."""


class ProduceResponse(Message):
    """`results[i]` belongs to `partitions[i]` of the request."""

    results: list[ProduceResult]


# -- Fetch --------------------------------------------------------------------------------


class FetchPartition(Message):
    """Read from `offset` (inclusive). `max_bytes` is a target: one batch always fits."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    max_bytes: Int64
    leader_epoch: Int64 = -1
    """Of the batch read before `offset`: LOG_DIVERGED when another one is there. -1: not known."""


class FetchRequest(Message):
    """Wait up to `max_wait_ms` until `min_bytes` can be read over all partitions."""

    max_wait_ms: Int64
    min_bytes: Int64
    max_bytes: Int64
    partitions: list[FetchPartition]


class FetchResult(Message):
    """`frame` is the index of the payload frame, -1 when nothing came."""

    high_watermark: Int64
    log_start: Int64
    frame: Int64
    error: ErrorInfo | None = None


class FetchResponse(Message):
    """`results[i]` belongs to `partitions[i]` of the request."""

    results: list[FetchResult]


class ListOffsetsPartition(Message):
    """First record with timestamp >= `timestamp_ms`, or LATEST, or EARLIEST."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    timestamp_ms: Int64


class ListOffsetsRequest(Message):
    """Offsets of many partitions at once."""

    partitions: list[ListOffsetsPartition]


class ListOffsetsResult(Message):
    """`offset` -1: no such record. `timestamp_ms` -1 for LATEST and EARLIEST."""

    offset: Int64
    timestamp_ms: Int64
    error: ErrorInfo | None = None
    leader_epoch: Int64 = -1
    """For LATEST: in which the broker leads."""


class ListOffsetsResponse(Message):
    """`results[i]` belongs to `partitions[i]` of the request."""

    results: list[ListOffsetsResult]


class DeleteRecordsRequest(Message):
    """Move the log start to `before_offset` (exclusive end of what goes); -1: high watermark."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    before_offset: Int64
    timeout_ms: Int64


class DeleteRecordsResponse(Message):
    """The log start offset now in force, committed."""

    log_start: Int64


# -- Broker -------------------------------------------------------------------------------


class DescribeBrokerRequest(Message):
    """Ask one broker about itself, for `ringlog doctor`."""


class DescribeBrokerResponse(Message):
    """Facts that `doctor` judges. Sizes in bytes, times in milliseconds."""

    broker_id: Int64
    broker_version: str
    cluster_id: str
    pid: Int64
    started_ms: Int64
    now_ms: Int64
    listen: str
    advertise: str
    data_directory: str
    free_bytes: Int64
    reserve_bytes: Int64
    open_files: Int64
    open_files_limit: Int64
    flush_policy: str
    partitions: Int64
    damaged: list[str]
    warnings: list[str]
    checked_ms: Int64 = 0
    """All segments closed by then were read and checked since; 0: not yet."""
    damage_met: tuple[DamageMet, ...] = ()
    """Of the last month, the newest last; other replicas may have made it good."""
    free_inodes: Int64 | None = None
    """None: the file system has no limit on them."""
    reserve_inodes: Int64 = 0


class Api(NamedTuple):
    """One row of the API table: versions are inclusive at both ends."""

    request: type[Message]
    response: type[Message]
    min_version: int = 0
    max_version: int = 0


APIS: dict[ApiKey, Api] = {
    ApiKey.VERSIONS: Api(VersionsRequest, VersionsResponse),
    ApiKey.METADATA: Api(MetadataRequest, MetadataResponse),
    ApiKey.CREATE_TOPIC: Api(CreateTopicRequest, CreateTopicResponse),
    ApiKey.DELETE_TOPIC: Api(DeleteTopicRequest, Done),
    ApiKey.DESCRIBE_TOPIC: Api(DescribeTopicRequest, DescribeTopicResponse),
    ApiKey.ALTER_TOPIC: Api(AlterTopicRequest, Done),
    ApiKey.ADD_PARTITIONS: Api(AddPartitionsRequest, Done),
    ApiKey.INIT_PRODUCER_ID: Api(InitProducerIdRequest, InitProducerIdResponse),
    ApiKey.PRODUCE: Api(ProduceRequest, ProduceResponse),
    ApiKey.FETCH: Api(FetchRequest, FetchResponse),
    ApiKey.LIST_OFFSETS: Api(ListOffsetsRequest, ListOffsetsResponse),
    ApiKey.DELETE_RECORDS: Api(DeleteRecordsRequest, DeleteRecordsResponse),
    ApiKey.DESCRIBE_BROKER: Api(DescribeBrokerRequest, DescribeBrokerResponse),
    ApiKey.DESCRIBE_CLUSTER: Api(DescribeClusterRequest, DescribeClusterResponse),
    ApiKey.MAKE_PLAN: Api(MakePlanRequest, PlanDescription),
    ApiKey.LIST_PLANS: Api(ListPlansRequest, ListPlansResponse),
    ApiKey.REPUBLISH: Api(RepublishRequest, Done),
    ApiKey.TRANSFER_LEADER: Api(TransferLeaderRequest, Done),
    ApiKey.PREPARE_GROUP: Api(PrepareGroupRequest, PrepareGroupResponse),
    ApiKey.GROUP_HEARTBEAT: Api(GroupHeartbeatRequest, GroupHeartbeatResponse),
    ApiKey.SETTLE: Api(SettleRequest, SettleResponse),
    ApiKey.ACQUIRE: Api(AcquireRequest, AcquireResponse),
    ApiKey.COMMIT_OFFSETS: Api(CommitOffsetsRequest, CommitOffsetsResponse),
    ApiKey.FETCH_COMMITTED: Api(FetchCommittedRequest, FetchCommittedResponse),
    ApiKey.LIST_GROUPS: Api(ListGroupsRequest, ListGroupsResponse),
    ApiKey.DESCRIBE_GROUP: Api(DescribeGroupRequest, DescribeGroupResponse),
    ApiKey.ALTER_GROUP: Api(AlterGroupRequest, Done),
    ApiKey.RESET_GROUP: Api(ResetGroupRequest, Done),
    ApiKey.DELETE_GROUP: Api(DeleteGroupRequest, Done),
    ApiKey.WATCH_ENDS: Api(WatchEndsRequest, WatchEndsResponse),
    ApiKey.APPLY_PLAN: Api(ApplyPlanRequest, PlanDescription),
    ApiKey.CANCEL_PLAN: Api(CancelPlanRequest, PlanDescription),
    ApiKey.DIGEST_REPLICA: Api(DigestReplicaRequest, DigestReplicaResponse),
    ApiKey.REFETCH_REPLICA: Api(RefetchReplicaRequest, Done),
    ApiKey.FORCE_REPLICA: Api(ForceReplicaRequest, ForceReplicaResponse),
}
