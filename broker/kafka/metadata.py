"""Metadata, DescribeTopicPartitions and DescribeCluster.

Only brokers with a Kafka listener are listed. To Kafka clients, a partition that another broker
leads has no leader. The in-sync replicas are those on live brokers that do not lag.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import asdict, replace

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.broker.handlers.metadata import listed_topics
from ringlog.broker.kafka.calls import Call, Gateway, Handlers
from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin, replicas
from ringlog.broker.kafka.messages import core as kafka
from ringlog.broker.kafka.security.operations import authorized_operations
from ringlog.client.errors import BrokerError, UnknownTopic
from ringlog.client.protocol import messages as native
from ringlog.registry.access import Operation, Resource
from ringlog.registry.errors import BadTopicName
from ringlog.registry.model import TopicState, check_topic_name

PAGE_PARTITIONS = 2_000

BROKER_ENDPOINTS = 1
"""The endpoint type with which DescribeCluster asks for brokers rather than KRaft controllers."""


class Node(NamedTuple):
    """A broker as Kafka clients see it."""

    node_id: int
    host: str
    port: int
    rack: str | None


def nodes_of(call: Call) -> dict[int, Node]:
    """Return the live brokers by id, at their addresses for the listener that the client uses."""
    nodes = {}
    for broker in call.gateway.core.cluster.routing.brokers():
        is_external = call.client.is_external
        address = broker.kafka_external_endpoint if is_external else broker.kafka_endpoint
        with suppress(ValueError):  # it has no such listener
            host, port = parse_endpoint(address, listener=False)
            nodes[broker.broker_id] = Node(broker.broker_id, host, port, broker.rack or None)
    return nodes


def _controller_id(gateway: Gateway, nodes: Mapping[int, Node]) -> int:
    """Return the controller if clients can reach it, or else this broker, which forwards to it."""
    controller_id = gateway.context.registry.membership().controller_id
    return controller_id if controller_id in nodes else gateway.context.broker_id


async def metadata(request: kafka.MetadataRequest, call: Call) -> kafka.MetadataResponse:
    """Describe the brokers and topics. Topics are created if the client and the broker allow it."""
    gateway, context = call.gateway, call.gateway.context
    topics = context.registry.view().topics
    names: dict[str, None] = {}
    unknown_ids = []
    wants_all = request.topics is None or (call.header.version == 0 and not request.topics)
    newer: dict[str, native.TopicMetadata] = {}
    if wants_all or any(row.name not in topics for row in request.topics or ()):
        newer = await _topics_known_elsewhere(call)
    if wants_all:
        names = dict.fromkeys([*visible_topics(call), *newer])
    for row in request.topics or ():
        if row.name:
            names[row.name] = None
        elif topic := call.topic_by_uuid(row.topic_id):
            names[topic.name] = None
        elif row.name is None or any(row.topic_id):
            unknown_ids.append(
                kafka.MetadataResponseTopic(Code.UNKNOWN_TOPIC_ID, None, row.topic_id)
            )
        else:
            names[row.name] = None
    refused = call.refused_topics(Operation.DESCRIBE, names if request.topics else ())
    missing = [n for n in names if n not in topics and n not in refused and _is_valid(n)]
    missing = [name for name in missing if name not in newer]
    if missing and request.allow_auto_topic_creation and context.config.auto_create_topics:
        refused |= call.refused_topics(Operation.CREATE, missing)
        with suppress(BrokerError):  # the topics are then reported as unknown
            await call.native(native.MetadataRequest(missing), native.MetadataResponse)
    elif missing and request.allow_auto_topic_creation:
        context.missing_topics.note(missing)
    nodes = nodes_of(call)
    live = {broker.broker_id for broker in gateway.core.cluster.routing.brokers()}
    rows = [
        _passed_on(newer[name], nodes, live)
        if name in newer and name not in refused
        else _topic(call, name, nodes, live, refused)
        for name in names
    ]
    if request.include_topic_authorized_operations:
        rows = [replace(row, topic_authorized_operations=_rights(call, row)) for row in rows]
    return kafka.MetadataResponse(
        brokers=[kafka.MetadataResponseBroker(*node) for node in nodes.values()],
        cluster_id=context.cluster_id,
        controller_id=_controller_id(gateway, nodes),
        topics=rows + unknown_ids,
        cluster_authorized_operations=authorized_operations(
            call, Resource.CLUSTER, is_wanted=request.include_cluster_authorized_operations
        ),
    )


async def _topics_known_elsewhere(call: Call) -> dict[str, native.TopicMetadata]:
    """Return the topics that this broker has missed while it could not follow the registry."""
    if call.gateway.core.cluster.routing.better_informed() is None:
        return {}
    try:
        # A request that names topics could create them.
        response = await call.native(native.MetadataRequest(), native.MetadataResponse)
    except BrokerError:
        return {}
    known = call.gateway.context.registry.view().topics
    return {row.name: row for row in response.topics if row.name not in known and not row.error}


def _passed_on(
    topic: native.TopicMetadata, nodes: Mapping[int, Node], live: set[int]
) -> kafka.MetadataResponseTopic:
    """Translate another broker's metadata, which does not say whether a live replica lags."""
    partitions = [
        kafka.MetadataResponsePartition(
            error_code=Code.NONE if row.leader in nodes else Code.LEADER_NOT_AVAILABLE,
            partition_index=row.partition,
            leader_id=row.leader if row.leader in nodes else -1,
            leader_epoch=row.leader_epoch,
            replica_nodes=row.replicas,
            isr_nodes=[replica for replica in row.replicas if replica in live],
            offline_replicas=[replica for replica in row.replicas if replica not in live],
        )
        for row in topic.partitions
    ]
    return kafka.MetadataResponseTopic(
        Code.NONE, topic.name, topic.topic_uuid, partitions=partitions
    )


def visible_topics(call: Call) -> list[str]:
    """Return the topics that the user may describe, except internal and unlisted ones."""
    return listed_topics(call.gateway.context, call.user)


def _rights(call: Call, topic: kafka.MetadataResponseTopic) -> int:
    return authorized_operations(call, Resource.TOPIC, topic.name or "")


def _is_valid(name: str) -> bool:
    try:
        check_topic_name(name)
    except BadTopicName:
        return False
    return True


def _topic(
    call: Call, name: str, nodes: Mapping[int, Node], live: set[int], refused: set[str]
) -> kafka.MetadataResponseTopic:
    if name in refused:
        return kafka.MetadataResponseTopic(Code.TOPIC_AUTHORIZATION_FAILED, name)
    routing = call.gateway.core.cluster.routing
    topic = call.gateway.context.registry.view().topics.get(name)
    if topic is None or topic.state is not TopicState.ONLINE:
        if not _is_valid(name):
            return kafka.MetadataResponseTopic(Code.INVALID_TOPIC_EXCEPTION, name)
        if isinstance(routing.unknown_topic_error(name), UnknownTopic):
            return kafka.MetadataResponseTopic(Code.UNKNOWN_TOPIC_OR_PARTITION, name)
        return kafka.MetadataResponseTopic(Code.LEADER_NOT_AVAILABLE, name)
    partitions = []
    for number, leader in enumerate(routing.leaders(topic)):
        brokers, is_led = topic.partitions[number].replicas, leader.broker_id in nodes
        in_sync = routing.in_sync(topic, number, leader.broker_id)
        partitions.append(
            kafka.MetadataResponsePartition(
                error_code=Code.NONE if is_led else Code.LEADER_NOT_AVAILABLE,
                partition_index=number,
                leader_id=leader.broker_id if is_led else -1,
                leader_epoch=leader.leader_epoch,
                replica_nodes=brokers,
                isr_nodes=[replica for replica in in_sync if replica in live],
                offline_replicas=[replica for replica in brokers if replica not in live],
            )
        )
    return kafka.MetadataResponseTopic(
        Code.NONE, name, topic.topic_uuid, topic.is_internal, partitions
    )


async def describe_topic_partitions(
    request: replicas.DescribeTopicPartitionsRequest, call: Call
) -> replicas.DescribeTopicPartitionsResponse:
    """Describe topics in the order of their names, one page of partitions at a time (KIP-966)."""
    start = request.cursor or replicas.DescribeTopicPartitionsRequestCursor()
    asked = {row.name for row in request.topics} or visible_topics(call)
    names = sorted(name for name in asked if name >= start.topic_name)
    refused, nodes = call.refused_topics(Operation.DESCRIBE, names), nodes_of(call)
    live = {broker.broker_id for broker in call.gateway.core.cluster.routing.brokers()}
    room, rows, cursor = max(1, min(request.response_partition_limit, PAGE_PARTITIONS)), [], None
    for name in names:
        topic = _topic(call, name, nodes, live, refused)
        left = topic.partitions[max(0, start.partition_index) if name == start.topic_name else 0 :]
        page = [
            replicas.DescribeTopicPartitionsResponsePartition(
                **{**asdict(row), "error_code": 0}, eligible_leader_replicas=(), last_known_elr=()
            )
            for row in left[:room]
        ]
        if page or not left:
            fields = asdict(topic)
            fields.update(partitions=page, topic_authorized_operations=_rights(call, topic))
            rows.append(replicas.DescribeTopicPartitionsResponseTopic(**fields))
        if len(left) > room:
            cursor = replicas.DescribeTopicPartitionsResponseCursor(
                name, left[room].partition_index
            )
            break
        room -= len(page)
    return replicas.DescribeTopicPartitionsResponse(topics=rows, next_cursor=cursor)


async def describe_cluster(
    request: admin.DescribeClusterRequest, call: Call
) -> admin.DescribeClusterResponse:
    """Describe the brokers."""
    if request.endpoint_type != BROKER_ENDPOINTS:
        return admin.DescribeClusterResponse(
            error_code=Code.UNSUPPORTED_ENDPOINT_TYPE,
            error_message="ringlog has no separate controllers; connect to the brokers",
        )
    nodes = nodes_of(call)
    return admin.DescribeClusterResponse(
        cluster_id=call.gateway.context.cluster_id,
        controller_id=_controller_id(call.gateway, nodes),
        brokers=[admin.DescribeClusterBroker(*node) for node in nodes.values()],
        cluster_authorized_operations=authorized_operations(
            call, Resource.CLUSTER, is_wanted=request.include_cluster_authorized_operations
        ),
    )


HANDLERS: Handlers = {
    replicas.DescribeTopicPartitionsRequest: describe_topic_partitions,
    kafka.MetadataRequest: metadata,
    admin.DescribeClusterRequest: describe_cluster,
}
