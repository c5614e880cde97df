"""Tests of the run order, warm-up and ratios of throughput comparisons."""

import os
import subprocess
import sys

import pytest

from ringlog.tools.bench import comparison
from ringlog.tools.bench.comparison import Side, compare
from ringlog.tools.bench.process_usage import tree_cpu_s, usage_of
from ringlog.tools.bench.stats import Spread


def test_sides_alternate_and_the_starting_side_rotates() -> None:
    order: list[str] = []

    def run(name: str, rates: list[float]) -> Side:
        def once() -> float:
            order.append(name)
            return rates.pop(0)

        return Side(name, once)

    # The first rate of each side is the warm-up. The other rounds all have the same ratio.
    found = compare(
        "x", [run("a", [9, 1, 10, 4]), run("b", [7, 2, 20, 8])], runs=3, records=5, value_bytes=1
    )
    assert order == ["a", "b", "b", "a", "a", "b", "b", "a"]
    ours, theirs = found.sides
    assert (ours.name, ours.rates, ours.ratio) == ("a", Spread(1, 4, 10), Spread(1, 1, 1))
    assert (theirs.name, theirs.rates) == ("b", Spread(2, 8, 20))
    assert theirs.ratio == Spread(0.5, 0.5, 0.5)


def test_cpu_time_is_compared_per_record(monkeypatch: pytest.MonkeyPatch) -> None:
    used_s = 0.0
    monkeypatch.setattr(comparison, "tree_cpu_s", lambda _: used_s)

    def using(seconds: float) -> float:
        nonlocal used_s
        used_s += seconds
        return 1.0

    sides = [
        Side("a", lambda: using(2)),
        Side("b", lambda: using(1)),
        Side("own clock", lambda: using(5), cpu_s=lambda: 2 * used_s),
    ]
    found = compare("x", sides, runs=2, records=5, value_bytes=1)
    assert [side.cpu_ratio for side in found.sides] == [1, 0.5, 5]


def test_cpu_time_includes_child_processes() -> None:
    code = "import time\nwhile time.process_time() < 0.2: pass\nprint(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        child.stdout.readline()
        of_child_s = usage_of(child.pid).cpu_s
        assert of_child_s >= 0.2
        own_s = usage_of(os.getpid()).cpu_s
        assert tree_cpu_s(os.getpid()) >= own_s + of_child_s
        child.communicate(b"\n")
