"""Summary statistics for benchmark results."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple


class Spread(NamedTuple):
    """Minimum, median and maximum of several runs."""

    low: float
    median: float
    high: float


def spread(values: Sequence[float]) -> Spread:
    """Return the minimum, median and maximum of the non-empty `values`."""
    return Spread(min(values), statistics.median(values), max(values))


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of `values`. `share` is between 0 and 1."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]


def ratios(ours: Sequence[float], theirs: Sequence[float]) -> list[float]:
    """Divide each value of `ours` by the value of `theirs` from the same round."""
    return [mine / other for mine, other in zip(ours, theirs, strict=True)]
