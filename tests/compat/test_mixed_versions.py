"""The last release and the current code work together, and older releases are refused."""

import itertools
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, UnsupportedVersion
from ringlog.registry.features import FEATURE_LEVEL, OLDEST_PEER_LEVEL
from ringlog.tools.launch.broker_process import BrokerFailed, BrokerProcess
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.compat.releases import (
    COMMITS,
    OLDEST_BROKER,
    OLDEST_CLIENT,
    ROOT,
    RUN_CLI,
    RUN_SAMPLE,
    Installations,
    of_releases,
    python,
    replicas_are_in_sync,
)
from tests.compat.releases import release as release
from tests.features.backup.conftest import Site, contents
from tests.fixtures import clients
from tests.fixtures.clusters import status_of, wait_for_brokers
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(400)]

OLD_CLIENTS = list(itertools.dropwhile(lambda name: name != OLDEST_CLIENT, COMMITS))
with_each_old_side = pytest.mark.parametrize(
    ("old_side", "release"),
    [("broker", OLDEST_BROKER), *(("client", name) for name in OLD_CLIENTS)],
    indirect=["release"],
)


@with_each_old_side
def test_client_and_broker_of_different_versions(old_side, release, tmp_path):
    client_root, broker_root = (release, ROOT) if old_side == "client" else (ROOT, release)
    broker = BrokerProcess(tmp_path, program=python(broker_root, RUN_CLI))
    broker.start()
    try:
        for step in ("write", "check"):
            subprocess.run([*python(client_root, RUN_SAMPLE), step, broker.address], check=True)
    finally:
        broker.stop()


POOL = """from ringlog.client import Admin, BatchProducer, Consumer
address = sys.argv[1]
with Admin(address) as admin, BatchProducer(address, compression="lz4") as out:
    admin.create_topic("t", partitions=1)
    for number in range(200):
        out.send("t", b"%d" % number * 100)
settings = {"group_id": "g", "group_mode": "shared", "bootstrap_servers": address}
done = []
with Consumer("t", **settings) as first, Consumer("t", **settings) as second:
    while len(done) < 200:
        for member in (first, second):
            for record in member.poll(0.05, max_records=7):
                assert record.value == b"%d" % record.offset * 100
                if record.attempt == 1 and record.offset % 5 == 0:
                    member.nack(record)
                elif member.ack(record):
                    done.append(record.offset)
    assert sorted(done) == list(range(200))
    second.close()
    with BatchProducer(address) as out:
        for value in (b"lone", b"records"):
            out.send("t", value).result()
            (record,) = first.poll(60)
            assert record.value == value and first.ack(record)
"""


@with_each_old_side
def test_work_queue_with_different_versions(old_side, release, tmp_path):
    client_root, broker_root = (release, ROOT) if old_side == "client" else (ROOT, release)
    broker = BrokerProcess(tmp_path, program=python(broker_root, RUN_CLI))
    broker.start()
    try:
        subprocess.run([*python(client_root, POOL), broker.address], check=True)
    finally:
        broker.stop()


def wait_until(condition, what):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


def produce(addresses, acknowledged, stop):
    """Send numbered records to all partitions until stopped. Any failed delivery raises."""
    numbers = itertools.count()
    with BatchProducer(addresses, compression="lz4") as producer:
        while not stop.wait(0.02):
            values = [b"%d" % next(numbers) for _ in range(30)]
            sent = [producer.send("load", v, partition=i % 3) for i, v in enumerate(values)]
            for value, delivery in zip(values, sent, strict=True):
                stored = delivery.result(timeout=90)
                acknowledged.append((stored.partition, stored.offset, value))


def consume(addresses, consumed, stop):
    with Consumer("load", bootstrap_servers=addresses, group_id="readers") as consumer:
        while not stop.is_set():
            for record in consumer.poll(timeout=0.1):
                consumed.add((record.partition, record.offset, record.value))
                consumer.ack(record)


def test_rolling_upgrade_and_rollback_lose_no_acknowledged_record(release, zookeeper, tmp_path):
    code = Installations(tmp_path, release)
    acknowledged, consumed = [], set()
    stop_producer, stop_consumer = threading.Event(), threading.Event()

    def wait_for_progress():
        target = len(acknowledged) + 900
        wait_until(lambda: len(consumed) >= target or any(t.done() for t in tasks), "records")
        for task in tasks:
            assert not task.done(), task.result()

    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=code.programs) as cluster,
        cluster.admin() as admin,
        ThreadPoolExecutor() as pool,
    ):
        admin.create_topic("load", partitions=3, replication_factor=3)
        tasks = [
            pool.submit(produce, cluster.addresses, acknowledged, stop_producer),
            pool.submit(consume, cluster.addresses, consumed, stop_consumer),
        ]
        try:
            wait_for_progress()
            for source, broker_id in itertools.product((ROOT, release), code):
                cluster.stop_broker(broker_id)
                wait_for_progress()  # For broker 2, the quorum is one old and one new broker.
                code.install(broker_id, source)
                cluster.start_broker(broker_id)
                wait_until(lambda: replicas_are_in_sync(admin, "load"), "the replicas to catch up")
                wait_for_progress()
            stop_producer.set()
            tasks[0].result()
            wait_until(lambda: consumed >= set(acknowledged), "the group to read every record")
        finally:
            stop_producer.set()
            stop_consumer.set()
        tasks[1].result()
        with Consumer(bootstrap_servers=cluster.addresses) as reader:
            stored = [(each.partition, each.offset, each.value) for each in reader.replay("load")]
        assert sorted(stored) == sorted(acknowledged)
        assert not cluster.died()
        assert not any("ignoring broker" in cluster.broker(each).log() for each in code)
        assert status_of(cluster.addresses[0]).feature_level == OLDEST_PEER_LEVEL


def test_transactions_and_scheduled_records_span_a_rolling_upgrade(release, zookeeper, tmp_path):
    code = Installations(tmp_path, release)
    options = {"transactional_id": "id", "transaction_timeout_ms": 120_000}
    expected = []

    def stored():
        with Consumer(bootstrap_servers=cluster.addresses) as reader:
            return sorted(record.value for record in reader.replay("load"))

    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=code.programs) as cluster,
        cluster.admin() as admin,
        BatchProducer(cluster.addresses, **options) as producer,
        BatchProducer(cluster.addresses) as plain,
    ):
        wait_for_brokers(cluster)
        admin.create_topic("load", partitions=3, replication_factor=3)
        for broker_id in code:
            plain.schedule("load", b"later %d" % broker_id, delay_ms=2000).result(90)
            with producer.transaction() as tx:
                for partition in range(3):
                    tx.send("load", b"%d" % broker_id, partition=partition).result(90)
                code.restart(cluster, broker_id, ROOT)
                wait_until(lambda: replicas_are_in_sync(admin, "load"), "the replicas to catch up")
            with suppress(KeyError), producer.transaction() as tx:
                tx.send("load", b"aborted").result(90)
                raise KeyError
            expected.extend([b"%d" % broker_id] * 3 + [b"later %d" % broker_id])
            wait_until(lambda: stored() == sorted(expected), "the records")
        assert admin.cluster_status().feature_level == OLDEST_PEER_LEVEL


def test_a_backup_continues_through_an_upgrade_and_a_rollback(release, tmp_path, capfd):
    site = Site(tmp_path, capfd)
    for number, root in enumerate([release, ROOT, release, ROOT]):
        options = ("--object-store", site.url)
        broker = BrokerProcess(tmp_path, options, program=python(root, RUN_CLI))
        broker.start()
        try:
            (clients.fill if number else clients.make_topic)(broker.address, "t", 1)
            site.now(broker)
            site.now(broker)
        finally:
            broker.stop()
    (tmp_path / "old").mkdir()
    broker = BrokerProcess(tmp_path / "old", program=python(release, RUN_CLI))
    broker.start()
    try:
        site.restore(broker)
        assert (contents(broker)[1], len(site.packs())) == ([(0, 4)], 4)
        words = ["restore", "--from", site.url, "--target", broker.address, "--suffix", ".old"]
        subprocess.run([*python(release, RUN_CLI), *words], check=True)
        assert contents(broker, "t.old") == contents(broker)
    finally:
        broker.stop()


@contextmanager
def running(root, folder):
    """Yield a standalone broker of the source in `root`."""
    folder.mkdir(exist_ok=True)
    broker = BrokerProcess(folder, program=python(root, RUN_CLI))
    broker.start()
    try:
        yield broker
    finally:
        broker.stop()


@of_releases("0.4.0")
def test_a_backup_that_was_ended_before_an_upgrade_is_only_a_warning(release, tmp_path, capfd):
    site = Site(tmp_path, capfd)
    broker = BrokerProcess(tmp_path, ("--object-store", site.url), program=python(release, RUN_CLI))
    broker.start()
    try:
        subprocess.run(
            [*python(release, RUN_CLI), "backup", "now", "-b", broker.address], check=True
        )
    finally:
        broker.stop()
    broker = BrokerProcess(tmp_path)
    broker.start()
    try:
        with Admin(broker.address) as admin:
            assert "backup off" in until(lambda: admin.cluster_status().problems)[0].text
            assert admin.cluster_status().is_healthy
    finally:
        broker.stop()


@of_releases("0.1.0", "0.6.0", "0.10.0")
def test_an_older_client_is_refused(release, tmp_path):
    with running(ROOT, tmp_path / "new") as broker:
        command = [*python(release, RUN_CLI), "topic", "list", "-b", broker.address]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode
    assert f"only with clients of {OLDEST_CLIENT} and later" in " ".join(done.stderr.split())


@of_releases("0.1.0", "0.13.0")
def test_an_older_broker_is_refused(release, tmp_path):
    with (
        running(release, tmp_path / "old") as broker,
        pytest.raises(UnsupportedVersion, match="upgrade the broker"),
        Admin(broker.address) as admin,
    ):
        admin.list_topics()


@of_releases("0.13.0")
def test_a_broker_does_not_start_beside_an_older_release(release, zookeeper, tmp_path):
    code = Installations(tmp_path, release)
    with LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=code.programs) as cluster:
        with pytest.raises(BrokerFailed, match=r"release 0\.13\.0: 2, 3.*stop all brokers"):
            code.restart(cluster, 1, ROOT)
        code.install(1, release)
        cluster.start_broker(1)  # the refused start has changed nothing

        for broker_id in code:
            cluster.stop_broker(broker_id)
        code.install(1, ROOT)
        cluster.start_broker(1)
        with pytest.raises(BrokerFailed, match=f"feature level {OLDEST_PEER_LEVEL}"):
            cluster.start_broker(2)


def test_a_pause_survives_a_rollback_to_the_last_release(release, tmp_path):
    with running(release, tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.reset_group("g", "t", "earliest", create=True)
    with running(ROOT, tmp_path) as broker, Admin(broker.address) as admin:
        pause = admin.pause_group("g", reason="wrong prices")
    with running(release, tmp_path) as broker, Admin(broker.address) as admin:
        assert admin.describe_group("g").pause == pause


def test_a_rate_survives_a_rollback_to_the_last_release(release, tmp_path):
    with running(release, tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.reset_group("g", "t", "earliest", create=True)
    with running(ROOT, tmp_path) as broker, Admin(broker.address) as admin:
        admin.alter_group("g", rate="5/s")
    with running(release, tmp_path) as broker, Admin(broker.address) as admin:
        assert admin.describe_group("g").settings["rate"] == "5/s"


def test_an_operators_rate_raises_the_level_and_outlasts_a_member(release, tmp_path):
    with running(release, tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.reset_group("g", "t", "earliest", create=True)
        admin.alter_group("g", rate="20/s")
    with running(ROOT, tmp_path) as broker, Admin(broker.address) as admin:
        admin.alter_group("g", rate="1/s")
        with Consumer("t", bootstrap_servers=broker.address, group_id="g", rate="20/s") as consumer:
            assert consumer.group_settings()["rate"] == "1/s"


def test_the_last_release_does_not_start_on_new_data(release, zookeeper, tmp_path):
    code = Installations(tmp_path, ROOT)
    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=code.programs) as cluster,
        pytest.raises(BrokerFailed, match=f"feature level {FEATURE_LEVEL}"),
    ):
        code.restart(cluster, 1, release)
    with running(ROOT, tmp_path / "alone"):
        pass
    with pytest.raises(BrokerFailed, match="written by a newer ringlog"):
        BrokerProcess(tmp_path / "alone", program=python(release, RUN_CLI)).start()
