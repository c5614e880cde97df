"""The work after a crash follows what was in flight, and not what is stored."""

import random

import pytest

from ringlog.broker.replicas import directories
from ringlog.broker.replicas.journal import CHECKPOINT_INTERVAL_MS
from ringlog.broker.replicas.loader import PartitionEventLogger
from ringlog.client.errors import PartitionDamaged
from ringlog.storage.log import recovery_point
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedFile
from tests.faults.journal.benches import SEGMENT, journaling, power_cut, values_of, write
from tests.unit.broker.core_bench import Bench, batch


@pytest.fixture
def as_if_many_partitions(monkeypatch):
    monkeypatch.setattr(directories, "SYNC_ALL_PARTITIONS", 1)


@pytest.fixture
def reports(monkeypatch):
    found = []
    monkeypatch.setattr(PartitionEventLogger, "opened", lambda _, _key, one: found.append(one))
    return found


def test_neither_idle_nor_journaled_partitions_need_a_flush_each():
    count = directories.SYNC_ALL_PARTITIONS
    bench = journaling(count, journal_bytes=1 << 20)
    for partition in range(0, count, 2):
        write(bench, b"a", partition=partition)
    after = bench.crashed(CrashMode.KILL)
    assert after.disk.flush_count < 15
    write(after, b"b")
    assert values_of(after.crashed()) == [b"a", b"b"]


@pytest.mark.usefixtures("as_if_many_partitions")
def test_every_log_is_recovered_in_full_after_a_failed_flush(reports):
    bench = Bench()
    bench.create("t", 2)
    bench.disk.fail(Call.SYNC)
    bench.send_produce(batch())
    bench.settle()
    bench.crashed(CrashMode.KILL)
    assert [report.is_intact for report in reports] == [False, False]


@pytest.mark.usefixtures("as_if_many_partitions")
@pytest.mark.parametrize("copy_syncs_all", [True, False])
@pytest.mark.parametrize("crashes", [1, 3])
def test_a_copy_of_a_running_broker_does_not_reuse_its_epoch(crashes, copy_syncs_all):
    bench = Bench()
    bench.create()
    write(bench, b"a")
    epoch = bench.partition().leader_epoch
    for _ in range(crashes):
        bench = bench.crashed()
    assert bench.partition().leader_epoch == epoch, "no election is needed"
    copy = power_cut(bench)
    copy.has_failed_flush = not copy_syncs_all
    write(bench, b"lost")
    restored = bench.restart_on(copy)
    if crashes > 1:
        restored = restored.restarted()
    write(restored, b"other")
    assert restored.partition().leader_epoch > bench.partition().leader_epoch > epoch


@pytest.mark.usefixtures("as_if_many_partitions", "rare_health_checks")
@pytest.mark.parametrize("is_readable", [True, False])
@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("failed", ["checkpoint", "large append"])
def test_a_restart_after_a_failed_write_does_not_trust_the_page_cache(
    failed, is_recorded, is_readable, monkeypatch
):
    bench = journaling()
    acked = [b"%d" % number * 1000 for number in range(10)] if failed == "checkpoint" else []
    write(bench, *acked)
    bench.disk.fail(Call.SYNC, name=f"t-0/{SEGMENT}")
    if failed == "checkpoint":
        bench.advance(CHECKPOINT_INTERVAL_MS + 100)
    else:
        bench.send_produce(batch(b"x" * 20_000))
        bench.settle()
    assert bench.failure is not None
    if not is_readable and is_recorded:  # as after `log verify`, which drops the cache
        bench.disk.directory().open("flush-failed", create=True)
        bench.disk.lose_page(f"t-0/{SEGMENT}", 9000)
    elif not is_readable:
        drop_cached = SimulatedFile.drop_cached

        def drop_and_lose(file, position):
            drop_cached(file, position)
            if file.name.endswith(f"t-0/{SEGMENT}"):
                file._disk.lose_page(f"t-0/{SEGMENT}", 9000)
                monkeypatch.setattr(SimulatedFile, "drop_cached", drop_cached)

        monkeypatch.setattr(SimulatedFile, "drop_cached", drop_and_lose)
    bench.disk.has_failed_flush = is_recorded
    after = bench.crashed(CrashMode.KILL)
    write(after, b"later")
    assert values_of(after.restart_on(power_cut(after))) == [*acked, b"later"]


def numbered(number):
    return batch(b"%d" % number, producer_id=number // 1000, producer_epoch=0, base_sequence=number)


@pytest.fixture(scope="module")
def long_log():
    bench = Bench()
    bench.create()
    for first in range(0, 3600, 100):
        bench.produce(*map(numbered, range(first, first + 100)))
    return bench


def test_only_the_newest_batches_are_scanned(long_log, reports):
    after = long_log.restart_on(power_cut(long_log)).crashed()
    assert max(one.scanned_batches for one in reports) < recovery_point.INTERVAL_BATCHES
    assert after.produce(numbered(999), numbered(3599), numbered(3600)) == [999, 3599, 3600]
    assert values_of(after) == [b"%d" % number for number in range(3601)]


def test_damage_before_the_recovery_point_is_never_served(long_log):
    disk = power_cut(long_log)
    disk.damage(f"t-0/{SEGMENT}", 5000, b"damage")
    with pytest.raises(PartitionDamaged):
        values_of(long_log.restart_on(disk))


def test_the_recovery_point_of_other_records_is_not_used(long_log, reports):
    other = Bench()
    other.create()
    other.produce(*[batch(bytes(100))] * 900)
    other.produce(*[batch(bytes(100))] * 200)
    disk = long_log.disk.image(random.Random(0), CrashMode.SURVIVE_ALL)
    source = other.disk.image(random.Random(0), CrashMode.SURVIVE_ALL)
    for name in ("producer-snapshot", f"{0:020d}.index", f"{0:020d}.timeindex"):
        file = disk.directory().subdirectory("t-0").open(name)
        file.truncate(0)
        file.pwrite([source.durable_bytes(f"t-0/{name}")], 0)
    assert len(values_of(long_log.restart_on(disk))) == reports[0].scanned_batches == 3600


@pytest.mark.parametrize("journaled", [[], [b"small"]])
def test_a_bad_sector_above_the_mark_does_not_pass_for_a_failed_write(journaled):
    bench = journaling()
    write(bench, *journaled)
    marks = power_cut(bench).durable_bytes("durable-marks")
    write(bench, b"acknowledged" * 2000)
    disk = power_cut(bench)
    disk.damage("durable-marks", 0, marks)  # no acknowledgement waits for their flush
    disk.lose_page(f"t-0/{SEGMENT}", 9000)
    with pytest.raises(PartitionDamaged):
        values_of(bench.restart_on(disk))
