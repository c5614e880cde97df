"""`ringlog import kafka`, with ringlog's own Kafka listener as the source."""

import json
import signal
import subprocess
import warnings

import confluent_kafka
import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.services.kafka_import.settings import SourceSetting, carry_over
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from ringlog.tools.launch.broker_process import PROGRAM
from tests.features.kafka.secured import SecuredKafkaBroker
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures import gaps
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.mirror import Pair
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import collect_garbage, until


@pytest.fixture
def source(tmp_path):
    with KafkaBroker(tmp_path / "source") as running:
        running.create_topic("t", 2, config={"retention.ms": "-1", "compression.type": "lz4"})
        send(running.address, 10)
        yield running


@pytest.fixture
def target(tmp_path):
    with InProcessBroker(tmp_path / "target") as running:
        yield running


@pytest.fixture
def run_import(capfd):
    def run(source, target, *more):
        words = ["import", "kafka", "--source", source, "--target", target, "--json", *more]
        code = main(list(map(str, words)))
        out, errors = capfd.readouterr()
        return code, out and json.loads(out), errors

    return run


def send(address, count, topic="t", **options):
    with BatchProducer(address, raise_on_failure=True, **options) as producer:
        for number in range(count):
            producer.send(topic, b"%d" % number, key=b"%d" % (number % 5), headers=[("h", b"1")])


def records(address, topic="t", **options):
    with Consumer(bootstrap_servers=address, **options) as consumer:
        found = consumer.replay(topic)
        return sorted(
            (r.partition, r.offset, r.timestamp, r.key, r.value, r.headers) for r in found
        )


def test_topics_records_and_groups_arrive_and_a_second_run_adds_the_rest(
    source, target, run_import
):
    with Consumer("t", group_id="g", bootstrap_servers=source.address) as member:
        for record in until(lambda: member.poll(timeout=1)):
            member.ack(record)
    with Admin(source.address) as there, Admin(target.address) as here:
        there.delete_records("t", 0, 1)
        code, report, _ = run_import(source.kafka, target.address, "--dry-run")
        assert (code, report["topics"][0]["behind"], here.list_topics()) == (0, 9, [])
        assert run_import(source.kafka, target.address)[0] == 0
        there.alter_topic("t", {"retention.ms": None})
        there.add_partitions("t", 3)
        send(source.address, 7)
        code, report, _ = run_import(source.kafka, target.address)
        assert (code, report["topics"][0]["behind"]) == (0, 0)
        assert records(target.address) == records(source.address)
        assert set(here.describe_topic("t").overrides) == {
            "compression.type",
            "import.finished",
            "import.ancestors",
        }
        ours, theirs = (
            {
                row.partition: row.committed
                for row in one.describe_group("g").partitions
                if row.committed > 1
            }
            for one in (here, there)
        )
        assert ours == theirs != {}
    send(target.address, 1)
    code, _, errors = run_import(source.kafka, target.address)
    assert (code, "has been written to since" in errors) == (3, True)


@pytest.mark.parametrize("last_value", [None, b"new"])
def test_an_import_is_refused_if_a_tombstone_has_expired_during_its_pause(
    source, target, run_import, last_value
):
    gaps.create(source.address, ["ab", "c"], "c")
    assert run_import(source.kafka, target.address)[0] == 0
    before = records(target.address, "c")
    with BatchProducer(source.address) as producer:
        producer.send("c", last_value, key=b"a")
    gaps.end_in_a_tombstone(source.address, "c")
    for _ in range(2):
        code, _, errors = run_import(source.kafka, target.address)
        if last_value is None:
            assert (code, "c-0 still has 1 of the keys" in " ".join(errors.split())) == (3, True)
            assert records(target.address, "c") == before
        else:
            assert code == 0, errors


def test_what_ringlog_cannot_do_is_listed_and_inherited_behaviour_is_kept():
    own, broker, default = 1, 4, 5
    config, lost = carry_over(
        {
            "unclean.leader.election.enable": SourceSetting("true", broker),
            "min.insync.replicas": SourceSetting("3", own),
            "max.message.bytes": SourceSetting("100000000", own),
            "vendor.setting": SourceSetting("1", own),
            "retention.ms": SourceSetting("-1", broker),
            "segment.bytes": SourceSetting("1073741824", default),
        },
        3,
        32 << 20,
    )
    kept = {name: value for name, value in config.items() if value is not None}
    assert kept == {"max.message.bytes": str(32 << 20), "retention.ms": "-1"}
    assert [text.split(".")[0] for text in lost] == ["max", "min", "unclean", "vendor"]


def test_a_compacted_topic_reaches_the_standby_of_the_target(source, tmp_path, run_import):
    source.create_topic("c", config={"cleanup.policy": "compact"})
    for _ in range(3):
        send(source.address, 8, "c")
    with Admin(source.address) as admin:
        admin.compact_topic("c")
    with Pair(tmp_path) as pair, pair.mirror():
        pair.first.admin.create_topic("c")
        pair.wait_for_copy("c")
        assert run_import(source.kafka, pair.first.address, "--topics", "c")[0] == 0
        pair.wait_for_copy("c")
        assert records(pair.second.address, "c") == records(source.address, "c")
        assert len(records(source.address, "c")) == 5
        send(pair.first.address, 1, "c")


@pytest.mark.long
def test_following_survives_a_kill_and_ends_with_a_cut_over(source, target):
    command = [*PROGRAM, "import", "kafka", "--source", source.kafka, "--target", target.address]
    for stop, code in ((signal.SIGKILL, -signal.SIGKILL), (signal.SIGTERM, 0)):
        with subprocess.Popen([*command, "--follow"], stderr=subprocess.PIPE, text=True) as run:
            try:
                assert "caught up" in run.stderr.readline()
                send(source.address, 5)
                until(lambda: records(target.address) == records(source.address))
                send(source.address, 5)
            finally:
                run.send_signal(stop)
            assert run.wait() == code, run.stderr.read()
    assert records(target.address) == records(source.address)
    send(target.address, 1)


@pytest.mark.long
def test_the_copy_of_a_deleted_topic_becomes_writable_at_the_cut_over(source, target):
    source.create_topic("gone")
    command = [*PROGRAM, "import", "kafka", "--source", source.kafka, "--target", target.address]
    with subprocess.Popen([*command, "--follow"], stderr=subprocess.PIPE, text=True) as run:
        try:
            assert "caught up" in run.stderr.readline()
            with Admin(source.address) as admin:
                admin.delete_topic("gone")
        finally:
            run.terminate()
        assert run.wait() == 0, run.stderr.read()
    with Admin(target.address) as admin:
        assert "import.source" not in admin.describe_topic("gone").overrides


@pytest.mark.long
def test_a_broker_that_is_down_still_counts_for_the_replicas(run_import):
    with LocalCluster(3) as cluster, Admin(cluster.address) as admin:
        cluster.create_topic("t")
        cluster.kill(3)
        until(lambda: len(admin.describe_cluster().brokers) == 2)
        _, report, _ = run_import(cluster.kafka_address, cluster.address, "--dry-run")
    assert report["warnings"] == []


@pytest.fixture(autouse=True)
def dropped_sockets():
    """Collect the sockets of kafka-python's failed connections, before they fail a later test."""
    yield
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        collect_garbage()


def test_a_source_with_tls_and_a_login_and_a_target_with_keys(tmp_path, run_import, monkeypatch):
    for name in ("source", "target"):
        (tmp_path / name).mkdir()
    tls, file = kafka_tls(tmp_path), tmp_path / "client.properties"
    with (
        SecuredKafkaBroker(tmp_path / "source", **tls) as source,
        SecuredBroker(tmp_path / "target") as target,
    ):
        source.create_topic("t")
        key = source.add_kafka_user("mover", topic="t")
        send(source.address, 3, credentials=key)
        file.write_text("\n".join(map("=".join, source.librdkafka("mover").items())))
        options = ("--source-config", file, "--credentials")
        weak = target.add_user("weak", topic="t")
        assert "may not" in run_import(source.kafka, target.address, *options, weak)[2]
        strong = target.add_user("strong", topic="t", cluster=True)
        assert run_import(source.kafka, target.address, *options, strong)[0] == 0
        assert records(target.address, credentials=strong) == records(
            source.address, credentials=key
        )
        file.write_text(file.read_text().replace("sasl.username=mover", "sasl.username=nobody"))
        monkeypatch.setattr("ringlog.services.kafka_import.connection.CONNECT_TIMEOUT_MS", 1_500)
        assert (
            "login in --source-config"
            in run_import(source.kafka, target.address, *options, strong)[2]
        )


def test_a_group_with_any_name_arrives_and_one_that_is_left_out_fails_the_import(
    source, target, run_import
):
    name = "shop:billing/é 1"
    consumer = confluent_kafka.Consumer({"bootstrap.servers": source.kafka, "group.id": name})
    consumer.committed([confluent_kafka.TopicPartition("t", 0)], 30)  # finds the coordinator
    consumer.commit(offsets=[confluent_kafka.TopicPartition("t", 0, 1)], asynchronous=False)
    consumer.close()
    with Consumer("t", group_id="g", bootstrap_servers=source.address) as member:
        member.run(id, until_end=True)
    with Admin(target.address) as admin:
        admin.create_topic("t", 2)
        with Consumer("t", group_id="g", bootstrap_servers=target.address) as member:
            until(lambda: member.poll(0.1) or member.assignment)
            code, _, errors = run_import(source.kafka, target.address)
        assert (code, "'g' are left out" in errors, "sides agree" in errors) == (1, True, False)
        assert run_import(source.kafka, target.address)[0] == 0
        assert admin.describe_group(name).partitions[0].committed == 1
