"""ShareGroupDescribe, and the requests that read, reset and delete a share group's offsets."""

from contextlib import suppress

from ringlog.broker.groups.admin import check_empty
from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.kafka.calls import Call, Handlers
from ringlog.broker.kafka.errors import Code, Refused, attempt
from ringlog.broker.kafka.groups import offsets
from ringlog.broker.kafka.groups.coordinators import (
    GROUP_CODES,
    after_commit,
    coordinator_of,
)
from ringlog.broker.kafka.messages import share as kafka
from ringlog.broker.kafka.messages.groups import OffsetFetchRequestTopics
from ringlog.broker.kafka.schema import NO_UUID
from ringlog.broker.kafka.security.audited import audited
from ringlog.broker.kafka.security.operations import authorized_operations
from ringlog.broker.kafka.share.members import share_group
from ringlog.client.errors import BrokerError
from ringlog.client.protocol.group_admin import (
    DescribeGroupRequest,
    DescribeGroupResponse,
    ResetGroupRequest,
    ResetPartition,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import (
    Done,
)
from ringlog.registry.access import Operation, Resource

UNKNOWN_LAG = -1


async def describe(
    request: kafka.ShareGroupDescribeRequest, call: Call
) -> kafka.ShareGroupDescribeResponse:
    """Describe groups in shared mode, including their native members."""
    rows = []
    for group_id in dict.fromkeys(request.group_ids):
        members: list[kafka.Member] = []
        with attempt(GROUP_CODES) as outcome:
            coordinator = coordinator_of(call, group_id, Operation.DESCRIBE)
            members = await after_commit(coordinator.context, _members(call, coordinator, group_id))
        rights = authorized_operations(
            call, Resource.GROUP, group_id, is_wanted=request.include_authorized_operations
        )
        rows.append(
            kafka.DescribedGroup(
                error_code=outcome.code,
                error_message=outcome.message,
                group_id=group_id,
                group_state="Stable" if members else "Empty",
                assignor_name="simple",
                members=members,
                authorized_operations=rights,
            )
        )
    return kafka.ShareGroupDescribeResponse(groups=rows)


def _members(call: Call, coordinator: GroupCoordinator, group_id: str) -> list[kafka.Member]:
    rows = []
    for member_id, member in share_group(coordinator, group_id).membership.members.items():
        names = [n for n in member.topics if call.allows(Operation.DESCRIBE, Resource.TOPIC, n)]
        assigned = [
            kafka.ShareGroupDescribeResponseTopicPartitions(
                shape.topic_uuid, name, list(range(shape.partitions))
            )
            for name in names
            if (shape := coordinator.context.topics().get(name))
        ]
        rows.append(
            kafka.Member(
                member_id=member_id,
                member_epoch=member.epoch,
                client_id=member.client_id,
                client_host=member.kafka.host if member.kafka else "",
                subscribed_topic_names=names,
                assignment=kafka.ShareGroupDescribeResponseAssignment(assigned),
            )
        )
    return rows


async def describe_offsets(
    request: kafka.DescribeShareGroupOffsetsRequest, call: Call
) -> kafka.DescribeShareGroupOffsetsResponse:
    """Return the first unfinished offset and the lag of each partition. Unknown values are -1."""
    groups = []
    for group_id, asked in {one.group_id: one.topics for one in request.groups}.items():
        wanted = (
            None
            if asked is None
            else [OffsetFetchRequestTopics(one.topic_name, one.partitions) for one in asked]
        )
        found = await offsets.committed_in(call, group_id, wanted, stable=False)
        lags = await _lags(call, group_id) if call.header.version and not found.error_code else {}
        topics = []
        for topic in found.topics:
            rows = [
                kafka.DescribeShareGroupOffsetsResponsePartition(
                    partition_index=row.partition_index,
                    start_offset=row.committed_offset,
                    leader_epoch=NO_EPOCH,
                    lag=UNKNOWN_LAG
                    if row.committed_offset < 0
                    else lags.get((topic.name, row.partition_index), UNKNOWN_LAG),
                    error_code=row.error_code,
                )
                for row in topic.partitions
            ]
            topics.append(
                kafka.DescribeShareGroupOffsetsResponseTopic(
                    topic.name, _id_of(call, topic.name), rows
                )
            )
        groups.append(
            kafka.DescribeShareGroupOffsetsResponseGroup(group_id, topics, found.error_code)
        )
    return kafka.DescribeShareGroupOffsetsResponse(groups=groups)


async def _lags(call: Call, group_id: str) -> dict[tuple[str, int], int]:
    """Return the number of unfinished records in each partition whose lag is known (KIP-1226)."""
    lags = {}
    with suppress(BrokerError, Refused):  # the group does not exist, or its coordinator has moved
        request = DescribeGroupRequest(group_id, with_lag=True)
        for row in (await call.native(request, DescribeGroupResponse)).partitions:
            if row.unfinished >= 0 or row.high_watermark >= 0:
                lags[row.topic, row.partition] = max(0, row.unfinished)
    return lags


def _id_of(call: Call, name: str) -> bytes:
    topic = call.gateway.context.registry.view().topics.get(name)
    return (
        topic.topic_uuid
        if topic and call.allows(Operation.DESCRIBE, Resource.TOPIC, name)
        else NO_UUID
    )


def _readable_id(call: Call, name: str) -> bytes:
    if call.refused_topics(Operation.READ, [name]):
        raise Refused(Code.TOPIC_AUTHORIZATION_FAILED)
    if (topic_uuid := _id_of(call, name)) == NO_UUID:
        raise Refused(Code.UNKNOWN_TOPIC_OR_PARTITION)
    return topic_uuid


async def alter_offsets(
    request: kafka.AlterShareGroupOffsetsRequest, call: Call
) -> kafka.AlterShareGroupOffsetsResponse:
    """Reset the offsets of an empty group, which need not exist."""
    group_id = request.group_id
    topics = []
    with attempt(GROUP_CODES) as whole:
        coordinator = coordinator_of(call, group_id)
        coordinator.context.check_writable(group_id, coordinator.context.groups.get(group_id))
        check_empty(group_id, share_group(coordinator, group_id, create=True), "be reset")
        for topic in request.topics:
            name = topic.topic_name
            resets = [
                ResetPartition(row.partition_index, row.start_offset) for row in topic.partitions
            ]
            with attempt(offsets.PARTITION_CODES) as outcome:
                await call.native(
                    ResetGroupRequest(
                        group_id, name, _readable_id(call, name), resets, force=False
                    ),
                    Done,
                )
            rows = [
                kafka.AlterShareGroupOffsetsResponsePartition(
                    row.partition, outcome.code, outcome.message
                )
                for row in resets
            ]
            topics.append(kafka.AlterShareGroupOffsetsResponseTopic(name, _id_of(call, name), rows))
    return kafka.AlterShareGroupOffsetsResponse(0, whole.code, whole.message, topics)


async def delete_offsets(
    request: kafka.DeleteShareGroupOffsetsRequest, call: Call
) -> kafka.DeleteShareGroupOffsetsResponse:
    """Delete an empty group's progress in some topics."""
    rows = []
    with attempt(GROUP_CODES) as whole:
        coordinator = coordinator_of(call, request.group_id, Operation.DELETE)
        group = share_group(coordinator, request.group_id)
        coordinator.context.check_writable(request.group_id, group)
        check_empty(request.group_id, group, "have its offsets deleted")
        for name in dict.fromkeys(topic.topic_name for topic in request.topics):
            with attempt(GROUP_CODES) as outcome:
                topic_uuid = _readable_id(call, name)
                keys = [key for key in group.ledgers if key[0] == topic_uuid]
                coordinator.context.delete(request.group_id, group.delete_offsets(keys))
            rows.append(
                kafka.DeleteShareGroupOffsetsResponseTopic(
                    name, _id_of(call, name), outcome.code, outcome.message
                )
            )
        await after_commit(coordinator.context, None)
    return kafka.DeleteShareGroupOffsetsResponse(0, whole.code, whole.message, rows)


HANDLERS: Handlers = {
    kafka.ShareGroupDescribeRequest: describe,
    kafka.DescribeShareGroupOffsetsRequest: describe_offsets,
    kafka.AlterShareGroupOffsetsRequest: audited("alter_share_offsets", alter_offsets),
    kafka.DeleteShareGroupOffsetsRequest: audited("delete_offsets", delete_offsets),
}
