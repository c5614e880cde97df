"""After a log is truncated to below its start offset, newly appended records are readable."""

import pytest

from ringlog.storage.integrity.offline_repair import RepairPlan, apply_repair, plan_repair
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.brokers import Brokers, served
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.handlers.admin.test_replica_recovery import force

FIRST = f"t-0/{segment_name(Offset(0))}"


def damage_and_repair(disk: SimulatedDisk, at: int, *, replicated: bool) -> RepairPlan:
    disk.damage(FIRST, at, b"\xff\x00")
    root = disk.directory()
    directory, marks = root.subdirectory("t-0"), DurableMarks.open(root)
    plan = plan_repair(directory, marks, replicated=replicated)
    assert plan is not None
    apply_repair(directory, marks, plan)
    return plan


@pytest.mark.parametrize("damaged", [0, 2])
def test_standalone_broker_serves_records_appended_after_the_repair(damaged: int) -> None:
    bench, old = Bench(), batch(b"x" * 100)
    bench.create()
    for _ in range(8):
        bench.produce(old)
    bench.delete_records(5)
    bench.stop()
    plan = damage_and_repair(bench.disk, damaged * len(old) + 100, replicated=False)
    assert (plan.end.offset, plan.lost_first, plan.lost_end) == (damaged, 5, 8)
    bench = bench.restart_on(bench.disk)
    assert bench.produce(batch(b"new")) == [damaged]
    assert bench.fetch(damaged) == [damaged]
    bench = bench.crashed()
    assert (bench.partition().log.log_start, bench.fetch(damaged)) == (damaged, [damaged])
    assert bench.delete_records(damaged + 1) == damaged + 1


def test_replicas_serve_records_appended_after_forced_recovery() -> None:
    brokers = Brokers()
    brokers.delete_records(1)
    brokers.advance(1_000)
    brokers.crash_all(CrashMode.KILL)
    damage_and_repair(brokers.disk(3), 100, replicated=True)
    brokers.start(3)
    brokers.advance(10_000)
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3] and brokers.partition_on(3).is_ready)
    assert brokers.produce(b"new") == [0]
    assert served(brokers.bench(3)) == [b"new"]
    brokers.start(1)
    brokers.start(2)
    brokers.until(lambda: len(brokers.partition_on(3).group.configuration.voters) == 3)
    brokers.advance(1_000)
    brokers.kill(3)
    brokers.until(lambda: brokers.leaders() and brokers.partition_on(brokers.leader).is_ready)
    assert served(brokers.bench(brokers.leader)) == [b"new"]
