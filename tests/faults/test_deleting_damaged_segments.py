"""With one replica, deleting the oldest records removes damage and keeps the newest records."""

import random

import pytest

from ringlog.storage.integrity.offline_repair import plan_repair
from ringlog.storage.integrity.verify import verify_partition
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Offset
from ringlog.tools.cli.diagnosis.log_check import drop_oldest_advice
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.unit.broker.core_bench import Bench, batch


def filled(*, is_stopped: bool = True) -> tuple[Bench, SimulatedDisk]:
    """Return a broker and a disk image with segments 0, 2, 4 and 6, and a log start of 1."""
    bench = Bench()
    bench.create(segment_bytes="16384")
    for _ in range(8):
        bench.produce(batch(b"x" * 8_000))
    bench.delete_records(1)
    if is_stopped:
        bench.stop()
    return bench, bench.disk.image(random.Random(0), CrashMode.KILL)


def damage(disk: SimulatedDisk, *bases: int) -> None:
    for base in bases:
        disk.damage(f"t-0/{segment_name(Offset(base))}", 100, b"\xff\x00")


def advice(disk: SimulatedDisk) -> list[str] | None:
    """Return the suggested alternatives to a repair, or None if nothing is damaged."""
    root = disk.directory()
    directory, marks = root.subdirectory("t-0"), DurableMarks.open(root)
    plan = plan_repair(directory, marks)
    return None if plan is None else drop_oldest_advice(verify_partition(directory, marks), plan)


@pytest.mark.parametrize("is_stopped", [True, False])
@pytest.mark.parametrize(("bases", "edge"), [([0], 2), ([2], 4), ([0, 4], 6)])
def test_suggested_deletion_leaves_an_intact_log(
    bases: list[int], edge: int, *, is_stopped: bool
) -> None:
    bench, disk = filled(is_stopped=is_stopped)
    damage(disk, *bases)
    (line,) = advice(disk) or []
    assert f"lose the {edge - 1} records" in line
    assert line.endswith(f"delete-records t --partition 0 --before-offset {edge}")
    bench = bench.restart_on(disk)
    assert bench.delete_records(edge) == edge
    assert bench.produce(batch(b"new")) == [8]
    assert [bench.fetch(offset)[0] for offset in range(edge, 9)] == list(range(edge, 9))
    bench.stop()
    assert advice(bench.disk) is None


def test_no_deletion_is_suggested_for_damage_in_the_last_segment() -> None:
    _bench, disk = filled()
    damage(disk, 0, 6)
    assert advice(disk) == []


@pytest.mark.parametrize("base", [0, 2])
def test_no_deletion_is_suggested_if_a_missing_segment_prevents_opening(base: int) -> None:
    _bench, disk = filled()
    disk.directory().subdirectory("t-0").unlink(segment_name(Offset(base)))
    assert advice(disk) == []
