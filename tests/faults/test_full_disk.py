"""The disk fills up, and space is freed later."""

import pytest

from ringlog.client.errors import DiskFull
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import DiskFull as StorageFull
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.brokers import VALUES, Brokers, served
from tests.unit.broker.core_bench import Bench, sized
from tests.unit.broker.plans_bench import apply, plan
from tests.unit.replication.test_driver import World

CAPACITY_BYTES = 4 << 20
RESERVE_BYTES = 1 << 20
RECORD_BYTES = 60_000


def test_produce_is_rejected_at_the_disk_reserve_and_resumes_with_free_space() -> None:
    disk = SimulatedDisk(capacity_bytes=CAPACITY_BYTES)
    bench = Bench(disk, disk_reserve_bytes=RESERVE_BYTES, disk_check_interval_ms=1_000)
    bench.create(segment_bytes="262144")
    acked = fill(bench)
    assert disk.free_bytes() >= RESERVE_BYTES - RECORD_BYTES
    assert acked > 40
    # Operations that free space may use the reserve.
    bench.alter(retention_ms="86400000")
    assert bench.delete_records(acked // 2) == acked // 2
    bench.advance(5_000)
    (offset,) = bench.produce(sized(RECORD_BYTES))
    assert offset == acked
    bench = bench.crashed()
    assert len(served(bench, acked // 2)) == acked + 1 - acked // 2


def fill(bench: Bench) -> int:
    """Produce until DiskFull is raised, and return the number of acknowledged records."""
    for acked in range(CAPACITY_BYTES // RECORD_BYTES):
        try:
            bench.produce(sized(RECORD_BYTES))
        except DiskFull:
            return acked
    pytest.fail("nobody was refused")


def use_up_free_space(disk: SimulatedDisk) -> None:
    """Use up all free space, including the reserve, as another program could."""
    disk.capacity_bytes -= disk.free_bytes()


def test_replica_with_a_full_disk_withholds_its_vote_until_space_is_free() -> None:
    brokers = Brokers()
    full = brokers.bench(3)
    use_up_free_space(full.disk)
    brokers.kill(1)
    brokers.advance(20_000)
    assert (full.failure, brokers.leaders()) == (None, [])
    full.disk.capacity_bytes += 1 << 40
    brokers.advance(20_000)
    assert brokers.produce(b"x") == [len(VALUES)]


@pytest.mark.parametrize("end", ["deleted", "moved"])
def test_full_disk_during_a_flush_of_a_removed_replica_is_not_fatal(end: str) -> None:
    brokers = Brokers(spare=1)
    full = brokers.bench(3)
    full.hold_flushes = True
    brokers.produce(VALUES[0])
    use_up_free_space(full.disk)
    if end == "moved":
        apply(brokers, plan(brokers, "replace", 3, 4))
    else:
        brokers.controller.send(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 10_000))
    brokers.advance(2_000)
    full.hold_flushes = False
    brokers.advance(100)
    assert full.failure is None


def test_stop_does_not_wait_for_space_to_save_a_term() -> None:
    brokers = Brokers()
    full, stopped = brokers.bench(3), list[bool]()
    use_up_free_space(full.disk)
    brokers.until(lambda: brokers.try_to_lead(2))
    brokers.advance(5_000)
    assert full.core.metrics.disk_full_retries <= 12, "one retry is for job and state"
    full.core.stop(lambda: stopped.append(True))
    brokers.until(lambda: stopped)
    assert full.failure is None


def test_abandoned_driver_drops_a_state_write_that_waits_for_space() -> None:
    world = World()
    idle: list[bool] = []
    world.driver.start(0)
    world.saves.pop()[1](StorageFull("full"))
    world.driver.when_idle(lambda: idle.append(True))
    assert not idle
    world.driver.abandon()
    world.driver.retry()
    assert (idle, world.saves) == ([True], [])
