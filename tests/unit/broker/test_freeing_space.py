"""Deleting records and size-based retention free disk space, including the active segment."""

from unittest import mock

import pytest

from ringlog.client.errors import DiskFull
from ringlog.storage.log import retention
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import NOW_MS, Bench, batch, sized
from tests.unit.broker.replicated import Replicated, Waiter


def sizes(cluster: Replicated) -> list[int]:
    cluster.advance(500)
    return [cluster.partition_on(number).log.size_bytes for number in (1, 2, 3)]


def restart(cluster: Replicated) -> None:
    cluster.crash_all(CrashMode.LOSE_ALL)
    for number in (1, 2, 3):
        cluster.start(number)
    cluster.until(cluster.leaders)


def delete(cluster: Replicated, before_offset: int) -> None:
    wait = Waiter()
    cluster.partition_on(cluster.leader).delete_records(Offset(before_offset), wait)
    cluster.until(lambda: wait.ends)
    assert wait.ends == [None]


def test_deleting_the_last_record_removes_the_segment_on_every_replica() -> None:
    cluster = Replicated()
    cluster.produce(b"a", b"b")
    delete(cluster, 1)
    assert all(sizes(cluster))
    delete(cluster, 2)
    assert sizes(cluster) == [0, 0, 0]
    restart(cluster)
    assert sizes(cluster) == [0, 0, 0]
    assert cluster.produce(b"c") == [2]


@pytest.mark.parametrize("is_closed", [False, True])
def test_restart_removes_leftover_segments_of_deleted_records(is_closed: bool) -> None:
    cluster = Replicated()
    cluster.produce(b"a")
    with mock.patch.object(PartitionLog, "drop_deleted"):
        delete(cluster, 1)
        assert all(sizes(cluster))
    if is_closed:
        for number in (1, 2, 3):
            cluster.partition_on(number).close_segment(NOW_MS)
        cluster.settle()
    restart(cluster)
    assert sizes(cluster) == [0, 0, 0]


def test_log_base_never_passes_the_commit_position() -> None:
    """After a restart or a reset, the log start can be ahead of the known commit position."""
    bench = Bench()
    bench.create()
    opened = bench.partition().log.end
    bench.produce(batch())
    with mock.patch.object(PartitionLog, "drop_deleted"):
        bench.delete_records(1)
    partition = bench.partition()
    driver = partition._driver
    driver.committed, driver._applied_control = partition.log.base, 0
    driver._commit(opened)
    assert partition.log.base <= driver.committed


def test_retention_closes_the_active_segment_when_it_reaches_retention_bytes() -> None:
    bench = Bench()
    bench.create(retention_bytes="25000")
    starts = []
    for _ in range(7):
        bench.produce(sized(10_000))
        bench.partition().apply_retention(NOW_MS)
        bench.settle()
        starts.append(bench.partition().log.log_start)
    assert starts == [0, 0, 0, 0, 0, 3, 3]


def test_burst_between_retention_passes_is_split_into_deletable_segments(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(retention, "SMALLEST_ROLL_BYTES", 35_000)
    bench = Bench()
    bench.create(retention_bytes="1")
    for _ in range(8):
        bench.produce(sized(10_000))
    bench.partition().apply_retention(NOW_MS)
    bench.settle()
    assert bench.partition().log.log_start == 6


@pytest.mark.parametrize("by_delete", [False, True])
def test_following_the_memory_limit_hint_frees_space(by_delete: bool) -> None:
    """Use tiny batches, so that the single segment's index reaches its maximum size."""
    bench = Bench(max_memory_topic_bytes=20 << 20)
    bench.create(storage="memory")
    small = sized(4_100)

    def fill(count: int) -> None:
        for _ in range(6_000):
            bench.produce(*[small] * count)

    for count in (200, 1):
        with pytest.raises(DiskFull, match=r"delete records or lower retention\.bytes"):
            fill(count)
    if by_delete:
        bench.delete_records(-1)
    else:
        bench.alter(retention_bytes="0")
        bench.advance(100_000)
    assert bench.partition().log.size_bytes == 0
    bench.produce(small)
