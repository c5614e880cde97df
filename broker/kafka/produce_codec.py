"""Reads a Produce request straight into batches, and writes the response to one that succeeded.

For a small request, building the classes of `messages` would cost as much as the append. The rules
and limits are those of `codec`, and a property test compares the two.
"""

import struct

import msgspec

from ringlog.broker.handlers.producing.produce_call import NO_RESULT, Batch
from ringlog.broker.kafka import codec
from ringlog.client.protocol.messages import StampedResult

FIRST_VERSION = 3
"""The first version that carries record batches instead of message sets."""

_LOG_START_VERSION = 5
_RECORD_ERRORS_VERSION = 8
_FLEXIBLE_VERSION = 9

_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
_ACKS_AND_TIMEOUT = struct.Struct(">hi")
_RESULT = struct.Struct(">ihqq")
_INT64 = struct.Struct(">q")
_RESPONSE_HEADER = struct.Struct(">ii")
_CLIENT_ID_AT = 8


class Topic(msgspec.Struct, frozen=True):
    """One topic's part of a request."""

    name: str
    head: bytes
    """The encoded name and number of partitions, which the response repeats."""
    batches: list[Batch]


class Request(msgspec.Struct, frozen=True):
    """A decoded request."""

    acks: int
    timeout_ms: int
    head: bytes
    """The encoded number of topics, which the response repeats."""
    topics: list[Topic]
    batches: list[Batch]
    """The batches of all topics."""


def decode(data: memoryview, version: int) -> Request:
    """Decode a request with its header. Raises Malformed."""
    is_flexible = version >= _FLEXIBLE_VERSION
    items_left = [codec.MAX_ITEMS]
    try:
        (size,) = _INT16.unpack_from(data, _CLIENT_ID_AT)
        at = _CLIENT_ID_AT + 2
        if size < -1:
            raise codec.bad_length(size, len(data) - at)
        if size > 0:
            at += size
        if is_flexible:
            at = codec.skip_tags(data, at, items_left) if data[at] else at + 1
        if version >= FIRST_VERSION:
            # The transactional id is not used: the coordinator finds it from the producer id.
            _, at = _read_text(data, at, is_flexible=is_flexible)
        acks, timeout_ms = _ACKS_AND_TIMEOUT.unpack_from(data, at)
        start = at + _ACKS_AND_TIMEOUT.size
        count, at = _read_count(data, start, items_left, is_flexible=is_flexible)
        request = Request(acks, timeout_ms, data[start:at].tobytes(), [], [])
        for _ in range(count):
            topic, at = _read_topic(data, at, items_left, is_flexible=is_flexible)
            request.topics.append(topic)
            request.batches.extend(topic.batches)
        if is_flexible and data[at]:
            codec.skip_tags(data, at, items_left)
    except struct.error, IndexError:
        raise codec.Malformed(codec.CUT_SHORT) from None
    except UnicodeDecodeError:
        raise codec.Malformed("a string is not UTF-8") from None
    return request


def _read_topic(
    data: memoryview, start: int, items_left: list[int], *, is_flexible: bool
) -> tuple[Topic, int]:
    name, at = _read_text(data, start, is_flexible=is_flexible)
    if name is None:
        raise codec.bad_length(-1, len(data) - at)
    count, at = _read_count(data, at, items_left, is_flexible=is_flexible)
    topic = Topic(name, data[start:at].tobytes(), [])
    for _ in range(count):
        (partition,) = _INT32.unpack_from(data, at)
        if is_flexible:
            size, at = codec.read_varint(data, at + 4)
            size -= 1
        else:
            (size,) = _INT32.unpack_from(data, at + 4)
            at += 8
        if size == -1:
            size = 0  # null records are refused like empty ones
        if not 0 <= size <= len(data) - at:
            raise codec.bad_length(size, len(data) - at)
        topic.batches.append(Batch(name, b"", partition, data[at : at + size], NO_RESULT))
        at += size
        if is_flexible:
            at = codec.skip_tags(data, at, items_left) if data[at] else at + 1
    if is_flexible:
        at = codec.skip_tags(data, at, items_left) if data[at] else at + 1
    return topic, at


def _read_text(data: memoryview, at: int, *, is_flexible: bool) -> tuple[str | None, int]:
    if is_flexible:
        size, at = (data[at], at + 1) if data[at] < 0x80 else codec.read_varint(data, at)
        size -= 1
    else:
        (size,) = _INT16.unpack_from(data, at)
        at += 2
    if size == -1:
        return None, at
    if not 0 <= size <= len(data) - at:
        raise codec.bad_length(size, len(data) - at)
    if size > codec.MAX_STRING_BYTES:
        raise codec.Malformed(f"a string has {size} bytes; the limit is {codec.MAX_STRING_BYTES}")
    return str(data[at : at + size], "utf-8"), at + size


def _read_count(
    data: memoryview, at: int, items_left: list[int], *, is_flexible: bool
) -> tuple[int, int]:
    if is_flexible:
        count, at = (data[at], at + 1) if data[at] < 0x80 else codec.read_varint(data, at)
        count -= 1
    else:
        (count,) = _INT32.unpack_from(data, at)
        at += 4
    if not 0 <= count <= items_left[0]:
        raise codec.Malformed(
            f"an array has {count} items, and a message may have {codec.MAX_ITEMS} in all"
        )
    items_left[0] -= count
    return count, at


def encode_success(request: Request, version: int, correlation_id: int, throttle_ms: int) -> bytes:
    """Return the response, with its size prefix and header, if no batch has an error."""
    # Newer versions end each result with an empty list of record errors and a null message.
    if version >= _FLEXIBLE_VERSION:
        no_tags = b"\x00"
        no_errors = b"\x01\x00"
    else:
        no_tags = b""
        no_errors = b"\x00\x00\x00\x00\xff\xff" if version >= _RECORD_ERRORS_VERSION else b""
    parts = [no_tags, request.head]
    for topic in request.topics:
        parts.append(topic.head)
        for batch in topic.batches:
            result = batch.result
            time_ms = result.append_time_ms if type(result) is StampedResult else -1
            fields = _RESULT.pack(batch.partition, 0, result.base_offset, time_ms)
            log_start = _INT64.pack(result.log_start) if version >= _LOG_START_VERSION else b""
            parts += (fields, log_start, no_errors, no_tags)
        parts.append(no_tags)
    parts += (_INT32.pack(throttle_ms), no_tags)
    body = b"".join(parts)
    return _RESPONSE_HEADER.pack(len(body) + 4, correlation_id) + body
