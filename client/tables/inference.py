"""Find for each field the Arrow type that holds all of its values exactly.

If there is none, the column holds each value as JSON text, and a warning says why.
"""
# ruff: noqa: SLF001, ANN401 (a shape is a tree of shapes, and builds types at run time)

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator
from decimal import Decimal
from itertools import chain
from operator import attrgetter
from types import GenericAlias, NoneType
from typing import Any

import pyarrow as pa

from ringlog.client.tables.column_types import JSON_TEXT
from ringlog.client.tables.rows import (
    MAX_COLUMNS,
    Decode,
    Row,
    check_width,
    decode_all,
    struct_decoder,
    struct_type,
)
from ringlog.client.tables.scalars import Scalars

log = logging.getLogger("ringlog.client")

MAX_NESTED_COLUMNS = 250
MAX_DEPTH = 16
_MAX_ITEM_COLUMNS = 32
"""One value can have very many items, so their structs must not be much larger than dicts."""
_DECODED_ROWS = 256
"""So few rows stay in the CPU's cache, and are freed before a garbage collection visits them."""
_CONTAINERS = frozenset({dict, list})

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
        """The number of values that are not null. Only those of rows and integers are kept up."""
        self._scalars = Scalars()
        self._fields: dict[str, Shape] = {}
        self._items: Shape | None = None
        self._is_too_large = False
        self._decode: Decode | None = None
        """Decodes rows that have only the known columns. `add` discards it."""

    def add(self, values: list[Any]) -> None:
        """Account for more values."""
        self._decode = None
        kinds = set(map(type, values))
        for kind in kinds - {NoneType}:
            self._kinds.add(list if kind is tuple else kind)
            same: list[Any] = (
                values if len(kinds) == 1 else [one for one in values if type(one) is kind]
            )
            self._count += len(same)
            if kind not in {dict, list, tuple}:
                self._scalars.add(same)
            elif self._depth == MAX_DEPTH:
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

    def add_json(self, values: list[bytes]) -> bool:
        """Account for unparsed rows, unless one may need a new column. Then return False.

        The decoder checks the structure and the settled fields, so only the others are visited.
        """
        if self._decode is None and self._fields:
            self._decode = struct_decoder(self._struct_type())
        columns = defaultdict[Shape, list[Any]](list)
        for first in range(0, len(values), _DECODED_ROWS):
            if (rows := decode_all(self._decode, values[first : first + _DECODED_ROWS])) is None:
                return False
            for shape, column in self._unsettled_columns(rows):
                columns[shape] += column
        for shape, column in columns.items():
            if not (shape._is_too_large or _CONTAINERS.isdisjoint(map(type, column))):
                return False
        for shape, column in columns.items():
            shape.add(column)
        self._count += len(values)
        return True

    def _struct_type(self) -> Any:
        fields = {name: one._json_type() for name, one in self._fields.items()}
        return None if None in fields.values() else struct_type(fields)

    def _json_type(self) -> Any:
        """Return msgspec's type for values with the known columns, or None if there is none."""
        if self._is_too_large:
            return Any
        if self._kinds == {dict}:
            struct = self._struct_type()
            return struct and struct | None
        if self._kinds == {list} and self._items and self.width() <= _MAX_ITEM_COLUMNS:
            item = self._items._json_type()
            return item and GenericAlias(list, item) | None
        if self._kinds & _CONTAINERS:
            return None
        return next(iter(self._kinds)) | None if self._is_settled() else Any

    def _is_settled(self) -> bool:
        """Return True if no value of `_json_type` can change the Arrow type."""
        if self._is_too_large:
            return False
        if self._kinds == {str}:
            return self._scalars.is_plain_text()
        if self._kinds == {dict}:
            return all(one._is_settled() for one in self._fields.values())
        return self._items._is_settled() if self._items else self._kinds == {bool}

    def _unsettled_columns(self, values: Iterable[Any]) -> Iterator[tuple[Shape, list[Any]]]:
        """Take values of `_json_type` apart, and yield each part of type `Any` with its shape."""
        if self._is_settled():
            return
        if self._items:
            yield from self._items._unsettled_columns(chain.from_iterable(filter(None, values)))
        elif not self._fields:
            yield self, list(values)
        elif structs := list(filter(None, values)):
            for name, shape in zip(
                structs[0].__struct_fields__, self._fields.values(), strict=True
            ):
                yield from shape._unsettled_columns(map(attrgetter(name), structs))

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

    def mixes_text(self, name: str) -> bool:
        """Return True if a field has text beside numbers or booleans, and nothing nested."""
        kinds = self._fields[name]._kinds
        return str in kinds and len(kinds) > 1 and kinds.isdisjoint(_CONTAINERS)

    def is_large_and_optional(self, rows: int) -> bool:
        """Return True for integers beyond a float's, which are in fewer than this many rows."""
        return self._count < rows and max(-self._scalars.lowest, self._scalars.highest) > 2**53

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

    def _type(self, path: str) -> pa.DataType | None:
        kinds = self._kinds
        if kinds == {dict}:
            return pa.struct(self.fields(f"{path}.")) if self._fields else None
        if kinds == {list}:
            return self._items and pa.list_(self._items.field("item", f"{path}[]"))
        if not kinds:
            return pa.null()
        return None if kinds & _CONTAINERS else self._scalars.first_type()
