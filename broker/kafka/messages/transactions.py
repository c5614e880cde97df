"""Kafka's transactions messages, written by `tools/generate_kafka_messages`."""

# ruff: noqa: D101, E501, I001, RUF100
# fmt: off

from collections.abc import Sequence
from typing import Annotated

from ringlog.broker.kafka.schema import Api, Bool, Int16, Int32, Int64, Message, Row


class AddPartitionsToTxnTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[Int32] = ()


class AddPartitionsToTxnRequest(Message, frozen=True):
    api = Api(24, 0, 3, 3)
    v3_and_below_transactional_id: str = ""
    v3_and_below_producer_id: Int64 = 0
    v3_and_below_producer_epoch: Int16 = 0
    v3_and_below_topics: Sequence[AddPartitionsToTxnTopic] = ()


class AddPartitionsToTxnPartitionResult(Row, frozen=True):
    partition_index: Int32 = 0
    partition_error_code: Int16 = 0


class AddPartitionsToTxnTopicResult(Row, frozen=True):
    name: str = ""
    results_by_partition: Sequence[AddPartitionsToTxnPartitionResult] = ()


class AddPartitionsToTxnResponse(Message, frozen=True):
    api = Api(24, 0, 3, 3)
    throttle_time_ms: Int32 = 0
    results_by_topic_v3_and_below: Sequence[AddPartitionsToTxnTopicResult] = ()


class AddOffsetsToTxnRequest(Message, frozen=True):
    api = Api(25, 0, 3, 3)
    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    group_id: str = ""


class AddOffsetsToTxnResponse(Message, frozen=True):
    api = Api(25, 0, 3, 3)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0


class EndTxnRequest(Message, frozen=True):
    api = Api(26, 0, 3, 3)
    transactional_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    committed: Bool = False


class EndTxnResponse(Message, frozen=True):
    api = Api(26, 0, 3, 3)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0


class TxnOffsetCommitRequestPartition(Row, frozen=True):
    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "2+"] = -1
    committed_metadata: str | None = None


class TxnOffsetCommitRequestTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[TxnOffsetCommitRequestPartition] = ()


class TxnOffsetCommitRequest(Message, frozen=True):
    api = Api(28, 0, 3, 3)
    transactional_id: str = ""
    group_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    generation_id: Annotated[Int32, "3+"] = -1
    member_id: Annotated[str, "3+"] = ""
    group_instance_id: Annotated[str | None, "3+"] = None
    topics: Sequence[TxnOffsetCommitRequestTopic] = ()


class TxnOffsetCommitResponsePartition(Row, frozen=True):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class TxnOffsetCommitResponseTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[TxnOffsetCommitResponsePartition] = ()


class TxnOffsetCommitResponse(Message, frozen=True):
    api = Api(28, 0, 3, 3)
    throttle_time_ms: Int32 = 0
    topics: Sequence[TxnOffsetCommitResponseTopic] = ()


class DescribeTransactionsRequest(Message, frozen=True):
    api = Api(65, 0, 0, 0)
    transactional_ids: Sequence[str] = ()


class TopicData(Row, frozen=True):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class DescribeTransactionsResponseTransactionState(Row, frozen=True):
    error_code: Int16 = 0
    transactional_id: str = ""
    transaction_state: str = ""
    transaction_timeout_ms: Int32 = 0
    transaction_start_time_ms: Int64 = 0
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    topics: Sequence[TopicData] = ()


class DescribeTransactionsResponse(Message, frozen=True):
    api = Api(65, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    transaction_states: Sequence[DescribeTransactionsResponseTransactionState] = ()


class ListTransactionsRequest(Message, frozen=True):
    api = Api(66, 0, 1, 0)
    state_filters: Sequence[str] = ()
    producer_id_filters: Sequence[Int64] = ()
    duration_filter: Annotated[Int64, "1+"] = -1


class ListTransactionsResponseTransactionState(Row, frozen=True):
    transactional_id: str = ""
    producer_id: Int64 = 0
    transaction_state: str = ""


class ListTransactionsResponse(Message, frozen=True):
    api = Api(66, 0, 1, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    unknown_state_filters: Sequence[str] = ()
    transaction_states: Sequence[ListTransactionsResponseTransactionState] = ()
