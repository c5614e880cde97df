"""`output=` of `run` and `run_batches`: turn what a handler returns into records.

The result is serialized as part of the call, so a result that cannot be is the call's failure. It
is queued only in place of the ack, because the call can still fail after the handler has returned.
`client.group.acks.output_queue` describes the rest of its way.
"""

import enum
import inspect
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from types import AsyncGeneratorType, CoroutineType
from typing import TYPE_CHECKING, Any

import msgspec

from ringlog.client.consumer.handlers.batch_scheduler import IDEMPOTENT_MARK
from ringlog.client.consumer.handlers.scheduler import handling
from ringlog.client.decisions import BadRecords
from ringlog.client.errors import InvalidArgument, RecordTooLarge, UnusableSetUp
from ringlog.client.group.acks.in_flight_blocks import FAILED, Block, Span
from ringlog.client.group.acks.output_queue import OVERHEAD_BYTES, Call, Row
from ringlog.client.group.batches import Batches, is_unchanged
from ringlog.client.producer.serializers import (
    Headers,
    HeadersLike,
    to_bytes,
    to_headers,
    value_function,
)
from ringlog.client.producer.transactions.output_writer import TIMEOUT_MS, OutputWriter
from ringlog.client.record import Record, first_appearance
from ringlog.client.runtime.arguments import SECONDS, existing_topic
from ringlog.client.values.json_writer import SHARED_WRITER, encode_plain
from ringlog.client.values.plain_values import is_plain

if TYPE_CHECKING:
    from ringlog.client.consumer.core import ConsumerCore

MAX_OUTPUTS = 100_000
MAX_OUTPUT_BYTES = 32 * 1024 * 1024
"""The limits of one call, whose outputs must fit into one transaction."""
TRACE_HEADERS = frozenset({"traceparent", "tracestate", "baggage"})

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MIN_TIMESTAMP = SECONDS.stop
_to_json = value_function("json")
_attributes_of = SHARED_WRITER.attributes_of

Finished = tuple[Call, int]
"""A call and its size."""


class _Key(enum.Enum):
    OF_INPUT = enum.auto()

    def __repr__(self) -> str:
        return "<the input's>"


class Output(msgspec.Struct, frozen=True):
    """A handler's result with its own key, topic or headers, for a run with `output`.

    Example::

        def route(order):
            return Output(order.value, key=order.value["shop"], topic="orders-by-shop")
    """

    value: Any
    """Sent like any other result, except that None is a tombstone."""
    key: Any = _Key.OF_INPUT
    """Bytes, text, an int, a UUID, or None for no key. The default is the input's key."""
    topic: str | None = None
    """The default is the run's `output`."""
    headers: HeadersLike | None = None
    """They are sent in addition to the input's trace."""


class Yielded(tuple[object, ...]):
    """What a generator has yielded."""

    __slots__ = ()


def check_output_handler(handler: object) -> None:
    """Raise InvalidArgument for a handler whose result is not its function's."""
    if hasattr(handler, IDEMPOTENT_MARK):
        raise InvalidArgument(
            "an @idempotent handler cannot have an output, because a repeat would skip it",
            hint="use two stages: one with an output, and one that writes to the database",
        )


def exhausted(result: object) -> object:
    """Run a generator to its end. For an async one, return a coroutine that does so."""
    if isinstance(result, AsyncGeneratorType):
        return _exhaust_async(result)
    if not isinstance(result, Iterator):
        return result
    items = []
    for item in result:
        items.append(item)
        _check_count(len(items))
    return Yielded(items)


async def _exhaust_async(generator: AsyncGenerator[object, None]) -> Yielded:
    items = []
    async with aclosing(generator):
        async for item in generator:
            items.append(item)
            _check_count(len(items))
    return Yielded(items)


def _check_count(count: int) -> None:
    if count > MAX_OUTPUTS:
        raise RecordTooLarge(
            f"one call has yielded more than {MAX_OUTPUTS} outputs",
            hint="divide the work into several input records",
        )


def rows_of(result: object, topic: str, source: Record) -> tuple[tuple[Row, ...], int]:
    """Return the outputs of a result and their size. `source` has the key as it was stored."""
    result = exhausted(result)
    timestamp = _timestamp_of(source)
    trace = tuple(pair for pair in source.headers if pair[0] in TRACE_HEADERS)
    rows = []
    size_bytes = OVERHEAD_BYTES
    for item in result if isinstance(result, Yielded) else (result,):
        if item is None:
            continue
        if isinstance(item, Output):
            key = source.key if item.key is _Key.OF_INPUT else to_bytes("key", item.key, None)
            to = topic if item.topic is None else existing_topic(item.topic)
            headers = _with_trace(item.headers, trace)
            value = _value_of(item.value)
        else:
            key = source.key
            to = topic
            headers = trace
            value = _value_of(item)
        rows.append((to, value, key, headers, None, timestamp))
        size_bytes += len(value or b"") + len(key or b"")
        size_bytes += sum(len(content or b"") for _, content in headers)
    if size_bytes > MAX_OUTPUT_BYTES:
        raise RecordTooLarge(
            f"the outputs of one call have {size_bytes} bytes, but the limit is {MAX_OUTPUT_BYTES}",
            hint="divide the work into several input records, or use smaller batches",
        )
    return tuple(rows), size_bytes + OVERHEAD_BYTES * len(rows)


def _value_of(value: object) -> bytes | None:
    is_raw = isinstance(value, bytes | bytearray | memoryview | str)
    return to_bytes("value", value, None if is_raw else _to_json)


def _with_trace(given: HeadersLike | None, trace: Headers) -> Headers:
    headers = () if given is None else to_headers(given)
    own = {name for name, _ in headers}
    return (*headers, *(pair for pair in trace if pair[0] not in own))


def _timestamp_of(record: Record) -> int | datetime | None:
    _, timestamp_ms = first_appearance(record)  # a redriven copy has the time of the redrive
    if timestamp_ms in SECONDS:  # `send` would take the number for a mistake
        return _EPOCH + timedelta(milliseconds=timestamp_ms)
    return None if timestamp_ms < 0 else timestamp_ms


class OutputStage:
    """The handler and the acknowledger that the workers of a run with `output` get."""

    def __init__(
        self,
        consumer: "ConsumerCore",
        handler: Callable[[Any], object],
        topic: str,
        *,
        is_job: bool,
    ) -> None:
        """Create the writer without starting it. Raises InvalidArgument."""
        check_output_handler(handler)
        self.topic = existing_topic(topic)
        self.nack = consumer.nack
        self.reject = consumer.reject
        self._handler = handler
        self._awaits = consumer._awaits  # noqa: SLF001 the same package
        self._group = consumer._in_group("run")  # noqa: SLF001 likewise
        self._in_flight = self._group.core.in_flight
        connections = consumer._client.config  # noqa: SLF001 likewise
        self.writer = OutputWriter(self._group, connections, topic, is_job=is_job)
        self._queue = self.writer.queue
        self._batch: list[Finished] = []

    def start(self) -> None:
        """Start the writer."""
        with self._group.changed:
            self._group.core.outputs = self._queue
            self._in_flight.refuse_acks(is_refused=True)
        self.writer.thread.start()

    @property
    def is_draining(self) -> bool:
        """Whether the writer can still commit calls that have ended."""
        is_working = self.writer.thread.is_alive() and not self._in_flight.is_over
        return is_working and not self._queue.is_empty

    @staticmethod
    def drain_ms(*, is_interrupted: bool) -> int:
        """Return how long a run that has ended waits for its last outputs."""
        return TIMEOUT_MS // 2 if is_interrupted else 3 * TIMEOUT_MS

    def stop(self) -> None:
        """Stop the writer, and give back the records whose outputs are not stored."""
        self.writer.stop()
        with self._group.changed:
            if not self._queue.is_empty:
                self._queue.give_up("the run ended before the output was stored")
            self._group.core.outputs = None
            self._in_flight.refuse_acks(is_refused=False)
        self._group.wake()
        if self.writer.thread.ident is None:
            self.writer.close()

    # -- `run` -------------------------------------------------------------------------------

    def call(self, record: Record) -> object:
        """Call the handler, and leave its outputs with the worker for `ack`."""
        block = self._in_flight.block_without_lock(record)
        result = self._handler(record)
        if self._awaits and (type(result) is CoroutineType or _must_await(result)):
            return self._keep_later(result, block, record)
        self._keep(result, block, record)
        return None

    async def _keep_later(self, pending: object, block: Block | None, record: Record) -> None:
        result = await (pending if type(pending) is CoroutineType else _result_of(pending))
        self._keep(result, block, record)

    def _keep(self, result: object, block: Block | None, record: Record) -> None:
        turn = handling.get()
        assert turn is not None
        turn.output = None
        if block is None:
            return
        is_usual = not (record.headers or self._in_flight.keeps_keys)
        if result is None:
            turn.output = (block, record.offset, (), ()), OVERHEAD_BYTES
        elif (
            is_usual
            and type(result) is dict
            and record.timestamp >= _MIN_TIMESTAMP
            and (value := _plain_json(result)) is not None
        ):
            # This is what `rows_of` would return, in a fifth of the time.
            row = (self.topic, value, record.key, None, None, record.timestamp)
            turn.output = (block, record.offset, (row,), ()), len(value) + 2 * OVERHEAD_BYTES
        else:
            turn.output = self._finished(result, block, record)

    def _finished(self, result: object, block: Block, record: Record) -> Finished:
        _check_has_run(result)
        if self._in_flight.keeps_keys:  # a deserializer has replaced the record's own
            record = msgspec.structs.replace(record, key=block.key_at(record.offset))
        rows, size_bytes = rows_of(result, self.topic, record)
        return (block, record.offset, rows, ()), size_bytes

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
        self._batch = []
        result = self._handler(batches.given)
        if self._awaits and _must_await(result):
            return self._keep_batch_later(result, batches)
        self._keep_batch(result, batches)
        return None

    async def _keep_batch_later(self, pending: object, batches: Batches) -> None:
        self._keep_batch(await _result_of(pending), batches)

    def _keep_batch(self, result: object, batches: Batches) -> None:
        _check_has_run(result)
        records = batches.records
        blocks = list(_blocks_of(batches.spans))
        if isinstance(result, list):
            _check_pairs(result, batches)
            self._batch = self._paired(result, blocks, records)
            return
        newest = Record(timestamp=max(first_appearance(one)[1] for one in records))
        rows, size_bytes = rows_of(result, self.topic, newest)
        places = [
            (block, record.offset)
            for block, record in zip(blocks, records, strict=True)
            if block.marks[record.offset - block.base] != FAILED  # the handler has answered it
        ]
        if rows and 0 < len(places) < len(records):
            # Some outputs may be those of the failed records, whose retry or redrive would repeat
            # them. This error splits the batch, and costs the other records no attempt.
            raise ValueError("the handler has failed a record, so the batch's outputs are dropped")
        if places:
            call = (*places[0], rows, tuple(places[1:]))
            self._batch = [(call, size_bytes + OVERHEAD_BYTES * len(places))]

    def _paired(
        self, results: list[object], blocks: list[Block], records: list[Record]
    ) -> list[Finished]:
        finished = []
        invalid: dict[int, Exception] = {}
        for index, (result, block, record) in enumerate(zip(results, blocks, records, strict=True)):
            try:
                finished.append(self._finished(result, block, record))
            except UnusableSetUp:
                raise
            except Exception as error:  # noqa: BLE001 it may come from the application's generator
                invalid[index] = error
        if invalid:
            raise BadRecords(invalid)
        return finished

    def queue_batch(self) -> None:
        """Queue the outputs of the last batch."""
        for finished in self._batch:
            self._queue.add(*finished)
        self._batch = []


def _plain_json(value: object) -> bytes | None:
    try:
        data = encode_plain(value) if is_plain(value, _attributes_of) else None
    except Exception:  # noqa: BLE001 the serializer accepts more, or has a clearer error
        return None
    return data


def _must_await(result: object) -> bool:
    if result is None or type(result) is dict:
        return False
    return isinstance(result, AsyncGeneratorType) or inspect.isawaitable(result)


async def _result_of(pending: Any) -> object:  # noqa: ANN401 an awaitable or an async generator
    return await (_exhaust_async(pending) if isinstance(pending, AsyncGeneratorType) else pending)


def _check_has_run(result: object) -> None:
    if isinstance(result, CoroutineType | AsyncGeneratorType):
        if isinstance(result, CoroutineType):
            result.close()
        raise UnusableSetUp(
            "the handler returned a coroutine or an async generator, but it is never awaited",
            hint="use AsyncConsumer for an async handler, and await what the handler calls",
        )


def _check_pairs(results: list[object], batches: Batches) -> None:
    if len(results) != len(batches.records):
        problem = f"returned {len(results)} results for {len(batches.records)} records"
    elif not is_unchanged(batches.given, batches.records):
        problem = "changed its list of records"
    else:
        return
    raise UnusableSetUp(
        f"the batch handler {problem}, so it is unknown which record a result is for",
        hint="return one result for each record, in order, with None for no output; or yield "
        "outputs that belong to the whole batch",
    )


def _blocks_of(spans: Iterable[Span]) -> Iterator[Block]:
    """Yield the block of each record."""
    for span in spans:
        yield from [span.block] * len(span.places)
