"""On a full disk, requests fail promptly, shutdown completes and no records are lost."""

import errno
import random

import pytest

from ringlog.broker.replicas.manager import DISK_FULL_NOTIFY_MS, DISK_FULL_RETRY_MS
from ringlog.client.errors import DiskFull, ErrorCode, RequestTimedOut
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import DiskFull as StorageFull
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.core_bench import Bench, FakeReply, batch


def fail(bench: Bench, name: str, *, times: int = 1) -> None:
    for _ in range(times):
        bench.disk.fail(Call.WRITE, name=name, code=errno.ENOSPC)


def next_life(bench: Bench) -> Bench:
    bench.marks.flush()
    return bench.restart_on(bench.disk.crash(random.Random(0), CrashMode.KILL))


@pytest.mark.parametrize("name", [".index", ".time", "producers", "durable-marks"])
def test_shutdown_needs_no_space(name: str) -> None:
    bench = Bench()
    bench.create(partitions=2)
    bench.produce(batch(b"a"))
    bench.produce(batch(b"b"), partition=1)
    fail(bench, name)
    bench.stop()
    assert bench.failure is None
    after = next_life(bench)
    assert (after.fetch(), after.fetch(partition=1)) == ([0], [0])


@pytest.mark.parametrize("before_stop", [True, False])
def test_shutdown_does_not_wait_for_space(before_stop: bool) -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"a"))
    fail(bench, ".log", times=9)
    reply = bench.send_produce(batch(b"b"))
    if before_stop:
        bench.settle()
    bench.stop()
    assert bench.failure is None
    assert reply.done
    assert next_life(bench).fetch() == [0]


@pytest.mark.parametrize(
    "name", ["registry.json", "partition.json", "raft-state", "raft-log", "start-state"]
)
def test_create_topic_fails_promptly_on_a_full_disk(name: str) -> None:
    bench = Bench()
    fail(bench, name)
    with pytest.raises(DiskFull):
        bench.create()
    assert bench.failure is None
    bench.create()
    assert bench.produce(batch()) == [0]


@pytest.mark.parametrize("name", ["registry.json", "t-2/raft-state", "t-2/raft-log"])
def test_add_partitions_fails_on_a_full_disk_and_leaves_no_log_open(name: str) -> None:
    bench = Bench()
    bench.create()
    fail(bench, name)
    grow = m.AddPartitionsRequest("t", 3, 10_000)
    # The registry already has the change, so the error must not say that nothing was stored.
    with pytest.raises(DiskFull if name == "registry.json" else RequestTimedOut, match="ENOSPC"):
        bench.request(m.ApiKey.ADD_PARTITIONS, grow, m.Done)
    bench.request(m.ApiKey.ADD_PARTITIONS, grow, m.Done)
    bench.advance(5_000)
    for number in range(3):
        assert bench.produce(batch(), partition=number) == [0]
    assert bench.restarted().fetch(partition=2) == [0]


@pytest.mark.parametrize("name", ["raft-log", "raft-state"])
def test_startup_on_a_full_disk_serves_the_other_partitions(name: str) -> None:
    bench = Bench()
    bench.create(partitions=2)
    bench.produce(batch(b"a"))
    bench.produce(batch(b"b"), partition=1)
    disk = bench.disk.crash(random.Random(0), CrashMode.KILL)
    disk.fail(Call.WRITE, name=f"t-0/{name}", code=errno.ENOSPC)
    after = Bench(disk, life=1)
    assert after.started
    assert (after.start_error, after.failure) == (None, None)
    assert after.fetch(partition=1) == [0]
    after.advance(10_000)
    assert after.fetch() == [0]


def test_delete_topic_on_a_full_disk_reports_that_it_continues() -> None:
    bench = Bench()
    bench.create()
    bench.disk.fail(Call.RENAME, name="t-0", code=errno.ENOSPC)
    with pytest.raises(RequestTimedOut, match=r"ENOSPC.*has started"):
        bench.request(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 10_000), m.Done)
    bench.advance(5_000)
    assert not bench.registry.view().topics


def delete_records(bench: Bench) -> FakeReply:
    body = m.DeleteRecordsRequest("t", b"", 0, 1, 10_000)
    reply = bench.send(m.ApiKey.DELETE_RECORDS, body)
    bench.settle()
    return reply


@pytest.mark.parametrize("name", ["start-state", "raft-log"])
def test_delete_records_on_a_full_disk_fails_but_continues(name: str) -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"a"), batch(b"b"))
    fail(bench, name, times=2)
    with pytest.raises(RequestTimedOut, match=r"ENOSPC.*has started"):
        delete_records(bench).result(m.DeleteRecordsResponse)
    bench.advance(5_000)
    assert delete_records(bench).result(m.DeleteRecordsResponse).log_start == 1


def test_full_disk_warnings_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.create()
    fail(bench, ".log", times=50)
    bench.send_produce(batch(b"a"))
    bench.settle()
    bench.advance(20_000)
    assert caplog.text.count("; retrying") == 1
    assert "free some space in" in caplog.text
    bench.advance(30_000)
    assert caplog.text.count("; retrying") == 1


def test_producer_is_told_of_a_full_disk_and_its_retry_is_stored_once() -> None:
    """The write fails despite an earlier measurement. A timeout would not name the cause."""
    bench = Bench()
    bench.create()
    fail(bench, ".log", times=2)
    first = batch(b"a", producer_id=1, producer_epoch=0, base_sequence=0)
    reply = bench.send_produce(first)
    bench.settle()
    bench.advance(DISK_FULL_RETRY_MS)
    assert not reply.done
    bench.advance(DISK_FULL_NOTIFY_MS - DISK_FULL_RETRY_MS)
    (result,) = reply.result(m.ProduceResponse).results
    assert result.error is not None
    assert result.error.code == ErrorCode.REQUEST_TIMED_OUT
    assert "ENOSPC" in result.error.cause
    assert "outcome is unknown" in result.error.cause
    again = bench.send_produce(first)
    bench.advance(5_000)
    assert [row.base_offset for row in again.result(m.ProduceResponse).results] == [0]
    assert bench.offset_at(m.LATEST) == 1


@pytest.mark.parametrize(("storage", "is_full"), [("wal", True), ("memory", False)])
def test_failed_write_marks_the_disk_full_for_leader_selection(storage: str, is_full: bool) -> None:
    bench = Bench()
    bench.create(storage=storage)
    full = StorageFull("no space left on device")
    bench.core.partitions.on_disk_full(bench.partition(), full)
    assert bench.core._space.is_full is is_full


def test_sole_voter_reports_that_it_cannot_store_its_vote(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.create()
    disk = bench.disk.crash(random.Random(0), CrashMode.KILL)
    disk.fail(Call.WRITE, name="t-0/raft-state", code=errno.ENOSPC)
    after = bench.restart_on(disk)
    with pytest.raises(DiskFull):
        after.fetch()
    assert "free some space" in caplog.text
    assert after.core.partitions.metrics.disk_full_retries == 0, "the partition is reopened instead"


def test_rejected_requests_share_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    partitions = Bench().core.partitions
    for _ in range(3):
        with pytest.raises(DiskFull):
            partitions.check_space(1 << 60)
    assert caplog.text.count("rejecting requests") == 1
