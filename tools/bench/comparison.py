"""Several ways to move the same records, run in turns and compared pair by pair.

Owns the turns, the warm-up and the figures. Must not know what a side does.

Invariants:
    CT1 Every side runs once a round, and who begins changes from round to round, so that a
        machine whose speed drifts troubles all of them alike.
    CT2 A ratio is taken within one round; the first round counts for nobody.
    CT3 Processor time is that of this process and of all that it started: other load lengthens
        it a little, and all sides alike.
"""

import logging
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from ringlog.tools.bench.process_usage import tree_cpu_s
from ringlog.tools.bench.stats import Spread, ratios, spread

_log = logging.getLogger(__name__)


class Side(NamedTuple):
    """One way to do it."""

    name: str
    run: Callable[[], float]
    """Do it once; gives records per second."""
    part: float = 1
    """It moves one record for so many of the others."""


class SideFigures(msgspec.Struct):
    """What one side reached."""

    name: str
    rates: Spread
    """Records per second."""
    ratio: Spread
    """The first side's rate / this one's, round by round."""
    cpu_ratio: float
    """The first side's records per second of processor time / this one's, over all rounds."""


class Comparison(msgspec.Struct):
    """All sides; the first is what the others are the yardstick of."""

    what: str
    records: int
    value_bytes: int
    runs: int
    load_average: float
    """Of the last minute, when it ended: this benchmark and whatever else ran."""
    sides: list[SideFigures]
    settings: dict[str, str] = {}
    """Of each side, by name, where it has any that matter."""


def compare(
    what: str,
    sides: Sequence[Side],
    *,
    runs: int,
    records: int,
    value_bytes: int,
    settings: dict[str, str] | None = None,
) -> Comparison:
    """Run every side `runs` times in turns, after a warm-up of each."""
    rates: dict[str, list[float]] = {side.name: [] for side in sides}
    cpu_s = dict.fromkeys(rates, 0.0)
    for number in range(runs + 1):
        _log.info("%s: %s", what, f"run {number} of {runs}" if number else "warm-up")
        begin = number % len(sides)
        for side in (*sides[begin:], *sides[:begin]):
            before_s = tree_cpu_s(os.getpid())
            rate = side.run()
            if number:
                rates[side.name].append(rate)
                cpu_s[side.name] += side.part * (tree_cpu_s(os.getpid()) - before_s)
    first = sides[0].name
    return Comparison(
        what=what,
        records=records,
        value_bytes=value_bytes,
        runs=runs,
        load_average=os.getloadavg()[0],
        sides=[
            SideFigures(
                name,
                spread(found),
                spread(ratios(rates[first], found)),
                cpu_s[name] / cpu_s[first],
            )
            for name, found in rates.items()
        ],
        settings=settings or {},
    )
