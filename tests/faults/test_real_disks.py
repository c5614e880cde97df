"""A real file system runs out of space or inodes, or the broker may open only a few files.

Read-only disks are tested in simulation, because a file system cannot be remounted read-only while
it is being written.
"""

import contextlib
import os
import resource
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, DeadlineExceeded
from ringlog.client.protocol.scheduled import ID, SUFFIX
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.clusters import LONG_SESSION, create_topic
from tests.fixtures.processes import CliBroker, running
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.cluster

MIB = 1 << 20


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path / "disk", 24) as path:
        yield path


@contextlib.contextmanager
def small_disk(path: Path, size_mib: int) -> Iterator[Path]:
    """Mount a tmpfs and yield its path."""
    if os.geteuid() != 0:
        pytest.skip("only root may mount a file system")
    path.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "none", str(path)],
        capture_output=True, timeout=60, check=False,
    )  # fmt: skip
    if made.returncode != 0:
        pytest.skip(f"no file system can be mounted here: {made.stderr.decode().strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True, timeout=60)


def test_producer_waits_on_a_full_disk_and_resumes_with_free_space(mount: Path) -> None:
    broker = CliBroker(mount, RINGLOG_DISK_RESERVE_BYTES=str(8 * MIB))
    lines = b"".join(b"%0999d\n" % number for number in range(24_000))
    with broker:
        broker.output_of("topic", "create", "t")
        with running("produce", "t", "-b", broker.address, stdin=subprocess.PIPE) as producing:
            assert producing.stdin is not None
            feeder = threading.Thread(target=producing.stdin.write, args=(lines,))
            feeder.start()
            until(lambda: "disk_reserve_bytes" in broker.log())
            found = os.statvfs(mount)
            assert found.f_bavail * found.f_frsize >= 6 * MIB, "the reserve is there"
            subprocess.run(["mount", "-o", "remount,size=64m", mount], check=True, timeout=60)
            feeder.join(WAIT_TIMEOUT_S)
            assert producing.communicate(timeout=WAIT_TIMEOUT_S)[1].count(b"waiting") <= 1
            assert producing.returncode == 0, "the producer has waited and gone on"
        assert broker.everything_in("t") == lines


def test_disk_out_of_inodes_rejects_records_and_still_allows_deletion(mount: Path) -> None:
    subprocess.run(["mount", "-o", "remount,nr_inodes=150", mount], check=True, timeout=60)
    # The disk is not measured again, so the broker's estimate alone must stop the producer.
    settings = {"DISK_RESERVE_BYTES": str(8 * MIB), "DISK_CHECK_INTERVAL_MS": "600000"}
    broker = CliBroker(mount, **{f"RINGLOG_{name}": value for name, value in settings.items()})
    with broker, Admin(broker.address) as admin:
        admin.create_topic("t", config={"segment.bytes": "16384"})
        producer = BatchProducer(broker.address, batch_size=1)
        try:
            sent = [producer.send("t", bytes(9000)) for _ in range(150)]
            sent[5].result(WAIT_TIMEOUT_S)
            until(lambda: "inodes are free" in broker.log())
        finally:
            with contextlib.suppress(DeadlineExceeded):  # abandon the rejected records
                producer.close(timeout=0)
        admin.delete_records("t", 0, 5)
        admin.delete_topic("t")
        until(lambda: os.statvfs(mount).f_ffree > 100)
        assert "ENOSPC" not in broker.log()


def test_broker_serves_more_partitions_than_max_open_files(tmp_path: Path) -> None:
    partitions = 60
    with CliBroker(tmp_path, RINGLOG_MAX_OPEN_FILES="16") as broker:
        resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, (100, 100))
        broker.output_of("topic", "create", "t", "--partitions", str(partitions))
        lines = b"".join(b"%d\n" % number for number in range(20 * partitions))
        broker.output_of("produce", "t", stdin=lines)
        assert sorted(broker.everything_in("t").split()) == sorted(lines.split())


@pytest.mark.parametrize("end", ["delivery", "cancel"])
def test_disk_that_scheduled_records_have_filled_recovers(mount, end):
    settings = {"DISK_RESERVE_BYTES": str(16 * MIB), "DISK_CHECK_INTERVAL_MS": "50"}
    broker = CliBroker(mount, **{f"RINGLOG_{name}": value for name, value in settings.items()})
    with broker, Admin(broker.address) as admin:
        admin.create_topic("t", 2)
        ids = []
        producer = BatchProducer(broker.address)
        delay_ms = 4_000 if end == "delivery" else 3_600_000
        while "disk_reserve_bytes" not in broker.log():
            sent = producer.schedule("t", os.urandom(200_000), delay_ms=delay_ms)
            until(lambda sent=sent: sent.done() or "disk_reserve_bytes" in broker.log())
            if sent.done():
                ids.append(sent.id)
        with contextlib.suppress(DeadlineExceeded):
            producer.close(0)
        assert len(ids) > 10
        (mount / "other").write_bytes(bytes(MIB // 2))  # not even a cancel fits above the reserve
        until(lambda: admin.describe_broker(broker.address).free_bytes < 16 * MIB)
        if end == "cancel":
            with BatchProducer(broker.address) as producer:
                for record_id in ids:
                    producer.cancel_scheduled("t", record_id).result(WAIT_TIMEOUT_S)
                producer.send("t", os.urandom(900_000)).result(WAIT_TIMEOUT_S)
            return

        def delivered():
            with Consumer(bootstrap_servers=broker.address) as consumer:
                return [dict(one.headers)[ID].decode() for one in consumer.replay("t")]

        until(lambda: set(delivered()) >= set(ids))
        assert len(delivered()) <= len(ids) + 1


def test_scheduled_records_that_have_filled_their_leader_are_delivered(tmp_path, zookeeper):
    """Only the leader has an index, so the followers seem to have the space to take over."""
    settings = {
        **LONG_SESSION,
        "RINGLOG_DISK_RESERVE_BYTES": str(32 * MIB),
        "RINGLOG_DISK_CHECK_INTERVAL_MS": "50",
    }
    cluster = LocalCluster(tmp_path, zookeeper.hosts, settings=settings)
    with contextlib.ExitStack() as stack:
        for broker in cluster.brokers:
            stack.enter_context(small_disk(broker.place.data, 96))
        admin = stack.enter_context(stack.enter_context(cluster).admin())
        create_topic(cluster, "t", 3, 3)
        producer = BatchProducer(cluster.addresses)
        producer.schedule("t", b"creates the companion", delay_ms=3_600_000).result()
        admin.alter_topic("t" + SUFFIX, {"segment.bytes": 2 * MIB})
        due_s = time.monotonic() + 10
        missing = set()
        with contextlib.suppress(DeadlineExceeded):
            while (left_s := due_s - time.monotonic()) > 0:
                sent = producer.schedule("t", os.urandom(400_000), delay_ms=int(left_s * 1000))
                sent.result(left_s)
                missing.add(sent.id)
        with contextlib.suppress(DeadlineExceeded):
            producer.close(0)
        # The records are due by now, so the first ones may have been delivered already.
        consumer = stack.enter_context(
            Consumer("t", bootstrap_servers=cluster.addresses, auto_offset_reset="earliest")
        )

        def has_all():
            missing.difference_update(dict(one.headers)[ID].decode() for one in consumer.poll(0.1))
            return not missing

        until(has_all, lambda: f"{len(missing)} more records")
        assert any("disk_reserve_bytes" in one.log() for one in cluster.brokers)


def test_no_more_records_are_scheduled_than_fit_into_the_index(mount):
    """These records take next to no space in the log, and arrive faster than they are indexed."""
    broker = CliBroker(mount, RINGLOG_DISK_RESERVE_BYTES=str(16 * MIB))
    with broker, Admin(broker.address) as admin:
        admin.create_topic("t", 1)
        producer = BatchProducer(broker.address, compression="gzip")
        sent = [producer.schedule("t", bytes(200_000), delay_ms=3_000) for _ in range(140)]
        sent[0].result(WAIT_TIMEOUT_S)
        with contextlib.suppress(DeadlineExceeded):
            producer.close(2)
        accepted = sum(one.done() and not one.exception() for one in sent)
        assert accepted < len(sent)
        with Consumer(bootstrap_servers=broker.address) as consumer:
            until(lambda: len(list(consumer.replay("t"))) >= accepted)
