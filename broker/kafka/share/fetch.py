"""ShareFetch: apply the acks, lease records at the coordinator, and read them here.

Leases count records, but a response is limited in bytes. What is leased and not sent goes back
without counting an attempt. Batches without records, such as aborted ones, are finished here,
and so are those that were redriven for another group.
"""

from collections import defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.membership import FIRST_EPOCH
from ringlog.broker.kafka.calls import Call, Handlers
from ringlog.broker.kafka.errors import Code, Outcome, Refused, attempt
from ringlog.broker.kafka.fetch import FETCH_CODES
from ringlog.broker.kafka.groups.coordinators import (
    GROUP_CODES,
)
from ringlog.broker.kafka.messages import share as kafka
from ringlog.broker.kafka.share.acks import (
    acknowledge,
    at_coordinator,
    readable_topic,
    settle,
    share_acknowledge,
    unprocessed,
)
from ringlog.broker.kafka.share.sessions import Session, Sessions
from ringlog.client.errors import BrokerError, error_from
from ringlog.client.group.offset_ranges import merged
from ringlog.client.protocol import groups as native
from ringlog.client.protocol.messages import FetchPartition, FetchRequest, FetchResponse
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH, only_group
from ringlog.storage.types import Buffer

MAX_WAIT_MS = 5_000
RETRY_MS = 200
READ_BYTES = 256 << 10
MAX_RESPONSE_BYTES = 4 << 20
MAX_DELIVERY_COUNT = 2**15 - 1


@dataclass
class _Partition:
    """One row of a response."""

    outcome: Outcome = field(default_factory=Outcome)
    ack: Outcome = field(default_factory=Outcome)
    batches: dict[int, Buffer] = field(default_factory=dict)
    """By base offset, since several leases can share a batch."""
    acquired: list[kafka.AcquiredRecords] = field(default_factory=list)


async def share_fetch(
    sessions: Sessions, request: kafka.ShareFetchRequest, call: Call
) -> kafka.ShareFetchResponse:
    """Acknowledge records and acquire more."""
    with attempt(GROUP_CODES) as whole:
        session = sessions.advance(call, request)
    if whole.code:
        return kafka.ShareFetchResponse(0, whole.code, whole.message)
    rows: dict[PartitionKey, _Partition] = defaultdict(_Partition)
    for key, outcome in (await acknowledge(call, session, request.topics)).items():
        rows[key].ack = outcome
    if not session.is_closed and request.max_records > 0 and request.max_bytes > 0:
        leases = await _acquire(call, session, request, rows)
        await _deliver(call, session, leases, rows, min(request.max_bytes, MAX_RESPONSE_BYTES))
    topics = defaultdict(list)
    for (topic_uuid, number), row in rows.items():
        data = kafka.ShareFetchResponsePartitionData(
            partition_index=number,
            error_code=row.outcome.code,
            error_message=row.outcome.message,
            acknowledge_error_code=row.ack.code,
            acknowledge_error_message=row.ack.message,
            current_leader=kafka.ShareFetchResponseLeaderIdAndEpoch(-1, -1),
            records=b"".join(row.batches.values()),
            acquired_records=row.acquired,
        )
        topics[topic_uuid].append(data)
    return kafka.ShareFetchResponse(
        throttle_time_ms=call.throttle_time_ms("out"),
        acquisition_lock_timeout_ms=session.lock_ms,
        responses=[kafka.ShareFetchableTopicResponse(*one) for one in topics.items()],
    )


async def _acquire(
    call: Call,
    session: Session,
    request: kafka.ShareFetchRequest,
    rows: dict[PartitionKey, _Partition],
) -> list[native.Acquired]:
    """Lease records of the partitions that can be read here, and give the others their errors."""
    context = call.gateway.context
    keys = []
    for key in sorted(session.partitions):
        with attempt(FETCH_CODES) as outcome:
            name = readable_topic(call, key[0])
            if not call.gateway.core.partitions.find(name, *key).is_ready:
                raise Refused(Code.NOT_LEADER_OR_FOLLOWER)
            keys.append(key)
        if outcome.code:
            rows[key].outcome = outcome
    wait_ms = min(request.max_wait_ms, MAX_WAIT_MS)
    if keys and not call.throttle_time_ms("out"):
        acquire = native.AcquireRequest(
            session.group_id,
            session.member_id,
            FIRST_EPOCH,
            request.max_records,
            wait_ms,
            only=tuple(keys),
            broker_id=context.broker_id,
        )
        # Clients accept no group errors here. The member's next heartbeat reports them.
        with suppress(BrokerError):
            response = await at_coordinator(call, acquire, native.AcquireResponse)
            session.lock_ms = response.lock_ms
            return response.ranges
    await call.sleep_until(context.runtime.monotonic_ms() + min(wait_ms, RETRY_MS))
    return []


async def _deliver(
    call: Call,
    session: Session,
    leases: list[native.Acquired],
    rows: dict[PartitionKey, _Partition],
    room_bytes: int,
) -> None:
    """Add the leased records to `rows`, exceeding `room_bytes` by one batch at most."""
    by_partition: dict[PartitionKey, deque[native.Acquired]] = defaultdict(deque)
    for lease in sorted(leases, key=lambda one: one.start):
        by_partition[lease.topic_uuid, lease.partition].append(lease)
    unsent = []
    for key, left in by_partition.items():
        row = rows[key]
        rest = native.SettlePartition(*key, [], [], 0)
        with attempt(FETCH_CODES) as outcome:
            while left and room_bytes > 0 and call.client.is_open and not session.is_closed:
                if not (data := await _read(call, left[0], min(room_bytes, READ_BYTES))):
                    break
                skipped = await _for_other_groups(call, data, session.group_id, left[-1].end)
                room_bytes -= _take(data, skipped, left, row, rest)
        # Clients ignore the records of a row with an error. The coordinator skips deleted records.
        if not row.acquired and outcome.code != Code.OFFSET_OUT_OF_RANGE:
            row.outcome = outcome
        rest.acked = merged(rest.acked)
        rest.failed = [unprocessed(one.start, one.end) for one in left]
        if rest.acked or rest.failed:
            unsent.append(rest)
    await settle(call, session, unsent)  # if this fails, the locks expire


async def _read(call: Call, lease: native.Acquired, most_bytes: int) -> Buffer:
    target = FetchPartition(lease.topic, lease.topic_uuid, lease.partition, lease.start, most_bytes)
    reply = call.native(
        FetchRequest(RETRY_MS, 1, most_bytes, [target], reads_gaps=True), FetchResponse
    )
    (result,) = (await reply).results
    if result.error is not None:
        raise error_from(result.error)
    return reply.frames[result.frame] if result.frame >= 0 else b""


async def _for_other_groups(call: Call, data: Buffer, group_id: str, end: int) -> set[int]:
    """Return the base offsets, below `end`, of the batches that are for another group only."""
    found: set[int] = set()
    for position, header in iter_batches(data):
        if header.base_offset >= end:
            break
        if header.producer_epoch == ONE_GROUP_EPOCH:
            with suppress(StorageError):  # the client reports a batch that cannot be decoded
                records = await call.on_worker(partial(decode_records, data, position))
                if records and only_group(header, records[0].headers) not in {
                    None,
                    group_id.encode(),
                }:
                    found.add(header.base_offset)
    return found


def _take(
    data: Buffer,
    skipped: set[int],
    left: deque[native.Acquired],
    row: _Partition,
    rest: native.SettlePartition,
) -> int:
    """Move the leases that `data` covers to `row`, or gaps to `rest`. Return the bytes added."""
    added_bytes = 0
    for position, header in iter_batches(data):
        while left and left[0].start < header.next_offset:
            lease = left.popleft()
            start = lease.start
            end = min(lease.end, header.next_offset)
            if end < lease.end:
                left.appendleft(replace(lease, start=end))
            if header.is_empty or header.base_offset in skipped:
                rest.acked += (start, end)
                if header.is_lost:
                    rest.lost += ((start, end),)
                continue
            if header.base_offset not in row.batches:
                row.batches[header.base_offset] = bytes(
                    data[position : position + header.size_bytes]
                )
                added_bytes += header.size_bytes
            row.acquired.append(
                kafka.AcquiredRecords(start, end - 1, min(lease.attempt, MAX_DELIVERY_COUNT))
            )
        if not left:
            break
    return added_bytes


def handlers() -> Handlers:
    """Return the handlers that use one broker's sessions."""
    sessions = Sessions()
    return {
        kafka.ShareFetchRequest: partial(share_fetch, sessions),
        kafka.ShareAcknowledgeRequest: partial(share_acknowledge, sessions),
    }
