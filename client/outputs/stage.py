"""The handler and the acknowledger of a run with `output`.

The result is serialized as part of the call, so a result that cannot be is the call's failure. It
is queued only in place of the ack, because the call can still fail after the handler has returned.
"""

# ruff: noqa: SLF001 a stage is a part of its consumer

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import compress
from types import CoroutineType
from typing import Any

import msgspec

from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.consumer.handlers.batch_scheduler import IDEMPOTENT_MARK
from ringlog.client.consumer.handlers.scheduler import handling
from ringlog.client.errors import ClientClosed, InvalidArgument
from ringlog.client.group.acks.held_acks import CHECK_MS
from ringlog.client.group.acks.in_flight_blocks import FAILED, OPEN, Block, Span
from ringlog.client.group.acks.pending_outputs import Call, Row
from ringlog.client.group.batches import Batches
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import Operation, WaitUntil, is_interruption, send_request
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.outputs.batch_results import serialized_batch
from ringlog.client.outputs.queue import OVERHEAD_BYTES
from ringlog.client.outputs.results import (
    MAX_OUTPUT_BYTES,
    Serialized,
    awaited,
    must_await,
    rows_of,
    serialized,
    trace_of,
)
from ringlog.client.outputs.writer import TIMEOUT_MS, OutputWriter
from ringlog.client.protocol.messages import DescribeTopicRequest, DescribeTopicResponse
from ringlog.client.record import Record, first_appearance
from ringlog.client.runtime.arguments import SECONDS, existing_topic

_MIN_TIMESTAMP = SECONDS.stop

Finished = tuple[Call, int]
"""A call and its size."""


def check_output_handler(handler: object) -> None:
    """Raise InvalidArgument for a handler whose result is not its function's."""
    if hasattr(handler, IDEMPOTENT_MARK):
        raise InvalidArgument(
            "an @idempotent handler cannot have an output, because a repeat would skip it",
            hint="use two stages: one with an output, and one that writes to the database",
        )


def open_stage(
    consumer: ConsumerCore, handler: Callable[[Any], object], output: str, *, until_end: bool
) -> Operation[OutputStage]:
    """Start the writer for a run's `output`. The caller must run the stage's `close`."""
    consumer._refuse_nested_run()
    if consumer._in_group("run").core.outputs is not None:
        raise InvalidArgument(
            "this consumer already has a run with an output", hint="use a consumer for each"
        )
    is_compacted = False
    with suppress(ClientClosed):  # the run then returns at once
        yield from consumer._find_output(output)
        request = DescribeTopicRequest(existing_topic(output))
        timeout_ms = consumer._client.config.request_timeout_ms
        response = yield from send_request(ANY_BROKER, request, timeout_ms=timeout_ms)
        is_compacted = "compact" in response.expect(DescribeTopicResponse).config["cleanup.policy"]
    stage = OutputStage(consumer, handler, output, is_job=until_end, is_compacted=is_compacted)
    stage.start()
    return stage


class OutputStage:
    """The handler and the acknowledger that the workers of a run with `output` get."""

    def __init__(
        self,
        consumer: ConsumerCore,
        handler: Callable[[Any], object],
        topic: str,
        *,
        is_job: bool,
        is_compacted: bool,
    ) -> None:
        """Create the writer without starting it. Raises InvalidArgument."""
        check_output_handler(handler)
        self.topic = existing_topic(topic)
        self.nack = consumer.nack
        self.reject = consumer.reject
        self._handler = handler
        self._awaits = consumer._awaits
        self._group = consumer._in_group("run")
        self._in_flight = self._group.core.in_flight
        self._member = self._group.core.member
        self._is_compacted = is_compacted
        self._keeps_stored = is_compacted and consumer._poller.deserializes
        """A deserializer may give None for a value such as `null`, which is no tombstone."""
        connections = consumer._client.config
        self.writer = OutputWriter(self._group, connections, topic, is_job=is_job)
        self._queue = self.writer.queue
        self._batch: Finished | None = None

    def start(self) -> None:
        """Start the writer."""
        with self._group.changed:
            self._group.core.outputs = self._queue
            self._in_flight.refuse_acks(is_refused=True)
            self._in_flight.keep_stored(is_kept=self._keeps_stored)
        self.writer.thread.start()

    def close(self, error: BaseException | None) -> Operation[None]:
        """Wait for the last outputs, and stop the writer. `error` is what has ended the run."""
        until_ms = monotonic_ms() + (TIMEOUT_MS // 2 if is_interruption(error) else 3 * TIMEOUT_MS)
        try:
            with self._group.changed:
                while self._is_draining and monotonic_ms() < until_ms:
                    yield WaitUntil(monotonic_ms() + CHECK_MS)
        finally:
            self.stop()
        if error is None and (failure := self._queue.error) is not None:
            raise failure

    @property
    def _is_draining(self) -> bool:
        """Whether the writer can still commit calls that have ended."""
        is_working = self.writer.thread.is_alive() and not self._in_flight.is_over
        return is_working and not self._queue.is_empty

    @property
    def _default_topic(self) -> str | None:
        """The subscription can change during the run, and so can a pattern's matches."""
        return None if self.topic in self._member.topics else self.topic

    def stop(self) -> None:
        """Stop the writer, and give back the records whose outputs are not stored."""
        self.writer.stop()
        with self._group.changed:
            if not self._queue.is_empty:
                self._queue.give_up("the run ended before the output was stored")
            self._group.core.outputs = None
            self._in_flight.refuse_acks(is_refused=False)
            self._in_flight.keep_stored(is_kept=False)
        self._group.wake()
        if self.writer.thread.ident is None:
            self.writer.close()

    # -- `run` -------------------------------------------------------------------------------

    def call(self, record: Record) -> object:
        """Call the handler, and leave its outputs with the worker for `ack`."""
        block = self._in_flight.block_without_lock(record)
        result = self._handler(record)
        if self._awaits and (type(result) is CoroutineType or must_await(result)):
            return self._keep_later(result, block, record)
        self._keep(result, block, record)
        return None

    async def _keep_later(self, pending: object, block: Block | None, record: Record) -> None:
        result = await (pending if type(pending) is CoroutineType else awaited(pending))
        self._keep(result, block, record)

    def _keep(self, result: object, block: Block | None, record: Record) -> None:
        turn = handling.get()
        assert turn is not None
        turn.output = None
        if type(result) is not bytes:  # a worker's function has serialized it already
            result = serialized(result)
        if block is None:
            return
        if result is None and not self._is_compacted:
            turn.output = (block, record.offset, (), ()), OVERHEAD_BYTES
            return
        if type(result) is bytes and not self._in_flight.keeps_keys:
            # This is what `rows_of` would return, in a fifth of the time.
            trace = None
            timestamp = record.timestamp
            size_bytes = len(result) + 2 * OVERHEAD_BYTES
            if record.headers:
                trace = trace_of(record)
                if len(trace) < len(record.headers):  # another may mark a redriven copy
                    timestamp = first_appearance(record)[1]
                size_bytes += len(record.key or b"")
                for _, content in trace:
                    size_bytes += len(content or b"")
            if (
                size_bytes < MAX_OUTPUT_BYTES
                and timestamp >= _MIN_TIMESTAMP
                and self.topic not in self._member.topics
            ):
                row = (self.topic, result, record.key, trace, None, timestamp)
                turn.output = (block, record.offset, (row,), ()), size_bytes
                return
        rows, size_bytes = self._rows_of(result, block, self._with_stored_key(block, record))
        turn.output = (block, record.offset, rows, ()), size_bytes

    def _with_stored_key(self, block: Block, record: Record) -> Record:
        if not self._in_flight.keeps_keys:  # otherwise a deserializer has replaced the key
            return record
        return msgspec.structs.replace(record, key=block.key_at(record.offset))

    def _rows_of(
        self, result: Serialized, block: Block, record: Record
    ) -> tuple[tuple[Row, ...], int]:
        # A handler that has nacked or rejected a tombstone has said what becomes of it.
        refuses_none = self._is_compacted and _is_deletion(block, record) and _is_due(block, record)
        return rows_of(result, self._default_topic, record, refuses_none=refuses_none)

    def ack(self, _record: Record, /) -> bool:
        """Queue the outputs of the worker's last call."""
        turn = handling.get()
        assert turn is not None
        if (finished := turn.output) is None:
            return False
        turn.output = None
        self._queue.add(*finished)
        return True

    # -- `run_batches` -----------------------------------------------------------------------

    def call_batch(self, batches: Batches) -> object:
        """Call the handler with the current batch, and keep its outputs for `queue_batch`."""
        self._batch = None
        result = self._handler(batches.given)
        if self._awaits and must_await(result):
            return self._keep_batch_later(result, batches)
        self._keep_batch(result, batches)
        return None

    async def _keep_batch_later(self, pending: object, batches: Batches) -> None:
        self._keep_batch(await awaited(pending), batches)

    def _keep_batch(self, result: object, batches: Batches) -> None:
        blocks = list(_blocks_of(batches.spans))
        records = list(batches.records)
        if self._in_flight.keeps_keys:
            records = list(map(self._with_stored_key, blocks, records))
        result = serialized_batch(result, records, is_changed=batches.is_changed)
        places = [(block, one.offset) for block, one in zip(blocks, records, strict=True)]
        is_open = [block.marks[offset - block.base] == OPEN for block, offset in places]
        if isinstance(result, list):
            parts = list(map(self._rows_of, result, blocks, records))
            is_in_doubt = any(
                rows and not is_own for (rows, _), is_own in zip(parts, is_open, strict=True)
            )
        else:
            newest = Record(timestamp=max(first_appearance(one)[1] for one in records))
            parts = [rows_of(result, self._default_topic, newest)]
            is_in_doubt = bool(parts[0][0]) and not all(is_open)
        if not (places := list(compress(places, is_open))):
            return
        if is_in_doubt:
            # Some outputs may be those of the failed records, whose retry or redrive would repeat
            # them. A list may be in another order, so dropping a part of it could lose an output.
            # This error splits the batch, and costs the other records no attempt.
            raise ValueError("a record of the batch has failed, so the batch's outputs are dropped")
        # For the same reason, even a list is one call, which is stored whole or not at all.
        outputs = tuple(row for rows, _ in parts for row in rows)
        size_bytes = sum(size for _, size in parts) + OVERHEAD_BYTES * len(places)
        self._batch = (*places[0], outputs, tuple(places[1:])), size_bytes

    def queue_batch(self) -> None:
        """Queue the outputs of the last batch."""
        if self._batch is not None:
            self._queue.add(*self._batch)
        self._batch = None


def _is_due(block: Block, record: Record) -> bool:
    """Return False if the handler has nacked or rejected the record."""
    return block.marks[record.offset - block.base] != FAILED


def _is_deletion(block: Block, record: Record) -> bool:
    """Return True for a tombstone with a key. A block from before the run has no stored records."""
    stored = block.stored_at(record.offset) or record
    return stored.value is None and record.key is not None


def _blocks_of(spans: Iterable[Span]) -> Iterator[Block]:
    """Yield the block of each record."""
    for span in spans:
        yield from [span.block] * len(span.places)
