"""Turn what a handler returns or yields into records.

A value is serialized at its `yield` or `return`, because the handler may reuse the object, and the
end of its transaction may make a database row unreadable. Serializing a result again changes
nothing, so a caller that wraps the handler can do it first, inside its wrappers.
"""

import enum
import inspect
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

import msgspec

from ringlog.client.errors import InvalidArgument, RecordTooLarge, UnusableSetUp
from ringlog.client.group.acks.pending_outputs import Row
from ringlog.client.outputs.queue import OVERHEAD_BYTES
from ringlog.client.producer.serializers import (
    Headers,
    HeadersLike,
    to_bytes,
    to_headers,
    value_function,
)
from ringlog.client.producer.timestamps import check_timestamp
from ringlog.client.record import Record, first_appearance
from ringlog.client.runtime.arguments import SECONDS, existing_topic
from ringlog.client.values.json_writer import SHARED_WRITER, encode_plain
from ringlog.client.values.plain_values import is_plain
from ringlog.client.values.value_comparison import field_names

MAX_OUTPUTS = 100_000
MAX_OUTPUT_BYTES = 32 * 1024 * 1024
"""The limits of one call, whose outputs must fit into one transaction."""
TRACE_HEADERS = frozenset({"traceparent", "tracestate", "baggage"})

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_RAW = (bytes, bytearray, memoryview, str)
_ITERATORS = (GeneratorType, Iterator)
"""The first spares a generator the slow check for an abstract class."""
_UNRUN = (CoroutineType, AsyncGeneratorType)
_to_json = value_function("json")
_attributes_of = SHARED_WRITER.attributes_of


class _Key(enum.Enum):
    OF_INPUT = enum.auto()

    def __repr__(self) -> str:
        return "<the input's>"


class Output(msgspec.Struct, frozen=True):
    """A handler's result with its own key, topic, headers or timestamp, for a run with `output`.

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
    timestamp_ms: int | datetime | None = None
    """Unix milliseconds, or a datetime with a time zone. The default is the input's timestamp."""


class _CheckedOutput(msgspec.Struct, frozen=True, gc=False):
    """An `Output` whose fields are valid, and can no longer change."""

    value: bytes | None
    key: bytes | _Key | None
    topic: str | None
    headers: Headers
    timestamp_ms: int | datetime | None


_Item = bytes | _CheckedOutput | None


class Yielded:
    """What a generator has yielded."""

    def __init__(self) -> None:
        self.items: list[_Item] = []
        self._size_bytes = 0

    def add(self, result: object) -> None:
        """Serialize the next item. Raises as soon as the call is over a limit."""
        item = _item_of(result)
        self.items.append(item)
        if len(self.items) > MAX_OUTPUTS:
            raise RecordTooLarge(
                f"one call has yielded more than {MAX_OUTPUTS} outputs",
                hint="divide the work into several input records",
            )
        self._size_bytes += len((item.value if isinstance(item, _CheckedOutput) else item) or b"")
        _check_size(self._size_bytes)


Serialized = _Item | Yielded


def takes_input_key(result: Serialized) -> bool:
    """Return True if the handler has left the key of any output to its default."""
    if isinstance(result, Yielded):
        return any(map(takes_input_key, result.items))
    return result.key is _Key.OF_INPUT if isinstance(result, _CheckedOutput) else result is not None


def must_await(result: object) -> bool:
    """Return True if an async handler's result must go through `awaited` first."""
    if result is None or type(result) is dict:
        return False
    return isinstance(result, AsyncGeneratorType) or inspect.isawaitable(result)


async def awaited(pending: Any) -> object:  # noqa: ANN401 an awaitable or an async generator
    """Return an awaitable's result, or run an async generator to its end."""
    if not isinstance(pending, AsyncGeneratorType):
        return await pending
    generator: AsyncGenerator[object] = pending
    yielded = Yielded()
    async with aclosing(generator):
        async for item in generator:
            yielded.add(item)
    return yielded


def serialized(result: object) -> Serialized:
    """Serialize the result for one record. A generator is run to its end."""
    if result is None or type(result) is bytes or type(result) is Yielded:
        return result
    cls: type = type(result)
    if cls is Output or cls is _CheckedOutput:
        return _item_of(result)
    if cls is dict or _is_value_class(cls):
        return _json_of(result)
    _check_has_run(result)
    if not isinstance(result, _ITERATORS):
        return _item_of(result)
    yielded = Yielded()
    try:
        for item in result:
            yielded.add(item)
    finally:
        if isinstance(result, GeneratorType):
            result.close()
    return yielded


@lru_cache(maxsize=256)
def _is_value_class(cls: type) -> bool:
    """Return True for a class with fields whose instances are each one output, sent as JSON."""
    others = (Output, _CheckedOutput, Iterator, *_RAW)
    return field_names(cls) is not None and not issubclass(cls, others)


def _item_of(result: object) -> _Item:
    if type(result) is dict:
        return _json_of(result)
    if result is None or isinstance(result, _CheckedOutput):
        return result
    if not isinstance(result, Output):
        return _value_of(result)
    time = result.timestamp_ms
    return _CheckedOutput(
        value=_value_of(result.value),
        key=result.key if result.key is _Key.OF_INPUT else to_bytes("key", result.key, None),
        topic=None if result.topic is None else existing_topic(result.topic),
        headers=() if result.headers is None else to_headers(result.headers),
        timestamp_ms=None if time is None or check_timestamp(time) is None else time,
    )


def _value_of(value: object) -> bytes | None:
    if value is None or isinstance(value, _RAW):
        return to_bytes("value", value, None)
    return _json_of(value)


def _json_of(value: object) -> bytes | None:
    try:
        if is_plain(value, _attributes_of):
            return encode_plain(value)  # the serializer would take longer for the same result
    except Exception:  # noqa: BLE001, S110 the serializer accepts more, or has a clearer error
        pass
    return to_bytes("value", value, _to_json)


def _check_has_run(result: object) -> None:
    if isinstance(result, _UNRUN):
        if isinstance(result, CoroutineType):
            result.close()
        raise UnusableSetUp(
            "the handler returned a coroutine or an async generator, but it is never awaited",
            hint="use AsyncConsumer for an async handler, and await what the handler calls",
        )


def _check_size(size_bytes: int) -> None:
    if size_bytes > MAX_OUTPUT_BYTES:
        raise RecordTooLarge(
            f"the outputs of one call have {size_bytes} bytes, but the limit is {MAX_OUTPUT_BYTES}",
            hint="divide the work into several input records, or use smaller batches",
        )


def rows_of(
    result: Serialized, topic: str | None, source: Record, *, refuses_none: bool = False
) -> tuple[tuple[Row, ...], int]:
    """Return the outputs of a result and their size.

    Args:
        result: What `serialized` has returned.
        topic: The run's `output`, or None if the run also reads that topic.
        source: The input, with the key as it was stored.
        refuses_none: Whether the input is a tombstone, and the output is compacted.
    """
    timestamp = _timestamp_of(source)
    trace = trace_of(source) if source.headers else ()
    rows = []
    size_bytes = OVERHEAD_BYTES
    for item in result.items if isinstance(result, Yielded) else (result,):
        if item is None and refuses_none:
            raise InvalidArgument(
                "the handler gave None for a tombstone, which can mean to delete its key from the "
                "compacted output, or to send nothing",
                hint="to delete the key, return Output(None), with key=record.key in a batch; to "
                "send nothing, return iter(())",
            )
        if item is None:
            continue
        if isinstance(item, _CheckedOutput):
            value = item.value
            key = source.key if item.key is _Key.OF_INPUT else item.key
            to = item.topic or topic
            headers = _with_trace(item.headers, trace) if item.headers else trace
            time = timestamp if item.timestamp_ms is None else item.timestamp_ms
        else:
            value = item
            key = source.key
            to = topic
            headers = trace
            time = timestamp
        if to is None:
            raise UnusableSetUp(
                "the output topic is also an input, so each result would be handled again for ever",
                hint="choose another output; for a loop that ends, return Output(value, topic=...)",
            )
        rows.append((to, value, key, headers, None, time))
        size_bytes += len(value or b"") + len(key or b"")
        for _, content in headers:
            size_bytes += len(content or b"")
    _check_size(size_bytes)
    return tuple(rows), size_bytes + OVERHEAD_BYTES * len(rows)


def trace_of(source: Record) -> Headers:
    """Return the headers that an input passes on to its outputs."""
    return tuple([pair for pair in source.headers if pair[0] in TRACE_HEADERS])


def _with_trace(headers: Headers, trace: Headers) -> Headers:
    own = {name for name, _ in headers}
    return (*headers, *(pair for pair in trace if pair[0] not in own))


def _timestamp_of(record: Record) -> int | datetime | None:
    # A redriven copy has the time of the redrive.
    timestamp_ms = first_appearance(record)[1] if record.headers else record.timestamp
    if timestamp_ms in SECONDS:  # `send` would take the number for a mistake
        return _EPOCH + timedelta(milliseconds=timestamp_ms)
    return None if timestamp_ms < 0 else timestamp_ms
