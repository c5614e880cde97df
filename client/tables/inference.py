"""Find for each field the Arrow type that holds all of its values exactly.

If there is none, the column holds each value as JSON text, and a warning says why.
"""

import logging
import re
from decimal import Decimal
from itertools import chain
from types import NoneType
from typing import Any

import pyarrow as pa

from ringlog.client.tables.column_types import JSON_TEXT, NOT_FINITE
from ringlog.client.tables.rows import MAX_COLUMNS, Row, check_width

log = logging.getLogger("ringlog.client")

MAX_NESTED_COLUMNS = 250
MAX_DEPTH = 16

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
"""Times with other offsets stay text, because a column has only one time zone."""
_INTEGER_TYPES = (
    (pa.int64(), -(2**63), 2**63),
    (pa.uint64(), 0, 2**64),
    (pa.decimal128(38), 1 - 10**38, 10**38),
)
_KIND_NAMES = {
    bool: "booleans",
    int: "integers",
    float: "floats",
    Decimal: "numbers with more digits than a float holds",
    str: "text",
    list: "arrays",
    tuple: "arrays",
    dict: "objects",
}


class Shape:
    """What the values of one field have in common so far. That of whole rows has depth 0."""

    def __init__(self, depth: int = 0) -> None:
        self._depth = depth
        self._kinds: set[type] = set()
        self._count = 0
        """The number of values that are not null."""
        self._lowest = 0
        self._highest = 0
        self._time_types = list(_TIME_TYPES)
        self._has_text = False
        """Whether some string is not in `NOT_FINITE`."""
        self._fields: dict[str, Shape] = {}
        self._items: Shape | None = None
        self._is_too_large = False

    def add(self, values: list[Any]) -> None:
        """Account for more values."""
        kinds = set(map(type, values))
        for kind in kinds - {NoneType}:
            self._kinds.add(list if kind is tuple else kind)
            same: list[Any] = (
                values if len(kinds) == 1 else [one for one in values if type(one) is kind]
            )
            self._count += len(same)
            if kind is int:
                self._lowest = min(self._lowest, *same)
                self._highest = max(self._highest, *same)
            elif kind is str:
                self._has_text = self._has_text or not NOT_FINITE.issuperset(same)
                self._time_types = [one for one in self._time_types if are_times(same, one)]
            elif kind in {dict, list, tuple} and self._depth == MAX_DEPTH:
                self._is_too_large = True
            elif kind is dict and not self._is_too_large:
                self._add_objects(same)
            elif kind in {list, tuple} and not self._is_too_large:
                self._items = self._items or Shape(self._depth + 1)
                self._items.add(list(chain.from_iterable(same)))

    def _add_objects(self, rows: list[Row]) -> None:
        width = self.width()
        for name in dict.fromkeys(chain.from_iterable(rows)):
            if name in self._fields:
                width -= self._fields[name].width() or 1
            else:
                self._fields[name] = Shape(self._depth + 1)
            self._fields[name].add([row.get(name) for row in rows])
            width += self._fields[name].width() or 1
            if self._depth == 0:
                check_width(len(self._fields))
                while width > MAX_COLUMNS:
                    max(self._fields.values(), key=Shape.width).give_up()
                    width = self.width()
            elif width > MAX_NESTED_COLUMNS:  # probably a map, whose names never end
                self.give_up()
                return

    def give_up(self) -> None:
        """Hold these values as JSON text, since they would need too many columns."""
        self._is_too_large = True
        self._fields = {}
        self._items = None

    def rounded_by_pandas(self) -> list[str]:
        """Return the fields whose nulls would make pandas round their integers to floats."""
        return [
            name for name, one in self._fields.items() if one.is_large_and_optional(self._count)
        ]

    def is_large_and_optional(self, rows: int) -> bool:
        """Return True for integers beyond a float's, which are in fewer than this many rows."""
        return self._count < rows and max(-self._lowest, self._highest) > 2**53

    def width(self) -> int:
        """The number of columns below this field."""
        nested = [*self._fields.values(), *filter(None, [self._items])]
        return sum(one.width() or 1 for one in nested)

    def fields(self, prefix: str = "") -> list[pa.Field]:
        """Return the fields of the objects, in the order in which they first appeared."""
        return [shape.field(name, prefix + name) for name, shape in self._fields.items()]

    def field(self, name: str, path: str) -> pa.Field:
        """Return the Arrow field for these values. `path` names it in a warning."""
        if (found := self._type(path)) is not None:
            return pa.field(name, found)
        what = " and ".join(sorted(_KIND_NAMES[kind] for kind in self._kinds))
        if self._is_too_large:
            what = "too many nested fields"
        elif self._kinds == {dict}:
            what = "only empty objects"
        elif self._kinds <= {int, float}:
            what = f"very large {what}"
        log.warning("field %r has %s, so its column holds each value as JSON text", path, what)
        return pa.field(name, pa.string(), metadata=JSON_TEXT)

    def _type(self, path: str) -> "pa.DataType | None":
        kinds = self._kinds
        if kinds == {dict}:
            return pa.struct(self.fields(f"{path}.")) if self._fields else None
        if kinds == {list}:
            return self._items and pa.list_(self._items.field("item", f"{path}[]"))
        if kinds == {str}:
            return next(iter(self._time_types), pa.string())
        if kinds <= {bool}:
            return pa.bool_() if kinds else pa.null()
        return self._number_type() if kinds <= {int, float, str} and not self._has_text else None

    def _number_type(self) -> "pa.DataType | None":
        if self._kinds != {int}:
            return pa.float64() if max(-self._lowest, self._highest) <= 2**53 else None
        for kind, low, end in _INTEGER_TYPES:
            if low <= self._lowest and self._highest < end:
                return kind
        return None


def are_times(texts: list[str], kind: pa.DataType) -> bool:
    """Return True if a type of dates or times holds all of these texts exactly."""
    if not all(map(_TIME_TYPES[kind].fullmatch, texts)):
        return False
    try:
        pa.array(texts, pa.string()).cast(kind)
    except pa.ArrowInvalid:  # no such day, or more digits or years than the unit has
        return False
    return True
