"""Reads and writes Kafka messages, following tables built on first use from the message classes.

- Decoding untrusted bytes raises only `Malformed`. Each length is checked against the bytes that
  are left before anything is allocated, and a message has at most `MAX_ITEMS` array items.
- Record batches are not copied in either direction.
- Tagged fields are skipped when reading and never written. No offered version needs one.
- Bytes after the last field are ignored, as in Kafka, because librdkafka sends some.
"""

import functools
import itertools
import operator
import struct
import typing
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple

import msgspec

from ringlog.broker.kafka.schema import Fixed, Message, Records, Row
from ringlog.storage.types import Buffer

MAX_ITEMS = 50_000
"""Maximum number of array items and tagged fields in a message, which bounds its decoding time."""

MAX_STRING_BYTES = 2**15 - 1
SEPARATE_BYTES = 4096
"""Record batches of at least this size become a buffer of their own in an encoded message."""

_REQUEST_HEADER = struct.Struct(">hhih")
_RESPONSE_HEADER = struct.Struct(">ii")
_INT8, _INT16, _INT32 = (struct.Struct(f">{code}") for code in "bhi")
CUT_SHORT = "the message ends in the middle of a field"


class Malformed(Exception):
    """The bytes are not a valid message."""


class RequestHeader(NamedTuple):
    """The fields that start every request."""

    api_key: int
    version: int
    correlation_id: int
    client_id: str


def decode[M: Message](kind: type[M], version: int, data: Buffer) -> M:
    """Decode a message without a header. Raises Malformed."""
    return _decode(kind, version, memoryview(data), has_header=False)


def encode(message: Message, version: int) -> bytes:
    """Encode a message without a header."""
    buffers: list[Buffer] = [bytearray()]
    _write(_message_layout(type(message), version), message, buffers)
    return b"".join(buffers)


def decode_header(data: Buffer) -> tuple[RequestHeader, memoryview]:
    """Return a request's header and the bytes for `decode_request`. Raises Malformed."""
    try:
        key, version, correlation_id, size = _REQUEST_HEADER.unpack_from(data)
    except struct.error:
        raise Malformed(CUT_SHORT) from None
    rest, client_id = memoryview(data)[_REQUEST_HEADER.size :], ""
    if size != -1:
        if not 0 <= size <= len(rest):
            raise bad_length(size, len(rest))
        rest, client_id = rest[size:], str(rest[:size], "utf-8", "replace")
    return RequestHeader(key, version, correlation_id, client_id), rest


def decode_request[M: Message](kind: type[M], version: int, rest: memoryview) -> M:
    """Decode the bytes that `decode_header` left. Raises Malformed."""
    return _decode(kind, version, rest, has_header=True)


def encode_response(message: Message, version: int, correlation_id: int) -> list[Buffer]:
    """Return the buffers of a response, including its size prefix and header."""
    layout = _message_layout(type(message), version)
    # The header of ApiVersions never has tags, because clients read it before they know versions.
    has_tags = layout.has_tags and message.api.key != 18
    head = bytearray(_RESPONSE_HEADER.size + has_tags)
    buffers: list[Buffer] = [head]
    _write(layout, message, buffers)
    _RESPONSE_HEADER.pack_into(head, 0, sum(map(len, buffers)) - 4, correlation_id)
    return buffers


class Field(NamedTuple):
    """A field as it appears in one version."""

    name: str
    kind: Any
    """The annotation without versions and without `| None`."""
    nullable: bool


def fields_of(kind: type[Row], version: int) -> list[Field]:
    """Return the fields that `kind` has in `version`, in wire order."""
    found = []
    hints = typing.get_type_hints(kind, include_extras=True)
    for name in kind.__struct_fields__:
        hint, ranges = hints[name], ["0+"]
        if typing.get_origin(hint) is Annotated:
            base, *marks = typing.get_args(hint)
            ranges = [mark for mark in marks if isinstance(mark, str)] or ranges
            hint = base if isinstance(marks[0], str) else Annotated[base, marks[0]]
        nullable = typing.get_origin(hint) is typing.Union
        if nullable:
            hint = typing.get_args(hint)[0]
        if in_range(version, ranges[0]):
            found.append(Field(name, hint, nullable and in_range(version, ranges[-1])))
    return found


def in_range(version: int, versions: str) -> bool:
    """Return True if `version` is in a range such as `3`, `3-7` or `3+`."""
    if versions.endswith("+"):
        return version >= int(versions[:-1])
    first, _, last = versions.partition("-")
    return int(first) <= version <= int(last or first)


def _fixed_code(kind: object) -> str:
    """Return the `struct` format of a fixed-size type, or "" for any other type."""
    marks = getattr(kind, "__metadata__", [None])
    return marks[0].code if isinstance(marks[0], Fixed) else ""


# A call for each field would cost more than the field, so one loop handles a whole structure.

_FIXED, _ABSENT, _ROW, _TEXT, _BYTES, _RECORDS, _ARRAY = range(7)

_Step = tuple[int, Callable[[Any], Any], Any, struct.Struct | None, bool]
"""A type of field, its getter, its detail, its length's format, and whether it may be null.

The detail is the format of a run of fixed-size fields, the default of an absent field, or the
layout of a structure or an array item. A length without a format is a varint.
"""


class _Layout(NamedTuple):
    """A structure or an array item in one version."""

    make: Callable[..., Any]
    steps: list[_Step]
    has_tags: bool


@functools.cache
def _message_layout(kind: type[Message], version: int) -> _Layout:
    return _row_layout(kind, version, flexible=kind.api.is_flexible(version))


def _row_layout(kind: type[Row], version: int, *, flexible: bool) -> _Layout:
    present = {field.name: field for field in fields_of(kind, version)}
    codes = {name: _fixed_code(field.kind) for name, field in present.items()}
    defaults = {field.name: field.default for field in msgspec.structs.fields(kind)}
    steps: list[_Step] = []
    for is_fixed, group in itertools.groupby(defaults, lambda name: bool(codes.get(name))):
        names = list(group)
        if is_fixed and len(names) > 1:
            packed = struct.Struct(">" + "".join(map(codes.__getitem__, names)))
            steps.append((_FIXED, operator.attrgetter(*names), packed, None, False))
            continue
        for name in names:
            get = operator.attrgetter(name)
            if (field := present.get(name)) is None:
                steps.append((_ABSENT, get, defaults[name], None, False))
            else:
                steps.append(_step(field, get, version, flexible=flexible))
    return _Layout(kind, steps, flexible)


def _step(field: Field, get: Callable[[Any], Any], version: int, *, flexible: bool) -> _Step:
    _, kind, nullable = field
    if code := _fixed_code(kind):
        return _FIXED, get, struct.Struct(f">{code}"), None, False
    if isinstance(kind, type) and issubclass(kind, Row):
        return _ROW, get, _row_layout(kind, version, flexible=flexible), None, nullable
    length = None if flexible else _INT16 if kind is str else _INT32
    if sort := {str: _TEXT, bytes: _BYTES, Records: _RECORDS}.get(kind):
        return sort, get, None, length, nullable
    item = _step(
        Field("", typing.get_args(kind)[0], nullable=False), _same, version, flexible=flexible
    )
    layout = item[2] if item[0] == _ROW else _Layout(_same, [item], has_tags=False)
    return _ARRAY, get, layout, length, nullable


def _same(value: object) -> object:
    return value


def _decode[M: Message](kind: type[M], version: int, data: memoryview, *, has_header: bool) -> M:
    layout, items_left = _message_layout(kind, version), [MAX_ITEMS]
    try:
        at = skip_tags(data, 0, items_left) if has_header and layout.has_tags else 0
        message: M = _read(layout, data, at, items_left)[0]
    except struct.error, IndexError:
        raise Malformed(CUT_SHORT) from None
    except UnicodeDecodeError:
        raise Malformed("a string is not UTF-8") from None
    return message


def _read(layout: _Layout, data: memoryview, at: int, items_left: list[int]) -> tuple[Any, int]:  # noqa: C901, PLR0912  one case per type
    """Return the value at position `at`, and the position after it."""
    make, steps, has_tags = layout
    values: list[object] = []
    for sort, _, detail, length, nullable in steps:
        if sort == _FIXED:
            values += detail.unpack_from(data, at)
            at += detail.size
            continue
        if sort == _ABSENT:
            value = detail
        elif sort == _ROW:
            is_null = nullable and _INT8.unpack_from(data, at)[0] < 0
            value, at = (
                (None, at + 1) if is_null else _read(detail, data, at + nullable, items_left)
            )
        else:
            if length is None:
                size, at = (data[at], at + 1) if data[at] < 0x80 else read_varint(data, at)
                size -= 1
            else:
                (size,) = length.unpack_from(data, at)
                at += length.size
            if size == -1 and nullable:
                value = None
            elif sort == _ARRAY:
                value = []
                for _ in _items(size, len(data) - at, items_left):
                    item, at = _read(detail, data, at, items_left)
                    value.append(item)
            elif not 0 <= size <= len(data) - at:
                raise bad_length(size, len(data) - at)
            else:
                value = data[at : (at := at + size)]
                if sort == _BYTES:
                    value = bytes(value)
                elif sort == _TEXT and size > MAX_STRING_BYTES:
                    raise Malformed(f"a string has {size} bytes; the limit is {MAX_STRING_BYTES}")
                elif sort == _TEXT:
                    value = str(value, "utf-8")
        values.append(value)
    if has_tags:
        at = skip_tags(data, at, items_left) if data[at] else at + 1
    return make(*values), at


def read_varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return an unsigned varint and the position after it. Raises IndexError if it is cut short."""
    value = 0
    for index in range(5):
        byte = data[at + index]
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise Malformed("a varint has more than 5 bytes")


def _items(count: int, left_bytes: int, items_left: list[int]) -> range:
    if count < 0:
        raise bad_length(count, left_bytes)
    if count > left_bytes:
        raise Malformed(f"an array has {count} items, but {left_bytes} bytes are left")
    items_left[0] -= count
    if items_left[0] < 0:
        raise Malformed(f"the message has more than {MAX_ITEMS} array items")
    return range(count)


def skip_tags(data: memoryview, at: int, items_left: list[int]) -> int:
    """Return the position after the tagged fields that start at `at`."""
    count, at = read_varint(data, at)
    for _ in _items(count, len(data) - at, items_left):
        size, at = read_varint(data, read_varint(data, at)[1])
        if size > len(data) - at:
            raise bad_length(size, len(data) - at)
        at += size
    return at


def bad_length(size: int, left_bytes: int) -> Malformed:
    """Return the error for a length that is negative or reaches past the message."""
    if size < 0:
        return Malformed(f"a field has the length {size}")
    return Malformed(f"a field has {size} bytes, but {left_bytes} are left")


def _write(layout: _Layout, row: object, buffers: list[Any]) -> None:  # noqa: C901, PLR0912  one case per type
    """Append a value to `buffers`, the last of which is always a bytearray."""
    for sort, get, detail, length, nullable in layout.steps:
        if sort == _ABSENT:
            continue
        value = get(row)
        if sort == _FIXED:
            buffers[-1] += detail.pack(*value) if type(value) is tuple else detail.pack(value)
        elif sort == _ROW:
            if nullable:
                buffers[-1] += _INT8.pack(-1 if value is None else 1)
            if value is not None:
                _write(detail, value, buffers)
        else:
            if sort == _TEXT and value is not None:
                value = value.encode()
            size = -nullable if value is None else len(value)
            buffers[-1] += _varint(size + 1) if length is None else length.pack(size)
            if size <= 0:
                continue
            if sort == _ARRAY:
                for item in value:
                    _write(detail, item, buffers)
            elif size < SEPARATE_BYTES:
                buffers[-1] += value
            else:
                buffers += (value, bytearray())
    if layout.has_tags:
        buffers[-1].append(0)


def _varint(value: int) -> bytes:
    return b"%c" % value if value < 0x80 else b"%c%b" % (value & 0x7F | 0x80, _varint(value >> 7))
