"""Which types hold a field's numbers, texts and booleans. Parquet and Delta exports share this."""

import math
import re
import struct
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Context, Decimal
from types import NoneType
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
from pyarrow import types

from ringlog.client.runtime.arguments import is_too_early
from ringlog.client.tables.cell_types import typed
from ringlog.client.tables.column_types import NOT_FINITE
from ringlog.client.tables.text import to_json

_DATE = r"\d{4}-\d\d-\d\d"
_TIME = _DATE + r"T\d\d:\d\d:\d\d(?:\.\d{1,9})?"
_UTC_TIME = _TIME + r"(?:Z|\+00:00)"
_TIME_TYPES = {
    pa.date32(): re.compile(_DATE),
    pa.timestamp("us"): re.compile(_TIME),
    pa.timestamp("ns"): re.compile(_TIME),
    pa.timestamp("us", "UTC"): re.compile(_UTC_TIME),
    pa.timestamp("ns", "UTC"): re.compile(_UTC_TIME),
}
"""No type holds times with other offsets exactly, because a column has only one time zone."""
_ANY_TIME = re.compile(_DATE + r"[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[-+]\d\d(:?\d\d)?)?")
_DECIMAL_TEXT = re.compile(r"-?(0|[1-9][0-9]*)\.[0-9]+")
_INTEGER_TEXT = re.compile(r"0|-?[1-9][0-9]*")
_ROUNDED = "are rounded"
_IN_UTC = "have a time zone, and fill its timestamp_ntz column in UTC"
_FLOAT32 = struct.Struct("<f")

INFERRED_TYPES = (
    pa.bool_(),
    *_TIME_TYPES,
    pa.string(),
    pa.int64(),
    pa.uint64(),
    pa.decimal128(38),
    pa.float64(),
)
"""In the order of preference."""


class Scalars:
    """What decides which types hold all values so far."""

    def __init__(self, allowed: Iterable[pa.DataType] = INFERRED_TYPES) -> None:
        self._allowed = list(allowed)
        self._classes: set[type] = set()
        self.lowest = 0
        self.highest = 0
        self._time_types = [one for one in self._allowed if one in _TIME_TYPES]
        self._has_text = False
        """Whether some string is not in `NOT_FINITE`."""

    def add(self, same: list[Any]) -> None:
        """Account for one or more values of the same class."""
        kind = type(same[0])
        self._classes.add(kind)
        if kind is int:
            self.lowest = min(self.lowest, min(same))  # noqa: PLW3301 unpacking is slower
            self.highest = max(self.highest, max(same))  # noqa: PLW3301 likewise
        elif kind is str:
            self._has_text = self._has_text or not NOT_FINITE.issuperset(same)
            self._time_types = [one for one in self._time_types if _are_times(same, one)]

    def is_plain_text(self) -> bool:
        """Return True if no further string can change the type."""
        return self._has_text and not self._time_types

    def first_type(self) -> pa.DataType | None:
        """Return the first allowed type that holds every value exactly."""
        return next(filter(self._holds, self._allowed), None)

    def _holds(self, kind: pa.DataType) -> bool:
        classes = self._classes
        if types.is_string(kind) or kind in self._time_types:
            return classes <= {str}
        if types.is_boolean(kind):
            return classes <= {bool}
        numbers = {int, float, str} if types.is_float64(kind) and not self._has_text else {int}
        exact = _exact_integers(kind)
        return not classes or (
            classes <= numbers and self.lowest in exact and self.highest in exact
        )


def exact_type(values: list[Any], allowed: Iterable[pa.DataType]) -> pa.DataType | None:
    """Return the first allowed type that holds all of these values exactly."""
    scalars = Scalars(allowed)
    classes = set(map(type, values))
    for kind in classes - {NoneType}:
        scalars.add(values if len(classes) == 1 else [one for one in values if type(one) is kind])
    return scalars.first_type()


def _exact_integers(kind: pa.DataType) -> range:
    if types.is_signed_integer(kind):
        return range(-(2 ** (kind.bit_width - 1)), 2 ** (kind.bit_width - 1))
    if types.is_unsigned_integer(kind):
        return range(2**kind.bit_width)
    if types.is_decimal(kind):
        end = 10 ** (kind.precision - kind.scale)
        return range(1 - end, end)
    return range(-(2**53), 2**53 + 1) if types.is_float64(kind) else range(0)


def _are_times(texts: list[str], kind: pa.DataType) -> bool:
    if not all(map(_TIME_TYPES[kind].fullmatch, texts)):
        return False
    try:
        pa.array(texts, pa.string()).cast(kind)
    except pa.ArrowInvalid:  # no such day, or more digits or years than the unit has
        return False
    return True


class Cell(NamedTuple):
    """A value in a form that `column_types` reads."""

    value: object
    is_exact: bool
    """False if it has lost a time zone, digits or its spelling."""
    change: str = ""
    """What has happened to the value, if that deserves a warning."""


def nearest_cell(value: object, kind: pa.DataType) -> Cell | None:
    """Return what a column of a given type makes of a value, or None if it has no such values."""
    with suppress(ValueError, ArithmeticError):
        if types.is_temporal(kind):
            return _time_cell(value, kind) if isinstance(value, str) else None
        if types.is_decimal(kind):
            return _decimal_cell(value, kind)
        if types.is_floating(kind):
            return _float_cell(value, kind)
        if types.is_binary(kind) and isinstance(value, str):
            return Cell(value, msgspec.to_builtins(msgspec.convert(value, bytes)) == value)
        if isinstance(value, float) and value.is_integer() and int(value) in _exact_integers(kind):
            return Cell(int(value), is_exact=False)
    return None if exact_type([value], [kind]) is None else Cell(value, is_exact=True)


def declared_cell(value: object, kind: pa.DataType) -> Cell | None:
    """Like `nearest_cell`, but also take a value of another kind that has one plain reading."""
    if (cell := nearest_cell(value, kind)) is not None:
        return cell
    if types.is_string(kind):
        return Cell(to_json(value).decode(), is_exact=False)
    text = value.strip() if isinstance(value, str) else to_json(value).decode()
    if not text:
        return Cell(None, is_exact=False)
    with suppress(ValueError, ArithmeticError):
        reading = _reading(text, kind)
        if (cell := nearest_cell(reading, kind)) is not None:
            # "7" can be written again from its cell, and "007" cannot.
            return cell._replace(is_exact=cell.is_exact and to_json(reading).decode() == value)
    return None


def _reading(text: str, kind: pa.DataType) -> object:
    """Return what a text means in a column of this type. Raises ValueError or ArithmeticError."""
    if types.is_boolean(kind):
        return typed(text, "bool")
    if types.is_integer(kind):
        return typed(text, "int")
    if types.is_floating(kind) or types.is_decimal(kind):
        typed(text, "float")  # Decimal alone would also take 1_000
        number = Decimal(text)
        if not number.is_finite():
            return str(number)
        if text.lstrip("+-").isdigit():
            return int(number)
        return float(number) if Decimal(str(float(number))) == number else number
    if types.is_date(kind):
        return re.sub(r"[T ]00:00(:00(\.0+)?)?$", "", text)
    if not types.is_timestamp(kind):
        raise ValueError(f"text has no other reading as {kind}")
    if _INTEGER_TEXT.fullmatch(text) and not is_too_early(abs(int(text))):
        return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=int(text))).isoformat()
    return f"{text}T00:00:00" if re.fullmatch(_DATE, text) else text


def _time_cell(text: str, kind: pa.DataType) -> Cell | None:
    is_usual = kind in _TIME_TYPES and _TIME_TYPES[kind].fullmatch(text) is not None
    if types.is_date(kind):
        return Cell(date.fromisoformat(text).isoformat(), is_exact=True) if is_usual else None
    found = _ANY_TIME.fullmatch(text)
    if found is None or (found[3] is None and kind.tz is not None):
        return None  # a missing zone is never guessed
    moment = datetime.fromisoformat(text)
    if found[3] is not None:
        moment = moment.astimezone(UTC)
        if kind.tz is None:
            return Cell(moment.replace(tzinfo=None).isoformat(), is_exact=False, change=_IN_UTC)
    excess = (found[2] or "")[len(".123456") :]
    return Cell(moment.isoformat(), is_usual and not excess, _ROUNDED if excess.strip("0") else "")


def _decimal_cell(value: object, kind: pa.Decimal128Type) -> Cell | None:
    # `send_table` and Avro give decimals as text. "007" is no number.
    is_integer_text = isinstance(value, str) and _INTEGER_TEXT.fullmatch(value) is not None
    is_text = isinstance(value, str) and (is_integer_text or _DECIMAL_TEXT.fullmatch(value))
    if not (is_text or type(value) in {int, float, Decimal}):
        return None
    number = Decimal(str(value))
    rounded = number.quantize(Decimal(1).scaleb(-kind.scale), context=Context(kind.precision))
    if rounded.is_nan() or (rounded != number and kind.scale == 0):
        return None
    return Cell(
        rounded, rounded == number and not is_integer_text, "" if rounded == number else _ROUNDED
    )


def _float_cell(value: Any, kind: pa.DataType) -> Cell | None:  # noqa: ANN401 any parsed value
    if type(value) not in {int, float, Decimal}:
        return Cell(value, is_exact=True) if type(value) is str and value in NOT_FINITE else None
    if type(value) is float and not math.isfinite(value):
        return Cell(value, is_exact=True)
    number = float(value)
    if types.is_float32(kind):
        (number,) = _FLOAT32.unpack(_FLOAT32.pack(number))
    if math.isinf(number) or (type(value) is int and number != value):
        return None  # a rounded id would be another id
    is_exact = number == value or float(f"{number:.6g}") == value
    return Cell(number, is_exact, "" if is_exact else _ROUNDED)
