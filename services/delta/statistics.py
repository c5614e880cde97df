"""The statistics by which readers skip a table's files. This module does no I/O.

A missing bound only makes a reader open the file, but a wrong one hides rows. So a column gets
bounds only if JSON holds them exactly.
"""

import json
from datetime import date, datetime
from decimal import Decimal
from itertools import islice
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from ringlog.services.delta.columns import Path, leaves_of

_COLUMNS = 32
"""Delta's default for `delta.dataSkippingNumIndexedCols`."""
_MAX_CHARACTERS = 256


def statistics_of(rows: pa.Table) -> str:
    """Return the `stats` of the file that holds these rows."""
    stats: dict[str, Any] = {
        "numRecords": len(rows),
        "minValues": {},
        "maxValues": {},
        "nullCount": {},
    }
    for path, kind in leaves_of(pa.struct(islice(rows.schema, _COLUMNS))):
        if types.is_nested(kind) or types.is_binary(kind):
            continue
        column = rows[path[0]]
        for name in path[1:]:
            column = pc.struct_field(column, [name])
        _put(stats["nullCount"], path, column.null_count)
        if types.is_floating(kind) and not pc.all(pc.is_finite(column)).as_py():
            continue
        found = pc.min_max(column)
        lowest = _bound(found["min"])
        highest = _bound(found["max"])
        if lowest is not None and highest is not None:
            _put(stats["minValues"], path, lowest)
            _put(stats["maxValues"], path, highest)
    return json.dumps(stats)


def _bound(scalar: pa.Scalar) -> object:
    try:
        value = scalar.as_py()
    except OverflowError, ValueError:  # a year that Python does not have
        return None
    match value:
        case datetime() | date():
            return value.isoformat().replace("+00:00", "Z")
        case Decimal():
            text = str(float(value))
            return float(value) if Decimal(text) == value and "e" not in text else None
        case str() if len(value) > _MAX_CHARACTERS:
            return None
    return value


def _put(tree: dict[str, Any], path: Path, value: object) -> None:
    for name in path[:-1]:
        tree = tree.setdefault(name, {})
    tree[path[-1]] = value
