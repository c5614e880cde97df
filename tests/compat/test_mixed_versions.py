"""Each release and the current code work together. Needs the git history of the repository."""

import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from ringlog.broker.backup.source import Source
from ringlog.broker.kafka.errors import Code
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import InvalidConfig, UnsupportedVersion
from ringlog.client.network.io_thread import Client
from ringlog.client.protocol.groups import coordinator_partition
from ringlog.client.runtime.config import ClientConfig
from ringlog.tools.broker_process import BrokerProcess
from ringlog.tools.launch.broker_process import BrokerFailed
from ringlog.tools.launch.ports import free_port
from ringlog.tools.local_cluster import LocalCluster
from tests.compat import sample_data
from tests.faults.journal import test_real_files as journal_files
from tests.features.backup.conftest import Site, contents
from tests.features.backup.workloads import Rejects
from tests.features.kafka import clients as kafka
from tests.features.kafka import share
from tests.features.kafka.wire import KafkaBroker, Wire
from tests.features.metrics.scraping import get
from tests.fixtures import clients, gaps, processes, redrive_gaps
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clusters import LONG_SESSION, status_of, wait_for_brokers
from tests.fixtures.mirror import mirroring
from tests.fixtures.replicated_cluster import make_topic, transfer_leadership, wait_until_in_sync
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(400)]

ROOT = Path(__file__).resolve().parents[2]
COMMITS = {
    "0.1.0": "42502f6",
    "0.2.0": "ed08206a",
    "0.3.0": "537fc51f",
    "0.4.0": "abc1e572",
    "0.5.0": "591f8942",
    "0.6.0": "b8a178a9",
    "0.7.0": "76051c14",
    "0.8.0": "9d8980e5",
    "0.9.0": "f4fb4a9d",
    "0.10.0": "19c3483b",
}
only_0_1_0 = pytest.mark.parametrize("release", ["0.1.0"], indirect=True)
RUN_CLI = "from ringlog.tools.cli import main; sys.exit(main())"
# This broker has nine more features, which need levels 3 to 11.
RUN_WITH_FEATURES = (
    "from ringlog.registry.features import TOPIC_FEATURES, Feature; "
    "TOPIC_FEATURES['retention.ms=333333'] = Feature(3, 'test'); "
    "TOPIC_FEATURES['retention.ms=444444'] = Feature(4, 'test'); "
    "TOPIC_FEATURES['retention.ms=555555'] = Feature(5, 'test'); "
    "TOPIC_FEATURES['retention.ms=666666'] = Feature(6, 'test'); "
    "TOPIC_FEATURES['retention.ms=777777'] = Feature(7, 'test'); "
    "TOPIC_FEATURES['retention.ms=888888'] = Feature(8, 'test'); "
    "TOPIC_FEATURES['retention.ms=999999'] = Feature(9, 'test'); "
    "TOPIC_FEATURES['retention.ms=101010'] = Feature(10, 'test'); "
    f"TOPIC_FEATURES['retention.ms=111111'] = Feature(11, 'test'); {RUN_CLI}"
)
RUN_SAMPLE = f"import runpy; runpy.run_path({sample_data.__file__!r}, run_name='__main__')"


def python(root, code):
    """Return a command that runs `code`, and fails unless ringlog is imported from `root`."""
    prelude = (
        f"import os, sys; sys.path.insert(0, {str(root)!r}); import ringlog.client; "
        f"assert os.path.samefile(ringlog.client.__path__[0], {f'{root}/client'!r}), ringlog.client"
    )
    # The launcher sets this variable, and 0.1.0 refuses those that it does not know.
    unset = "ringlog.__version__ == '0.1.0' and os.environ.pop('RINGLOG_ZOOKEEPER_JOIN_WAIT_MS', 0)"
    return [sys.executable, "-c", f"{prelude}; {unset}; {code}"]


@pytest.fixture(scope="module", params=COMMITS)
def release(request, tmp_path_factory):
    """A folder with the source of a release."""
    folder = tmp_path_factory.mktemp("release")
    source = subprocess.check_output(["git", "archive", COMMITS[request.param]], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=source, check=True)
    return folder


@pytest.mark.parametrize("old_side", ["client", "broker"])
def test_client_and_broker_of_different_versions(old_side, release, tmp_path):
    client_root, broker_root = (release, ROOT) if old_side == "client" else (ROOT, release)
    broker = BrokerProcess(tmp_path, program=python(broker_root, RUN_CLI))
    broker.start()
    try:
        for step in ("write", "check"):
            subprocess.run([*python(client_root, RUN_SAMPLE), step, broker.address], check=True)
    finally:
        broker.stop()


@pytest.mark.parametrize("release", ["0.8.0"], indirect=True)
def test_an_old_broker_keeps_a_group_that_should_forget_one_topic(release, tmp_path):
    broker = BrokerProcess(tmp_path, program=python(release, RUN_CLI))
    broker.start()
    try:
        sample_data.write(broker.address)
        with Admin(broker.address) as admin:
            with pytest.raises(UnsupportedVersion, match="nothing was deleted"):
                admin.delete_group("billing", topic="orders")
            assert admin.describe_group("billing").partitions
    finally:
        broker.stop()


FOLLOW = """from ringlog.client import Admin, BatchProducer, Consumer
address = sys.argv[1]
with Admin(address) as admin:
    admin.create_topic("t", partitions=2)
with BatchProducer(address) as out, Consumer("t", bootstrap_servers=address) as consumer:
    for number in range(20):
        assert not consumer.poll(0.02)
        out.send("t", b"%d" % number, partition=number % 2).result()
        assert [one.value for one in consumer.poll(30)] == [b"%d" % number]
"""


@pytest.mark.parametrize("old_side", ["client", "broker"])
def test_following_the_log_when_one_side_has_no_standing_fetch(old_side, release, tmp_path):
    client_root, broker_root = (release, ROOT) if old_side == "client" else (ROOT, release)
    broker = BrokerProcess(tmp_path, program=python(broker_root, RUN_CLI))
    broker.start()
    try:
        subprocess.run([*python(client_root, FOLLOW), broker.address], check=True)
    finally:
        broker.stop()


WAIT = """from ringlog.client import Admin, BatchProducer, Consumer
address = sys.argv[1]
with Admin(address) as admin:
    admin.create_topic("t", partitions=2)
settings = {"bootstrap_servers": address, "auto_offset_reset": "earliest"}
with (
    BatchProducer(address) as out,
    Consumer("t", **settings) as alone,
    Consumer("t", group_id="pool", group_mode="shared", **settings) as worker,
):
    for value in (b"first", b"after a wait"):
        assert not alone.poll(0.1) and not worker.poll(4)
        assert alone.health().state == worker.health().state == "ok"
        out.send("t", value).result()
        assert [one.value for one in alone.poll(10)] == [value]
        (record,) = worker.poll(10)
        assert worker.ack(record)
"""


@pytest.mark.parametrize("old_side", ["client", "broker"])
@pytest.mark.parametrize("release", ["0.2.0", "0.6.0", "0.8.0"], indirect=True)
def test_waiting_when_one_side_has_no_held_fetches(old_side, release, tmp_path):
    client_root, broker_root = (release, ROOT) if old_side == "client" else (ROOT, release)
    broker = BrokerProcess(tmp_path, program=python(broker_root, RUN_CLI))
    broker.start()
    try:
        subprocess.run([*python(client_root, WAIT), broker.address], check=True)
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
"""


@pytest.mark.parametrize("release", ["0.7.0"], indirect=True)
@pytest.mark.parametrize("old_side", ["client", "broker"])
def test_work_queue_when_one_side_has_no_fetch_of_ranges(old_side, release, tmp_path):
    client_root, broker_root = (release, ROOT) if old_side == "client" else (ROOT, release)
    broker = BrokerProcess(tmp_path, program=python(broker_root, RUN_CLI))
    broker.start()
    try:
        subprocess.run([*python(client_root, POOL), broker.address], check=True)
    finally:
        broker.stop()


@pytest.mark.parametrize("release", ["0.7.0"], indirect=True)
def test_reader_with_a_rack_in_a_mixed_cluster(release, zookeeper, tmp_path, caplog):
    """An old follower sends its readers to the leader, and a new one serves under an old leader."""
    caplog.set_level("INFO", "ringlog.client")
    programs = {n: python(release if n == 3 else ROOT, RUN_CLI) for n in (1, 2, 3)}
    cluster = LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs)
    for broker in cluster.brokers:
        broker.settings = {**LONG_SESSION, "RINGLOG_RACK": f"r{broker.place.broker_id}"}
    sent = []

    def is_refused(leader, follower):
        transfer_leadership(cluster, "t", 0, leader)
        caplog.clear()
        settings = {"bootstrap_servers": cluster.addresses, "client_rack": f"r{follower}"}
        with Consumer("t", **settings) as reader:
            for _ in range(3):
                sent.append(b"%d" % len(sent))
                producer.send_and_wait("t", sent[-1], timeout=60)
                assert [one.value for one in until(lambda: reader.poll(0.1))] == sent[-1:]
            assert [one.value for one in reader.replay("t")] == sent
        assert "no running broker is in client_rack" not in caplog.text
        return f"from its leader instead of broker {follower}" in caplog.text

    with cluster, BatchProducer(cluster.addresses) as producer:
        wait_for_brokers(cluster)
        make_topic(cluster, "t")
        until(lambda: is_refused(leader=1, follower=3))
        until(lambda: not is_refused(leader=3, follower=1))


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


def replicas_are_in_sync(admin):
    partitions = admin.describe_topic("load").partitions
    return all(sorted(p.conditions) == ["following", "following", "leading"] for p in partitions)


@pytest.fixture
def links(release, tmp_path):
    """A link to each broker's code, because a broker keeps its command across restarts."""
    found = {broker_id: tmp_path / f"code-{broker_id}" for broker_id in (1, 2, 3)}
    for link in found.values():
        link.symlink_to(release)
    return found


def test_rolling_upgrade_loses_no_acknowledged_record(links, zookeeper, tmp_path):
    programs = {broker_id: python(link, RUN_CLI) for broker_id, link in links.items()}
    acknowledged, consumed = [], set()
    stop_producer, stop_consumer = threading.Event(), threading.Event()

    def wait_for_progress():
        target = len(acknowledged) + 900
        wait_until(lambda: len(consumed) >= target or any(t.done() for t in tasks), "records")
        for task in tasks:
            assert not task.done(), task.result()

    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs) as cluster,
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
            for broker_id, link in links.items():
                cluster.stop_broker(broker_id)
                wait_for_progress()  # For broker 2, the quorum is one old and one new broker.
                link.unlink()
                link.symlink_to(ROOT)
                cluster.start_broker(broker_id)
                wait_until(lambda: replicas_are_in_sync(admin), "the replicas to catch up")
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
        assert not any("ignoring broker" in cluster.broker(each).log() for each in links)
        assert status_of(cluster.addresses[0]).feature_level == 1


@pytest.mark.parametrize("release", ["0.2.0"], indirect=True)
def test_mixed_cluster_stores_each_dead_letter_once(release, zookeeper, tmp_path):
    """The old broker is down while the topics are created, and later takes over from a new one."""
    programs = {n: python(release if n == 3 else ROOT, RUN_CLI) for n in (1, 2, 3)}

    def parked():
        return admin.describe_group("workers").partitions[0].parked

    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs) as cluster,
        cluster.admin() as admin,
    ):
        wait_for_brokers(cluster)
        cluster.stop_broker(3)
        admin.create_topic("load")
        with BatchProducer(cluster.addresses) as producer:
            for number in range(600):
                producer.send("load", b"%d" % number)
        with Consumer("load", bootstrap_servers=cluster.addresses, group_id="workers") as consumer:
            records = list(itertools.islice(consumer, 600))
            consumer.reject(records.pop(0))
            wait_until(parked, "the first dead letter")
            cluster.start_broker(3)
            wait_for_brokers(cluster)
            wait_until(lambda: not admin.cluster_status().warnings, "full replication")
            for record in records:
                consumer.reject(record, reason=f"bad {record.offset}")
            consumer.commit()
        place = coordinator_partition("workers")
        cluster.stop_broker(admin.describe_topic("__groups").partitions[place].leader)
        wait_until(lambda: parked() == 600, "all dead letters")
        with Consumer(bootstrap_servers=cluster.addresses) as reader:
            assert sorted(int(c.value) for c in reader.replay("load.workers.dlq")) == [*range(600)]
        assert admin.cluster_status().feature_level == 1


@pytest.mark.parametrize(
    "release",
    ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0"],
    indirect=True,
)
def test_transactions_and_scheduled_records_span_a_rolling_upgrade(links, zookeeper, tmp_path):
    programs = {broker_id: python(link, RUN_CLI) for broker_id, link in links.items()}
    options = {"transactional_id": "id", "transaction_timeout_ms": 120_000}
    expected = []

    def stored():
        with Consumer(bootstrap_servers=cluster.addresses) as reader:
            return sorted(record.value for record in reader.replay("load"))

    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs) as cluster,
        cluster.admin() as admin,
        BatchProducer(cluster.addresses, **options) as producer,
        BatchProducer(cluster.addresses) as plain,
    ):
        wait_for_brokers(cluster)
        admin.create_topic("load", partitions=3, replication_factor=3)
        for broker_id, link in links.items():
            plain.schedule("load", b"later %d" % broker_id, delay_ms=2000).result(90)
            with producer.transaction() as tx:
                for partition in range(3):
                    tx.send("load", b"%d" % broker_id, partition=partition).result(90)
                cluster.stop_broker(broker_id)
                link.unlink()
                link.symlink_to(ROOT)
                cluster.start_broker(broker_id)
                wait_until(lambda: replicas_are_in_sync(admin), "the replicas to catch up")
            with suppress(KeyError), producer.transaction() as tx:
                tx.send("load", b"aborted").result(90)
                raise KeyError
            expected.extend([b"%d" % broker_id] * 3 + [b"later %d" % broker_id])
            wait_until(lambda: stored() == sorted(expected), "the records")
        assert admin.cluster_status().feature_level == 3


@only_0_1_0
def test_kafka_listener_is_allowed_only_after_the_upgrade(links, release, zookeeper, tmp_path):
    programs = {broker_id: python(link, RUN_CLI) for broker_id, link in links.items()}
    addresses = {broker_id: f"127.0.0.1:{free_port()}" for broker_id in links}

    def restart(broker_id, code, *, listener):
        cluster.stop_broker(broker_id)
        links[broker_id].unlink()
        links[broker_id].symlink_to(code)
        extra = {"RINGLOG_KAFKA_LISTEN": addresses[broker_id]} if listener else {}
        cluster.broker(broker_id).settings = {**LONG_SESSION, **extra}
        cluster.start_broker(broker_id)
        wait_for_brokers(cluster)
        wait_until_in_sync(cluster, "t")

    with LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs) as cluster:
        wait_for_brokers(cluster)
        make_topic(cluster, "t")
        with BatchProducer(cluster.addresses) as producer:
            producer.send("t", b"old").result()
        for broker_id, still_old in ((1, "2, 3"), (2, "3")):
            with pytest.raises(BrokerFailed, match=f"run release 0.1.0: {still_old}; start this"):
                restart(broker_id, ROOT, listener=True)
            restart(broker_id, ROOT, listener=False)
        assert "ignoring broker" not in cluster.broker(3).log()
        restart(3, release, listener=False)  # the refused starts have changed nothing
        restart(3, ROOT, listener=False)
        assert status_of(cluster.addresses[2]).feature_level == 1

        restart(1, ROOT, listener=True)
        status = processes.ringlog("cluster", "status", "-b", cluster.addresses[2]).stdout.decode()
        assert status_of(cluster.addresses[2]).feature_level == 2
        assert addresses[1] in status
        assert "broker 2 has no Kafka listener" in status
        with pytest.raises(BrokerFailed, match="feature level 2"):
            restart(3, release, listener=False)
        restart(3, ROOT, listener=True)
        restart(2, ROOT, listener=True)

        assert kafka.produce(addresses[1], [{"value": b"new"}]) == [1]
        assert [message.value() for message in kafka.consume(addresses[2], 2)] == [b"old", b"new"]
        old_client = [*python(release, RUN_CLI), "cluster", "status", "-b", cluster.addresses[0]]
        assert subprocess.check_output(old_client, text=True).startswith("healthy")


OLD_READER = """
from ringlog.client import Consumer, RinglogError
options = {"group_id": sys.argv[2] or None, "auto_offset_reset": "earliest"}
with Consumer("t", bootstrap_servers=sys.argv[1], **options) as consumer:
    try:
        for record in consumer:
            print(record.offset)
    except RinglogError as error:
        print(type(error).__name__, error)
"""


@only_0_1_0
@pytest.mark.parametrize("group_id", ["", "g"])
def test_old_client_gets_an_error_at_the_first_gap(release, tmp_path, group_id):
    def read(broker):
        command = [*python(release, f"exec({OLD_READER!r})"), broker.address, group_id]
        *offsets, error = subprocess.check_output(command, text=True, timeout=60).splitlines()
        assert error.startswith("UnsupportedVersion")
        assert "upgrade the client" in error
        return offsets, error

    with gaps.repaired(tmp_path / "repaired") as broker:
        offsets, error = read(broker)
    assert offsets == ["0", "1", "2", "3"]
    assert "offsets 4 to 6 (exclusive) of t-0 were lost to damage" in error

    with InProcessBroker(tmp_path / "compacted") as broker:
        gaps.create(broker.address, ["ab", "xx"])
        gaps.compact(broker.address)
        offsets, error = read(broker)
    assert offsets == ["0", "1"]
    assert "were compacted" in error

    for name in ("repaired", "compacted"):
        with pytest.raises(BrokerFailed, match="written by a newer ringlog"):
            BrokerProcess(tmp_path / name, name="data", program=python(release, RUN_CLI)).start()


@pytest.mark.parametrize(
    ("release", "level", "supported", "too_new"),
    [
        ("0.1.0", 1, {}, gaps.COMPACT),
        ("0.2.0", 2, gaps.COMPACT, {"retention.ms": 333333}),
        ("0.3.0", 3, {"segment.ms": 500}, {"retention.ms": 444444}),
        ("0.4.0", 4, {"retention.ms": 444444}, {"retention.ms": 555555}),
        ("0.5.0", 5, {"retention.ms": 555555}, {"retention.ms": 666666}),
        ("0.6.0", 6, {"retention.ms": 666666}, {"retention.ms": 777777}),
        ("0.7.0", 7, {"retention.ms": 777777}, {"retention.ms": 888888}),
        ("0.8.0", 8, {"retention.ms": 888888}, {"retention.ms": 999999}),
        ("0.9.0", 9, {"retention.ms": 999999}, {"retention.ms": 101010}),
        ("0.10.0", 10, {"retention.ms": 101010}, {"retention.ms": 111111}),
    ],
    indirect=["release"],
)
def test_release_runs_until_a_newer_feature_is_used(
    links, release, level, supported, too_new, zookeeper, tmp_path
):
    def restart(code):
        cluster.stop_broker(3)
        links[3].unlink()
        links[3].symlink_to(code)
        cluster.start_broker(3)
        wait_for_brokers(cluster)

    new = python(ROOT, RUN_WITH_FEATURES)
    # Broker 3 starts last, so that a new broker is the controller.
    programs = {1: new, 2: new, 3: python(links[3], RUN_CLI)}
    with (
        LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs) as cluster,
        cluster.admin() as admin,
    ):
        restart(ROOT)
        admin.create_topic("supported", config=supported)
        restart(release)  # a rollback
        assert [status_of(each).feature_level for each in cluster.addresses] == [level] * 3
        with pytest.raises(InvalidConfig, match=rf"these brokers run release 0\.{level}\.0.*: 3"):
            admin.create_topic("t", config=too_new)
        restart(ROOT)
        admin.create_topic("t", config=too_new)
        with pytest.raises(BrokerFailed, match=f"feature level {level + 1}"):
            restart(release)

    def create_standalone(program, topic, config):
        broker = BrokerProcess(tmp_path, program=program)
        broker.start()
        try:
            with Admin(broker.address) as admin:
                admin.create_topic(topic, config=config)
        finally:
            broker.stop()

    create_standalone(new, "supported", supported)
    create_standalone(python(release, RUN_CLI), "rolled-back", supported)
    create_standalone(new, "t", too_new)
    with pytest.raises(BrokerFailed, match="written by a newer ringlog"):
        create_standalone(python(release, RUN_CLI), "refused", {})


@pytest.mark.parametrize(
    ("release", "warns"),
    [
        ("0.3.0", True),
        ("0.4.0", False),
        ("0.5.0", False),
        ("0.6.0", False),
        ("0.7.0", False),
        ("0.8.0", False),
        ("0.9.0", False),
        ("0.10.0", False),
    ],
    indirect=["release"],
)
def test_a_backup_continues_through_an_upgrade_and_a_rollback(release, warns, tmp_path, capfd):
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
        assert ("for new queues" in site.restore(broker)) == warns
        assert (contents(broker)[1], len(site.packs())) == ([(0, 4)], 4)
        words = ["restore", "--from", site.url, "--target", broker.address, "--suffix", ".old"]
        subprocess.run([*python(release, RUN_CLI), *words], check=True)
        assert contents(broker, "t.old") == contents(broker)
    finally:
        broker.stop()


@contextmanager
def running(root, folder):
    """Yield a standalone broker of the source in `root`."""
    folder.mkdir()
    broker = BrokerProcess(folder, program=python(root, RUN_CLI))
    broker.start()
    try:
        yield broker
    finally:
        broker.stop()


FIRST_1000_GAPS = [*range(0, 2_000, 2), *range(2_000, 2_400)]


@pytest.mark.parametrize("release", ["0.8.0"], indirect=True)
@pytest.mark.parametrize("old", ["command", "target", "both"])
def test_a_release_restores_the_first_ranges_of_a_whole_backup(release, old, tmp_path, capfd):
    site = Site(tmp_path, capfd)
    with site.source() as source:
        redrive_gaps.leave_gaps(source.address, 1_200)
        site.now(source)
    with running(ROOT if old == "command" else release, tmp_path / "target") as target:
        if old == "target":
            assert "group 'g.redrive'" in site.restore(target, code=1)
        else:
            words = ["restore", "--from", site.url, "--target", target.address]
            subprocess.run([*python(release, RUN_CLI), *words], check=True)
        assert redrive_gaps.pending(target.address) == FIRST_1000_GAPS


@pytest.mark.parametrize("release", ["0.8.0"], indirect=True)
@pytest.mark.parametrize("old", ["primary", "standby"])
def test_a_mirror_names_a_group_whose_ranges_a_release_cuts(release, old, tmp_path, capfd):
    site = Site(tmp_path, capfd)
    with (
        running(release if old == "primary" else ROOT, tmp_path / "primary") as primary,
        running(release if old == "standby" else ROOT, tmp_path / "standby") as standby,
    ):
        redrive_gaps.leave_gaps(primary.address, 1_200)
        with mirroring(primary.address, standby.address), Admin(standby.address) as admin:
            until(lambda: "g.redrive" in [one.group_id for one in admin.list_groups()])
            code, text = site.run("mirror", "status", "--target", standby.address)
            assert (code, "group 'g.redrive' may repeat" in text) == (1, True)
        code, text = site.run("mirror", "promote", "--target", standby.address)
        assert (code, "they will repeat records" in text) == (0, True), text
        assert redrive_gaps.pending(standby.address) == FIRST_1000_GAPS


@pytest.mark.parametrize("release", ["0.8.0"], indirect=True)
def test_a_release_reads_the_response_to_a_removal(release, tmp_path):
    for client_root, broker_root in ((release, ROOT), (ROOT, release)):
        with running(broker_root, tmp_path / str(client_root == ROOT)) as broker:
            for words in (["add", "guest", "--no-key"], ["remove", "guest"]):
                command = [*python(client_root, RUN_CLI), "user", *words, "-b", broker.address]
                subprocess.run(command, check=True)


@pytest.mark.parametrize("release", ["0.4.0"], indirect=True)
def test_a_backup_that_was_ended_before_an_upgrade_is_only_a_warning(release, tmp_path, capfd):
    site = Site(tmp_path, capfd)
    broker = BrokerProcess(tmp_path, ("--object-store", site.url), program=python(release, RUN_CLI))
    broker.start()
    try:
        site.now(broker)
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


@pytest.mark.parametrize("release", ["0.3.0"], indirect=True)
def test_a_backup_notices_a_coordinator_that_cannot_pause(release, tmp_path):
    broker = BrokerProcess(tmp_path, program=python(release, RUN_CLI))
    broker.start()
    try:
        Rejects(broker.address).work(broker.address)
        with closing(Client(ClientConfig((broker.address,)))) as client:
            source = Source(client)
            assert not source.may_have_transactional_ids()
            assert "cannot be paused" in source.pause_commits(1, 100)
    finally:
        broker.stop()


@pytest.mark.parametrize("release", ["0.3.0"], indirect=True)
def test_an_upgraded_broker_becomes_ready_among_older_ones(release, zookeeper, tmp_path):
    programs = dict.fromkeys((1, 2), python(release, RUN_CLI))
    metrics = f"127.0.0.1:{free_port()}"
    with LocalCluster(tmp_path, zookeeper.hosts, programs=programs) as cluster:
        wait_for_brokers(cluster)
        make_topic(cluster, "t")
        cluster.stop_broker(3)
        with BatchProducer(cluster.addresses) as producer:
            producer.send("t", b"missed").result()
        cluster.broker(3).settings = {"RINGLOG_METRICS_LISTEN": metrics}
        cluster.start_broker(3)
        wait_until(lambda: get(metrics, "/readyz")[0] == 200, "readiness")
        wait_until(lambda: not any(status_of(a).problems for a in cluster.addresses), "health")
        for address in cluster.addresses[1:]:
            asked = processes.ringlog("cluster", "can-stop", "--broker=1", "--wait", "-b", address)
            assert asked.returncode == 1
            assert b"upgrade" in asked.stdout + asked.stderr


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0", "0.3.0"], indirect=True)
@pytest.mark.parametrize("replayed_by", ["broker", "repair"])
def test_a_release_refuses_a_journal_until_it_is_replayed(release, replayed_by, tmp_path):
    journal_files.copy_while_running(tmp_path)
    old = BrokerProcess(tmp_path, name="data", program=python(release, RUN_CLI))
    with pytest.raises(BrokerFailed, match=r"a mark .. format 2"):
        old.start()
    if replayed_by == "broker":
        assert journal_files.served(tmp_path) == journal_files.VALUES
    else:
        assert processes.ringlog("log", "verify", tmp_path / "data", "--repair").returncode == 0
    old.start()
    try:
        with Consumer(bootstrap_servers=old.address) as consumer:
            assert [record.value for record in consumer.replay("t")] == journal_files.VALUES
    finally:
        old.stop()


@pytest.mark.parametrize(
    "release", ["0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0"], indirect=True
)
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_release_replays_the_journal_after_a_crash(release, is_replaced, tmp_path):
    journal_files.copy_while_running(tmp_path)
    if is_replaced:
        aside = (tmp_path / "data" / "t-0").rename(tmp_path / "aside")
        assert processes.ringlog("log", "verify", tmp_path / "data", "--repair").returncode == 6
        aside.rename(tmp_path / "data" / "t-0")
    old = BrokerProcess(tmp_path, name="data", program=python(release, RUN_CLI))
    old.start()
    try:
        with Consumer(bootstrap_servers=old.address) as consumer:
            assert [record.value for record in consumer.replay("t")] == journal_files.VALUES
    finally:
        old.stop()


@pytest.mark.parametrize("release", ["0.4.0"], indirect=True)
def test_an_old_coordinator_refuses_a_renewal_and_keeps_the_lock(release, zookeeper, tmp_path):
    programs = {n: python(release if n == 3 else ROOT, RUN_CLI) for n in (1, 2, 3)}
    addresses = {n: f"127.0.0.1:{free_port()}" for n in programs}
    with LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=programs) as cluster:
        for broker_id in (1, 3):
            cluster.stop_broker(broker_id)
            listener = {"RINGLOG_KAFKA_LISTEN": addresses[broker_id]}
            cluster.broker(broker_id).settings = {**LONG_SESSION, **listener}
            cluster.start_broker(broker_id)
            wait_for_brokers(cluster)
        with (
            cluster.admin() as admin,
            closing(Wire(addresses[1])) as new,
            closing(Wire(addresses[3])) as old,
        ):
            admin.create_topic("t", partitions=1, replication_factor=3)
            share.configure(new)
            admin.transfer_leader("t", 0, 1)
            admin.transfer_leader("__groups", coordinator_partition("g"), 3)
            share.fill(new, 2)
            member = share.ShareMember(old).at(new)
            member.take(2)
            assert member.ack(0, kind=share.RENEW) == {Code.INVALID_RECORD_STATE}
            assert not member.ack(0)
            member.close_session()
            assert share.ShareMember(old).at(new).take(1) == [(1, 1)]


@pytest.mark.parametrize("release", ["0.3.0"], indirect=True)
def test_a_release_reads_groups_until_a_share_consumer_joins(release, tmp_path):
    with KafkaBroker(tmp_path) as new, new.wire() as wire, Admin(new.address) as admin:
        new.create_topic("t")
        share.fill(wire, 3)
        share.configure(wire, start="latest", lock_ms=7_000)
        admin.alter_group("g", group_mode="shared")
        with Consumer("t", bootstrap_servers=new.address, group_id="g") as consumer:
            consumer.run(id, until_end=True)
        settings = admin.describe_group("g").settings
    old = BrokerProcess(tmp_path, name="data", program=python(release, RUN_CLI))
    old.start()
    try:
        with Admin(old.address) as admin:
            group = admin.describe_group("g")
        assert (group.settings, group.partitions[0].committed) == (settings, 3)
    finally:
        old.stop()
    with KafkaBroker(tmp_path) as new, new.wire() as wire:
        share.ShareMember(wire)
    with pytest.raises(BrokerFailed, match="written by a newer ringlog"):
        old.start()
