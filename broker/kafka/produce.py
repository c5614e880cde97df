"""Produce: what Kafka's protocol adds to the path that it shares with native requests.

As in Kafka, a request waits for a quota or a slow disk, and the connection's next requests wait
behind it. A refusal would lose the batches of acks=0, and reorder those of producers without
idempotence.

A partition accepts any sequence number from a producer that it does not know, and Kafka clients
send several batches without waiting. If the first were refused and the second stored, the retry of
the first would be out of order for good. So the request with a producer's first batch is answered
before the next one begins, and after a refusal its later batches are refused until that one is
back.
"""

from typing import ClassVar, NamedTuple

import msgspec

from ringlog.broker.handlers.producing.produce_admission import VALID_ACKS
from ringlog.broker.handlers.producing.produce_call import Batch, ProduceCall
from ringlog.broker.kafka import produce_codec
from ringlog.broker.kafka.calls import (
    MAX_THROTTLE_MS,
    Call,
    Client,
    Disconnect,
    Gateway,
    Task,
    timeout_of,
)
from ringlog.broker.kafka.codec import RequestHeader
from ringlog.broker.kafka.errors import PARTITION_CODES, Code, Codes, code_of, message_of
from ringlog.broker.kafka.invalid_batches import with_details
from ringlog.broker.kafka.messages import core as kafka
from ringlog.broker.runtime.log_throttle import escaped
from ringlog.client.errors import BrokerError, ErrorCode
from ringlog.client.protocol import messages as native
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, NO_PRODUCER_ID

MAX_REFUSALS = 4096
"""Maximum number of refused first batches to remember for one connection."""

_REFUSALS = "refused batches"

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


class _Refusal(NamedTuple):
    sequence: int
    code: int


_Producer = tuple[str, int, int, int]
"""Topic, partition, producer id and producer epoch."""


def begin(gateway: Gateway, client: Client, task: Task, data: memoryview) -> None:
    """Decode a request and submit it. Raises Malformed, and then nothing has begun."""
    request = produce_codec.decode(data, task.version)
    metrics = gateway.core.metrics.requests
    call = _KafkaProduce(
        sender=client.sender,
        user=client.user,
        acks=request.acks,
        timeout_ms=timeout_of(request.timeout_ms),
        batches=request.batches,
        gateway=gateway,
        client=client,
        task=task,
        request=request,
        began_s=metrics.clock_s() if metrics else 0.0,
    )
    if task.version < produce_codec.FIRST_VERSION:
        call.refuse_all(Code.UNSUPPORTED_VERSION, None)
    elif request.acks not in VALID_ACKS:
        call.refuse_all(Code.INVALID_REQUIRED_ACKS, f"acks is {request.acks}; use -1, 0 or 1")
    else:
        if refusals := client.state.get(_REFUSALS):
            call.refuse_overtaking(refusals)
        gateway.core.admission.submit(call)


class _KafkaProduce(ProduceCall, kw_only=True):
    """A request of Kafka's protocol."""

    holds_connection: ClassVar[bool] = True

    gateway: Gateway
    client: Client
    task: Task
    request: produce_codec.Request
    began_s: float
    refused: dict[Batch, _Result] = msgspec.field(default_factory=dict)
    """The results of the batches that were not submitted."""

    @property
    def is_connected(self) -> bool:
        return self.client.is_open

    def on_appended(self) -> None:
        if len(self.batches) == len(self.request.batches):
            self.client.allow_overlap(self.task)

    def respond(self) -> None:
        error = None
        for batch in self.request.batches:
            error = error or batch.result.error
        if (metrics := self.gateway.core.metrics.requests) is not None:
            metrics.add(native.ApiKey.PRODUCE, error, None, self.began_s)
        task = self.task
        if error is not None or self.refused:
            self._report_errors()
        elif self.acks == 0:
            self.client.finish(task, [])
        else:
            pause_ms = min(self.throttle.delay_ms(), MAX_THROTTLE_MS) if self.throttle else 0
            response = produce_codec.encode_success(
                self.request, task.version, task.correlation_id, pause_ms
            )
            self.client.finish(task, [response])

    def fail(self, error: BrokerError) -> None:
        for batch in self.batches:
            batch.result = native.ProduceResult(-1, -1, error.info())
        self.respond()

    # -- Errors --------------------------------------------------------------------------

    def refuse_all(self, code: int, message: str | None) -> None:
        """Respond without submitting any batch."""
        for batch in self.batches:
            self.refused[batch] = _failure(batch, code, message)
        self._report_errors()

    def refuse_overtaking(self, refusals: dict[_Producer, _Refusal]) -> None:
        """Take out the batches that follow a refused first batch of their producer."""
        for batch in self.batches:
            if (header := _idempotent_header(batch)) is None:
                continue
            producer = _producer_of(batch, header)
            refusal = refusals.pop(producer, None)
            if refusal is None or self._knows_producer(batch, header):
                continue
            if header.base_sequence > refusal.sequence:
                refusals[producer] = refusal
                message = f"the batch with sequence {refusal.sequence} must come first"
                self.refused[batch] = _failure(batch, refusal.code, message)
        self.batches = [batch for batch in self.batches if batch not in self.refused]

    def _report_errors(self) -> None:
        """Leave the rest to a coroutine, which can wait for a worker and close the connection."""
        self.task.coroutine = self._response_with_errors()
        self.client.resume_later(self.task)

    async def _response_with_errors(self) -> kafka.ProduceResponse | None:
        task = self.task
        header = RequestHeader(kafka.ProduceRequest.api.key, task.version, task.correlation_id, "")
        call = Call(self.gateway, self.client, header)
        topics = []
        for topic in self.request.topics:
            results = []
            for batch in topic.batches:
                result = self.refused.get(batch) or await self._result_of(batch, call)
                if self.acks == 0 and result.error_code:
                    # As in Kafka, this is the only way to make the client refresh its metadata.
                    raise Disconnect(
                        f"a batch with acks=0 was refused: {escaped(result.error_message)}"
                    )
                results.append(result)
            topics.append(kafka.TopicProduceResponse(topic.name, results))
        return kafka.ProduceResponse(topics, call.throttle_time_ms("in")) if self.acks else None

    async def _result_of(self, batch: Batch, call: Call) -> _Result:
        result = batch.result
        if result.error is None:
            time_ms = result.append_time_ms if type(result) is native.StampedResult else -1
            return _Result(batch.partition, 0, result.base_offset, time_ms, result.log_start)
        lineage = self.gateway.core.site.lineage(batch.topic)
        codes = _CODES if lineage is None or lineage.state == "saved" else _MIRRORED_CODES
        failure = _failure(batch, code_of(result.error, codes), message_of(result.error))
        failure = await with_details(call, failure, batch.data, result.error)
        if failure.error_code in _RETRIED and len(batch.topic) <= MAX_TOPIC_NAME_LENGTH:
            self._remember_if_first(batch, failure.error_code)
        return failure

    def _remember_if_first(self, batch: Batch, code: int) -> None:
        # An appended first batch has made its producer known, but it may yet be truncated.
        header = batch.first_header
        if header is None:
            header = _idempotent_header(batch)
            if header is None or self._knows_producer(batch, header):
                return
        refusals = self.client.state.setdefault(_REFUSALS, {})
        refusals.setdefault(_producer_of(batch, header), _Refusal(header.base_sequence, code))
        if len(refusals) > MAX_REFUSALS:
            raise Disconnect(f"more than {MAX_REFUSALS} refused batches were not sent again")

    def _knows_producer(self, batch: Batch, header: BatchHeader) -> bool:
        try:
            log = self.gateway.core.partitions.find(batch.topic, b"", batch.partition).log
        except BrokerError:
            return False
        return log.knows_producers and header.producer_id in log.producers


def _failure(batch: Batch, code: int, message: str | None) -> _Result:
    return _Result(batch.partition, code, -1, error_message=message)


def _idempotent_header(batch: Batch) -> BatchHeader | None:
    """Return the header of a batch that has a producer id and has not been appended."""
    try:
        header = read_header(batch.data)
    except StorageError:
        return None
    return None if header.producer_id == NO_PRODUCER_ID else header


def _producer_of(batch: Batch, header: BatchHeader) -> _Producer:
    return batch.topic, batch.partition, header.producer_id, header.producer_epoch
