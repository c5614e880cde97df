"""Kafka's core messages, written by `tools/generate_kafka_messages`."""

# ruff: noqa: D101, E501, I001, RUF100
# fmt: off

from collections.abc import Sequence
from typing import Annotated

from ringlog.broker.kafka.schema import NO_UUID, Api, Bool, Int8, Int16, Int32, Int64, Message, Records, Row, Uuid


class PartitionProduceData(Row, frozen=True):
    index: Int32 = 0
    records: Records | None = None


class TopicProduceData(Row, frozen=True):
    name: str = ""
    partition_data: Sequence[PartitionProduceData] = ()


class ProduceRequest(Message, frozen=True):
    api = Api(0, 0, 9, 9)
    transactional_id: Annotated[str | None, "3+"] = None
    acks: Int16 = 0
    timeout_ms: Int32 = 0
    topic_data: Sequence[TopicProduceData] = ()


class BatchIndexAndErrorMessage(Row, frozen=True):
    batch_index: Annotated[Int32, "8+"] = 0
    batch_index_error_message: Annotated[str | None, "8+"] = None


class PartitionProduceResponse(Row, frozen=True):
    index: Int32 = 0
    error_code: Int16 = 0
    base_offset: Int64 = 0
    log_append_time_ms: Annotated[Int64, "2+"] = -1
    log_start_offset: Annotated[Int64, "5+"] = -1
    record_errors: Annotated[Sequence[BatchIndexAndErrorMessage], "8+"] = ()
    error_message: Annotated[str | None, "8+"] = None


class TopicProduceResponse(Row, frozen=True):
    name: str = ""
    partition_responses: Sequence[PartitionProduceResponse] = ()


class ProduceResponse(Message, frozen=True):
    api = Api(0, 0, 9, 9)
    responses: Sequence[TopicProduceResponse] = ()
    throttle_time_ms: Annotated[Int32, "1+"] = 0


class FetchPartition(Row, frozen=True):
    partition: Int32 = 0
    current_leader_epoch: Annotated[Int32, "9+"] = -1
    fetch_offset: Int64 = 0
    last_fetched_epoch: Annotated[Int32, "12+"] = -1
    log_start_offset: Annotated[Int64, "5+"] = -1
    partition_max_bytes: Int32 = 0


class FetchTopic(Row, frozen=True):
    topic: Annotated[str, "0-12"] = ""
    topic_id: Annotated[Uuid, "13+"] = NO_UUID
    partitions: Sequence[FetchPartition] = ()


class ForgottenTopic(Row, frozen=True):
    topic: Annotated[str, "7-12"] = ""
    topic_id: Annotated[Uuid, "13+"] = NO_UUID
    partitions: Annotated[Sequence[Int32], "7+"] = ()


class FetchRequest(Message, frozen=True):
    api = Api(1, 4, 13, 12)
    replica_id: Int32 = -1
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2147483647
    isolation_level: Int8 = 0
    session_id: Annotated[Int32, "7+"] = 0
    session_epoch: Annotated[Int32, "7+"] = -1
    topics: Sequence[FetchTopic] = ()
    forgotten_topics_data: Annotated[Sequence[ForgottenTopic], "7+"] = ()
    rack_id: Annotated[str, "11+"] = ""


class AbortedTransaction(Row, frozen=True):
    producer_id: Int64 = 0
    first_offset: Int64 = 0


class PartitionData(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    high_watermark: Int64 = 0
    last_stable_offset: Int64 = -1
    log_start_offset: Annotated[Int64, "5+"] = -1
    aborted_transactions: Sequence[AbortedTransaction] | None = None
    preferred_read_replica: Annotated[Int32, "11+"] = -1
    records: Records | None = None


class FetchableTopicResponse(Row, frozen=True):
    topic: Annotated[str, "0-12"] = ""
    topic_id: Annotated[Uuid, "13+"] = NO_UUID
    partitions: Sequence[PartitionData] = ()


class FetchResponse(Message, frozen=True):
    api = Api(1, 4, 13, 12)
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "7+"] = 0
    session_id: Annotated[Int32, "7+"] = 0
    responses: Sequence[FetchableTopicResponse] = ()


class ListOffsetsPartition(Row, frozen=True):
    partition_index: Int32 = 0
    current_leader_epoch: Annotated[Int32, "4+"] = -1
    timestamp: Int64 = 0
    max_num_offsets: Annotated[Int32, "0"] = 1


class ListOffsetsTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[ListOffsetsPartition] = ()


class ListOffsetsRequest(Message, frozen=True):
    api = Api(2, 0, 8, 6)
    replica_id: Int32 = 0
    isolation_level: Annotated[Int8, "2+"] = 0
    topics: Sequence[ListOffsetsTopic] = ()


class ListOffsetsPartitionResponse(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    old_style_offsets: Annotated[Sequence[Int64], "0"] = ()
    timestamp: Annotated[Int64, "1+"] = -1
    offset: Annotated[Int64, "1+"] = -1
    leader_epoch: Annotated[Int32, "4+"] = -1


class ListOffsetsTopicResponse(Row, frozen=True):
    name: str = ""
    partitions: Sequence[ListOffsetsPartitionResponse] = ()


class ListOffsetsResponse(Message, frozen=True):
    api = Api(2, 0, 8, 6)
    throttle_time_ms: Annotated[Int32, "2+"] = 0
    topics: Sequence[ListOffsetsTopicResponse] = ()


class MetadataRequestTopic(Row, frozen=True):
    topic_id: Annotated[Uuid, "10+"] = NO_UUID
    name: Annotated[str | None, "0+", "10+"] = None


class MetadataRequest(Message, frozen=True):
    api = Api(3, 0, 12, 9)
    topics: Annotated[Sequence[MetadataRequestTopic] | None, "0+", "1+"] = None
    allow_auto_topic_creation: Annotated[Bool, "4+"] = True
    include_cluster_authorized_operations: Annotated[Bool, "8-10"] = False
    include_topic_authorized_operations: Annotated[Bool, "8+"] = False


class MetadataResponseBroker(Row, frozen=True):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: Annotated[str | None, "1+"] = None


class MetadataResponsePartition(Row, frozen=True):
    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = 0
    leader_epoch: Annotated[Int32, "7+"] = -1
    replica_nodes: Sequence[Int32] = ()
    isr_nodes: Sequence[Int32] = ()
    offline_replicas: Annotated[Sequence[Int32], "5+"] = ()


class MetadataResponseTopic(Row, frozen=True):
    error_code: Int16 = 0
    name: Annotated[str | None, "0+", "12+"] = None
    topic_id: Annotated[Uuid, "10+"] = NO_UUID
    is_internal: Annotated[Bool, "1+"] = False
    partitions: Sequence[MetadataResponsePartition] = ()
    topic_authorized_operations: Annotated[Int32, "8+"] = -2147483648


class MetadataResponse(Message, frozen=True):
    api = Api(3, 0, 12, 9)
    throttle_time_ms: Annotated[Int32, "3+"] = 0
    brokers: Sequence[MetadataResponseBroker] = ()
    cluster_id: Annotated[str | None, "2+"] = None
    controller_id: Annotated[Int32, "1+"] = -1
    topics: Sequence[MetadataResponseTopic] = ()
    cluster_authorized_operations: Annotated[Int32, "8-10"] = -2147483648


class ApiVersionsRequest(Message, frozen=True):
    api = Api(18, 0, 4, 3)
    client_software_name: Annotated[str, "3+"] = ""
    client_software_version: Annotated[str, "3+"] = ""


class ApiVersion(Row, frozen=True):
    api_key: Int16 = 0
    min_version: Int16 = 0
    max_version: Int16 = 0


class ApiVersionsResponse(Message, frozen=True):
    api = Api(18, 0, 4, 3)
    error_code: Int16 = 0
    api_keys: Sequence[ApiVersion] = ()
    throttle_time_ms: Annotated[Int32, "1+"] = 0


class InitProducerIdRequest(Message, frozen=True):
    api = Api(22, 0, 4, 2)
    transactional_id: str | None = None
    transaction_timeout_ms: Int32 = 0
    producer_id: Annotated[Int64, "3+"] = -1
    producer_epoch: Annotated[Int16, "3+"] = -1


class InitProducerIdResponse(Message, frozen=True):
    api = Api(22, 0, 4, 2)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Int64 = -1
    producer_epoch: Int16 = 0


class OffsetForLeaderPartition(Row, frozen=True):
    partition: Int32 = 0
    current_leader_epoch: Annotated[Int32, "2+"] = -1
    leader_epoch: Int32 = 0


class OffsetForLeaderTopic(Row, frozen=True):
    topic: str = ""
    partitions: Sequence[OffsetForLeaderPartition] = ()


class OffsetForLeaderEpochRequest(Message, frozen=True):
    api = Api(23, 0, 4, 4)
    replica_id: Annotated[Int32, "3+"] = -2
    topics: Sequence[OffsetForLeaderTopic] = ()


class EpochEndOffset(Row, frozen=True):
    error_code: Int16 = 0
    partition: Int32 = 0
    leader_epoch: Annotated[Int32, "1+"] = -1
    end_offset: Int64 = -1


class OffsetForLeaderTopicResult(Row, frozen=True):
    topic: str = ""
    partitions: Sequence[EpochEndOffset] = ()


class OffsetForLeaderEpochResponse(Message, frozen=True):
    api = Api(23, 0, 4, 4)
    throttle_time_ms: Annotated[Int32, "2+"] = 0
    topics: Sequence[OffsetForLeaderTopicResult] = ()


class SaslHandshakeRequest(Message, frozen=True):
    api = Api(17, 0, 1, None)
    mechanism: str = ""


class SaslHandshakeResponse(Message, frozen=True):
    api = Api(17, 0, 1, None)
    error_code: Int16 = 0
    mechanisms: Sequence[str] = ()


class SaslAuthenticateRequest(Message, frozen=True):
    api = Api(36, 0, 2, 2)
    auth_bytes: bytes = b""


class SaslAuthenticateResponse(Message, frozen=True):
    api = Api(36, 0, 2, 2)
    error_code: Int16 = 0
    error_message: str | None = None
    auth_bytes: bytes = b""
    session_lifetime_ms: Annotated[Int64, "1+"] = 0
