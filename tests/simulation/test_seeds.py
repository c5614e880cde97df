"""Runs the cluster simulator on fixed seeds, and checks that runs are deterministic.

A failing test prints the command that reproduces the run.
"""

import os
import subprocess
import sys

import pytest

from ringlog.tools.simulator.cluster.options import COMPACTED_SEEDS, FAULT_KINDS, draw_options
from ringlog.tools.simulator.cluster.runs import Result, run_seed

STEPS = 4_000
BLOCK = 4


def passes(result: Result) -> bool:
    """Return True, or fail the test with the traceback and the command to reproduce it."""
    if result.failure:
        pytest.fail(f"{result.failure}\n{result.details}\nreproduce with: {result.command}")
    return True


@pytest.mark.parametrize("first", range(0, 48, BLOCK))
def test_invariants_hold(first: int) -> None:
    for seed in range(first, first + BLOCK):
        assert passes(run_seed(seed, STEPS))


def test_compacted_replicas_keep_the_latest_values() -> None:
    results = [run_seed(seed, STEPS) for seed in COMPACTED_SEEDS[9:14:2]]
    assert all(map(passes, results))
    for worth in ("segment rewrite", "tombstone purge"):
        assert any(result.counts.get(worth) for result in results), worth


def test_vote_for_a_wiped_candidate_is_not_a_double_vote() -> None:
    """Regression: the checker credited the vote to the candidate's new data directory."""
    for seed in (11179, 11237):
        assert passes(run_seed(seed, 1_200))


def test_rolled_back_topic_may_commit_without_a_durable_majority() -> None:
    """Regression: the checker counted on directories that had already been removed."""
    assert passes(run_seed(20_008, 4_000))


def test_corrupted_leader_steps_down_even_if_no_follower_can_catch_up() -> None:
    """Regression: the leader waited for a follower to get even its uncommitted entries."""
    assert passes(run_seed(50_062, 4_000))


def test_leader_changes_do_not_rewind_a_shared_group() -> None:
    """Regression: one partition's update leased records of another with stale state (GR6)."""
    assert passes(run_seed(1_760, 5_000))


def test_lost_response_with_acks_0_stores_no_duplicates() -> None:
    """Regression: batches with acks=0 had no sequence numbers."""
    for seed in (427, 914):
        assert draw_options(seed).acks == 0
        assert passes(run_seed(seed, 3_000))


@pytest.mark.parametrize("seed", [0, 4, 18, 31])
def test_same_seed_gives_the_same_run(seed: int) -> None:
    one, other = run_seed(seed, 2_500), run_seed(seed, 2_500)
    assert passes(one)
    assert (one.crc, one.events, one.counts) == (other.crc, other.events, other.counts)


@pytest.mark.parametrize("hash_seed", ["1", "2", "4711"])
def test_run_is_independent_of_pythonhashseed(hash_seed: str) -> None:
    """The last two seeds have groups that subscribe to two topics."""
    seeds = (0, 920_014, 920_026)
    program = (
        "from ringlog.tools.simulator.cluster.runs import run_seed; "
        f"print([run_seed(seed, 1000).crc for seed in {seeds}], end='')"
    )
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, env=environment, check=True
    )
    assert done.stdout == str([run_seed(seed, 1_000).crc for seed in seeds])


def test_every_fault_occurs_and_a_third_of_events_are_messages() -> None:
    counts: dict[str, int] = {}
    events = 0
    for seed in range(200, 220):
        result = run_seed(seed, 2_500)
        assert passes(result)
        events += result.events
        for name, count in result.counts.items():
            counts[name] = counts.get(name, 0) + count
    assert counts["message"] * 3 >= events
    assert {kind for kind in FAULT_KINDS if counts.get(kind)} == set(FAULT_KINDS)
    for worth in ("election", "entry", "write stored", "reads", "admin answered", "fatal"):
        assert counts[worth] > 0, worth


def test_disabling_a_fault_leaves_the_other_options_unchanged() -> None:
    whole = draw_options(3)
    kind = next(iter(whole.troubles))
    less = draw_options(3, [kind])
    assert less.troubles == {k: v for k, v in whole.troubles.items() if k != kind}
    assert less.topics == whole.topics
    assert less.clock_rates == whole.clock_rates
