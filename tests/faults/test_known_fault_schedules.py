"""Schedules that made another system lose acknowledged records, or whole streams.

Each is that of a public report on NATS JetStream 2.12.1 (issues 7545, 7549, 7556, 7564 and 7567 of
nats-io/nats-server), told there with the order of events. Here they run in the raft world.
"""

import pytest

from ringlog.tools.simulator.disk.crash_images import SimulatedFileNode
from ringlog.tools.simulator.raft.violation import Broken
from tests.faults.schedules import Stage

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 200))]


def power_cut_between_two_majorities(stage: Stage) -> None:
    """One node loses power; before it one majority was awake with it, behind it the other."""
    names = stage.order()
    asleep, crasher, awake = names[:2], names[2], names[3:]
    stage.pause(asleep)
    before = stage.acked
    stage.wait(1_500)
    assert stage.acked > before
    stage.cut_power(crasher)
    stage.pause(awake)
    stage.resume(asleep)
    before = stage.acked
    stage.wait(4_000)
    assert stage.acked > before, "the other majority goes on"
    stage.resume(awake)
    stage.wait(3_000)


@pytest.mark.parametrize("seed", SEEDS)
def test_d04_one_power_cut_between_two_majorities_loses_nothing(seed: int) -> None:
    """Issues 7564 and 7567: lost writes, and replicas that differ for good."""
    stage = Stage(seed)
    power_cut_between_two_majorities(stage)
    stage.end()


@pytest.mark.parametrize("seed", SEEDS)
def test_d04_the_same_with_cut_links(seed: int) -> None:
    stage = Stage(seed)
    names = stage.order()
    stage.split(names[:2])
    before = stage.acked
    stage.wait(1_500)
    assert stage.acked > before
    stage.cut_power(names[2])
    stage.split(names[3:])
    before = stage.acked
    stage.wait(4_000)
    assert stage.acked > before
    stage.mend()
    stage.end()


def test_d05_without_flushes_the_same_schedule_is_seen_to_lose(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Else the tests above would prove nothing."""
    for seed in range(2):
        stage = Stage(seed)
        with monkeypatch.context() as patch:
            patch.setattr(SimulatedFileNode, "flush", lambda _node: None)
            with pytest.raises(Broken) as caught:
                power_cut_between_two_majorities(stage)
        assert caught.value.rule in {"JU2", "JU3", "JU4"}, str(caught.value)


@pytest.mark.parametrize("seed", SEEDS)
def test_d07_flipped_bits_of_a_minority_cost_no_record(seed: int) -> None:
    """Issues 7549 and 7556: two of five disks err again and again, while processes end."""
    stage = Stage(seed)
    names = stage.order()
    hit = 0
    for _turn in range(3):
        hit += stage.flip(names[2:4])  # the leader of the beginning is one of them
        before = stage.acked
        stage.wait(4_000)
        assert stage.acked > before
    assert hit >= 4
    assert stage.world.counts["quarantine"] > 2
    stage.end()


@pytest.mark.parametrize("seed", SEEDS)
def test_m01_a_removal_beside_cuts_and_kills_costs_no_record(seed: int) -> None:
    """Issue 7545: one node is cut off, three are killed, a fourth is removed at that moment."""
    stage = Stage(seed)
    names = stage.order()
    stage.split(names[0])
    stage.wait(100)
    assert stage.remove(names[4])
    stage.wait(stage.rng.randint(0, 60))
    stage.cut_power(names[:3])
    stage.wait(4_000)
    stage.mend()
    stage.wait(2_000)
    stage.end()
