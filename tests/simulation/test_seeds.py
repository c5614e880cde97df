"""Whole brokers under virtual time: a set of seeds, every event judged.

What fails prints the command that repeats it. Some seeds run twice, and in a process with another
hash seed: a run is a function of its seed.
"""

import os
import subprocess
import sys

import pytest

from ringlog.tools.simulator.cluster.options import TROUBLES, draw_options
from ringlog.tools.simulator.cluster.runs import Result, run_seed

STEPS = 4_000
BLOCK = 4


def passes(result: Result) -> bool:
    """Fail with all that is needed to look into it."""
    if result.failure:
        pytest.fail(f"{result.failure}\n{result.details}\nagain: {result.command}")
    return True


@pytest.mark.parametrize("first", range(0, 48, BLOCK))
def test_seeds_hold_every_invariant(first: int) -> None:
    for seed in range(first, first + BLOCK):
        assert passes(run_seed(seed, STEPS))


def test_a_vote_for_a_directory_that_was_replaced_meanwhile_is_no_second_vote() -> None:
    """Red where the judge took whoever is there when the answer leaves for the candidate."""
    for seed in (11179, 11237):
        assert passes(run_seed(seed, 1_200))


def test_a_topic_that_is_given_up_may_commit_what_others_have_put_aside() -> None:
    """Red where the judge asked for a majority of directories that were there no more."""
    assert passes(run_seed(20_008, 4_000))


def test_a_damaged_leader_leaves_though_nobody_can_catch_up_with_it() -> None:
    """Red where it went only once another held all it had, with what was never committed."""
    assert passes(run_seed(50_062, 4_000))


def test_new_leaders_of_many_partitions_take_no_group_of_mode_shared_back() -> None:
    """Red where news of one partition leased records of another that had yet to follow (GR6)."""
    assert passes(run_seed(1_760, 5_000))


def test_with_acks_0_an_answer_that_is_lost_stores_nothing_twice() -> None:
    """Red where such batches had no sequences."""
    for seed in (427, 914):
        assert draw_options(seed).acks == 0
        assert passes(run_seed(seed, 3_000))


@pytest.mark.parametrize("seed", [0, 4, 18, 31])
def test_a_seed_runs_twice_alike(seed: int) -> None:
    one, other = run_seed(seed, 2_500), run_seed(seed, 2_500)
    assert passes(one)
    assert (one.crc, one.events, one.counts) == (other.crc, other.events, other.counts)


@pytest.mark.parametrize("hash_seed", ["1", "2", "4711"])
def test_a_run_depends_on_no_hash(hash_seed: str) -> None:
    """The last two have groups that read two topics."""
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


def test_a_third_of_the_events_are_messages_and_every_trouble_comes() -> None:
    counts: dict[str, int] = {}
    events = 0
    for seed in range(200, 220):
        result = run_seed(seed, 2_500)
        assert passes(result)
        events += result.events
        for name, count in result.counts.items():
            counts[name] = counts.get(name, 0) + count
    assert counts["message"] * 3 >= events
    assert {kind for kind in TROUBLES if counts.get(kind)} == set(TROUBLES)
    for worth in ("election", "entry", "write stored", "reads", "admin answered", "fatal"):
        assert counts[worth] > 0, worth


def test_a_trouble_left_out_leaves_the_others_as_they_are() -> None:
    whole = draw_options(3)
    kind = next(iter(whole.troubles))
    less = draw_options(3, [kind])
    assert less.troubles == {k: v for k, v in whole.troubles.items() if k != kind}
    assert less.topics == whole.topics
    assert less.clock_rates == whole.clock_rates
