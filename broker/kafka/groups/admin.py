"""ListGroups, DescribeGroups, ConsumerGroupDescribe and DeleteGroups.

Kafka's tools see every group. Native groups appear as classic consumer groups.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import CLASSIC, CONSUMER, SHARE, KafkaMember
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.membership import by_topic
from ringlog.broker.kafka.calls import Call, Handlers
from ringlog.broker.kafka.errors import Code, Refused, message_of
from ringlog.broker.kafka.groups import consumer_protocol
from ringlog.broker.kafka.groups.consumer import assigned_to
from ringlog.broker.kafka.groups.coordinators import (
    after_commit,
    coordinator_at,
    coordinator_of,
    group_code,
)
from ringlog.broker.kafka.groups.rebalance import Phase, classic_group
from ringlog.broker.kafka.messages import groups as kafka
from ringlog.broker.kafka.security.operations import authorized_operations
from ringlog.client.errors import BrokerError, UnknownGroup
from ringlog.client.protocol.group_admin import DeleteGroupRequest
from ringlog.client.protocol.groups import GROUP_PARTITIONS
from ringlog.client.protocol.messages import Done
from ringlog.registry.access import Operation, Resource

CONSUMER_MEMBER_TYPE = 1

_NO_DETAILS = KafkaMember("")


def _classic_state(context: CoordinatorContext, heartbeats: HeartbeatHandler) -> Phase:
    if heartbeats.group.membership.protocol == CLASSIC:
        return classic_group(context, heartbeats).phase
    states = {"empty": Phase.EMPTY, "stable": Phase.STABLE}
    return states.get(heartbeats.reconciler.state, Phase.COMPLETING)


def _types_of(group: Group) -> tuple[str, str]:
    """Return Kafka's group type and protocol type. The latter is empty if it never had a member."""
    members = group.membership
    was_share = not members and group.last_protocol in {None, (SHARE, "")}
    if group.settings.group_mode == "shared" and (
        was_share or any(map(members.is_share_consumer, members.members))
    ):
        return SHARE, SHARE
    if group.membership:
        first = next(iter(group.membership.members.values())).kafka or _NO_DETAILS
        protocol, kind = group.membership.protocol, first.protocol_type
    elif group.last_protocol is not None:
        protocol, kind = group.last_protocol
    else:
        return CLASSIC, ""
    return CONSUMER if protocol == CONSUMER else CLASSIC, kind or consumer_protocol.PROTOCOL_TYPE


async def list_groups(request: kafka.ListGroupsRequest, call: Call) -> kafka.ListGroupsResponse:
    """List the groups that this broker coordinates. Clients ask every broker."""
    rows = []
    for number in range(GROUP_PARTITIONS):
        try:
            coordinator = coordinator_at(call.gateway, number)
            found = [
                _listed(coordinator, group_id)
                for group_id in coordinator.context.groups
                if call.allows(Operation.DESCRIBE, Resource.GROUP, group_id)
            ]
            rows += await after_commit(coordinator.context, found)
        except BrokerError as error:
            if group_code(error) != Code.NOT_COORDINATOR:
                return kafka.ListGroupsResponse(error_code=group_code(error))
    states = {state.lower() for state in request.states_filter}
    types = {kind.lower() for kind in request.types_filter}
    return kafka.ListGroupsResponse(
        groups=[
            row
            for row in rows
            if (not states or row.group_state.lower() in states)
            and (not types or row.group_type in types)
        ]
    )


def _listed(coordinator: GroupCoordinator, group_id: str) -> kafka.ListedGroup:
    group = coordinator.context.groups.outline(group_id)
    assert group is not None
    group_type, kind = _types_of(group)
    if not group.membership:
        return kafka.ListedGroup(group_id, kind, Phase.EMPTY, group_type)
    heartbeats = coordinator.handlers_of(group_id).heartbeats
    if group_type == SHARE:
        return kafka.ListedGroup(group_id, kind, Phase.STABLE, SHARE)
    if group_type == CONSUMER:
        return kafka.ListedGroup(group_id, kind, heartbeats.reconciler.state.title(), CONSUMER)
    state = _classic_state(coordinator.context, heartbeats)
    return kafka.ListedGroup(group_id, kind, state, CLASSIC)


async def describe_groups(
    request: kafka.DescribeGroupsRequest, call: Call
) -> kafka.DescribeGroupsResponse:
    """Describe groups of any kind in the terms of the classic protocol."""
    rows = []
    for group_id in dict.fromkeys(request.groups):
        try:
            coordinator = coordinator_of(call, group_id, Operation.DESCRIBE)
            row = _described(call, coordinator, group_id)
            await after_commit(coordinator.context, None)
        except UnknownGroup as error:
            code = Code.GROUP_ID_NOT_FOUND if call.header.version >= 6 else Code.NONE
            row = kafka.DescribeGroupsResponseDescribedGroup(code, error.cause, group_id, "Dead")
        except (BrokerError, Refused) as error:
            row = kafka.DescribeGroupsResponseDescribedGroup(group_code(error), None, group_id)
        rights = authorized_operations(
            call, Resource.GROUP, group_id, is_wanted=request.include_authorized_operations
        )
        rows.append(replace(row, authorized_operations=rights))
    return kafka.DescribeGroupsResponse(groups=rows)


def _described(
    call: Call, coordinator: GroupCoordinator, group_id: str
) -> kafka.DescribeGroupsResponseDescribedGroup:
    context, heartbeats = coordinator.context, coordinator.handlers_of(group_id).heartbeats
    membership, state = heartbeats.group.membership, _classic_state(context, heartbeats)
    names, assignor, rows = _topic_names(call, context), "", []
    for member_id, member in membership.members.items():
        stored = member.kafka or _NO_DETAILS
        metadata = assignment = b""
        if stored.protocol != CLASSIC:
            if membership.protocol != CLASSIC:
                assignor = stored.assignor or heartbeats.group.settings.assignor
            owned = by_topic(key for key in member.owned if key[0] in names)
            metadata = consumer_protocol.encode_subscription(_visible(call, member.topics))
            assignment = consumer_protocol.encode_assignment(
                {names[row.topic_uuid]: row.numbers for row in owned}
            )
        elif state is Phase.STABLE:
            assignor, assignment = stored.assignor, stored.assignment
            metadata = dict(stored.protocols).get(assignor, b"")
            metadata, assignment = _visible_bytes(call, stored.protocol_type, metadata, assignment)
        rows.append(
            kafka.DescribedGroupMember(
                member_id, stored.instance_id, member.client_id, stored.host, metadata, assignment
            )
        )
    _, kind = _types_of(heartbeats.group)
    return kafka.DescribeGroupsResponseDescribedGroup(
        0, None, group_id, state, kind, assignor, rows
    )


def _visible_bytes(
    call: Call, protocol_type: str, metadata: bytes, assignment: bytes
) -> tuple[bytes, bytes]:
    """Return a classic member's subscription and assignment without the user's hidden topics."""
    subscribed = consumer_protocol.subscribed_topics(protocol_type, metadata)
    assigned = consumer_protocol.assigned_topics(protocol_type, assignment)
    names = {*subscribed, *assigned}
    if len(_visible(call, names)) == len(names):
        return metadata, assignment
    # This also drops the assignor's own data, which can name topics too.
    return (
        consumer_protocol.encode_subscription(_visible(call, subscribed)),
        consumer_protocol.encode_assignment({n: assigned[n] for n in _visible(call, assigned)}),
    )


def _visible(call: Call, topics: Iterable[str]) -> list[str]:
    return [name for name in topics if call.allows(Operation.DESCRIBE, Resource.TOPIC, name)]


def _topic_names(call: Call, context: CoordinatorContext) -> dict[bytes, str]:
    topics = context.topics()
    return {topics[name].topic_uuid: name for name in _visible(call, topics)}


async def consumer_group_describe(
    request: kafka.ConsumerGroupDescribeRequest, call: Call
) -> kafka.ConsumerGroupDescribeResponse:
    """Describe KIP-848 groups. Clients ask for the others again with DescribeGroups."""
    rows = []
    for group_id in dict.fromkeys(request.group_ids):
        try:
            coordinator = coordinator_of(call, group_id, Operation.DESCRIBE)
            row = _consumer_group(call, coordinator, group_id)
            await after_commit(coordinator.context, None)
        except (BrokerError, Refused) as error:
            message = error.message if isinstance(error, Refused) else message_of(error)
            row = kafka.ConsumerGroupDescribeResponseDescribedGroup(
                group_code(error), message, group_id
            )
        rights = authorized_operations(
            call, Resource.GROUP, group_id, is_wanted=request.include_authorized_operations
        )
        rows.append(replace(row, authorized_operations=rights))
    return kafka.ConsumerGroupDescribeResponse(groups=rows)


def _consumer_group(
    call: Call, coordinator: GroupCoordinator, group_id: str
) -> kafka.ConsumerGroupDescribeResponseDescribedGroup:
    heartbeats, names = (
        coordinator.handlers_of(group_id).heartbeats,
        _topic_names(call, coordinator.context),
    )
    members = heartbeats.group.membership.members
    if _types_of(heartbeats.group)[0] != CONSUMER:
        raise Refused(Code.GROUP_ID_NOT_FOUND, "the group does not use KIP-848")

    def assignment(keys: Iterable[PartitionKey]) -> kafka.ConsumerGroupDescribeResponseAssignment:
        return kafka.ConsumerGroupDescribeResponseAssignment(
            [
                kafka.ConsumerGroupDescribeResponseTopicPartitions(
                    row.topic_uuid, names[row.topic_uuid], row.numbers
                )
                for row in by_topic(key for key in keys if key[0] in names)
            ]
        )

    rows = [
        kafka.Member(
            member_id=member_id,
            instance_id=stored.instance_id,
            rack_id=stored.rack_id,
            member_epoch=member.epoch,
            client_id=member.client_id,
            client_host=stored.host,
            subscribed_topic_names=_visible(call, stored.named_topics),
            subscribed_topic_regex=stored.pattern or None,
            assignment=assignment(member.owned),
            target_assignment=assignment(assigned_to(heartbeats, member_id)),
            member_type=CONSUMER_MEMBER_TYPE,
        )
        for member_id, member in members.items()
        if (stored := member.kafka) is not None
    ]
    epoch = max((row.member_epoch for row in rows), default=0)
    is_range = any(one.kafka and one.kafka.assignor == "range" for one in members.values())
    return kafka.ConsumerGroupDescribeResponseDescribedGroup(
        group_id=group_id,
        group_state=heartbeats.reconciler.state.title(),
        group_epoch=epoch,
        assignment_epoch=epoch,
        assignor_name="range" if is_range else "uniform",
        members=rows,
    )


async def delete_groups(
    request: kafka.DeleteGroupsRequest, call: Call
) -> kafka.DeleteGroupsResponse:
    """Delete empty groups with their offsets."""
    rows = []
    for group_id in dict.fromkeys(request.groups_names):
        try:
            await call.native(DeleteGroupRequest(group_id), Done)
            rows.append(kafka.DeletableGroupResult(group_id))
        except BrokerError as error:
            rows.append(kafka.DeletableGroupResult(group_id, group_code(error)))
    return kafka.DeleteGroupsResponse(results=rows)


HANDLERS: Handlers = {
    kafka.ListGroupsRequest: list_groups,
    kafka.DescribeGroupsRequest: describe_groups,
    kafka.ConsumerGroupDescribeRequest: consumer_group_describe,
    kafka.DeleteGroupsRequest: delete_groups,
}
