"""Decide which pandas columns of Python objects are converted by Arrow.

Arrow and the JSON writer differ in the order of fields, and in how they spell decimals, durations
and zones. Stored keys have Arrow's spelling, and a key with other bytes would move to
another partition.
"""
# ruff: noqa: ANN401  pandas is optional, and is never imported here

import math
import sys
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from typing import Any
from uuid import UUID

import pyarrow as pa

_MAX_DEPTH = 12
"""Ends the search in a cell that contains itself."""
_ARROW_UNITS = ("[s]", "[ms]", "[us]", "[ns]")
_SIMPLE_TYPES = (str, bytes, bool, int, float, date, Decimal, UUID, pa.MonthDayNano)


def fits_arrow(column: Any) -> bool:
    """Return True if one Arrow type holds every cell exactly."""
    return _have_one_type(column.dropna().tolist(), _MAX_DEPTH) and to_arrow(column) is not None


def to_arrow(column: Any) -> pa.Array | None:
    """Return a column in Arrow's common type for its cells, if there is one."""
    try:
        return pa.array(column)
    except pa.ArrowException, TypeError, ValueError, OverflowError, NotImplementedError:
        return None


def _have_one_type(cells: list[Any], depth: int) -> bool:
    """Return False if a common type would add a field, change a number's type or drop a detail."""
    if depth == 0:
        return False
    kinds = set(map(type, cells))
    if len(kinds) > 1:
        cells = [cell for cell in cells if not _is_missing(cell)]
        kinds = set(map(type, cells))
    if kinds <= {type(None)}:
        return True
    if kinds == {dict}:
        names = cells[0].keys()
        return all(cell.keys() == names for cell in cells) and all(
            type(name) is str and _have_one_type([cell[name] for cell in cells], depth - 1)
            for name in names
        )
    if kinds <= {list, tuple, set}:
        return _have_one_type(list(chain.from_iterable(cells)), depth - 1)
    return _have_one_flat_type(cells, kinds)


def _is_missing(cell: object) -> bool:
    pandas = sys.modules["pandas"]
    if isinstance(cell, float):
        return math.isnan(cell)
    return cell is None or cell is pandas.NA or cell is pandas.NaT


def _have_one_flat_type(cells: list[Any], kinds: set[type]) -> bool:
    pandas = sys.modules["pandas"]
    numpy = sys.modules["numpy"]
    # For objects, Arrow infers a unit of microseconds.
    if kinds <= {datetime, pandas.Timestamp}:
        has_nanoseconds = any(getattr(cell, "nanosecond", 0) for cell in cells)
        return not has_nanoseconds and len({cell.tzinfo is None for cell in cells}) == 1
    if kinds <= {timedelta, pandas.Timedelta}:
        return not any(getattr(cell, "nanoseconds", 0) for cell in cells)
    if kinds == {time}:
        return all(cell.tzinfo is None for cell in cells)
    if all(kind is numpy.ndarray or issubclass(kind, numpy.generic) for kind in kinds):
        dtype, *others = {cell.dtype for cell in cells}
        return not others and (dtype.kind in "biuf" or dtype.name.endswith(_ARROW_UNITS))
    return (
        kinds in ({Decimal, int}, {pandas.DateOffset})
        or any(kinds == {kind} for kind in _SIMPLE_TYPES)
        or all(issubclass(kind, pa.Scalar) for kind in kinds)
    )
