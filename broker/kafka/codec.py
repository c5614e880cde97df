"""Readers and writers of Kafka messages, built on first use from the message classes.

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
import types
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar

from ringlog.broker.kafka.schema import Fixed, Message, Records, Row
from ringlog.storage.types import Buffer

M = TypeVar("M", bound=Message)

MAX_ITEMS = 50_000
"""Maximum number of array items and tagged fields in a message, which bounds its decoding time."""

MAX_STRING_BYTES = 2**15 - 1
SEPARATE_BYTES = 4096
"""Record batches of at least this size become a buffer of their own in an encoded message."""

_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
_INT8 = struct.Struct(">b")
_REQUEST_HEADER = struct.Struct(">hhi")


class Malformed(Exception):
    """The bytes are not a valid message."""


class RequestHeader(NamedTuple):
    """The fields that start every request."""

    api_key: int
    version: int
    correlation_id: int
    client_id: str


class _Input:
    """A position in the bytes being decoded."""

    __slots__ = ("data", "items_left", "position")

    def __init__(self, data: Buffer) -> None:
        self.data = memoryview(data)
        self.position = 0
        self.items_left = MAX_ITEMS

    def take(self, size: int) -> memoryview:
        start = self.position
        if not 0 <= size <= len(self.data) - start:
            raise Malformed(f"a field has {size} bytes, but {len(self.data) - start} are left")
        self.position = start + size
        return self.data[start : start + size]

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        try:
            values = layout.unpack_from(self.data, self.position)
        except struct.error:
            raise Malformed("the message ends in the middle of a field") from None
        self.position += layout.size
        return values

    def varint(self) -> int:
        value = 0
        for shift in (0, 7, 14, 21, 28):
            if self.position >= len(self.data):
                raise Malformed("the message ends in the middle of a field")
            byte = self.data[self.position]
            self.position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise Malformed("a varint has more than 5 bytes")

    def items(self, count: int) -> range:
        left = len(self.data) - self.position
        if count > left:
            raise Malformed(f"an array has {count} items, but {left} bytes are left")
        self.items_left -= count
        if self.items_left < 0:
            raise Malformed(f"the message has more than {MAX_ITEMS} array items")
        return range(count)

    def skip_tags(self) -> None:
        if count := self.varint():
            for _ in self.items(count):
                self.varint()
                self.take(self.varint())


class _Output:
    """The buffers of an encoded message. New bytes go to `tail`, the last of them."""

    __slots__ = ("buffers", "tail")

    def __init__(self, head: bytearray) -> None:
        self.tail = head
        self.buffers: list[Buffer] = [head]

    def varint(self, value: int) -> None:
        while value >= 0x80:
            self.tail.append(value & 0x7F | 0x80)
            value >>= 7
        self.tail.append(value)

    def put(self, data: Buffer) -> None:
        if len(data) < SEPARATE_BYTES:
            self.tail += data
        else:
            self.tail = bytearray()
            self.buffers += (data, self.tail)


class _Codec(NamedTuple):
    """Reads and writes one type in one version."""

    read: Callable[[_Input], Any]
    write: Callable[[_Output, Any], None]


def decode(kind: type[M], version: int, data: Buffer) -> M:
    """Decode a message without a header. Raises Malformed."""
    message: M = _message_codec(kind, version).read(_Input(data))
    return message


def encode(message: Message, version: int) -> bytes:
    """Encode a message without a header."""
    output = _Output(bytearray())
    _message_codec(type(message), version).write(output, message)
    return b"".join(output.buffers)


def decode_header(data: Buffer) -> tuple[RequestHeader, memoryview]:
    """Return a request's header and the bytes for `decode_request`. Raises Malformed."""
    source = _Input(data)
    key, version, correlation_id = source.unpack(_REQUEST_HEADER)
    (size,) = source.unpack(_INT16)
    client_id = "" if size == -1 else str(source.take(size), "utf-8", "replace")
    return RequestHeader(key, version, correlation_id, client_id), source.data[source.position :]


def decode_request(kind: type[M], version: int, rest: memoryview) -> M:
    """Decode the bytes that `decode_header` left. Raises Malformed."""
    source = _Input(rest)
    if kind.api.is_flexible(version):
        source.skip_tags()  # those of the header
    message: M = _message_codec(kind, version).read(source)
    return message


def encode_response(message: Message, version: int, correlation_id: int) -> list[Buffer]:
    """Return the buffers of a response, including its size prefix and header."""
    head = bytearray(8)
    # The header of ApiVersions never has tags, because clients read it before they know versions.
    if message.api.is_flexible(version) and message.api.key != 18:
        head.append(0)
    output = _Output(head)
    _message_codec(type(message), version).write(output, message)
    struct.pack_into(">ii", head, 0, sum(map(len, output.buffers)) - 4, correlation_id)
    return output.buffers


@functools.cache
def _message_codec(kind: type[Message], version: int) -> _Codec:
    return _row(kind, version, flexible=kind.api.is_flexible(version))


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
        nullable = typing.get_origin(hint) in {typing.Union, types.UnionType}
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


def _steps(
    fields: list[Field], version: int, *, flexible: bool
) -> Iterator[tuple[list[str], _Codec]]:
    """Yield field names with their codec. Adjacent fixed-size fields share one, as a tuple."""
    for is_fixed, group in itertools.groupby(fields, lambda field: bool(_fixed_code(field.kind))):
        run = list(group)
        if is_fixed and len(run) > 1:
            codes = "".join(_fixed_code(field.kind) for field in run)
            yield [field.name for field in run], _packed(codes)
        else:
            for name, kind, nullable in run:
                yield [name], _value(kind, version, flexible=flexible, nullable=nullable)


def _row(kind: type[Row], version: int, *, flexible: bool) -> _Codec:
    """Return the codec of a structure."""
    fields = fields_of(kind, version)
    names = [field.name for field in fields]
    steps = list(_steps(fields, version, flexible=flexible))
    readers = [(codec.read, len(run) > 1) for run, codec in steps]
    writers = [(operator.attrgetter(*run), codec.write) for run, codec in steps]

    def read(source: _Input) -> Row:
        values: list[object] = []
        for read_step, is_run in readers:
            if is_run:
                values += read_step(source)
            else:
                values.append(read_step(source))
        if flexible:
            source.skip_tags()
        return kind(**dict(zip(names, values, strict=True)))

    def write(output: _Output, row: Row) -> None:
        for get, write_step in writers:
            write_step(output, get(row))
        if flexible:
            output.tail.append(0)

    return _Codec(read, write)


def _packed(codes: str) -> _Codec:
    layout = struct.Struct(f">{codes}")
    return _Codec(
        lambda source: source.unpack(layout),
        lambda output, values: output.tail.extend(layout.pack(*values)),
    )


def _scalar(layout: struct.Struct) -> _Codec:
    return _Codec(
        lambda source: source.unpack(layout)[0],
        lambda output, value: output.tail.extend(layout.pack(value)),
    )


_COMPACT_LENGTH = _Codec(
    lambda source: source.varint() - 1, lambda output, length: output.varint(length + 1)
)


def _value(kind: Any, version: int, *, flexible: bool, nullable: bool) -> _Codec:  # noqa: ANN401  an annotation
    """Return the codec of a field or an array item."""
    if code := _fixed_code(kind):
        return _scalar(struct.Struct(f">{code}"))
    if isinstance(kind, type) and issubclass(kind, Row):
        row = _row(kind, version, flexible=flexible)
        return _optional(row) if nullable else row
    length = _COMPACT_LENGTH if flexible else _scalar(_INT16 if kind is str else _INT32)
    if kind is str:
        return _sized(length, _read_text, _Output.put, str.encode, nullable=nullable)
    if kind is bytes:
        return _sized(length, _read_bytes, _Output.put, nullable=nullable)
    if kind == Records:
        return _sized(length, _Input.take, _Output.put, nullable=nullable)
    read_item, write_item = _value(
        typing.get_args(kind)[0], version, flexible=flexible, nullable=False
    )

    def read_items(source: _Input, count: int) -> list[object]:
        return [read_item(source) for _ in source.items(count)]

    def write_items(output: _Output, items: Sequence[object]) -> None:
        for item in items:
            write_item(output, item)

    return _sized(length, read_items, write_items, nullable=nullable)


def _sized(
    length: _Codec,
    read_body: Callable[[_Input, int], object],
    write_body: Callable[[_Output, Any], None],
    convert: Callable[[Any], bytes] | None = None,
    *,
    nullable: bool,
) -> _Codec:
    """Return the codec of a value with a length prefix, in which -1 means null."""
    read_length, write_length = length

    def read(source: _Input) -> object:
        size = read_length(source)
        if size >= 0:
            return read_body(source, size)
        if size == -1 and nullable:
            return None
        raise Malformed(f"a field has the length {size}")

    def write(output: _Output, value: Any) -> None:  # noqa: ANN401  any field
        if value is None:
            write_length(output, -1 if nullable else 0)
            return
        if convert is not None:
            value = convert(value)
        write_length(output, len(value))
        write_body(output, value)

    return _Codec(read, write)


def _optional(row: _Codec) -> _Codec:
    """Return the codec of a nullable structure, which starts with -1 for null or else 1."""

    def write(output: _Output, value: Row | None) -> None:
        output.tail += _INT8.pack(-1 if value is None else 1)
        if value is not None:
            row.write(output, value)

    return _Codec(lambda source: None if source.unpack(_INT8)[0] < 0 else row.read(source), write)


def _read_bytes(source: _Input, size: int) -> bytes:
    return bytes(source.take(size))


def _read_text(source: _Input, size: int) -> str:
    if size > MAX_STRING_BYTES:
        raise Malformed(f"a string has {size} bytes; the limit is {MAX_STRING_BYTES}")
    try:
        return str(source.take(size), "utf-8")
    except UnicodeDecodeError:
        raise Malformed("a string is not UTF-8") from None
