"""Simulated readers and group members name a rack, and so read from followers under faults."""

from collections import Counter
from unittest.mock import patch

import pytest

from ringlog.client.fetch.followers import FollowerChooser
from ringlog.tools.simulator.cluster.options import RACK_SEEDS
from ringlog.tools.simulator.cluster.runs import run_seed
from tests.fixtures.seeds import seeds

KINDS = {"plain": {}, "transactions": {"transactions": True}, "tiered": {"tiered": True}}


def run(number, kind, steps):
    """Return how often followers served their readers, and how often they failed to."""
    counts = Counter()

    def counting(name):
        real = getattr(FollowerChooser, name)
        return patch.object(FollowerChooser, name, lambda *a: counts.update([name]) or real(*a))

    with counting("on_served"), counting("on_failed"):
        result = run_seed(RACK_SEEDS[number % len(RACK_SEEDS)], steps, **KINDS[kind])
    assert not result.failure, f"{result.failure}\n{result.details}\nreproduce: {result.command}"
    return counts


@pytest.mark.parametrize("kind", KINDS)
def test_readers_move_between_followers_and_leaders(kind):
    assert any(len(run(number, kind, 6_000)) == 2 for number in range(20))


def test_packs_expire_after_the_operator_has_claimed_a_shared_store():
    run(826730834, "tiered", 15_000)


def test_a_store_without_a_checkpoint_is_not_rolled_back():
    run(183893276, "tiered", 15_000)


def test_a_wipe_leaves_a_majority_to_topics_created_while_a_disk_was_full():
    run(716467751, "tiered", 15_000)


def test_a_move_need_not_finish_after_one_of_its_two_final_voters_is_wiped():
    run(450679966, "plain", 15_000)


@seeds()
@pytest.mark.parametrize("kind", KINDS)
def test_invariants_hold(seed, kind):
    run(seed, kind, 15_000)
