"""Kafka's replicas messages, written by `tools/generate_kafka_messages`."""

# ruff: noqa: D101, E501, I001, RUF100
# fmt: off

from collections.abc import Sequence
from typing import Annotated

from ringlog.broker.kafka.schema import NO_UUID, Api, Bool, Int8, Int16, Int32, Int64, Message, Row, Uuid


class AlterReplicaLogDirTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[Int32] = ()


class AlterReplicaLogDir(Row, frozen=True):
    path: str = ""
    topics: Sequence[AlterReplicaLogDirTopic] = ()


class AlterReplicaLogDirsRequest(Message, frozen=True):
    api = Api(34, 0, 2, 2)
    dirs: Sequence[AlterReplicaLogDir] = ()


class AlterReplicaLogDirPartitionResult(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class AlterReplicaLogDirTopicResult(Row, frozen=True):
    topic_name: str = ""
    partitions: Sequence[AlterReplicaLogDirPartitionResult] = ()


class AlterReplicaLogDirsResponse(Message, frozen=True):
    api = Api(34, 0, 2, 2)
    throttle_time_ms: Int32 = 0
    results: Sequence[AlterReplicaLogDirTopicResult] = ()


class DescribableLogDirTopic(Row, frozen=True):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class DescribeLogDirsRequest(Message, frozen=True):
    api = Api(35, 0, 4, 2)
    topics: Sequence[DescribableLogDirTopic] | None = None


class DescribeLogDirsPartition(Row, frozen=True):
    partition_index: Int32 = 0
    partition_size: Int64 = 0
    offset_lag: Int64 = 0
    is_future_key: Bool = False


class DescribeLogDirsTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[DescribeLogDirsPartition] = ()


class DescribeLogDirsResult(Row, frozen=True):
    error_code: Int16 = 0
    log_dir: str = ""
    topics: Sequence[DescribeLogDirsTopic] = ()
    total_bytes: Annotated[Int64, "4+"] = -1
    usable_bytes: Annotated[Int64, "4+"] = -1


class DescribeLogDirsResponse(Message, frozen=True):
    api = Api(35, 0, 4, 2)
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "3+"] = 0
    results: Sequence[DescribeLogDirsResult] = ()


class TopicPartitions(Row, frozen=True):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class ElectLeadersRequest(Message, frozen=True):
    api = Api(43, 0, 2, 2)
    election_type: Annotated[Int8, "1+"] = 0
    topic_partitions: Sequence[TopicPartitions] | None = None
    timeout_ms: Int32 = 60000


class PartitionResult(Row, frozen=True):
    partition_id: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class ReplicaElectionResult(Row, frozen=True):
    topic: str = ""
    partition_result: Sequence[PartitionResult] = ()


class ElectLeadersResponse(Message, frozen=True):
    api = Api(43, 0, 2, 2)
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "1+"] = 0
    replica_election_results: Sequence[ReplicaElectionResult] = ()


class ReassignablePartition(Row, frozen=True):
    partition_index: Int32 = 0
    replicas: Sequence[Int32] | None = None


class ReassignableTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[ReassignablePartition] = ()


class AlterPartitionReassignmentsRequest(Message, frozen=True):
    api = Api(45, 0, 1, 0)
    timeout_ms: Int32 = 60000
    allow_replication_factor_change: Annotated[Bool, "1+"] = True
    topics: Sequence[ReassignableTopic] = ()


class ReassignablePartitionResponse(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class ReassignableTopicResponse(Row, frozen=True):
    name: str = ""
    partitions: Sequence[ReassignablePartitionResponse] = ()


class AlterPartitionReassignmentsResponse(Message, frozen=True):
    api = Api(45, 0, 1, 0)
    throttle_time_ms: Int32 = 0
    allow_replication_factor_change: Annotated[Bool, "1+"] = True
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[ReassignableTopicResponse] = ()


class ListPartitionReassignmentsTopics(Row, frozen=True):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class ListPartitionReassignmentsRequest(Message, frozen=True):
    api = Api(46, 0, 0, 0)
    timeout_ms: Int32 = 60000
    topics: Sequence[ListPartitionReassignmentsTopics] | None = None


class OngoingPartitionReassignment(Row, frozen=True):
    partition_index: Int32 = 0
    replicas: Sequence[Int32] = ()
    adding_replicas: Sequence[Int32] = ()
    removing_replicas: Sequence[Int32] = ()


class OngoingTopicReassignment(Row, frozen=True):
    name: str = ""
    partitions: Sequence[OngoingPartitionReassignment] = ()


class ListPartitionReassignmentsResponse(Message, frozen=True):
    api = Api(46, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    topics: Sequence[OngoingTopicReassignment] = ()


class DescribeProducersRequestTopicRequest(Row, frozen=True):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class DescribeProducersRequest(Message, frozen=True):
    api = Api(61, 0, 0, 0)
    topics: Sequence[DescribeProducersRequestTopicRequest] = ()


class ProducerState(Row, frozen=True):
    producer_id: Int64 = 0
    producer_epoch: Int32 = 0
    last_sequence: Int32 = -1
    last_timestamp: Int64 = -1
    coordinator_epoch: Int32 = 0
    current_txn_start_offset: Int64 = -1


class PartitionResponse(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    active_producers: Sequence[ProducerState] = ()


class TopicResponse(Row, frozen=True):
    name: str = ""
    partitions: Sequence[PartitionResponse] = ()


class DescribeProducersResponse(Message, frozen=True):
    api = Api(61, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    topics: Sequence[TopicResponse] = ()


class DescribeTopicPartitionsRequestTopicRequest(Row, frozen=True):
    name: str = ""


class DescribeTopicPartitionsRequestCursor(Row, frozen=True):
    topic_name: str = ""
    partition_index: Int32 = 0


class DescribeTopicPartitionsRequest(Message, frozen=True):
    api = Api(75, 0, 0, 0)
    topics: Sequence[DescribeTopicPartitionsRequestTopicRequest] = ()
    response_partition_limit: Int32 = 2000
    cursor: DescribeTopicPartitionsRequestCursor | None = None


class DescribeTopicPartitionsResponsePartition(Row, frozen=True):
    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = 0
    leader_epoch: Int32 = -1
    replica_nodes: Sequence[Int32] = ()
    isr_nodes: Sequence[Int32] = ()
    eligible_leader_replicas: Sequence[Int32] | None = None
    last_known_elr: Sequence[Int32] | None = None
    offline_replicas: Sequence[Int32] = ()


class DescribeTopicPartitionsResponseTopic(Row, frozen=True):
    error_code: Int16 = 0
    name: str | None = None
    topic_id: Uuid = NO_UUID
    is_internal: Bool = False
    partitions: Sequence[DescribeTopicPartitionsResponsePartition] = ()
    topic_authorized_operations: Int32 = -2147483648


class DescribeTopicPartitionsResponseCursor(Row, frozen=True):
    topic_name: str = ""
    partition_index: Int32 = 0


class DescribeTopicPartitionsResponse(Message, frozen=True):
    api = Api(75, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    topics: Sequence[DescribeTopicPartitionsResponseTopic] = ()
    next_cursor: DescribeTopicPartitionsResponseCursor | None = None
