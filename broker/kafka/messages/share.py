"""Kafka's share messages, written by `tools/generate_kafka_messages`."""

# ruff: noqa: D101, E501, I001, RUF100
# fmt: off

from collections.abc import Sequence
from typing import Annotated

from ringlog.broker.kafka.schema import NO_UUID, Api, Bool, Int8, Int16, Int32, Int64, Message, Records, Row, Uuid


class ShareGroupHeartbeatRequest(Message, frozen=True):
    api = Api(76, 1, 1, 1)
    group_id: str = ""
    member_id: str = ""
    member_epoch: Int32 = 0
    rack_id: str | None = None
    subscribed_topic_names: Sequence[str] | None = None


class ShareGroupHeartbeatResponseTopicPartitions(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[Int32] = ()


class ShareGroupHeartbeatResponseAssignment(Row, frozen=True):
    topic_partitions: Sequence[ShareGroupHeartbeatResponseTopicPartitions] = ()


class ShareGroupHeartbeatResponse(Message, frozen=True):
    api = Api(76, 1, 1, 1)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    member_id: str | None = None
    member_epoch: Int32 = 0
    heartbeat_interval_ms: Int32 = 0
    assignment: ShareGroupHeartbeatResponseAssignment | None = None


class ShareGroupDescribeRequest(Message, frozen=True):
    api = Api(77, 1, 1, 1)
    group_ids: Sequence[str] = ()
    include_authorized_operations: Bool = False


class ShareGroupDescribeResponseTopicPartitions(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    topic_name: str = ""
    partitions: Sequence[Int32] = ()


class ShareGroupDescribeResponseAssignment(Row, frozen=True):
    topic_partitions: Sequence[ShareGroupDescribeResponseTopicPartitions] = ()


class Member(Row, frozen=True):
    member_id: str = ""
    rack_id: str | None = None
    member_epoch: Int32 = 0
    client_id: str = ""
    client_host: str = ""
    subscribed_topic_names: Sequence[str] = ()
    assignment: ShareGroupDescribeResponseAssignment = ShareGroupDescribeResponseAssignment()


class DescribedGroup(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    group_id: str = ""
    group_state: str = ""
    group_epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor_name: str = ""
    members: Sequence[Member] = ()
    authorized_operations: Int32 = -2147483648


class ShareGroupDescribeResponse(Message, frozen=True):
    api = Api(77, 1, 1, 1)
    throttle_time_ms: Int32 = 0
    groups: Sequence[DescribedGroup] = ()


class ShareFetchRequestAcknowledgementBatch(Row, frozen=True):
    first_offset: Int64 = 0
    last_offset: Int64 = 0
    acknowledge_types: Sequence[Int8] = ()


class FetchPartition(Row, frozen=True):
    partition_index: Int32 = 0
    acknowledgement_batches: Sequence[ShareFetchRequestAcknowledgementBatch] = ()


class FetchTopic(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[FetchPartition] = ()


class ForgottenTopic(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[Int32] = ()


class ShareFetchRequest(Message, frozen=True):
    api = Api(78, 1, 2, 1)
    group_id: str | None = None
    member_id: str | None = None
    share_session_epoch: Int32 = 0
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2147483647
    max_records: Int32 = 0
    batch_size: Int32 = 0
    share_acquire_mode: Annotated[Int8, "2+"] = 0
    is_renew_ack: Annotated[Bool, "2+"] = False
    topics: Sequence[FetchTopic] = ()
    forgotten_topics_data: Sequence[ForgottenTopic] = ()


class ShareFetchResponseLeaderIdAndEpoch(Row, frozen=True):
    leader_id: Int32 = 0
    leader_epoch: Int32 = 0


class AcquiredRecords(Row, frozen=True):
    first_offset: Int64 = 0
    last_offset: Int64 = 0
    delivery_count: Int16 = 0


class ShareFetchResponsePartitionData(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acknowledge_error_code: Int16 = 0
    acknowledge_error_message: str | None = None
    current_leader: ShareFetchResponseLeaderIdAndEpoch = ShareFetchResponseLeaderIdAndEpoch()
    records: Records = b""
    acquired_records: Sequence[AcquiredRecords] = ()


class ShareFetchableTopicResponse(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[ShareFetchResponsePartitionData] = ()


class ShareFetchResponseNodeEndpoint(Row, frozen=True):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class ShareFetchResponse(Message, frozen=True):
    api = Api(78, 1, 2, 1)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Int32 = 0
    responses: Sequence[ShareFetchableTopicResponse] = ()
    node_endpoints: Sequence[ShareFetchResponseNodeEndpoint] = ()


class ShareAcknowledgeRequestAcknowledgementBatch(Row, frozen=True):
    first_offset: Int64 = 0
    last_offset: Int64 = 0
    acknowledge_types: Sequence[Int8] = ()


class AcknowledgePartition(Row, frozen=True):
    partition_index: Int32 = 0
    acknowledgement_batches: Sequence[ShareAcknowledgeRequestAcknowledgementBatch] = ()


class AcknowledgeTopic(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[AcknowledgePartition] = ()


class ShareAcknowledgeRequest(Message, frozen=True):
    api = Api(79, 1, 2, 1)
    group_id: str | None = None
    member_id: str | None = None
    share_session_epoch: Int32 = 0
    is_renew_ack: Annotated[Bool, "2+"] = False
    topics: Sequence[AcknowledgeTopic] = ()


class ShareAcknowledgeResponseLeaderIdAndEpoch(Row, frozen=True):
    leader_id: Int32 = 0
    leader_epoch: Int32 = 0


class ShareAcknowledgeResponsePartitionData(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    current_leader: ShareAcknowledgeResponseLeaderIdAndEpoch = ShareAcknowledgeResponseLeaderIdAndEpoch()


class ShareAcknowledgeTopicResponse(Row, frozen=True):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[ShareAcknowledgeResponsePartitionData] = ()


class ShareAcknowledgeResponseNodeEndpoint(Row, frozen=True):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class ShareAcknowledgeResponse(Message, frozen=True):
    api = Api(79, 1, 2, 1)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Annotated[Int32, "2+"] = 0
    responses: Sequence[ShareAcknowledgeTopicResponse] = ()
    node_endpoints: Sequence[ShareAcknowledgeResponseNodeEndpoint] = ()


class DescribeShareGroupOffsetsRequestTopic(Row, frozen=True):
    topic_name: str = ""
    partitions: Sequence[Int32] = ()


class DescribeShareGroupOffsetsRequestGroup(Row, frozen=True):
    group_id: str = ""
    topics: Sequence[DescribeShareGroupOffsetsRequestTopic] | None = None


class DescribeShareGroupOffsetsRequest(Message, frozen=True):
    api = Api(90, 0, 1, 0)
    groups: Sequence[DescribeShareGroupOffsetsRequestGroup] = ()


class DescribeShareGroupOffsetsResponsePartition(Row, frozen=True):
    partition_index: Int32 = 0
    start_offset: Int64 = 0
    leader_epoch: Int32 = 0
    lag: Annotated[Int64, "1+"] = -1
    error_code: Int16 = 0
    error_message: str | None = None


class DescribeShareGroupOffsetsResponseTopic(Row, frozen=True):
    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    partitions: Sequence[DescribeShareGroupOffsetsResponsePartition] = ()


class DescribeShareGroupOffsetsResponseGroup(Row, frozen=True):
    group_id: str = ""
    topics: Sequence[DescribeShareGroupOffsetsResponseTopic] = ()
    error_code: Int16 = 0
    error_message: str | None = None


class DescribeShareGroupOffsetsResponse(Message, frozen=True):
    api = Api(90, 0, 1, 0)
    throttle_time_ms: Int32 = 0
    groups: Sequence[DescribeShareGroupOffsetsResponseGroup] = ()


class AlterShareGroupOffsetsRequestPartition(Row, frozen=True):
    partition_index: Int32 = 0
    start_offset: Int64 = 0


class AlterShareGroupOffsetsRequestTopic(Row, frozen=True):
    topic_name: str = ""
    partitions: Sequence[AlterShareGroupOffsetsRequestPartition] = ()


class AlterShareGroupOffsetsRequest(Message, frozen=True):
    api = Api(91, 0, 0, 0)
    group_id: str = ""
    topics: Sequence[AlterShareGroupOffsetsRequestTopic] = ()


class AlterShareGroupOffsetsResponsePartition(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class AlterShareGroupOffsetsResponseTopic(Row, frozen=True):
    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    partitions: Sequence[AlterShareGroupOffsetsResponsePartition] = ()


class AlterShareGroupOffsetsResponse(Message, frozen=True):
    api = Api(91, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[AlterShareGroupOffsetsResponseTopic] = ()


class DeleteShareGroupOffsetsRequestTopic(Row, frozen=True):
    topic_name: str = ""


class DeleteShareGroupOffsetsRequest(Message, frozen=True):
    api = Api(92, 0, 0, 0)
    group_id: str = ""
    topics: Sequence[DeleteShareGroupOffsetsRequestTopic] = ()


class DeleteShareGroupOffsetsResponseTopic(Row, frozen=True):
    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    error_code: Int16 = 0
    error_message: str | None = None


class DeleteShareGroupOffsetsResponse(Message, frozen=True):
    api = Api(92, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[DeleteShareGroupOffsetsResponseTopic] = ()
