"""OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete, on the ledgers of native groups.

- A commit is checked against the member's generation or epoch. A client that is no member, such as
  one that assigns itself partitions, may commit only while the group is empty.
- An offset may be beyond the end of its partition.
- Tools reset a group by committing -2, Kafka's number for "earliest", which is stored as the
  partition's log start. Any other negative offset deletes the committed one.
- A transaction's offsets are held until its marker. Its client need not name a member (KIP-447).
- A committed leader epoch is returned unless a client would take it for truncation (see
  `broker.groups.admin`). The coordinator itself rewinds after real truncation.
"""

from collections.abc import Sequence

from msgspec.structs import astuple

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.coordinator import GroupCoordinator, GroupHandlers
from ringlog.broker.groups.state.assignors import PartitionKey, Topics
from ringlog.broker.groups.state.commands import CLASSIC, CONSUMER, NATIVE, GroupEmptied
from ringlog.broker.kafka.calls import Call, Handlers, NativeReply
from ringlog.broker.kafka.errors import Code, Codes, Refused, code_of
from ringlog.broker.kafka.groups.consumer_protocol import PROTOCOL_TYPE
from ringlog.broker.kafka.groups.coordinators import (
    GROUP_CODES,
    after_commit,
    coordinator_of,
    find_member,
    group_code,
    handlers_for_member,
)
from ringlog.broker.kafka.groups.rebalance import Phase, classic_group
from ringlog.broker.kafka.messages import groups as kafka
from ringlog.broker.kafka.messages import transactions as txn
from ringlog.broker.kafka.security.audited import audited
from ringlog.broker.transactions.calls import spawn
from ringlog.client.admin.dead_letter_topic import REDRIVE_SUFFIX
from ringlog.client.errors import BrokerError, Busy, ErrorCode
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol import groups as native
from ringlog.client.protocol.groups import MAX_METADATA_BYTES, NO_OFFSET
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import (
    EARLIEST,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.registry.access import Operation

LOOKUP_TIMEOUT_MS = 5_000

PARTITION_CODES: Codes = {
    **GROUP_CODES,
    ErrorCode.FENCED_MEMBER: Code.UNKNOWN_TOPIC_OR_PARTITION,  # the topic was just deleted
    ErrorCode.UNKNOWN_PARTITION: Code.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.OFFSET_OUT_OF_RANGE: Code.OFFSET_OUT_OF_RANGE,
    ErrorCode.PARTITION_DAMAGED: Code.KAFKA_STORAGE_ERROR,
}
"""The codes for one partition of a commit."""

_TRANSACTION_CODES: Codes = {
    **GROUP_CODES,
    ErrorCode.PRODUCER_FENCED: Code.INVALID_PRODUCER_EPOCH,
    ErrorCode.TRANSACTION_ABORTED: Code.INVALID_TXN_STATE,
    ErrorCode.UNKNOWN_TRANSACTION: Code.INVALID_PRODUCER_ID_MAPPING,
}

_Results = dict[tuple[str, int], int]
"""Error codes by topic name and partition."""


def _key_of(topics: Topics, name: str, number: int) -> PartitionKey | None:
    shape = topics.get(name)
    return (shape.topic_uuid, number) if shape and 0 <= number < shape.partitions else None


async def offset_commit(
    request: kafka.OffsetCommitRequest, call: Call
) -> kafka.OffsetCommitResponse:
    """Commit offsets, and create the group if the client is no member."""
    results: _Results = {}
    others: int = Code.NONE
    try:
        coordinator = coordinator_of(call, request.group_id)
        if rows := _valid_rows(request, call, coordinator.context.topics(), results):
            if resets := [row for row in rows if row.offset == EARLIEST]:
                await _move_to_log_starts(call, resets)
                coordinator = coordinator_of(call, request.group_id)  # it may have moved meanwhile
            results |= await _commit(coordinator, call, request, rows)
    except (BrokerError, Refused) as error:
        others = group_code(error)
    return kafka.OffsetCommitResponse(
        topics=[
            kafka.OffsetCommitResponseTopic(
                topic.name,
                [
                    kafka.OffsetCommitResponsePartition(n, results.get((topic.name, n), others))
                    for n in (row.partition_index for row in topic.partitions)
                ],
            )
            for topic in request.topics
        ]
    )


async def txn_offset_commit(
    request: txn.TxnOffsetCommitRequest, call: Call
) -> txn.TxnOffsetCommitResponse:
    """Commit offsets if the producer's transaction commits."""
    results: _Results = {}
    others: int = Code.NONE
    try:
        coordinator = coordinator_of(call, request.group_id)
        rows = _valid_rows(request, call, coordinator.context.topics(), results)
        if rows := [row for row in rows if row.offset >= 0]:
            results |= await _hold(call, request, rows)
    except (BrokerError, Refused) as error:
        others = group_code(error, _TRANSACTION_CODES)
    if others == Code.STALE_MEMBER_EPOCH:
        others = Code.ILLEGAL_GENERATION
    return txn.TxnOffsetCommitResponse(
        topics=[
            txn.TxnOffsetCommitResponseTopic(
                topic.name,
                [
                    txn.TxnOffsetCommitResponsePartition(n, results.get((topic.name, n), others))
                    for n in (row.partition_index for row in topic.partitions)
                ],
            )
            for topic in request.topics
        ]
    )


async def _hold(
    call: Call, request: txn.TxnOffsetCommitRequest, rows: list[native.CommitPartition]
) -> _Results:
    group_id, producer_id = request.group_id, request.producer_id
    holds = call.gateway.core.transactions.holds(group_id)
    joined = holds.join(group_id, producer_id, request.producer_epoch, call.user)
    number, is_current = await spawn(joined)
    coordinator = coordinator_of(call, group_id)
    is_member = request.generation_id >= 0 or bool(request.member_id)
    if is_member:
        handlers = handlers_for_member(coordinator, group_id)
    else:
        handlers = coordinator.handlers_of(group_id, create=True)
    context, group = coordinator.context, handlers.heartbeats.group
    keys = [(row.topic_uuid, row.partition) for row in rows]

    def check() -> None:
        if not holds.accept_sender(producer_id, call.client.serial):
            # A client that does wait for this response repeats the request on a new connection.
            call.client.is_ending = True
            raise Refused(Code.NOT_COORDINATOR)
        if is_member:
            _check_member(context, handlers, request, request.generation_id, keys)
        elif group.membership and group.membership.protocol == NATIVE:
            raise Refused(Code.UNKNOWN_MEMBER_ID)

    def before_storing() -> None:
        try:
            check()
        except Refused:
            raise _changed() from None
        if not is_current():
            raise _changed()
        if not group.membership:
            context.change(group_id, [GroupEmptied(context.log.now_ms())])
        call.gateway.core.transactions.holds(group_id).watch(group_id)

    check()
    reply: NativeReply[native.CommitOffsetsResponse] = NativeReply(call.client)
    handlers.commits.commit_for_kafka(rows, reply, before_storing, (producer_id, number))
    return _results(rows, await reply)


def _changed() -> Busy:
    return Busy("the group or the transaction has changed", hint="retry to learn how")


def _results(
    rows: list[native.CommitPartition], response: native.CommitOffsetsResponse
) -> _Results:
    return {
        (row.topic, row.partition): code_of(result.error, PARTITION_CODES)
        for row, result in zip(rows, response.results, strict=True)
    }


def _valid_rows(
    request: kafka.OffsetCommitRequest | txn.TxnOffsetCommitRequest,
    call: Call,
    topics: Topics,
    refused: _Results,
) -> list[native.CommitPartition]:
    """Return the rows to commit, and add the others to `refused`."""
    rows = {}
    unreadable = call.refused_topics(Operation.READ, (topic.name for topic in request.topics))
    for topic in request.topics:
        for row in topic.partitions:
            key = _key_of(topics, topic.name, row.partition_index)
            metadata = row.committed_metadata or ""
            if topic.name in unreadable:
                refused[topic.name, row.partition_index] = Code.TOPIC_AUTHORIZATION_FAILED
            elif key is None:
                refused[topic.name, row.partition_index] = Code.UNKNOWN_TOPIC_OR_PARTITION
            elif len(metadata.encode()) > MAX_METADATA_BYTES:
                refused[topic.name, row.partition_index] = Code.OFFSET_METADATA_TOO_LARGE
            else:
                epoch = max(row.committed_leader_epoch, NO_EPOCH)
                rows[key] = native.CommitPartition(
                    topic.name, *key, row.committed_offset, epoch, metadata, is_seek=True
                )
    return list(rows.values())


async def _move_to_log_starts(call: Call, rows: list[native.CommitPartition]) -> None:
    """Set each row's offset to its log start. Offset 0 could be out of range, and so skip all."""
    for row in rows:
        asked = ListOffsetsPartition(row.topic, row.topic_uuid, row.partition, EARLIEST)
        route = AtLeader(row.topic, row.partition)
        request = ListOffsetsRequest([asked], uncommitted=True)
        try:
            response = await call.forward(route, request, ListOffsetsResponse, LOOKUP_TIMEOUT_MS)
        except BrokerError as error:
            raise Refused(Code.COORDINATOR_LOAD_IN_PROGRESS) from error  # clients retry this
        if response.results[0].error is not None:
            raise Refused(Code.COORDINATOR_LOAD_IN_PROGRESS)
        row.offset = response.results[0].offset
        row.leader_epoch = NO_EPOCH


async def _commit(
    coordinator: GroupCoordinator,
    call: Call,
    request: kafka.OffsetCommitRequest,
    rows: list[native.CommitPartition],
) -> _Results:
    context, group_id = coordinator.context, request.group_id
    if request.generation_id_or_member_epoch < 0:
        handlers = coordinator.handlers_of(group_id, create=True)
    else:
        handlers = handlers_for_member(coordinator, group_id)
    group, keys = handlers.heartbeats.group, [(row.topic_uuid, row.partition) for row in rows]
    _check_committer(context, handlers, request, keys)

    def before_storing() -> None:
        try:
            _check_committer(context, handlers, request, keys)
        except Refused:
            raise _changed() from None
        if not group.membership:  # the retention period starts again
            context.change(group_id, [GroupEmptied(context.log.now_ms())])
        negative = {(row.topic_uuid, row.partition) for row in rows if row.offset < 0}
        context.delete(group_id, group.delete_offsets(negative) if negative else ())

    stored = [row for row in rows if row.offset >= 0]
    reply: NativeReply[native.CommitOffsetsResponse] = NativeReply(call.client)
    handlers.commits.commit_for_kafka(stored, reply, before_storing)
    return _results(stored, await reply)


def _check_committer(
    context: CoordinatorContext,
    handlers: GroupHandlers,
    request: kafka.OffsetCommitRequest,
    keys: Sequence[PartitionKey],
) -> None:
    """Raise Refused unless the client may commit offsets now."""
    group, epoch = handlers.heartbeats.group, request.generation_id_or_member_epoch
    if epoch >= 0 or group.membership:
        _check_member(context, handlers, request, epoch, keys)


def _check_member(
    context: CoordinatorContext,
    handlers: GroupHandlers,
    request: kafka.OffsetCommitRequest | txn.TxnOffsetCommitRequest,
    epoch: int,
    keys: Sequence[PartitionKey],
) -> None:
    group = handlers.heartbeats.group
    member_id, instance_id = request.member_id, request.group_instance_id
    known = group.membership.members.get(member_id)
    if (known.kafka if known and known.kafka else group.membership).protocol == CLASSIC:
        classic = classic_group(context, handlers.heartbeats)
        classic.check(member_id, instance_id, epoch)
        if classic.phase is Phase.COMPLETING and isinstance(request, kafka.OffsetCommitRequest):
            raise Refused(Code.REBALANCE_IN_PROGRESS)
        return
    member, _ = find_member(group, CONSUMER, member_id, instance_id)
    # An older epoch will do for partitions that the member has owned ever since.
    oldest = max(member.owned.get(key, member.epoch) for key in keys)
    if not oldest <= epoch <= member.epoch:
        raise Refused(Code.STALE_MEMBER_EPOCH)


async def offset_fetch(request: kafka.OffsetFetchRequest, call: Call) -> kafka.OffsetFetchResponse:
    """Return committed offsets, with -1 for a partition that has none."""
    stable = request.require_stable
    if call.header.version >= 8:
        # A repeated group is answered once, or a small request could need gigabytes.
        asked = {row.group_id: row.topics for row in request.groups}
        groups = [
            await committed_in(call, group_id, topics, stable=stable)
            for group_id, topics in asked.items()
        ]
        return kafka.OffsetFetchResponse(groups=groups)
    found = await committed_in(call, request.group_id, request.topics, stable=stable)
    topics = [
        kafka.OffsetFetchResponseTopic(
            topic.name,
            [kafka.OffsetFetchResponsePartition(*astuple(row)) for row in topic.partitions],
        )
        for topic in found.topics
    ]
    return kafka.OffsetFetchResponse(topics=topics, error_code=found.error_code)


async def committed_in(
    call: Call,
    group_id: str,
    asked: Sequence[kafka.OffsetFetchRequestTopic | kafka.OffsetFetchRequestTopics] | None,
    *,
    stable: bool,
) -> kafka.OffsetFetchResponseGroup:
    """Return one group's offsets in the topics `asked`, or in all if that is None."""
    found: dict[str, dict[int, tuple[int, int, str]]] = {}
    code: int = Code.NONE
    unstable: set[tuple[str, int]] = set()
    try:
        context = coordinator_of(call, group_id, Operation.DESCRIBE).context
        if not context.restoring().isdisjoint(topic.name for topic in asked or ()):
            # Without its offsets, the client would start afresh. It retries this error instead.
            raise Refused(Code.COORDINATOR_LOAD_IN_PROGRESS)
        # A hold may end while the request waits, after its offsets have been read.
        unstable = _held_in(context, group_id) if stable else unstable
        request = native.FetchCommittedRequest(group_id)
        for row in (await call.native(request, native.FetchCommittedResponse)).partitions:
            if row.topic in context.topics():
                committed = (row.offset, row.leader_epoch, row.metadata)
                found.setdefault(row.topic, {})[row.partition] = committed
        unstable |= _held_in(context, group_id) if stable else set()
    except (BrokerError, Refused) as error:
        code = group_code(error)
    wanted: dict[str, dict[int, None]] = {}
    for topic in asked or ():
        wanted.setdefault(topic.name, {}).update(dict.fromkeys(topic.partition_indexes))
    topics, hidden = [], set() if code else call.refused_topics(Operation.DESCRIBE, wanted)
    for name, numbers in (found if asked is None else wanted).items():
        known = found.get(name, {})
        row_code = Code.TOPIC_AUTHORIZATION_FAILED if name in hidden else code
        rows = [
            kafka.OffsetFetchResponsePartitions(n, NO_OFFSET, -1, "", Code.UNSTABLE_OFFSET_COMMIT)
            if (name, n) in unstable and not row_code
            else kafka.OffsetFetchResponsePartitions(
                n, *known.get(n, (NO_OFFSET, -1, "")), row_code
            )
            for n in numbers
        ]
        topics.append(kafka.OffsetFetchResponseTopics(name, rows))
    return kafka.OffsetFetchResponseGroup(group_id, topics, code)


def _held_in(context: CoordinatorContext, group_id: str) -> set[tuple[str, int]]:
    group = context.groups.get(group_id)
    return {(group.topics.get(key[0], ""), key[1]) for key in group.held} if group else set()


async def offset_delete(
    request: kafka.OffsetDeleteRequest, call: Call
) -> kafka.OffsetDeleteResponse:
    """Delete the offsets of topics that no member subscribes to."""
    try:
        coordinator = coordinator_of(call, request.group_id, Operation.DELETE)
        unreadable = call.refused_topics(Operation.READ, (topic.name for topic in request.topics))
        context, group = (
            coordinator.context,
            coordinator.handlers_of(request.group_id).heartbeats.group,
        )
        context.check_writable(request.group_id, group)
        kinds = {one.kafka.protocol_type for one in group.membership.members.values() if one.kafka}
        if kinds - {"", PROTOCOL_TYPE}:
            return kafka.OffsetDeleteResponse(Code.NON_EMPTY_GROUP)  # its topics are unknown
        subscribed, keys, topics = group.membership.subscribed(), set(), []
        for topic in request.topics:
            rows = []
            for row in topic.partitions:
                key, code = _key_of(context.topics(), topic.name, row.partition_index), Code.NONE
                if topic.name in unreadable:
                    code = Code.TOPIC_AUTHORIZATION_FAILED
                elif key is None:
                    code = Code.UNKNOWN_TOPIC_OR_PARTITION
                elif topic.name in subscribed or key in group.membership.owners:
                    code = Code.GROUP_SUBSCRIBED_TO_TOPIC
                else:
                    keys.add(key)
                rows.append(kafka.OffsetDeleteResponsePartition(row.partition_index, code))
            topics.append(kafka.OffsetDeleteResponseTopic(topic.name, rows))
        context.delete(request.group_id, group.delete_offsets(keys))
        return await after_commit(context, kafka.OffsetDeleteResponse(topics=topics))
    except (BrokerError, Refused) as error:
        return kafka.OffsetDeleteResponse(group_code(error))


def _is_administrative(request: kafka.OffsetCommitRequest) -> bool:
    """Return True for a commit that deletes or resets offsets, or finishes dead letters."""
    rows = (row for topic in request.topics for row in topic.partitions)
    return request.group_id.endswith(REDRIVE_SUFFIX) or any(r.committed_offset < 0 for r in rows)


HANDLERS: Handlers = {
    kafka.OffsetCommitRequest: audited("commit_offsets", offset_commit, _is_administrative),
    txn.TxnOffsetCommitRequest: txn_offset_commit,
    kafka.OffsetFetchRequest: offset_fetch,
    kafka.OffsetDeleteRequest: audited("delete_offsets", offset_delete),
}
