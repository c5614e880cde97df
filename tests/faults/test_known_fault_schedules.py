"""Fault schedules that made another system lose acknowledged records or whole streams.

They come from a public report on NATS JetStream 2.12.1 (issues 7545, 7549, 7556, 7564 and 7567 of
nats-io/nats-server), which gives the order of events. Here they run in the Raft simulator.
"""

import pytest

from ringlog.tools.simulator.disk.crash_images import SimulatedFileNode
from ringlog.tools.simulator.violation import Violation
from tests.faults.schedules import ScriptedRun
from tests.fixtures.seeds import seeds


def power_cut_between_two_majorities(stage: ScriptedRun) -> None:
    """Cut the power of the only node that two successive majorities have in common."""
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


@seeds(0)
def test_power_cut_between_two_majorities_loses_nothing(seed: int) -> None:
    """NATS issues 7564 and 7567: lost writes and permanently diverged replicas."""
    stage = ScriptedRun(seed)
    power_cut_between_two_majorities(stage)
    stage.end()


@seeds(0)
def test_power_cut_between_two_network_partitions_loses_nothing(seed: int) -> None:
    stage = ScriptedRun(seed)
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
    stage.heal()
    stage.end()


def test_power_cut_schedule_loses_data_when_flushes_are_disabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This shows that the power cut tests can fail."""
    for seed in range(2):
        stage = ScriptedRun(seed)
        with monkeypatch.context() as patch:
            patch.setattr(SimulatedFileNode, "flush", lambda _node: None)
            with pytest.raises(Violation) as caught:
                power_cut_between_two_majorities(stage)
        assert caught.value.rule in {"JU2", "JU3", "JU4"}, str(caught.value)


@seeds(0)
def test_bit_flips_on_a_minority_lose_no_record(seed: int) -> None:
    """NATS issues 7549 and 7556: two of five nodes are repeatedly killed and corrupted."""
    stage = ScriptedRun(seed)
    names = stage.order()
    hit = 0
    for _turn in range(3):
        hit += stage.flip(names[2:4])  # includes the initial leader
        before = stage.acked
        stage.wait(4_000)
        assert stage.acked > before
    assert hit >= 4
    assert stage.world.counts["quarantine"] > 2
    stage.end()


@seeds(0)
def test_replica_removal_during_partitions_and_crashes_loses_no_record(seed: int) -> None:
    """NATS issue 7545: a node is removed while one is partitioned and three crash."""
    stage = ScriptedRun(seed)
    names = stage.order()
    stage.split(names[0])
    stage.wait(100)
    assert stage.remove(names[4])
    stage.wait(stage.rng.randint(0, 60))
    stage.cut_power(names[:3])
    stage.wait(4_000)
    stage.heal()
    stage.wait(2_000)
    stage.end()
