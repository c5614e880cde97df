"""Converts the scalars and arrays of NumPy, and the scalars of pandas, without importing either."""
# ruff: noqa: ANN401  both libraries are optional

import logging
import math
import sys
from datetime import timedelta
from functools import cache
from typing import Any

log = logging.getLogger("ringlog.client")


def is_numpy_or_pandas(value: object) -> bool:
    """Return whether one of the two libraries defines the value's class."""
    return type(value).__module__.partition(".")[0] in {"numpy", "pandas"}


def to_standard(value: Any) -> object:
    """Return a value in the types of the standard library, or None if it is missing.

    Times with nanoseconds become ISO 8601 text, because `datetime` would drop those. The items of
    an array may need converting in turn. Raises TypeError for any other class.
    """
    is_numpy = type(value).__module__.startswith("numpy")
    return _from_numpy(value) if is_numpy else _from_pandas(value)


def _from_numpy(value: Any) -> object:
    numpy = sys.modules["numpy"]
    if isinstance(value, numpy.datetime64 | numpy.timedelta64):
        return None if numpy.isnat(value) else _from_numpy_time(value)
    if isinstance(value, numpy.float16 | numpy.float32 | numpy.float64):
        if math.isnan(value):
            _warn_of_nan()
            return None
        return float(value)
    if isinstance(value, numpy.integer | numpy.bool_ | numpy.character):
        return value.item()
    if isinstance(value, numpy.ndarray) and value.dtype.names is None:
        kind = value.dtype.kind
        if kind in "mM" or (kind == "f" and numpy.isnan(value).any()):
            return list(value) if value.ndim else value[()]
        return value.tolist()
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def _from_pandas(value: Any) -> object:
    pandas = sys.modules["pandas"]
    if value is pandas.NA or value is pandas.NaT:
        return None
    if isinstance(value, pandas.Timestamp):
        if value.nanosecond:
            return value.isoformat().replace("+00:00", "Z")
        return value.to_pydatetime()
    if isinstance(value, pandas.Timedelta):
        return _from_numpy_time(value.to_timedelta64())
    if isinstance(value, pandas.Period | pandas.Interval):
        return str(value)
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


@cache
def _warn_of_nan() -> None:
    log.warning("a NaN in one of NumPy's float types counts as missing, and is sent as null")


def _from_numpy_time(value: Any) -> object:
    item = value.item()
    if not isinstance(item, int):  # an int is a count of units that `datetime` does not have
        return item
    is_in_nanoseconds = value.dtype.name.endswith("[ns]")
    if value.dtype.kind == "M":
        if is_in_nanoseconds and item % 1000 == 0:
            return value.astype("datetime64[us]").item()
        return str(value)
    if not is_in_nanoseconds:
        raise TypeError(f"JSON cannot represent this {value.dtype}; convert it to a number")
    if item % 1000 == 0:
        return timedelta(microseconds=item // 1000)
    seconds, nanoseconds = divmod(abs(item), 10**9)
    return f"{'-' if item < 0 else ''}PT{seconds}.{nanoseconds:09}S"
