"""ShareFetch: apply the acks, lease records at the coordinator, and read them here.

Leases count records, but a response is limited in bytes. What is leased and not sent goes back
without counting an attempt.
"""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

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
from ringlog.broker.kafka.share.pace import (
    BATCH_OPTIMIZED,
    RECORD_LIMIT,
    Delivery,
    records_to_acquire,
)
from ringlog.broker.kafka.share.records import LeaseReader, Room
from ringlog.broker.kafka.share.sessions import Session, Sessions
from ringlog.broker.transactions.calls import spawn
from ringlog.client.errors import BrokerError
from ringlog.client.protocol import groups as native

MAX_WAIT_MS = 5_000
RETRY_MS = 200
MAX_RESPONSE_BYTES = 4 << 20
MAX_DELIVERY_COUNT = 2**15 - 1
_DELIVERY = "share delivery"


@dataclass
class _Partition:
    """One row of a response."""

    outcome: Outcome = field(default_factory=Outcome)
    ack: Outcome = field(default_factory=Outcome)
    records: bytes = b""
    acquired: list[kafka.AcquiredRecords] = field(default_factory=list)


async def share_fetch(
    sessions: Sessions, request: kafka.ShareFetchRequest, call: Call
) -> kafka.ShareFetchResponse:
    """Acknowledge records and acquire more."""
    with attempt(GROUP_CODES) as whole:
        _check(request)
        session = sessions.advance(call, request)
    if whole.code:
        return kafka.ShareFetchResponse(0, whole.code, whole.message)
    rows: dict[PartitionKey, _Partition] = defaultdict(_Partition)
    # The leases do not wait for the acks to commit, so that both can share one flush.
    acks = spawn(acknowledge(call, session, request))
    leases = defaultdict(list)
    if not session.is_closed and request.max_records > 0 and request.max_bytes > 0:
        for lease in await _acquire(call, session, request, rows):
            leases[lease.topic_uuid, lease.partition].append(lease)
    for key, outcome in (await acks).items():
        rows[key].ack = outcome
    readers = {key: LeaseReader(call, session.group_id, leases[key]) for key in leases}
    await _deliver(call, session, readers, rows, min(request.max_bytes, MAX_RESPONSE_BYTES))
    # Nothing may be awaited between this check and a response that has records.
    if readers and call.client.has_hung_up():
        await _take_back(call, session, readers, rows)
    call.client.state[_DELIVERY] = Delivery(
        monotonic_ms=call.gateway.context.runtime.monotonic_ms(),
        records=sum(one.end - one.start for each in readers.values() for one in each.delivered),
        batch_records=max((each.batch_records for each in readers.values()), default=0),
    )
    topics = defaultdict(list)
    for (topic_uuid, number), row in rows.items():
        data = kafka.ShareFetchResponsePartitionData(
            partition_index=number,
            error_code=row.outcome.code,
            error_message=row.outcome.message,
            acknowledge_error_code=row.ack.code,
            acknowledge_error_message=row.ack.message,
            current_leader=kafka.ShareFetchResponseLeaderIdAndEpoch(-1, -1),
            records=row.records,
            acquired_records=row.acquired,
        )
        topics[topic_uuid].append(data)
    return kafka.ShareFetchResponse(
        throttle_time_ms=call.throttle_time_ms("out"),
        acquisition_lock_timeout_ms=session.lock_ms,
        responses=[kafka.ShareFetchableTopicResponse(*one) for one in topics.items()],
    )


def _check(request: kafka.ShareFetchRequest) -> None:
    if request.share_acquire_mode not in {BATCH_OPTIMIZED, RECORD_LIMIT}:
        raise Refused(Code.INVALID_REQUEST, "the acquire mode must be 0 or 1")
    # A renewed lock could expire while its request waits for records (KIP-1222).
    limits = (request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records)
    if request.is_renew_ack and any(limits):
        raise Refused(
            Code.INVALID_REQUEST,
            "a fetch that renews locks must set MaxWaitMs, MinBytes, MaxBytes and MaxRecords to 0",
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
    if keys and call.client.is_open and not call.throttle_time_ms("out"):
        max_records = records_to_acquire(
            request,
            call.client.state.get(_DELIVERY, Delivery()),
            lock_ms=session.lock_ms,
            monotonic_ms=context.runtime.monotonic_ms(),
        )
        # Clients accept no group errors here. The member's next heartbeat reports them.
        with suppress(BrokerError):
            return await _lease(call, session, keys, max_records=max_records, wait_ms=wait_ms)
    await call.sleep_until(context.runtime.monotonic_ms() + min(wait_ms, RETRY_MS))
    return []


async def _lease(
    call: Call, session: Session, keys: list[PartitionKey], *, max_records: int, wait_ms: int
) -> list[native.Acquired]:
    """Ask the coordinator for records of these partitions. Raises BrokerError."""
    request = native.AcquireRequest(
        session.group_id,
        session.member_id,
        FIRST_EPOCH,
        max_records,
        wait_ms,
        only=tuple(keys),
        broker_id=call.gateway.context.broker_id,
    )
    response = await at_coordinator(call, request, native.AcquireResponse)
    session.lock_ms = response.lock_ms
    return response.ranges


async def _deliver(
    call: Call,
    session: Session,
    readers: dict[PartitionKey, LeaseReader],
    rows: dict[PartitionKey, _Partition],
    room_bytes: int,
) -> None:
    """Add the leased records to `rows`. Only a first batch may exceed `room_bytes`."""
    room = Room(min(room_bytes, max(call.client.available_bytes, 1)))
    unsent = []
    # The partitions take turns at being first, or one with oversized batches might never be sent.
    keys = sorted(readers)
    turn = session.next_epoch % max(len(keys), 1)
    for key in keys[turn:] + keys[:turn]:
        reader = readers[key]
        with attempt(FETCH_CODES) as outcome:
            while reader.unread and room.left_bytes > 0:
                is_wanted = call.client.is_open and not session.is_closed
                if not is_wanted or not await reader.read(room):
                    break
        if reader.gap and not reader.delivered and not reader.unread:
            # Otherwise a gap would take as many requests as the same number of records.
            with suppress(BrokerError):
                leases = await _lease(call, session, [key], max_records=len(reader.gap), wait_ms=0)
                reader.skip_gap(leases)
        row = rows[key]
        row.records = b"".join(reader.batches)
        row.acquired = [
            kafka.AcquiredRecords(one.start, one.end - 1, min(one.attempt, MAX_DELIVERY_COUNT))
            for one in reader.delivered
        ]
        # Clients ignore the records of a row with an error. The coordinator skips deleted records.
        if not row.acquired and outcome.code != Code.OFFSET_OUT_OF_RANGE:
            row.outcome = outcome
        rest = reader.undelivered()
        if rest.acked or rest.failed:
            unsent.append(rest)
    await settle(call, session, unsent)  # if this fails, the locks expire


async def _take_back(
    call: Call,
    session: Session,
    readers: dict[PartitionKey, LeaseReader],
    rows: dict[PartitionKey, _Partition],
) -> None:
    """Remove the records from a response that cannot be sent, and end their leases."""
    unsent = []
    for key, reader in readers.items():
        rows[key].records = b""
        rows[key].acquired = []
        if returned := [unprocessed(one.start, one.end) for one in reader.delivered]:
            unsent.append(native.SettlePartition(*key, [], returned, 0))
    await settle(call, session, unsent)  # if this fails, the locks expire


def handlers() -> Handlers:
    """Return the handlers that use one broker's sessions."""
    sessions = Sessions()
    return {
        kafka.ShareFetchRequest: partial(share_fetch, sessions),
        kafka.ShareAcknowledgeRequest: partial(share_acknowledge, sessions),
    }
