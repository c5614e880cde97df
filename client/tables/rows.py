"""Parse each value into a row: a dict of JSON's types, in which no number has lost a digit."""

import json
import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any

import msgspec

from ringlog.client.errors import DeserializationFailed, InvalidArgument, RinglogError
from ringlog.client.record import Record
from ringlog.client.values.typed_values import dump_other

log = logging.getLogger("ringlog.client")

Row = dict[str, Any]
Decode = Callable[[Any], Any]

WHOLE_VALUE = "_value"
"""The column of values that are not objects, and so have no fields."""
TOMBSTONE = "ringlog.tombstone"
"""The column that marks the null values in a file with metadata."""
MAX_COLUMNS = 2_000
MAX_STRUCT_FIELDS = 250
"""Wider objects are usually sparse, and a struct takes time and memory for each absent field."""
MAX_WARNINGS = 20
_EXACT_LENGTH = 16
"""A float keeps 15 digits, so it holds any number of this length with a point and no exponent."""


def _number(text: str) -> float | Decimal:
    """Return a float, or a `Decimal` if the text is not one of the usual ways to print a float."""
    number = float(text)
    if (len(text) <= _EXACT_LENGTH and "e" not in text and "E" not in text) or repr(number) == text:
        return number
    exact = Decimal(text)
    return number if exact in {Decimal(repr(number)), Decimal(f"{number:.17g}")} else exact


_decode = msgspec.json.Decoder(float_hook=_number).decode


def parse_json(data: bytes) -> object:
    """Parse JSON, which may have NaN, Infinity and half a surrogate pair. Raises ValueError."""
    try:
        return _decode(data)
    except msgspec.DecodeError:
        return json.loads(data.decode("utf-8-sig"), parse_float=_number)


def struct_type(fields: Mapping[str, object]) -> type[msgspec.Struct] | None:
    """Return a class for JSON objects with no other fields than these, by name and type.

    Structs are faster to decode and encode than dicts. An absent field is None. There is no class
    for too many fields, or for a name that JSON must escape.
    """
    if len(fields) > MAX_STRUCT_FIELDS:
        return None
    names = {f"field_{number}": name for number, name in enumerate(fields)}
    members: list[Any] = [(own, fields[name], None) for own, name in names.items()]
    try:
        return msgspec.defstruct("Row", members, rename=names, forbid_unknown_fields=True, gc=False)
    except ValueError:
        return None


def struct_decoder(kind: type[msgspec.Struct] | None) -> Decode | None:
    """Return a decoder for a `struct_type`. Fields of type `Any` are read as by `parse_json`."""
    return None if kind is None else msgspec.json.Decoder(kind, float_hook=_number).decode


def decode_all(decode: Decode | None, values: Iterable[bytes | None]) -> list[Any] | None:
    """Decode all values, or return None if one does not fit. `RowParser` can then say why."""
    try:
        return None if decode is None else list(map(decode, values))
    except msgspec.DecodeError, ValueError, TypeError, ArithmeticError, RecursionError:
        return None


class RowParser:
    """Parses the values of one replay, and deals with those that it cannot parse."""

    def __init__(
        self,
        deserializer: Callable[[bytes], object] | None,
        *,
        skips: bool,
        hint: str,
        fields: Sequence[str] = (),
        keeps_surrogates: bool = False,
    ) -> None:
        """Without `deserializer`, values are JSON. `hint` says how to get past a bad value."""
        self._deserializer = deserializer
        self._skips = skips
        self._hint = hint
        self._fields = fields
        self._keeps_surrogates = keeps_surrogates
        self.unseen = set(fields)
        """Those of the selected fields that have been null in every row so far."""
        self.skipped = 0
        self.is_plain = deserializer is None and not fields
        """Whether the row of a JSON object is that object, so that other decoders can read it."""

    def parse(self, data: bytes | None) -> Row | Exception:
        """Return a value's row, which is empty for a null value, or the reason that it has none."""
        if data is None:
            return {}
        try:
            if self._deserializer is None:
                value = parse_json(data)
            else:
                value = msgspec.to_builtins(
                    self._deserializer(data),
                    builtin_types=(Decimal,),
                    str_keys=True,
                    enc_hook=dump_other,
                )
            row = value if isinstance(value, dict) else {WHOLE_VALUE: value}
            if self._fields:
                row = {name: _nested_field(row, name) for name in self._fields}
            if not self._keeps_surrogates and b"\\u" in data:
                _check_unicode(row)
        except RinglogError, ConnectionError:
            raise  # the schema registry has failed, which is no reason to skip a record
        except Exception as error:  # noqa: BLE001 a deserializer can raise anything
            return error
        if self.unseen:
            self.unseen = {name for name in self.unseen if row[name] is None}
        return row

    def refuse(self, record: Record, cause: Exception, *, is_survey: bool = False) -> None:
        """Raise for a record that has no row, or count it as skipped unless it will come again."""
        text = (
            f"cannot read the fields of {record.topic}-{record.partition} at offset "
            f"{record.offset}: {str(cause)[:300] or type(cause).__name__}"
        )
        if not self._skips:
            raise DeserializationFailed(text, record=record, hint=self._hint) from cause
        if not is_survey:
            self.skipped += 1
            if self.skipped <= MAX_WARNINGS:
                more = ", and later ones are not logged" if self.skipped == MAX_WARNINGS else ""
                log.warning("%s; the record is skipped%s", text, more)


def _check_unicode(row: Row) -> None:
    try:
        msgspec.json.encode(row)
    except UnicodeEncodeError:
        raise ValueError(
            "it has half of a surrogate pair, as in a cut emoji, which only JSON Lines or a raw "
            "value can hold"
        ) from None


def _nested_field(row: Row, name: str) -> object:
    if name in row:
        return row[name]
    found: object = row
    for step in name.split("."):
        found = found.get(step) if isinstance(found, dict) else None
    return found


def metadata_name(name: str, fields: Container[str]) -> str:
    """Return the column name for a record's offset, key or the like, beside these fields."""
    name = f"_{name}"
    while name in fields:
        name = f"_{name}"
    return name


def check_width(columns: int) -> None:
    """Raise InvalidArgument if a table would have too many columns."""
    if columns > MAX_COLUMNS:
        raise InvalidArgument(
            f"the values have more than {MAX_COLUMNS:,} different fields",
            hint="select some by schema or --fields, read raw values, or export to JSON Lines",
        )


def changed_error(topic: str) -> RinglogError:
    """Return the error for a second pass that finds fields which the first did not."""
    return RinglogError(
        f"topic {topic!r} was compacted or recreated during the replay, and its newer records do "
        "not fit the columns",
        hint="try again",
    )
