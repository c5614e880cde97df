"""The JSON form of each Arrow type, and the way back. `_TYPES`, at the end, is the table of both.

Each column is converted as a whole. No value passes through a Python type that would round it, as
`datetime` does with nanoseconds. Lists, structs and maps only hold other types, so `arrow_rows` and
`arrays` take them apart first. docs/reference/tables.md lists the forms for users.
"""

import math
import re
from collections.abc import Callable, Iterator
from decimal import Decimal
from types import NoneType
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

from ringlog._extras import install_command
from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.arguments import is_too_early

try:
    import pyarrow as pa
    import pyarrow.compute as pc
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"tables need pyarrow; run: {install_command('arrow')}", name=error.name
    ) from error

JSON_TEXT = {b"ringlog.encoding": b"json"}
"""The metadata of a field whose strings are JSON."""
TEXT_OR_JSON = {b"ringlog.encoding": b"text-or-json"}
"""Like `JSON_TEXT`, but a string that is not valid JSON stands for itself."""
NOT_FINITE = frozenset({"NaN", "Infinity", "-Infinity"})
"""The strings that stand for floats, if a field also has numbers. JSON has no numbers for them."""
TEXT = (pa.string(), pa.large_string(), pa.string_view())
VIEWS = (pa.string_view(), pa.binary_view())
LISTS = (
    pa.ListType,
    pa.LargeListType,
    pa.FixedSizeListType,
    pa.ListViewType,
    pa.LargeListViewType,
)

_BINARY = (pa.binary(), pa.large_binary(), pa.binary_view())
_YEAR_10000_MS = 253_402_300_800_000
_FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_DURATION = re.compile(r"(-?)P(?=.)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")
_INTERVAL = re.compile(r"P(?:(-?\d+)M)?(-?\d+)DT(-?)([\d.]+)S")
_MISLEADING_STORAGE = {"pandas.period", "pandas.interval", "arrow.parquet.variant"}
"""Extension types that do not store their values. A period, for example, is stored as a count."""

type Converted = list[Any] | pa.Array
"""Objects that msgspec encodes without loss, or an array whose Python objects are such."""


class ColumnType(NamedTuple):
    """The conversions of a family of Arrow types. Both raise rather than change a value."""

    matches: Callable[[pa.DataType], bool]
    to_json: Callable[[pa.Array], Converted]
    from_json: Callable[[list[Any], pa.DataType], pa.Array]


def column_type(kind: pa.DataType) -> ColumnType:
    """Return the conversions of a type that is not nested. Raises ValueError if there are none."""
    for one in _TYPES:
        if one.matches(kind):
            return one
    raise ValueError(f"the type {kind} is not supported")


def is_json_text(field: pa.Field) -> bool:
    """Return True for a field that is marked with `JSON_TEXT` or `TEXT_OR_JSON`."""
    return JSON_TEXT.items() <= (field.metadata or {}).items() or has_bare_text(field)


def has_bare_text(field: pa.Field) -> bool:
    """Return True for a field that is marked with `TEXT_OR_JSON`."""
    return TEXT_OR_JSON.items() <= (field.metadata or {}).items()


def is_wrapper(kind: pa.DataType) -> bool:
    """Return True for an extension type whose JSON form is that of its storage."""
    return getattr(kind, "extension_name", "") in {"arrow.json", "arrow.fixed_shape_tensor"}


def refused_column(name: str, kind: str) -> InvalidArgument:
    """Return the error for a column whose values cannot be read."""
    return InvalidArgument(
        f"column {name!r} holds {kind}, which has no JSON form",
        hint="cast the column to text, or leave it out",
    )


def check_extensions(schema: pa.Schema, warn: Callable[[str], object]) -> None:
    """Refuse, or warn of, extension types that pyarrow does not know, and reads as storage."""
    for column in schema:
        for name in _unknown_extensions(column):
            if name in _MISLEADING_STORAGE:
                raise refused_column(column.name, name)
            warn(
                f"column {column.name!r} has the unknown type {name!r}, and is sent as it is stored"
            )


def _unknown_extensions(field: pa.Field) -> Iterator[str]:
    if name := (field.metadata or {}).get(b"ARROW:extension:name"):
        yield name.decode(errors="replace")
    for number in range(field.type.num_fields):
        yield from _unknown_extensions(field.type.field(number))


def as_list(array: pa.Array) -> list[Any]:
    """Return the Python objects of an array."""
    values: list[Any] = array.to_pylist()
    return values


def each(convert: Callable[[Any], object], array: pa.Array) -> list[Any]:
    """Convert each value that is not null."""
    return [None if value is None else convert(value) for value in as_list(array)]


def check_kinds(values: list[Any], *allowed: type) -> set[type]:
    """Return the classes of the values. Raises ValueError for one that is not allowed."""
    kinds = set(map(type, values))
    if others := kinds.difference(allowed, [NoneType]):
        raise ValueError(f"got a value of type {others.pop().__name__}")
    return kinds


def _unchanged(array: pa.Array) -> pa.Array:
    return array


# -- Numbers --


def _floats(array: pa.Array) -> list[Any]:
    if pa.types.is_float16(array.type):
        array = array.cast(pa.float32())
    if not pc.is_finite(array).false_count:
        return as_list(array)
    # JSON has no such numbers, and msgspec would write null.
    return each(lambda value: value if math.isfinite(value) else _NOT_FINITE[str(value)], array)


def _decimals(array: pa.Array) -> Converted:
    texts = array.cast(pa.string())
    if pc.match_substring(texts, "E").true_count:
        return each(lambda text: f"{Decimal(text):f}", texts)
    return texts


def _read_integers(values: list[Any], kind: pa.DataType) -> pa.Array:
    if float in check_kinds(values, int, float):
        values = [int(one) if type(one) is float and one.is_integer() else one for one in values]
        check_kinds(values, int)  # pyarrow would cut 1.5 to 1
    return pa.array(values, kind)


def _read_floats(values: list[Any], kind: pa.DataType) -> pa.Array:
    if check_kinds(values, int, float, Decimal, str) & {Decimal, str}:
        values = [
            float(one) if one in NOT_FINITE or type(one) is Decimal else one for one in values
        ]
    array = pa.array(values, pa.float64()).cast(kind)
    if kind != pa.float64():  # the schema has asked for rounding, but not for an overflow
        for before, after in zip(values, array.to_pylist(), strict=True):
            if before is not None and math.isinf(after) and before != after:
                raise ValueError(f"{before} is out of range")
    return array


def _read_decimals(values: list[Any], kind: pa.DataType) -> pa.Array:
    check_kinds(values, int, float, Decimal, str)
    return pa.array([None if one is None else Decimal(str(one)) for one in values], kind)


# -- Times --


def _iso_texts(array: pa.Array) -> pa.Array:
    """Format dates, times of day, or timestamps without a time zone."""
    texts = array.cast(pa.string())
    if pc.starts_with(texts, "<").true_count:  # Arrow writes "<value out of range: ...>"
        raise ValueError("a date or time is infinite or out of range")
    if digits := _FRACTION_DIGITS[getattr(array.type, "unit", "s")]:
        texts = pc.replace_substring(texts, "." + "0" * digits, "")
    return pc.replace_substring(texts, " ", "T", max_replacements=1)


def _timestamps(array: pa.Array) -> Converted:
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
    offsets = pa.array(each(_offset, distinct.dictionary), pa.string()).take(distinct.indices)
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

    return each(text, array.view(pa.int64()))


def _intervals(array: pa.Array) -> list[Any]:
    def text(interval: tuple[int, int, int]) -> str:
        months, days, nanoseconds = interval
        prefix = f"P{months}M" if months else "P"
        return f"{prefix}{days}DT{_seconds(nanoseconds, 'ns')}S"

    return each(text, array)


def _parsed(parse: Callable[[str], object], texts: list[Any]) -> list[Any]:
    check_kinds(texts, str)
    return [None if text is None else parse(text) for text in texts]


def _read_moments(texts: list[Any], kind: pa.DataType) -> pa.Array:
    check_kinds(texts, str)  # pyarrow would guess the unit of a number
    array = pa.array(texts, pa.string())
    if pa.types.is_timestamp(kind) and kind.unit in {"s", "ms"}:  # there may be trailing zeros
        array = array.cast(pa.timestamp("us", kind.tz))
    return array.cast(kind)


def _read_timestamps(values: list[Any], kind: pa.DataType) -> pa.Array:
    if kind.unit != "ms" or int not in check_kinds(values, str, int):
        return _read_moments(values, kind)
    numbers = [one if type(one) is int else None for one in values]
    for number in filter(None, numbers):
        if is_too_early(abs(number)) or abs(number) >= _YEAR_10000_MS:
            raise ValueError(f"{number} does not look like milliseconds since 1970")
    texts = [None if type(one) is int else one for one in values]
    return pc.coalesce(pa.array(numbers, kind), _read_moments(texts, kind))


def _read_times(texts: list[Any], kind: pa.DataType) -> pa.Array:
    # pyarrow parses a time of day only as part of a timestamp.
    moments = _parsed("1970-01-01T{}".format, texts)
    return _read_moments(moments, pa.timestamp(kind.unit)).cast(kind)


def _read_durations(texts: list[Any], kind: pa.DataType) -> pa.Array:
    return pa.array(_parsed(lambda text: _ticks(text, kind.unit), texts), kind)


def _ticks(duration: str, unit: str) -> int:
    if (found := _DURATION.fullmatch(duration)) is None:
        raise ValueError(f"{duration!r} is not an ISO 8601 duration")
    days, hours, minutes, seconds = (Decimal(part or 0) for part in found.groups()[1:])
    ticks = (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 10 ** _FRACTION_DIGITS[unit]
    if ticks != int(ticks):
        raise ValueError(f"{duration!r} needs a finer unit")
    return -int(ticks) if found[1] else int(ticks)


def _read_intervals(texts: list[Any], kind: pa.DataType) -> pa.Array:
    def interval(text: str) -> tuple[int, int, int]:
        if (found := _INTERVAL.fullmatch(text)) is None:
            raise ValueError(f"{text!r} is not an interval such as P1M2DT3S")
        months, days, sign, seconds = found.groups()
        return int(months or 0), int(days), _ticks(f"{sign}PT{seconds}S", "ns")

    return pa.array(_parsed(interval, texts), kind)


# -- Bytes and extension types --


def _is_binary(kind: pa.DataType) -> bool:
    return kind in _BINARY or bool(pa.types.is_fixed_size_binary(kind))


def _read_base64(values: list[Any], kind: pa.DataType) -> pa.Array:
    return pa.array(msgspec.convert(values, list[bytes | None]), kind)


def _uuids(array: pa.Array) -> list[Any]:
    return each(lambda data: str(UUID(bytes=data)), array.storage)


def _read_uuids(texts: list[Any], kind: pa.DataType) -> pa.Array:
    return pa.array(_parsed(lambda text: UUID(text).bytes, texts), kind)


def _bool8(array: pa.Array) -> list[Any]:
    return each(bool, array.storage)


def _read_bool8(values: list[Any], kind: pa.DataType) -> pa.Array:
    return kind.wrap_array(pa.array(values, pa.bool_()).cast(pa.int8()))


_TYPES = (
    ColumnType(pa.types.is_integer, _unchanged, _read_integers),
    ColumnType(lambda kind: kind in TEXT, _unchanged, pa.array),
    ColumnType(pa.types.is_floating, _floats, _read_floats),
    ColumnType(pa.types.is_boolean, _unchanged, pa.array),
    ColumnType(pa.types.is_null, _unchanged, pa.array),
    ColumnType(pa.types.is_decimal, _decimals, _read_decimals),
    ColumnType(pa.types.is_timestamp, _timestamps, _read_timestamps),
    ColumnType(pa.types.is_date, _iso_texts, _read_moments),
    ColumnType(pa.types.is_time, _iso_texts, _read_times),
    ColumnType(pa.types.is_duration, _durations, _read_durations),
    ColumnType(pa.types.is_interval, _intervals, _read_intervals),
    ColumnType(_is_binary, _unchanged, _read_base64),
    ColumnType(pa.uuid().equals, _uuids, _read_uuids),
    ColumnType(pa.bool8().equals, _bool8, _read_bool8),
)
