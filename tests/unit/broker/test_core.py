"""Tests for the broker core's startup, shutdown, retention passes and disk space checks."""

import errno
import random
from unittest import mock

import msgspec
import pytest

from ringlog.broker.core import RETENTION_SLICE
from ringlog.broker.network.dispatch import WRITING_APIS
from ringlog.broker.network.internal_client import NullInternalClient
from ringlog.client.errors import (
    BrokerStopping,
    DiskFull,
    OffsetOutOfRange,
    RequestTimedOut,
    StorageFailed,
)
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.group_admin import ListGroupsRequest, ListGroupsResponse
from ringlog.client.protocol.groups import GROUPS_TOPIC, PrepareGroupResponse
from ringlog.client.protocol.messages import APIS, ApiKey
from ringlog.storage.fs.interface import Inodes
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedDirectory
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, batch, sized
from tests.unit.broker.groups.fake_coordinator import PREPARE, prepared

HOUR_MS = 3_600_000


def test_every_api_except_versions_has_a_handler() -> None:
    assert set(Bench().handlers) == set(APIS) - {ApiKey.VERSIONS}
    assert set(APIS) > WRITING_APIS


def test_restart_preserves_all_state() -> None:
    bench = Bench()
    uuid = bench.create(partitions=2, retention_ms="5000")
    bench.produce(batch(b"a"), batch(b"b"))
    bench.produce(batch(), partition=1)
    for _ in range(2):
        bench = bench.restarted()
        assert bench.describe().topic_uuid == uuid
        assert bench.describe().config["retention.ms"] == "5000"
        assert bench.fetch() == [0, 1]
        assert bench.fetch(partition=1) == [0]
        assert bench.describe().partitions[0].leader_epoch == 1


def test_clean_stop_flushes_and_responds_to_pending_requests() -> None:
    bench = Bench()
    bench.create()
    bench.create("w", flush_policy="os")
    bench.produce(batch(), topic="w")
    reply = bench.send_produce(batch())
    bench.stop()
    assert reply.result(m.ProduceResponse).results[0].base_offset == 0
    after = bench.crashed()  # a power loss right after the stop
    assert after.fetch() == [0]
    assert after.fetch(topic="w") == [0]


def test_clean_stop_needs_no_recovery(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch())
    caplog.clear()
    bench.restarted()
    assert "unclean shutdown" not in caplog.text


def test_stop_waits_for_a_running_topic_operation() -> None:
    bench = Bench()
    bench.hold_flushes = True
    reply = bench.send(ApiKey.CREATE_TOPIC, m.CreateTopicRequest("t", 1, -1, {}, b"", 1000))
    bench.settle()  # the directory exists, but the first log entry is not written yet
    stopped: list[bool] = []
    bench.core.stop(lambda: stopped.append(True))
    bench.settle()
    assert not stopped
    with pytest.raises(RequestTimedOut, match="outcome is unknown"):
        reply.result(m.CreateTopicResponse)
    bench.hold_flushes = False
    bench.settle()
    assert stopped == [True]
    bench.marks.flush()
    assert bench.crashed().produce(batch()) == [0]


def test_stop_cancels_all_timers() -> None:
    bench = Bench()
    bench.create()
    bench.stop()
    bench.advance(HOUR_MS)
    assert bench.timers.next_deadline_ms() is None


def test_abandon_fails_all_pending_requests_immediately() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch())
    bench.hold_flushes = True
    produce = bench.send_produce(batch())
    fetch = bench.send_fetch(1, max_wait_ms=10_000)
    delete = bench.send(ApiKey.DELETE_RECORDS, m.DeleteRecordsRequest("t", b"", 0, 1, 1000))
    bench.core.abandon(StorageFailed("a flush failed"))
    assert produce.result(m.ProduceResponse).results[0].error is not None
    assert fetch.result(m.FetchResponse).results[0].error is not None
    with pytest.raises(StorageFailed):
        delete.result(m.DeleteRecordsResponse)


# -- retention ---------------------------------------------------------------------------------


def fill(bench: Bench, count: int, topic: str = "t") -> None:
    """Produce batches that each fill one segment."""
    for _ in range(count):
        bench.produce(sized(10_000, at_ms=bench.wall_ms), topic=topic)


def test_time_retention_deletes_old_closed_segments() -> None:
    bench = Bench()
    bench.create(segment_bytes="16384", retention_ms=str(HOUR_MS))
    fill(bench, 3)
    bench.advance(HOUR_MS // 2)
    fill(bench, 2)
    assert bench.offset_at(m.EARLIEST) == 0
    bench.advance(HOUR_MS // 2 + 100_000)
    # The third segment was only closed by the fourth batch, but its hour began before.
    assert bench.offset_at(m.EARLIEST) == 3
    bench.advance(HOUR_MS // 2 + 100_000)
    assert bench.offset_at(m.EARLIEST) == 5
    with pytest.raises(OffsetOutOfRange):
        bench.fetch(3)
    assert bench.crashed().offset_at(m.EARLIEST) == 5


def test_size_retention_deletes_the_oldest_segments() -> None:
    bench = Bench()
    bench.create(segment_bytes="16384", retention_bytes="30000")
    fill(bench, 6)
    bench.advance(100_000)
    assert bench.offset_at(m.EARLIEST) == 3
    assert bench.describe().partitions[0].size_bytes >= 30_000
    assert bench.produce(batch()) == [6]


def test_retention_deletes_records_of_an_idle_topic() -> None:
    bench = Bench(disk_check_interval_ms=600_000)
    bench.create(retention_ms=str(HOUR_MS))
    bench.produce(batch())
    bench.advance(2 * HOUR_MS + 200_000)
    assert bench.offset_at(m.EARLIEST) == 1
    assert bench.describe().partitions[0].size_bytes == 0
    assert bench.crashed().produce(batch()) == [1]


@pytest.mark.usefixtures("rare_health_checks")
def test_retention_can_be_disabled() -> None:
    bench = Bench(disk_check_interval_ms=600_000)
    bench.create(segment_bytes="16384", retention_ms="-1")
    fill(bench, 4)
    bench.advance(200 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 0


def test_retention_never_passes_the_high_watermark() -> None:
    bench = Bench()
    bench.create(segment_bytes="16384", retention_bytes="0")
    fill(bench, 2)
    bench.hold_flushes = True
    for _ in range(3):
        bench.send_produce(sized(10_000))
    bench.advance(100_000)
    bench.hold_flushes = False
    bench.settle()
    assert bench.offset_at(m.EARLIEST) <= 2
    assert bench.failure is None


def test_retention_pass_is_split_into_slices() -> None:
    bench = Bench(retention_check_interval_ms=1000)
    bench.create(partitions=RETENTION_SLICE + 10)
    looked_at: list[int] = []

    class Spy:
        key = TopicPartition("t", 0)

        def expire_producers(self) -> bool:
            return False

        def apply_retention(self, now_ms: int, *, keeps_all: bool) -> None:
            looked_at.append(bench.clock_ms)

    bench.core.partitions.on_state_change = bench.core._cleaner.check = lambda _spy: None
    bench.core._cleaner.goes_before_retention = lambda _spy: False
    bench.core.tiering.retention.check = bench.core.holds.check = lambda _spy: None
    bench.core._open_partitions = lambda: [Spy()] * (RETENTION_SLICE + 10)  # type: ignore[method-assign, list-item]  # a spy
    bench.advance(1300)
    assert len(looked_at) == RETENTION_SLICE + 10
    assert looked_at.count(looked_at[0]) == RETENTION_SLICE
    assert len(set(looked_at)) == 2


# -- free space --------------------------------------------------------------------------------


def test_free_space_is_measured_periodically() -> None:
    bench = Bench(disk_check_interval_ms=100)
    first = bench.core._space.free_bytes
    bench.disk.reserve(1 << 20)
    bench.advance(100)
    assert bench.core._space.free_bytes == first - (1 << 20)
    bench.disk.release(1 << 20)
    bench.advance(100)
    assert bench.core._space.free_bytes == first


def test_inodes_are_measured_reserved_and_reported() -> None:
    with mock.patch.object(SimulatedDirectory, "inodes", return_value=Inodes(115, 800)) as inodes:
        bench = Bench(disk_check_interval_ms=100, disk_reserve_bytes=8 << 20)
        with pytest.raises(DiskFull, match="20 are needed"):
            bench.create(partitions=2)
        bench.create(segment_bytes="16384")
        bench.produce(batch(bytes(9000)))
        response = bench.request(
            ApiKey.DESCRIBE_BROKER, m.DescribeBrokerRequest(), m.DescribeBrokerResponse
        )
        assert (response.free_inodes, response.reserve_inodes) == (101, 100)
        inodes.return_value = Inodes(99, 800)
        bench.advance(100)
    (said,) = bench.core.cluster.space.full().values()
    assert "99 inodes were free, with 100 reserved" in said.cause


def test_failed_start_reports_its_error() -> None:
    bench = Bench()
    bench.create()
    disk = bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL)
    disk.fail(Call.RENAME, name="raft-state", code=errno.EIO)
    after = bench.restart_on(disk)
    assert after.failure is not None
    assert not after.started


def test_start_fails_if_a_log_cannot_be_recovered() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch())
    disk = bench.disk.crash(random.Random(0), CrashMode.KILL)
    disk.fail(Call.SYNC, name="t-0")
    after = bench.restart_on(disk)
    assert after.failure is not None
    assert after.start_error is after.failure


def test_stop_shuts_down_coordinators_before_transferring_leadership() -> None:
    cluster = ClusterBench(2)
    reply = cluster.controller.send(ApiKey.PREPARE_GROUP, PREPARE)
    cluster.advance(3000)
    reply.result(PrepareGroupResponse)
    bench = cluster.controller
    slots = bench.core.partitions.topics[GROUPS_TOPIC].slots
    led = next(n for n, slot in slots.items() if slot.partition and slot.partition.is_leader)
    bench.core.stop(lambda: None)
    with pytest.raises(BrokerStopping):
        bench.send(ApiKey.LIST_GROUPS, ListGroupsRequest(led)).result(ListGroupsResponse)


@pytest.mark.parametrize("ends", ["stop", "abandon"])
def test_internal_client_is_closed_with_the_broker(
    ends: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = prepared(Bench())
    closed: list[bool] = []
    monkeypatch.setattr(NullInternalClient, "close", lambda _self: closed.append(True))
    if ends == "stop":
        bench.stop()
    else:
        bench.core.abandon(StorageFailed("planted"))
    assert closed == [True]


def test_metrics_start_at_zero() -> None:
    assert not any(msgspec.structs.astuple(Bench().core.metrics))


def test_abandoned_core_stops_measuring_free_space() -> None:
    bench = Bench()
    bench.core.abandon(BrokerStopping("the disk failed"))
    with mock.patch.object(SimulatedDirectory, "free_bytes", return_value=1 << 30) as measure:
        bench.advance(60_000)
    assert not measure.called


def test_interval_policy_flushes_once_per_interval() -> None:
    bench = Bench()
    bench.create(flush_policy="interval", flush_interval_ms="1000")
    with mock.patch.object(bench, "flush", wraps=bench.flush) as flush:
        for _ in range(30):
            bench.produce(batch())
            bench.advance(100)
    assert sum(call.kwargs["sync"] for call in flush.call_args_list) == 3
