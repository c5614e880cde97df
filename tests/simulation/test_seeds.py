"""Runs the cluster simulator on fixed seeds, and checks that runs are deterministic.

A failing test prints the command that reproduces the run.
"""

import os
import subprocess
import sys
from collections import Counter

import pytest
from msgspec.structs import replace

from ringlog.tools.simulator.cluster.groups.group_options import draw_group
from ringlog.tools.simulator.cluster.options import FAULT_KINDS, draw_options
from ringlog.tools.simulator.cluster.runs import Result, run_seed
from ringlog.tools.simulator.cluster.world import ClusterWorld
from tests.fixtures.seeds import seeds

STEPS = 4_000


def run_or_fail(seed: int, steps: int = STEPS) -> Result:
    """Run one seed, or fail the test with the traceback and the command to reproduce it."""
    result = run_seed(seed, steps)
    if result.failure:
        pytest.fail(f"{result.failure}\n{result.details}\nreproduce with: {result.command}")
    return result


@seeds(0, 1, 2)
def test_invariants_hold(seed: int) -> None:
    run_or_fail(seed)


@pytest.mark.timeout(600)
def test_invariants_hold_under_every_kind_of_fault() -> None:
    """Runs seeds until every kind of fault and outcome has occurred."""
    wanted = {*FAULT_KINDS, "segment rewrite", "tombstone purge", "sleep", "wake"}
    wanted |= {"election", "entry", "write stored", "reads", "admin answered", "fatal"}
    wanted |= {"interim response", "quiet response"}
    counts: Counter[str] = Counter()
    for seed in range(200, 260):
        result = run_or_fail(seed, 2_500)
        counts.update(result.counts, events=result.events)
        if not (missing := {what for what in wanted if not counts[what]}):
            break
    assert not missing
    assert counts["message"] * 3 >= counts["events"]


def test_invariants_hold_while_dead_letters_are_copied_in_batches() -> None:
    drawn = draw_options(89)
    group = replace(draw_group(89), reject=900, poison=0, reset_ms=0)
    world = ClusterWorld(89, options=replace(drawn, group=group, send_ms=120, value_bytes=0))
    world.run(2_500)
    counts = world.summary()
    assert counts["dead letters"] > counts["Parked"] + 20, "too few records shared a batch"


@pytest.mark.parametrize("seed", [4, 18])
def test_same_seed_gives_the_same_run(seed: int) -> None:
    assert run_or_fail(seed, 2_500) == run_or_fail(seed, 2_500)


def test_run_is_independent_of_pythonhashseed() -> None:
    """The last two seeds have groups that subscribe to two topics."""
    seeds = (0, 920_014, 920_026)
    program = (
        "from ringlog.tools.simulator.cluster.runs import run_seed; "
        f"print([run_seed(seed, 1000).crc for seed in {seeds}], end='')"
    )
    expected = str([run_or_fail(seed, 1_000).crc for seed in seeds])
    for hash_seed in ("1", "4711"):
        env = {**os.environ, "PYTHONHASHSEED": hash_seed}
        assert (
            subprocess.check_output([sys.executable, "-c", program], text=True, env=env) == expected
        )


def test_disabling_a_fault_leaves_the_other_options_unchanged() -> None:
    whole = draw_options(3)
    kind = next(iter(whole.troubles))
    less = draw_options(3, [kind])
    assert less.troubles == {k: v for k, v in whole.troubles.items() if k != kind}
    assert less.topics == whole.topics
    assert less.clock_rates == whole.clock_rates


def test_invariants_hold_while_the_balancer_moves_replicas() -> None:
    assert "move" not in draw_options(23).troubles, "only the balancer may make plans"
    assert run_or_fail(23).counts["plan done"]
