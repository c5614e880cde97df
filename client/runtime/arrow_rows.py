"""Convert Arrow rows to JSON, and Arrow columns to keys and timestamps. Needs the extra `arrow`.

Each column is converted as a whole. No value passes through a Python type that would round it, as
`datetime` does with nanoseconds. docs/guides/ingest.md lists the JSON form of each type.
"""

import functools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from decimal import Decimal
from itertools import islice, pairwise
from typing import Any, NamedTuple, TypeAlias, TypeVar
from uuid import UUID

import msgspec

from ringlog import speedups
from ringlog._extras import install_command
from ringlog.client.errors import InvalidArgument, RinglogError

try:
    import pyarrow as pa
    import pyarrow.compute as pc
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"tables need pyarrow; run: {install_command('arrow')}", name=error.name
    ) from error

_FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_TEXT = (pa.string(), pa.large_string(), pa.string_view())
_BINARY = (pa.binary(), pa.large_binary(), pa.binary_view())
_PLAIN_IDS = {kind.id for kind in (pa.bool_(), pa.null(), *_TEXT, *_BINARY)}
_LISTS = (
    pa.ListType,
    pa.LargeListType,
    pa.FixedSizeListType,
    pa.ListViewType,
    pa.LargeListViewType,
)

T = TypeVar("T")
_Converted: TypeAlias = "list[Any] | pa.Array"

_encode = msgspec.json.Encoder().encode
_encode_lines = msgspec.json.Encoder().encode_lines


def json_rows(batch: pa.RecordBatch) -> list[bytes]:
    """Return each row as a JSON object.

    Raises:
        InvalidArgument: A column has no JSON form, or two have the same name.
    """
    names = tuple(batch.schema.names)
    _check_names(names)
    if speedups.EXTENSION_LOADED:
        prefixes = [(b"," if at else b"") + _encode(name) + b":" for at, name in enumerate(names)]
        columns = zip(prefixes, _each_column(_column, batch), strict=True)
        named = tuple((prefix, *column) for prefix, column in columns)
        if (rows := speedups.join_rows(named, batch.num_rows)) is not None:
            return rows
    return list(map(_encode, _objects(names, _each_column(_values, batch), batch.num_rows)))


def key_bytes(array: pa.Array) -> list[bytes | None]:
    """Return a column as keys: binary as it is, and anything else as its JSON without quotes."""
    with _converting("the key column", hint="cast it to a string"):
        array = _decoded(array)
        if pa.types.is_integer(array.type):
            array = array.cast(pa.string())
        if array.type in _TEXT:
            return _as_list(array.cast(pa.large_binary()))
        return list(map(_key, _values(array)))


def timestamps_ms(array: pa.Array) -> list[int | None]:
    """Return a column of times, dates or integers as Unix milliseconds. No time zone means UTC."""
    hint = "it must hold times, dates, Unix milliseconds, or ISO 8601 text with a time zone"
    with _converting("the timestamp column", hint=hint):
        array = _decoded(array)
        if array.type in _TEXT:
            array = array.cast(pa.string()).cast(pa.timestamp("ns", "UTC"))
        if pa.types.is_timestamp(array.type) or pa.types.is_date(array.type):
            in_ms = pc.CastOptions(pa.timestamp("ms", "UTC"), allow_time_truncate=True)
            array = pc.cast(array, options=in_ms)
        elif not (pa.types.is_integer(array.type) or array.type in (pa.float64(), pa.null())):
            raise ValueError(f"its type is {array.type}")
        return _as_list(array.cast(pa.int64()))  # this refuses a float with a fraction


@contextmanager
def _converting(what: str, *, hint: str) -> Iterator[None]:
    try:
        yield
    except (pa.ArrowException, ValueError) as error:
        cause = error.cause if isinstance(error, RinglogError) else error
        raise InvalidArgument(f"cannot convert {what}: {cause}", hint=hint) from error


def _each_column(convert: Callable[[pa.Array], T], batch: pa.RecordBatch) -> list[T]:
    columns = []
    for name, array in zip(batch.schema.names, batch.columns, strict=True):
        with _converting(f"column {name!r} to JSON", hint="cast the column, or leave it out"):
            columns.append(convert(array))
    return columns


def _key(value: object) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, float) and value.is_integer():
        # One missing id makes pandas store all as floats, which must not change their partitions.
        value = int(value)
    return value.encode() if isinstance(value, str) else _encode(value)


def _as_list(array: pa.Array) -> list[Any]:
    values: list[Any] = array.to_pylist()
    return values


def _each(convert: Callable[[Any], object], array: pa.Array) -> list[Any]:
    return [None if value is None else convert(value) for value in _as_list(array)]


def _decoded(array: pa.Array) -> pa.Array:
    """Undo a dictionary or run-end encoding."""
    if pa.types.is_run_end_encoded(array.type):
        return pc.run_end_decode(array)
    if not pa.types.is_dictionary(array.type):
        return array
    values = array.dictionary
    if pa.types.is_string_view(values.type):  # from Polars; `take` does not support it
        values = values.cast(pa.large_string())
    return values.take(array.indices)


def _is_plain(kind: pa.DataType) -> bool:
    """Return True for a type whose Python objects need no conversion."""
    has_width: bool = pa.types.is_integer(kind) or pa.types.is_fixed_size_binary(kind)
    return has_width or kind.id in _PLAIN_IDS


def _values(array: pa.Array) -> list[Any]:
    """Return a column as objects that msgspec encodes without loss."""
    converted = _converted(array)
    return converted if isinstance(converted, list) else _as_list(converted)


def _converted(array: pa.Array) -> _Converted:
    """Like `_values`, but leave the result in Arrow if that holds it already."""
    array = _decoded(array)
    kind = array.type
    for has_kind, convert in _CONVERSIONS:
        if has_kind(kind):
            return convert(array)
    raise ValueError(f"the type {kind} is not supported")


# -- The input of `speedups.join_rows` --


class _Column(NamedTuple):
    """A column, without the prefix that names it. Lengths are native int64, with -1 for null."""

    list_lengths: bytes | None
    """For a column of lists, the number of items in each row. Otherwise a row has one item."""
    text_lengths: bytes | None
    """If the items are text, the size of each."""
    data: bytes
    """The texts in UTF-8, one after another, or else one line of JSON for each item."""


def _column(array: pa.Array) -> _Column:
    list_lengths = None
    if isinstance(array.type, _LISTS) and not pa.types.is_map(array.type):
        list_lengths = _packed(pc.list_value_length(array))
        array = array.flatten()
    items = _converted(array)
    if isinstance(items, list):
        return _Column(list_lengths, None, _encode_lines(items))
    if items.type not in _TEXT or items.null_count == len(items):
        return _Column(list_lengths, None, _encode_lines(_as_list(items)))
    texts = items.cast(pa.string()) if pa.types.is_string_view(items.type) else items
    texts.validate(full=True)  # nothing else checks that it is UTF-8
    present = texts.drop_null() if texts.null_count else texts  # a null may hide some bytes
    _, offsets, data = present.buffers()
    offset_type = pa.int64() if pa.types.is_large_string(texts.type) else pa.int32()
    bounds = pa.Array.from_buffers(
        offset_type, len(present) + 1, [None, offsets], 0, present.offset
    )
    content = data[bounds[0].as_py() : bounds[-1].as_py()].to_pybytes() if data else b""
    return _Column(list_lengths, _packed(pc.binary_length(texts)), content)


def _packed(lengths: pa.Array) -> bytes:
    numbers = (lengths.fill_null(-1) if lengths.null_count else lengths).cast(pa.int64())
    return bytes(numbers.buffers()[1] or b"")[8 * numbers.offset :]


# -- Numbers --


def _floats(array: pa.Array) -> list[Any]:
    if pa.types.is_float16(array.type):
        array = array.cast(pa.float32())
    if not pc.is_finite(array).false_count:
        return _as_list(array)
    # JSON has no such numbers, and msgspec would write null.
    return _each(lambda value: value if math.isfinite(value) else _NOT_FINITE[str(value)], array)


def _decimals(array: pa.Array) -> _Converted:
    texts = array.cast(pa.string())
    if pc.match_substring(texts, "E").true_count:
        return _each(lambda text: f"{Decimal(text):f}", texts)
    return texts


# -- Times --


def _iso_texts(array: pa.Array) -> pa.Array:
    """Format dates, times of day, or timestamps without a time zone."""
    texts = array.cast(pa.string())
    if pc.starts_with(texts, "<").true_count:  # Arrow writes "<value out of range: ...>"
        raise ValueError("a date or time is infinite or out of range")
    if digits := _FRACTION_DIGITS[getattr(array.type, "unit", "s")]:
        texts = pc.replace_substring(texts, "." + "0" * digits, "")
    return pc.replace_substring(texts, " ", "T", max_replacements=1)


def _timestamps(array: pa.Array) -> _Converted:
    if array.type.tz is None:
        return _iso_texts(array)
    utc = array.view(pa.timestamp(array.type.unit))
    if array.type.tz in {"UTC", "Etc/UTC"}:
        return pc.binary_join_element_wise(_iso_texts(utc), "Z", "")
    # An offset in RFC 3339 has no seconds, but many zones' had them a century ago. The local time
    # is computed from the offset that is written, so that the instant stays exact.
    minutes = pc.divide(pc.seconds_between(utc, pc.local_timestamp(array)), 60)
    local = pc.add_checked(utc, pc.multiply(minutes, 60).cast(pa.duration("s")))
    distinct = minutes.dictionary_encode()
    offsets = pa.array(_each(_offset, distinct.dictionary), pa.string()).take(distinct.indices)
    return pc.binary_join_element_wise(_iso_texts(local), offsets, "")


def _offset(total_minutes: int) -> str:
    if total_minutes == 0:
        return "Z"
    hours, minutes = divmod(abs(total_minutes), 60)
    return f"{'-' if total_minutes < 0 else '+'}{hours:02}:{minutes:02}"


def _seconds(ticks: int, unit: str) -> str:
    digits = _FRACTION_DIGITS[unit]
    whole, fraction = divmod(abs(ticks), 10**digits)
    text = f"{whole}.{fraction:0{digits}}".rstrip("0") if fraction else str(whole)
    return f"-{text}" if ticks < 0 else text


def _durations(array: pa.Array) -> list[Any]:
    unit = array.type.unit

    def text(ticks: int) -> str:
        return f"{'-' if ticks < 0 else ''}PT{_seconds(abs(ticks), unit)}S"

    return _each(text, array.view(pa.int64()))


def _intervals(array: pa.Array) -> list[Any]:
    def text(interval: tuple[int, int, int]) -> str:
        months, days, nanoseconds = interval
        prefix = f"P{months}M" if months else "P"
        return f"{prefix}{days}DT{_seconds(nanoseconds, 'ns')}S"

    return _each(text, array)


# -- Nested and extension types --


def _check_names(names: tuple[str, ...]) -> None:
    for name, count in Counter(names).items():
        if count > 1:
            raise InvalidArgument(
                f"{count} columns or fields are named {name!r}", hint="rename one"
            )


def _objects(names: tuple[str, ...], columns: Sequence[list[Any]], count: int) -> Iterator[object]:
    return map(_object_maker(names), *columns) if names else ({} for _ in range(count))


@functools.lru_cache(maxsize=256)
def _object_maker(names: tuple[str, ...]) -> Callable[..., object]:
    """Return a struct class if possible, since structs are built and encoded faster than dicts."""
    _check_names(names)
    fields = {f"field_{number}": name for number, name in enumerate(names)}
    try:
        return msgspec.defstruct("Row", list(fields), rename=fields, gc=False)
    except ValueError:  # a name needs escapes in JSON
        return lambda *values: dict(zip(names, values, strict=True))


def _structs(array: pa.Array) -> list[Any]:
    names = tuple(field.name for field in array.type)
    objects = _objects(names, [_values(child) for child in array.flatten()], len(array))
    return _with_nulls(array, list(objects))


def _with_nulls(array: pa.Array, values: list[Any]) -> list[Any]:
    if array.null_count:
        for position in _as_list(pc.indices_nonzero(array.is_null())):
            values[position] = None
    return values


def _lists(array: pa.Array) -> list[Any]:
    items = _values(array.flatten())
    ends = _as_list(pc.cumulative_sum(pc.list_value_length(array).fill_null(0)))
    return _with_nulls(array, [items[start:end] for start, end in pairwise([0, *ends])])


def _maps(array: pa.Array) -> list[Any]:
    entry = pa.struct([array.type.key_field, array.type.item_field])
    lists = array.cast(pa.list_(entry))
    keys, items = lists.flatten().flatten()
    entries = zip(map(_member_name, _values(keys)), _values(items), strict=True)

    def next_object(length: int) -> dict[str | bytes, object]:
        members = dict(islice(entries, length))
        if len(members) < length:
            raise ValueError("a map has the same key twice")
        return members

    return _each(next_object, pc.list_value_length(lists))


def _member_name(key: object) -> str | bytes:
    return key if isinstance(key, str | bytes) else _encode(key).decode()


def _extensions(array: pa.Array) -> list[Any]:
    match array.type.extension_name:
        case "arrow.uuid":
            return _each(lambda data: str(UUID(bytes=data)), array.storage)
        case "arrow.bool8":
            return _each(bool, array.storage)
        case "arrow.json" | "arrow.fixed_shape_tensor":
            return _values(array.storage)
        case name:  # what it stores, such as the number of a pandas period, would mislead
            raise ValueError(f"the extension type {name} is not supported")


_CONVERSIONS: list[tuple[Callable[[pa.DataType], bool], Callable[[pa.Array], _Converted]]] = [
    (lambda kind: isinstance(kind, pa.BaseExtensionType), _extensions),
    (_is_plain, lambda array: array),
    (pa.types.is_floating, _floats),
    (pa.types.is_decimal, _decimals),
    (pa.types.is_timestamp, _timestamps),
    (pa.types.is_date, _iso_texts),
    (pa.types.is_time, _iso_texts),
    (pa.types.is_duration, _durations),
    (pa.types.is_interval, _intervals),
    (pa.types.is_struct, _structs),
    (pa.types.is_map, _maps),  # before lists, of which it is a subclass
    (lambda kind: isinstance(kind, _LISTS), _lists),
]
