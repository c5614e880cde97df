"""Keep a JVM working until its compiler has finished, which shows in its CPU time per request.

Kafka's cost for a request falls severalfold over its first few hundred thousand. How long that
takes depends on the machine, so a fixed time would often measure a slow Kafka.
"""

import logging
import time
from collections.abc import Callable, Sequence

import msgspec

from ringlog.tools.bench.process_usage import tree_cpu_s

STEADY_WINDOWS = 3
"""The cost has settled when this many windows in a row were no cheaper than an earlier one."""
TOLERANCE = 0.05
MAX_WINDOWS = 48

_log = logging.getLogger(__name__)


class WarmUp(msgspec.Struct):
    """How one server's cost developed under one kind of work."""

    name: str
    work: str
    seconds: float
    cpu_us: list[float]
    """The server's CPU time per record in each window."""
    has_settled: bool

    def __str__(self) -> str:
        if not self.cpu_us:
            return f"{self.name} was NOT warmed up for {self.work}, so its figures are too poor."
        costs = f"{self.cpu_us[0]:,.1f} to {self.cpu_us[-1]:,.1f} microseconds of CPU per record"
        if self.has_settled:
            return f"{self.name} settled after {self.seconds:.0f} s of {self.work}: {costs}."
        return (
            f"{self.name} had NOT settled after {self.seconds:.0f} s of {self.work}: {costs}. "
            "Its figures may be too poor. Raise --warm-up."
        )


def has_settled(costs: Sequence[float]) -> bool:
    """Return True if the costs of consecutive windows have stopped falling."""
    earlier = costs[:-STEADY_WINDOWS]
    return bool(earlier) and min(costs[-STEADY_WINDOWS:]) >= (1 - TOLERANCE) * min(earlier)


def warm(
    name: str, pids: Sequence[int], work: str, run: Callable[[], int], least_s: float
) -> WarmUp:
    """Repeat `run`, which returns its number of records, for `least_s` or longer. 0 skips it."""
    _log.info("warming up %s with %s", name, work)
    window_s = least_s / (STEADY_WINDOWS + 1)
    began_s = time.monotonic()
    costs: list[float] = []
    while time.monotonic() - began_s < MAX_WINDOWS * window_s and not has_settled(costs):
        until_s = time.monotonic() + window_s
        before_s = sum(map(tree_cpu_s, pids))
        records = run()
        while time.monotonic() < until_s:
            records += run()
        costs.append(1e6 * (sum(map(tree_cpu_s, pids)) - before_s) / records)
    found = WarmUp(name, work, time.monotonic() - began_s, costs, has_settled(costs))
    _log.info("%s", found)
    return found
