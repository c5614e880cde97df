"""Administrative operations on groups: list, describe, alter, reset, and forget a topic.

These functions read the group state and return a response or commands. They send no replies.

- An operation that needs an empty group is rejected while the group has members.
- Offsets belong to a topic UUID. A reset of a deleted or recreated topic is rejected, and the old
  topic's offsets are never reported for the new topic.
- A description lists every current partition of each topic that the group has read or subscribes
  to, even without a committed offset. Otherwise the lag would omit waiting records.
- A group is described as `stuck`, even without members, if a partition is damaged as a whole or at
  the committed offset. Damage at other offsets does not block the group.
"""

from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.health import Health, isolation_health, retry_health
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.pausing import busy_with
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import NATIVE, Command, GroupAltered, TopicForgotten
from ringlog.broker.groups.state.group import Group, Groups
from ringlog.broker.groups.state.ledger import Ledger, max_unsettled_of
from ringlog.broker.groups.state.membership import Member
from ringlog.broker.groups.state.settings import altered_by_member, altered_by_operator
from ringlog.client.errors import (
    Busy,
    ErrorCode,
    GroupNotEmpty,
    InvalidRequest,
    StaleTopic,
    UnknownPartition,
    some_of,
)
from ringlog.client.group.acks.pending_outputs import UNSTORED_HINT
from ringlog.client.group.failures.hints import FAILING_HINT, SLOWED_HINT
from ringlog.client.group_info import NO_END_HINT, for_group
from ringlog.client.protocol.group_admin import (
    AlterGroupRequest,
    DescribeGroupResponse,
    ForgetTopicRequest,
    GroupPartition,
    GroupRow,
    ListGroupsResponse,
    MemberDescription,
    NewOutputs,
    ResetGroupRequest,
)
from ringlog.client.protocol.groups import (
    CROWDED_HINT,
    MOVING_HINT,
    NO_OFFSET,
    CommittedPartition,
    FetchCommittedRequest,
    FetchCommittedResponse,
    PartitionSet,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.struct import encode

MAX_NEW_OUTPUTS_BYTES = 24_000
"""Enough for about 4,000 partitions. A mirror copies them in one row of a request."""

HeartbeatsOf = Callable[[str], HeartbeatHandler | None]


def committed_offsets(
    context: CoordinatorContext, group: Group | None, request: FetchCommittedRequest
) -> FetchCommittedResponse:
    """Return the committed offsets for the requested topics, or for all topics."""
    if group is None:
        return FetchCommittedResponse([])
    topics = context.topics()
    found = []
    for key, ledger in sorted(group.ledgers.items()):
        name = group.topics.get(key[0], "")
        if name in topics and topics[name].topic_uuid != key[0]:
            continue
        if ledger.has_offset and (request.topics is None or name in request.topics):
            settled = tuple(ledger.settled.flat()) if request.with_settled else ()
            epoch = _committed_epoch(context, ledger)
            row = CommittedPartition(name, *key, ledger.committed, epoch, ledger.metadata, settled)
            if request.with_settled:
                row.rewinds = ledger.rewinds
            found.append(row)
    return FetchCommittedResponse(found)


def _committed_epoch(context: CoordinatorContext, ledger: Ledger) -> int:
    """Return the leader epoch of the last commit, or NO_EPOCH if it would mislead a consumer.

    A Kafka consumer rewinds if the epoch ends before the offset, and Java's ignores any leader of
    an earlier epoch. But native acks move the offset without the epoch, and a restore, import or
    mirror keeps offsets in a log with new epochs, to which a client can bring an old one.
    """
    key = (ledger.topic_uuid, ledger.partition)
    epoch = ledger.leader_epoch
    if epoch == ledger.log_epoch or context.ends.epoch_reaches(key, epoch, ledger.committed):
        return epoch
    # A log that never had a record has no position to protect: the offset is out of range anyway.
    ends = context.ends.known(key)
    is_unwritten = ends is not None and not ends.high_watermark and not context.ends.held_back(key)
    return epoch if is_unwritten and ledger.committed > 0 else NO_EPOCH


def list_groups(groups: Groups, heartbeats_of: HeartbeatsOf) -> ListGroupsResponse:
    """Return a summary of each group."""
    rows = []
    for group_id in groups:
        group = groups.outline(group_id)
        if group is not None:
            heartbeats = heartbeats_of(group_id)
            state = "empty" if heartbeats is None else heartbeats.reconciler.state
            rows.append(
                GroupRow(
                    group_id,
                    state,
                    group.settings.group_mode,
                    len(group.membership),
                    sorted(group.topic_names()),
                    groups.is_idle(group_id),
                    _protocol_of(group),
                    group.wire_pause(),
                    group.outputs,
                    group.new_outputs,
                )
            )
    return ListGroupsResponse(rows)


def _protocol_of(group: Group) -> str:
    for member in group.membership.members.values():
        return member.kafka.protocol if member.kafka else NATIVE
    return group.last_protocol[0] if group.last_protocol else ""


def describe(
    context: CoordinatorContext, group_id: str, group: Group, heartbeats: HeartbeatHandler
) -> DescribeGroupResponse:
    """Return a group's settings, members, partitions and health."""
    health = heartbeats.health()
    if health.state == "ok":
        health = (
            _member_health(group, heartbeats)
            or isolation_health(group)
            or _unstarted_health(group)
            or _joined(
                _rate_health(group, heartbeats),
                _delay_health(heartbeats, heartbeats.crowded, CROWDED_HINT),
                _delay_health(heartbeats, heartbeats.move_delays, MOVING_HINT),
                retry_health(group, context.log.now_ms()),
            )
        )
    elif group.pause and health.state == "waiting" and heartbeats.reconciler.hanging:
        health = _member_health(group, heartbeats) or health  # a pause does not end a hung call
    topics = context.topics()
    rows = [
        row
        for name in sorted({*group.first_seen, *group.topic_names()} & topics.keys())
        for row in _partitions(context, group_id, group, name)
    ]
    now_ms = context.runtime.monotonic_ms()
    if group.membership:
        heartbeats.sample_stalls(now_ms)
        for row in rows:
            row.stalled_ms = heartbeats.stalls.waited_ms((row.topic_uuid, row.partition), now_ms)
    if health.state != "stuck":
        health = _damage_health(context, rows) or health
    return DescribeGroupResponse(
        group_id,
        heartbeats.reconciler.state,
        group.settings.wire(),
        [
            _member(context, heartbeats, member_id, member)
            for member_id, member in sorted(group.membership.members.items())
        ],
        rows,
        context.broker_id,
        health.state,
        health.why,
        for_group(health.hint, group_id),
        share_from_start=group.settings.share_from_start,
        pause=group.wire_pause(),
        busy=busy_with(heartbeats),
    )


def _damage_health(context: CoordinatorContext, rows: Sequence[GroupPartition]) -> Health | None:
    """Return `stuck` if damage blocks a partition, or `waiting` if the object store does.

    Members learn of both from the partition's leader.
    """
    if not context.ends.has_trouble:
        return None
    found = (context.ends.damage_at((row.topic_uuid, row.partition), row.committed) for row in rows)
    waits = None
    for error in filter(None, found):
        if error.code != ErrorCode.OFFSET_NOT_AVAILABLE:
            return Health("stuck", error.cause, error.hint)
        waits = waits or Health("waiting", error.cause, error.hint)
    return waits


def _member_health(group: Group, heartbeats: HeartbeatHandler) -> Health | None:
    """Return the health implied by hung, paused or failing members. Heartbeats omit this."""
    members, hanging = group.membership.members, heartbeats.reconciler.hanging
    reports = (
        sorted((one, row.why, row.hint) for one, row in hanging.items())
        or sorted((one, why, UNSTORED_HINT) for one, why in heartbeats.unstored.items())
        or sorted((one, why, SLOWED_HINT) for one, why in heartbeats.slowed.items())
        or sorted((one, why, FAILING_HINT) for one, why in heartbeats.failing.items())
    )
    if not reports:
        return None
    return _first_report(
        "stuck" if len(hanging) == len(members) else "waiting", heartbeats, reports
    )


def _unstarted_health(group: Group) -> Health | None:
    """Without members or offsets, nothing says which topics the group is behind in."""
    if group.membership or group.first_seen or group.topics:
        return None
    why = "no consumer has begun to read, so the lag is unknown"
    return Health("waiting", why, "start a consumer, or delete the group")


def _delay_health(heartbeats: HeartbeatHandler, whys: dict[str, str], hint: str) -> Health | None:
    """Name what a busy key or a slow call holds up. The members work, so the state is `ok`."""
    reports = sorted((one, why, hint) for one, why in whys.items())
    return _first_report("ok", heartbeats, reports) if reports else None


def _rate_health(group: Group, heartbeats: HeartbeatHandler) -> Health | None:
    """Name the members that ignore the group's rate, or say that it limits the group."""
    if not (rate := group.settings.rate):
        return None
    ignoring = {
        member.client_id
        for member_id, member in group.membership.members.items()
        if member.kafka or heartbeats.releases.get(member_id, "") is None
    }
    if ignoring:
        why = f"these members ignore the rate of {rate}: {some_of(sorted(ignoring))}"
        return Health("ok", why, "only ringlog's own clients, from 0.14.0 on, obey a rate")
    if not heartbeats.permits.is_limiting:
        return None
    hint = "more workers do not help; ringlog group alter GROUP --config rate=RATE changes it"
    return Health("ok", f"the rate of {rate} limits the group", hint)


def _joined(*notes: Health | None) -> Health:
    """Return `ok`, with the texts of all the notes."""
    whys = [note.why for note in notes if note]
    hints = [note.hint for note in notes if note]
    return Health("ok", "; ".join(whys), "; ".join(hints))


def _first_report(
    state: str, heartbeats: HeartbeatHandler, reports: list[tuple[str, str, str]]
) -> Health:
    member_id, why, hint = reports[0]
    client_id = heartbeats.group.membership.members[member_id].client_id
    host, pid = heartbeats.inspections.process_of(member_id)
    process = f" on {host} (pid {pid})" if pid else ""
    others = f" (and {len(reports) - 1} more)" if len(reports) > 1 else ""
    return Health(state, f"member {client_id} {member_id}{process}{others}: {why}", hint)


def _member(
    context: CoordinatorContext, heartbeats: HeartbeatHandler, member_id: str, member: Member
) -> MemberDescription:
    owned: dict[bytes, list[int]] = {}
    for topic_uuid, number in sorted(member.owned):
        owned.setdefault(topic_uuid, []).append(number)
    sets = [
        PartitionSet(_name_of(context, heartbeats.group, topic_uuid), topic_uuid, numbers)
        for topic_uuid, numbers in owned.items()
    ]
    host, pid = heartbeats.inspections.process_of(member_id)
    return MemberDescription(
        member_id,
        member.client_id,
        member.epoch,
        list(member.topics),
        sets,
        heartbeats.idle_ms(member_id),
        is_paused=member_id in heartbeats.slowed,
        release=heartbeats.releases.get(member_id) or "",
        host=host,
        pid=pid,
    )


def _partitions(
    context: CoordinatorContext, group_id: str, group: Group, name: str
) -> Iterator[GroupPartition]:
    """Describe the partitions of a topic. There may be thousands, so the usual case does little."""
    shape = context.topics()[name]
    gaps = context.topic_gaps(name)
    for number in range(shape.partitions):
        key = (shape.topic_uuid, number)
        ledger = group.ledger(key)
        ends = context.ends_for(ledger)
        row = GroupPartition(
            name,
            shape.topic_uuid,
            number,
            owner=group.membership.owners.get(key, ""),
            committed=ledger.committed,
            leader_epoch=ledger.leader_epoch,
            metadata=ledger.metadata,
            log_start=NO_OFFSET if ends is None else ends.log_start,
            high_watermark=NO_OFFSET if ends is None else ends.high_watermark,
            unsettled=ledger.unsettled_ranges,
            retrying=0,
            parking=0,
            parked=ledger.parked,
            lost=ledger.lost,
            trouble="",
            hint="",
            rejected=ledger.rejected,
            rewound=ledger.rewound,
            held_back=context.ends.held_back(key),
            suspects=_count_suspects(ledger) if ledger.careful_until > ledger.committed else 0,
            gaps=gaps.get(number, ()),
            resets=ledger.resets,
        )
        if row.committed < 0 and group.is_added_later(name, key):
            row.committed = 0
        if row.unsettled:
            row.retrying = ledger.failed_records
            row.parking = ledger.parking.record_count
            row.finished_ahead = ledger.settled.record_count
        if row.unsettled or context.ends.has_trouble:
            row.trouble, hint = _partition_problem(context, group_id, key, ledger)
            row.hint = for_group(hint, group_id)
        yield row


def _count_suspects(ledger: Ledger) -> int:
    start = max(0, ledger.committed)
    end = ledger.careful_until
    if start >= end:
        return 0
    parking = sum(last - first for first, last, _ in ledger.parking.within(start, end))
    return ledger.settled.count_gaps(start, end) - parking


def _name_of(context: CoordinatorContext, group: Group, topic_uuid: bytes) -> str:
    name = group.topics.get(topic_uuid)
    if name is not None:
        return name
    shapes = context.topics().items()
    return next((name for name, shape in shapes if shape.topic_uuid == topic_uuid), "")


def _partition_problem(
    context: CoordinatorContext, group_id: str, key: PartitionKey, ledger: Ledger
) -> tuple[str, str]:
    """Return (cause, hint) if the partition cannot make progress, or two empty strings."""
    failure = context.dead_letter_writer.failure(group_id, *key)
    if failure is not None:
        return f"records cannot be dead-lettered: {failure.cause}", failure.hint
    damage = context.ends.damage_at(key, ledger.committed)
    if damage is not None:
        return damage.cause, damage.hint
    if ledger.is_full(max_unsettled_of(group_id)):
        cause = (
            f"{ledger.waiting_ranges} offset ranges are waiting for the unfinished "
            f"record at offset {ledger.committed}"
        )
        return cause, f"ack, nack or reject the record at offset {ledger.committed}"
    unknown = (
        context.ends.persistent_error(key) if context.ends.known(key) else context.ends.error(key)
    )
    if unknown is not None:
        return (
            f"the partition's end offset is unknown: {unknown.cause}",
            unknown.hint or NO_END_HINT,
        )
    return "", ""


def alter(context: CoordinatorContext, request: AlterGroupRequest, group: Group) -> list[Command]:
    """Return the commands that change a group's settings.

    Raises:
        InvalidGroup: A setting is invalid.
        DeadLetterTopicTaken: The new dead-letter topic name is already in use.
        GroupNotEmpty: The mode would change while the group has members.
    """
    change = altered_by_member if request.is_from_member else altered_by_operator
    settings = change(group.settings, request.settings)
    if request.is_from_member is None and request.settings.rate is not None:
        # A worker that is deployed with a new rate must not end the way back to its release.
        settings = replace(settings, overridden_rate="")
    if request.share_from_start is not None:
        settings = replace(settings, share_from_start=request.share_from_start)
    if settings.dead_letter_topic != group.settings.dead_letter_topic:
        context.check_dead_letter_topics(
            request.group_id, settings.dead_letter_topic, group.topic_names()
        )
    if settings.group_mode != group.settings.group_mode:
        check_empty(request.group_id, group, "change its mode")
    is_first_override = settings.overridden_rate and not group.settings.overridden_rate
    if is_first_override and not context.raise_level("remember the members' rate"):
        settings = replace(settings, overridden_rate="")  # the new rate is urgent, so it applies
    return [] if settings == group.settings else [GroupAltered(settings)]


def reset(
    context: CoordinatorContext,
    request: ResetGroupRequest,
    heartbeats: HeartbeatHandler,
    epoch_of: Callable[[PartitionKey], int],
    copies_end_of: Callable[[PartitionKey], int] = lambda _key: 0,
) -> tuple[list[Command], Sequence[PartitionKey]]:
    """Return the commands that reset offsets in a topic, and the affected partitions.

    `epoch_of` returns the leader epoch of the log that a partition's new offset refers to.
    `copies_end_of` returns the argument `copies_end` of `Ledger.commit`.

    Raises:
        GroupNotEmpty: The group has Kafka members, or has members and neither a pause nor `force`.
        Busy: The group is paused, but not quiet yet.
        StaleTopic: The topic was deleted or recreated.
        UnknownPartition: A partition does not exist.
        InvalidRequest: A partition is listed twice, or an offset is invalid.
    """
    group = heartbeats.group
    if group.membership.protocol != NATIVE:
        check_empty(request.group_id, group, "be reset: Kafka clients would commit over the reset")
    if not request.force and group.pause is None:
        check_empty(request.group_id, group, "be reset without a pause or force (--force)")
    elif not request.force and (busy := busy_with(heartbeats)):
        raise Busy(f"group {request.group_id!r} is paused, but {busy}", hint="try again later")
    shape = context.topics().get(request.topic)
    if shape is None or shape.topic_uuid != request.topic_uuid:
        raise StaleTopic(
            f"topic {request.topic!r} was deleted or recreated",
            hint="refresh the topic's metadata and retry",
        )
    commands = group.register_topic(request.topic, shape)
    keys: dict[PartitionKey, None] = {}
    for row in request.partitions:
        if not 0 <= row.partition < shape.partitions:
            raise UnknownPartition(
                f"topic {request.topic!r} has no partition {row.partition}",
                hint=f"its partition count is {shape.partitions}",
            )
        key = (request.topic_uuid, row.partition)
        if key in keys:
            raise InvalidRequest(f"partition {row.partition} is listed twice")
        keys[key] = None
        commands += group.ledger(key).commit(
            row.offset, -1, "", log_epoch=epoch_of(key), copies_end=copies_end_of(key)
        )
    if request.new_outputs:
        new_outputs = _newest(context, (*request.new_outputs, *group.new_outputs))
        commands.append(GroupAltered(group.settings, new_outputs=new_outputs))
    return commands, list(keys)


def _newest(context: CoordinatorContext, rows: Sequence[NewOutputs]) -> tuple[NewOutputs, ...]:
    """Return the first row of each topic that still exists, as far as they fit the bound."""
    kept: dict[str, NewOutputs] = {}
    room = MAX_NEW_OUTPUTS_BYTES
    for row in rows:
        size_bytes = len(encode(row))
        if row[0] in context.topics() and row[0] not in kept and size_bytes <= room:
            kept[row[0]] = row
            room -= size_bytes
    return tuple(kept.values())


def forget_topic(request: ForgetTopicRequest, group: Group) -> list[Command]:
    """Return the commands that delete a group's progress in every topic that had this name.

    Raises:
        GroupNotEmpty: A member subscribes to the topic, or has yet to release a partition of it.
        UnknownPartition: The group has no progress in the topic.
        Busy: A transaction or a dead letter will still change that progress.
    """
    group_id, topic = request.group_id, request.topic
    kinds = {one.kafka.protocol_type for one in group.membership.members.values() if one.kafka}
    if kinds - {"", "consumer"}:  # such as Kafka Connect's workers
        check_empty(group_id, group, "forget a topic, as their subscriptions are unknown")
    uuids = {topic_uuid for topic_uuid, name in group.topics.items() if name == topic}
    if topic in group.first_seen:
        uuids.add(group.first_seen[topic].topic_uuid)
    ledgers = [ledger for key, ledger in group.ledgers.items() if key[0] in uuids]
    is_owned = any(key[0] in uuids for key in group.membership.owners)
    is_leased = any(ledger.leases for ledger in ledgers)
    if topic in group.membership.subscribed() or is_owned or is_leased:
        raise GroupNotEmpty(
            f"group {group_id!r} cannot forget topic {topic!r}, because a member reads it",
            hint="stop that consumer, or take the topic out of its subscription; "
            "ringlog group describe lists the members",
        )
    if not uuids:
        raise UnknownPartition(
            f"group {group_id!r} has no offsets in topic {topic!r}",
            hint="ringlog group describe lists the group's topics",
        )
    for ledger in ledgers:
        ledger.check_not_held()
        if ledger.parking:
            raise Busy(
                f"records of {topic}-{ledger.partition} are still being dead-lettered",
                hint="try again in a moment; ringlog group describe shows what holds them up",
            )
    return [TopicForgotten(topic_uuid, topic) for topic_uuid in sorted(uuids)]


def check_empty(group_id: str, group: Group, what: str) -> None:
    """Raise GroupNotEmpty if the group has members."""
    count = len(group.membership)
    if count:
        members = "1 member" if count == 1 else f"{count} members"
        raise GroupNotEmpty(
            f"group {group_id!r} has {members} and cannot {what}",
            hint="stop its consumers first; ringlog group describe lists them",
        )
