"""Kafka's admin messages, written by `tools/generate_kafka_messages`."""

# ruff: noqa: D101, E501, I001, RUF100
# fmt: off

from collections.abc import Sequence
from typing import Annotated

from ringlog.broker.kafka.schema import NO_UUID, Api, Bool, Int8, Int16, Int32, Int64, Message, Row, Uuid


class CreatableReplicaAssignment(Row, frozen=True):
    partition_index: Int32 = 0
    broker_ids: Sequence[Int32] = ()


class CreatableTopicConfig(Row, frozen=True):
    name: str = ""
    value: str | None = None


class CreatableTopic(Row, frozen=True):
    name: str = ""
    num_partitions: Int32 = 0
    replication_factor: Int16 = 0
    assignments: Sequence[CreatableReplicaAssignment] = ()
    configs: Sequence[CreatableTopicConfig] = ()


class CreateTopicsRequest(Message, frozen=True):
    api = Api(19, 0, 7, 5)
    topics: Sequence[CreatableTopic] = ()
    timeout_ms: Int32 = 60000
    validate_only: Annotated[Bool, "1+"] = False


class CreatableTopicConfigs(Row, frozen=True):
    name: Annotated[str, "5+"] = ""
    value: Annotated[str | None, "5+"] = None
    read_only: Annotated[Bool, "5+"] = False
    config_source: Annotated[Int8, "5+"] = -1
    is_sensitive: Annotated[Bool, "5+"] = False


class CreatableTopicResult(Row, frozen=True):
    name: str = ""
    topic_id: Annotated[Uuid, "7+"] = NO_UUID
    error_code: Int16 = 0
    error_message: Annotated[str | None, "1+"] = None
    num_partitions: Annotated[Int32, "5+"] = -1
    replication_factor: Annotated[Int16, "5+"] = -1
    configs: Annotated[Sequence[CreatableTopicConfigs] | None, "5+"] = None


class CreateTopicsResponse(Message, frozen=True):
    api = Api(19, 0, 7, 5)
    throttle_time_ms: Annotated[Int32, "2+"] = 0
    topics: Sequence[CreatableTopicResult] = ()


class DeleteTopicState(Row, frozen=True):
    name: Annotated[str | None, "6+"] = None
    topic_id: Annotated[Uuid, "6+"] = NO_UUID


class DeleteTopicsRequest(Message, frozen=True):
    api = Api(20, 0, 6, 4)
    topics: Annotated[Sequence[DeleteTopicState], "6+"] = ()
    topic_names: Annotated[Sequence[str], "0-5"] = ()
    timeout_ms: Int32 = 0


class DeletableTopicResult(Row, frozen=True):
    name: Annotated[str | None, "0+", "6+"] = None
    topic_id: Annotated[Uuid, "6+"] = NO_UUID
    error_code: Int16 = 0
    error_message: Annotated[str | None, "5+"] = None


class DeleteTopicsResponse(Message, frozen=True):
    api = Api(20, 0, 6, 4)
    throttle_time_ms: Annotated[Int32, "1+"] = 0
    responses: Sequence[DeletableTopicResult] = ()


class DeleteRecordsPartition(Row, frozen=True):
    partition_index: Int32 = 0
    offset: Int64 = 0


class DeleteRecordsTopic(Row, frozen=True):
    name: str = ""
    partitions: Sequence[DeleteRecordsPartition] = ()


class DeleteRecordsRequest(Message, frozen=True):
    api = Api(21, 0, 2, 2)
    topics: Sequence[DeleteRecordsTopic] = ()
    timeout_ms: Int32 = 0


class DeleteRecordsPartitionResult(Row, frozen=True):
    partition_index: Int32 = 0
    low_watermark: Int64 = 0
    error_code: Int16 = 0


class DeleteRecordsTopicResult(Row, frozen=True):
    name: str = ""
    partitions: Sequence[DeleteRecordsPartitionResult] = ()


class DeleteRecordsResponse(Message, frozen=True):
    api = Api(21, 0, 2, 2)
    throttle_time_ms: Int32 = 0
    topics: Sequence[DeleteRecordsTopicResult] = ()


class DescribeConfigsResource(Row, frozen=True):
    resource_type: Int8 = 0
    resource_name: str = ""
    configuration_keys: Sequence[str] | None = None


class DescribeConfigsRequest(Message, frozen=True):
    api = Api(32, 0, 4, 4)
    resources: Sequence[DescribeConfigsResource] = ()
    include_synonyms: Annotated[Bool, "1+"] = False
    include_documentation: Annotated[Bool, "3+"] = False


class DescribeConfigsSynonym(Row, frozen=True):
    name: Annotated[str, "1+"] = ""
    value: Annotated[str | None, "1+"] = None
    source: Annotated[Int8, "1+"] = 0


class DescribeConfigsResourceResult(Row, frozen=True):
    name: str = ""
    value: str | None = None
    read_only: Bool = False
    is_default: Annotated[Bool, "0"] = False
    config_source: Annotated[Int8, "1+"] = -1
    is_sensitive: Bool = False
    synonyms: Annotated[Sequence[DescribeConfigsSynonym], "1+"] = ()
    config_type: Annotated[Int8, "3+"] = 0
    documentation: Annotated[str | None, "3+"] = None


class DescribeConfigsResult(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[DescribeConfigsResourceResult] = ()


class DescribeConfigsResponse(Message, frozen=True):
    api = Api(32, 0, 4, 4)
    throttle_time_ms: Int32 = 0
    results: Sequence[DescribeConfigsResult] = ()


class AlterConfigsRequestAlterableConfig(Row, frozen=True):
    name: str = ""
    value: str | None = None


class AlterConfigsRequestAlterConfigsResource(Row, frozen=True):
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[AlterConfigsRequestAlterableConfig] = ()


class AlterConfigsRequest(Message, frozen=True):
    api = Api(33, 0, 2, 2)
    resources: Sequence[AlterConfigsRequestAlterConfigsResource] = ()
    validate_only: Bool = False


class AlterConfigsResponseAlterConfigsResourceResponse(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""


class AlterConfigsResponse(Message, frozen=True):
    api = Api(33, 0, 2, 2)
    throttle_time_ms: Int32 = 0
    responses: Sequence[AlterConfigsResponseAlterConfigsResourceResponse] = ()


class CreatePartitionsAssignment(Row, frozen=True):
    broker_ids: Sequence[Int32] = ()


class CreatePartitionsTopic(Row, frozen=True):
    name: str = ""
    count: Int32 = 0
    assignments: Sequence[CreatePartitionsAssignment] | None = None


class CreatePartitionsRequest(Message, frozen=True):
    api = Api(37, 0, 3, 2)
    topics: Sequence[CreatePartitionsTopic] = ()
    timeout_ms: Int32 = 0
    validate_only: Bool = False


class CreatePartitionsTopicResult(Row, frozen=True):
    name: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class CreatePartitionsResponse(Message, frozen=True):
    api = Api(37, 0, 3, 2)
    throttle_time_ms: Int32 = 0
    results: Sequence[CreatePartitionsTopicResult] = ()


class IncrementalAlterConfigsRequestAlterableConfig(Row, frozen=True):
    name: str = ""
    config_operation: Int8 = 0
    value: str | None = None


class IncrementalAlterConfigsRequestAlterConfigsResource(Row, frozen=True):
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[IncrementalAlterConfigsRequestAlterableConfig] = ()


class IncrementalAlterConfigsRequest(Message, frozen=True):
    api = Api(44, 0, 1, 1)
    resources: Sequence[IncrementalAlterConfigsRequestAlterConfigsResource] = ()
    validate_only: Bool = False


class IncrementalAlterConfigsResponseAlterConfigsResourceResponse(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""


class IncrementalAlterConfigsResponse(Message, frozen=True):
    api = Api(44, 0, 1, 1)
    throttle_time_ms: Int32 = 0
    responses: Sequence[IncrementalAlterConfigsResponseAlterConfigsResourceResponse] = ()


class DescribeClusterRequest(Message, frozen=True):
    api = Api(60, 0, 1, 0)
    include_cluster_authorized_operations: Bool = False
    endpoint_type: Annotated[Int8, "1+"] = 1


class DescribeClusterBroker(Row, frozen=True):
    broker_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class DescribeClusterResponse(Message, frozen=True):
    api = Api(60, 0, 1, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    endpoint_type: Annotated[Int8, "1+"] = 1
    cluster_id: str = ""
    controller_id: Int32 = -1
    brokers: Sequence[DescribeClusterBroker] = ()
    cluster_authorized_operations: Int32 = -2147483648


class ListConfigResourcesRequest(Message, frozen=True):
    api = Api(74, 0, 1, 0)
    resource_types: Annotated[Sequence[Int8], "1+"] = ()


class ConfigResource(Row, frozen=True):
    resource_name: str = ""
    resource_type: Annotated[Int8, "1+"] = 16


class ListConfigResourcesResponse(Message, frozen=True):
    api = Api(74, 0, 1, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    config_resources: Sequence[ConfigResource] = ()
