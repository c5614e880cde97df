"""Produce.

A partition accepts any sequence number from a producer that it does not know, and Kafka clients
send several batches without waiting. If the first were refused and the second stored, the retry of
the first would be out of order for good. So the request with a producer's first batch is answered
before the next one begins, and after a refusal its later batches are refused until that one is
back.
"""

from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from ringlog.broker.handlers.record_checks import CheckedPartition
from ringlog.broker.kafka.calls import Call, Disconnect, Handlers, NativeReply, timeout_of
from ringlog.broker.kafka.errors import PARTITION_CODES, Code, Codes, code_of, message_of
from ringlog.broker.kafka.invalid_batches import with_details
from ringlog.broker.kafka.messages import core as kafka
from ringlog.broker.runtime.log_throttle import escaped
from ringlog.broker.runtime.quotas import RECHECK_MS
from ringlog.client.errors import BrokerError, ErrorCode, QuotaExceeded
from ringlog.client.protocol import messages as native
from ringlog.registry.access import Operation, Resource
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.validation import CheckResult, check_quickly
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, NO_PRODUCER_ID

FIRST_VERSION = 3
"""The first version of Produce that carries record batches instead of message sets."""

MAX_REFUSALS = 4096
"""Maximum number of refused first batches to remember for one connection."""

FLUSH_POLL_MS = 2
"""Delay before a request that waits for room under `max_unflushed_bytes` checks again."""

_CODES: Codes = {
    **PARTITION_CODES,
    # This code means "not stored, retry here", and costs the client no metadata request.
    ErrorCode.BUSY: Code.NOT_ENOUGH_REPLICAS,
    ErrorCode.DISK_FULL: Code.NOT_ENOUGH_REPLICAS,
}

_MIRRORED_CODES: Codes = {**_CODES, ErrorCode.READ_ONLY: Code.NOT_ENOUGH_REPLICAS}
"""The codes for a mirrored topic, which becomes writable when its site is promoted."""

_RETRIED = frozenset(
    {
        Code.CORRUPT_MESSAGE,
        Code.UNKNOWN_TOPIC_OR_PARTITION,
        Code.NOT_LEADER_OR_FOLLOWER,
        Code.REQUEST_TIMED_OUT,
        Code.NOT_ENOUGH_REPLICAS,
        Code.KAFKA_STORAGE_ERROR,
    }
)
"""The codes after which a client sends the same batch again."""

_Result = kafka.PartitionProduceResponse


class _Batch(msgspec.Struct):
    """One partition's part of a request."""

    topic: str
    partition: int
    data: memoryview
    checked: CheckResult | None = None
    result: _Result | None = None

    def refuse(self, code: int, message: str | None) -> None:
        self.result = _Result(self.partition, code, -1, error_message=message)


class _Refusal(NamedTuple):
    sequence: int
    code: int


_Producer = tuple[str, int, int, int]
"""Topic, partition, producer id and producer epoch."""


async def produce(request: kafka.ProduceRequest, call: Call) -> kafka.ProduceResponse | None:
    """Append the batches, and respond when `acks` is satisfied. With 0, there is no response."""
    batches = [
        _Batch(topic.name, row.index, memoryview(row.records or b""))
        for topic in request.topic_data
        for row in topic.partition_data
    ]
    if call.header.version < FIRST_VERSION:
        for batch in batches:
            batch.refuse(Code.UNSUPPORTED_VERSION, None)
    elif request.acks not in {native.ACKS_ALL, 0, 1}:
        for batch in batches:
            batch.refuse(Code.INVALID_REQUIRED_ACKS, f"acks is {request.acks}; use -1, 0 or 1")
    else:
        gateway, timeout_ms = call.gateway, timeout_of(request.timeout_ms)
        frames = [batch.data for batch in batches]
        if gateway.requires_login or not _check_at_once(batches, frames):
            await _check_records(batches, call)
        allowed_bytes = gateway.context.config.max_unflushed_bytes - sum(map(len, frames))
        if gateway.core.metrics.unstored_bytes_now > allowed_bytes:
            await _wait_for_room(max(0, allowed_bytes), timeout_ms, call)
        await _append(batches, request.acks, timeout_ms, call)
    if request.acks != 0:
        return _response(request, batches, call)
    for batch in batches:
        if batch.result is not None and batch.result.error_code:
            # As in Kafka, this is the only way to make the client refresh its metadata.
            raise Disconnect(
                f"a batch with acks=0 was refused: {escaped(batch.result.error_message)}"
            )
    return None


def _response(
    request: kafka.ProduceRequest, batches: list[_Batch], call: Call
) -> kafka.ProduceResponse:
    results = [batch.result for batch in batches if batch.result]
    topics, start = [], 0
    for topic in request.topic_data:
        end = start + len(topic.partition_data)
        topics.append(kafka.TopicProduceResponse(topic.name, results[start:end]))
        start = end
    return kafka.ProduceResponse(topics, call.throttle_time_ms("in") if call.user else 0)


def _check_at_once(batches: list[_Batch], frames: list[memoryview]) -> bool:
    """Check the records if that is cheap, and return True if it was."""
    results = check_quickly(frames)
    for index, checked in enumerate(results):
        batches[index].checked = checked
    return len(results) == len(batches)


async def _check_records(batches: list[_Batch], call: Call) -> None:
    """Check the records ahead of the native handler, where the wait would outdate `_wait_for_room`.

    The connection's next request does not begin meanwhile.
    """
    allowed = [one for one in batches if call.allows(Operation.WRITE, Resource.TOPIC, one.topic)]
    reply: NativeReply[Any] = NativeReply(call.client)
    call.gateway.core.checker.check(reply, [batch.data for batch in allowed], reply.complete)
    with suppress(BrokerError):  # the native handler tries again, and reports the error
        for batch, checked in zip(allowed, await reply, strict=True):
            batch.checked = checked


async def _wait_for_room(allowed_bytes: int, timeout_ms: int, call: Call) -> None:
    """Hold the connection's requests while the disk is behind, for at most `timeout_ms`.

    A refusal would lose the batches of acks=0, and reorder those of producers without idempotence.
    """
    gateway = call.gateway
    now_ms, metrics = gateway.context.runtime.monotonic_ms, gateway.core.metrics
    end_ms = now_ms() + timeout_ms
    while metrics.unstored_bytes_now > allowed_bytes and now_ms() < end_ms and not gateway.stopping:
        await call.sleep_until(now_ms() + FLUSH_POLL_MS)


async def _append(batches: list[_Batch], acks: int, timeout_ms: int, call: Call) -> None:
    """Pass the batches to the native handler, and set their results."""
    refusals: dict[_Producer, _Refusal] = call.client.state.setdefault("refused batches", {})
    firsts = _first_batches(batches, refusals, call)
    batches = [batch for batch in batches if batch.result is None]
    try:
        results = await _within_quota(batches, acks, timeout_ms, call, may_overlap=not firsts)
    except BrokerError as error:
        results = [native.ProduceResult(-1, -1, error.info())] * len(batches)
    for batch, result in zip(batches, results, strict=True):
        if result.error is None:
            time_ms = result.append_time_ms if type(result) is native.StampedResult else -1
            batch.result = _Result(
                batch.partition, 0, result.base_offset, time_ms, result.log_start
            )
        else:
            lineage = call.gateway.core.site.lineage(batch.topic)
            codes = _CODES if lineage is None or lineage.state == "saved" else _MIRRORED_CODES
            batch.refuse(code_of(result.error, codes), message_of(result.error))
            batch.result = await with_details(call, batch.result, batch.data, result.error)
    for batch, producer, sequence in firsts:
        if batch.result is not None and batch.result.error_code in _RETRIED:
            refusals.setdefault(producer, _Refusal(sequence, batch.result.error_code))
    if len(refusals) > MAX_REFUSALS:
        raise Disconnect(f"more than {MAX_REFUSALS} refused batches were not sent again")


async def _within_quota(
    batches: list[_Batch], acks: int, timeout_ms: int, call: Call, *, may_overlap: bool
) -> list[native.ProduceResult]:
    """Run the native request, and hold the connection's requests while the user is over quota.

    As in Kafka, a quota never refuses a batch, for the reasons given in `_wait_for_room`.
    """
    context, client = call.gateway.context, call.client
    targets: list[native.ProducePartition] = []
    frames = []
    for batch in batches:
        frames.append(batch.data)
        if batch.checked is None:
            targets.append(native.ProducePartition(batch.topic, b"", batch.partition))
        else:
            targets.append(CheckedPartition(batch.topic, b"", batch.partition, batch.checked))
    request = native.ProduceRequest(acks, timeout_ms, targets)
    while True:
        reply = call.native(request, native.ProduceResponse, frames)
        throttle = context.quotas.throttle(call.user, "in") if call.user else None
        call.overlaps = may_overlap and not (throttle and throttle.is_waiting(client.sender))
        try:
            return (await reply).results
        except QuotaExceeded:
            call.overlaps = False
            if not client.is_open:
                raise
        await call.sleep_until(context.runtime.monotonic_ms() + RECHECK_MS)


def _first_batches(
    batches: list[_Batch], refusals: dict[_Producer, _Refusal], call: Call
) -> list[tuple[_Batch, _Producer, int]]:
    """Return the batches that may be their producer's first, and refuse those that overtook one."""
    firsts: list[tuple[_Batch, _Producer, int]] = []
    for batch in batches:
        try:
            header = (batch.checked and batch.checked.header) or read_header(batch.data)
        except StorageError:
            continue  # the partition reports an invalid batch
        if header.producer_id == NO_PRODUCER_ID:
            continue
        producer = (batch.topic, batch.partition, header.producer_id, header.producer_epoch)
        refusal = refusals.pop(producer, None)
        if len(batch.topic) > MAX_TOPIC_NAME_LENGTH or _knows_producer(batch, header, call):
            continue
        if refusal is not None and header.base_sequence > refusal.sequence:
            refusals[producer] = refusal
            batch.refuse(
                refusal.code, f"the batch with sequence {refusal.sequence} must come first"
            )
        else:
            firsts.append((batch, producer, header.base_sequence))
    return firsts


def _knows_producer(batch: _Batch, header: BatchHeader, call: Call) -> bool:
    try:
        log = call.gateway.core.partitions.find(batch.topic, b"", batch.partition).log
    except BrokerError:
        return False
    return log.knows_producers and header.producer_id in log.producers


HANDLERS: Handlers = {kafka.ProduceRequest: produce}
