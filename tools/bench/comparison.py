"""Compare the throughput of several programs ("sides") that move the same records.

Every side runs once per round, and the starting side rotates, so that drift in the machine's speed
affects all sides equally. Ratios are computed within a round. The first round is a warm-up and is
discarded.

By default, CPU time is measured for this process and all its descendants. It is less sensitive than
wall-clock time to other load on the machine.
"""

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from ringlog.tools.bench.process_usage import tree_cpu_s
from ringlog.tools.bench.stats import Spread, ratios, spread
from ringlog.tools.frozen_heap import frozen_heap

_log = logging.getLogger(__name__)


def _all_cpu_s() -> float:
    return tree_cpu_s(os.getpid())


class Side(NamedTuple):
    """One of the programs being compared."""

    name: str
    run: Callable[[], float]
    """Function that performs one run and returns its rate in records per second."""
    cpu_s: Callable[[], float] = _all_cpu_s
    """Function that returns the CPU seconds used so far."""


class SideFigures(msgspec.Struct):
    """The results of one compared program."""

    name: str
    rates: Spread
    """Records per second."""
    ratio: Spread
    """The first side's rate divided by this side's rate, computed per round."""
    cpu_ratio: float
    """The first side's records per CPU second divided by this side's, over all rounds."""


class Comparison(msgspec.Struct):
    """The results of a comparison. All ratios compare the first side with the others."""

    what: str
    records: int
    value_bytes: int
    runs: int
    load_average: float
    """The machine's one-minute load average at the end, including the benchmark's own load."""
    sides: list[SideFigures]
    settings: dict[str, str] = {}
    """Notable settings of the compared programs, by side name."""


def in_turns[T](
    what: str, sides: Sequence[T], runs: int, *, warm_up: bool = True
) -> Iterator[tuple[bool, T]]:
    """Yield each side once per round, with a flag that is False during the warm-up round.

    Meanwhile the garbage collector skips the objects that exist already. Scanning the test data
    would cost some clients more than others, and no application has that cost.
    """
    with frozen_heap():
        for number in range(0 if warm_up else 1, runs + 1):
            _log.info("%s: %s", what, f"run {number} of {runs}" if number else "warm-up")
            begin = number % len(sides)
            for side in (*sides[begin:], *sides[:begin]):
                yield number > 0, side


def compare(
    what: str,
    sides: Sequence[Side],
    *,
    runs: int,
    records: int,
    value_bytes: int,
    settings: dict[str, str] | None = None,
) -> Comparison:
    """Run one warm-up round and `runs` measured rounds of all sides, and return the results."""
    rates: dict[str, list[float]] = {side.name: [] for side in sides}
    cpu_s = dict.fromkeys(rates, 0.0)
    for is_measured, side in in_turns(what, sides, runs):
        before_s = side.cpu_s()
        rate = side.run()
        if is_measured:
            rates[side.name].append(rate)
            cpu_s[side.name] += side.cpu_s() - before_s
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
