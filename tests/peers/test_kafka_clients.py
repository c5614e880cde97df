"""Kafka's Java tools, franz-go, Sarama, KafkaJS and FastStream work with the Kafka listener."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.client import Admin, Consumer
from ringlog.testing import LocalBroker
from ringlog.tools.launch import peer_servers
from tests.features.kafka.secured import PASSWORD, SecuredKafkaBroker
from tests.features.kafka.wire import KafkaBroker
from tests.features.queue.queues import install
from tests.features.transactions import raw
from tests.fixtures import gaps
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.wire_client import WireClient

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).parent / "kafka_programs"
FRANZ_GO, KAFKAJS, FASTSTREAM = "v1.22.4", "2.2.4", "0.7.8"
OLD_SARAMA = "v1.38.1"
COUNT = 200
NUMBERS = [str(number) for number in range(COUNT)]


@pytest.fixture(scope="module")
def broker():
    with LocalBroker() as running:
        yield running


def output_of(*command, **options):
    done = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, check=False, timeout=180, **options
    )
    assert done.returncode == 0, f"{done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout


def tool(broker, name, arguments, **options):
    """Run one of the classes behind Kafka's shell scripts."""
    class_path = peer_servers.class_path(
        "org.apache.kafka", "kafka-tools", peer_servers.KAFKA_VERSION
    )
    java = [*peer_servers.QUICK_JAVA, "-cp", class_path, f"org.apache.kafka.tools.{name}"]
    address = ("--bootstrap-server", broker.kafka_address)
    return output_of(*java, *address, *arguments.split(), **options)


def events_of(output, name):
    events = map(json.loads, output.splitlines())
    return [event for event in events if event["name"] == name]


def assert_group_is_done(broker, topic, group):
    """Assert that a native consumer that takes over the group gets only new records."""
    broker.produce(topic, "new")
    values = []
    with Consumer(topic, group_id=group, bootstrap_servers=broker.address) as consumer:
        consumer.run(lambda record: values.append(record.value), until_end=True)
    assert values == [b"new"]


def test_topics_tool(broker):
    def topics(arguments):
        return tool(broker, "TopicCommand", f"--topic made {arguments}")

    topics("--create --partitions 2 --config retention.ms=3600000")
    topics("--alter --partitions 3")
    described = topics("--describe")
    assert "PartitionCount: 3" in described
    assert "retention.ms=3600000" in described
    assert described.count("Leader: 0") == 3
    assert topics("--list") == "made\n"
    topics("--delete")
    with Admin(broker.address) as admin:
        assert "made" not in admin.list_topics()


def test_transactions_tool(broker):
    def transactions(arguments):
        return tool(broker, "TransactionsCommand", arguments)

    broker.create_topic("ledger")
    with WireClient(broker.address) as client:
        raw.RawProducer(client, "stuck").send(b"open", topic="ledger")
        assert "Ongoing" in transactions("list")
        assert "ledger-0" in transactions("describe --transactional-id stuck")
        transactions("forceTerminateTransaction --transactionalId stuck")
        assert (raw.read(client, "ledger")[0], raw.values(client, "ledger")) == (2, [])


def test_console_and_consumer_group_tools(broker):
    def consume(count):
        arguments = f"--topic lines --group g --from-beginning --max-messages {count}"
        return tool(broker, "consumer.ConsoleConsumer", arguments).split()

    def groups(arguments):
        return tool(broker, "consumer.group.ConsumerGroupCommand", arguments)

    broker.create_topic("lines")
    lines = "\n".join(NUMBERS)
    tool(broker, "ConsoleProducer", "--topic lines --compression-codec zstd", input=lines)
    assert [record.value.decode() for record in broker.records("lines")] == NUMBERS
    assert consume(150) == NUMBERS[:150]
    assert "g" in groups("--list").split()
    assert "g lines 0 150 200 50" in " ".join(groups("--describe --group g").split())
    groups("--reset-offsets --group g --topic lines --to-offset 190 --execute")
    assert consume(10) == NUMBERS[190:]
    assert "successful" in groups("--delete --group g")


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_verifiable_producer_and_consumer(broker, protocol):
    topic = group = f"verified-{protocol}"
    broker.create_topic(topic, 3)
    common = f"--topic {topic} --max-messages {COUNT}"
    produced = tool(broker, "VerifiableProducer", f"{common} --repeating-keys 20")
    arguments = f"{common} --group-id {group} --group-protocol {protocol} --verbose"
    consumed = tool(broker, "VerifiableConsumer", arguments)
    sent, read = (
        sorted((event["partition"], event["offset"], event["value"]) for event in events)
        for events in (
            events_of(produced, "producer_send_success"),
            events_of(consumed, "record_data"),
        )
    )
    assert len(sent) == COUNT
    assert read == sent
    assert_group_is_done(broker, topic, group)


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"])
def test_tools_log_in_over_tls(tmp_path, mechanism):
    module = "plain.PlainLoginModule" if mechanism == "PLAIN" else "scram.ScramLoginModule"

    def run(name, arguments, password=PASSWORD, **options):
        settings = {
            "security.protocol": "SASL_SSL",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": broker.config.kafka_tls_certificate,
            "sasl.mechanism": mechanism,
            "sasl.jaas.config": f"org.apache.kafka.common.security.{module} required "
            f'username="billing" password={json.dumps(password)};',
        }
        path = peer_servers.write_settings(tmp_path / "client.properties", settings)
        return tool(broker, name, f"{arguments} {path}", **options)

    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker:
        broker.create_topic("wages")
        broker.create_topic("orders")
        broker.add_kafka_user("billing", "read,write", topic="orders", group="g")
        assert run("TopicCommand", "--list --command-config") == "orders\n"
        if mechanism != "SCRAM-SHA-512":
            return  # the rest does not depend on the mechanism, and each JVM takes seconds
        run("ConsoleProducer", "--topic orders --command-config", input="\n".join(NUMBERS))
        reading = f"--topic orders --group g --from-beginning --max-messages {COUNT}"
        assert run("consumer.ConsoleConsumer", f"{reading} --command-config").split() == NUMBERS
        with pytest.raises(AssertionError, match="ringlog acl allow billing --topic new"):
            run("TopicCommand", "--create --topic new --command-config")
        with pytest.raises(AssertionError, match="wrong user name or password"):
            run("TopicCommand", "--list --command-config", password=PASSWORD[1:])


def test_java_consumer_reads_past_gaps(broker):
    gaps.create(broker.address, topic="sparse")
    end = gaps.end_in_a_tombstone(broker.address, "sparse")
    # With this fetch size, each response holds one batch.
    arguments = (
        "--topic sparse --from-beginning --max-messages 7 --formatter-property print.offset=true "
        "--command-property max.partition.fetch.bytes=1"
    )
    printed = tool(broker, "consumer.ConsoleConsumer", arguments).split()
    assert printed[::2] == [f"Offset:{offset}" for offset in [*gaps.KEPT, end - 1]]


def franz_go(_monkeypatch, program="franz"):
    def download(folder):
        folder.mkdir()
        peer_servers.run("go", "mod", "init", "franz", cwd=folder)
        peer_servers.run("go", "get", f"github.com/twmb/franz-go/pkg/kgo@{FRANZ_GO}", cwd=folder)

    folder = peer_servers.cached(f"franz-go-{FRANZ_GO}", download)
    shutil.copy(PROGRAMS / f"{program}.go", folder / "franz.go")
    peer_servers.run("go", "build", "-o", program, cwd=folder)
    return [folder / program]


def old_sarama(_monkeypatch):
    """This release sends old versions of requests without asking the broker for its own."""

    def download(folder):
        folder.mkdir()
        peer_servers.run("go", "mod", "init", "program", cwd=folder)
        peer_servers.run("go", "get", f"github.com/Shopify/sarama@{OLD_SARAMA}", cwd=folder)

    folder = peer_servers.cached(f"sarama-{OLD_SARAMA}", download)
    shutil.copy(PROGRAMS / "sarama.go", folder)
    peer_servers.run("go", "build", "-o", "program", cwd=folder)
    return [folder / "program"]


def kafkajs(monkeypatch):
    def download(folder):
        folder.mkdir()
        peer_servers.run("npm", "install", "--prefix", folder, f"kafkajs@{KAFKAJS}")

    folder = peer_servers.cached(f"kafkajs-{KAFKAJS}", download)
    monkeypatch.setenv("NODE_PATH", str(folder / "node_modules"))
    return ["node", PROGRAMS / "kafkajs.js"]


def faststream(monkeypatch):
    install(f"faststream=={FASTSTREAM}", "faststream", monkeypatch)
    return [sys.executable, PROGRAMS / "faststream_app.py"]


@pytest.mark.parametrize("prepare", [franz_go, kafkajs, faststream])
def test_client_produces_and_consumes_in_a_group(broker, prepare, monkeypatch):
    topic = group = prepare.__name__
    broker.create_topic(topic, 3)
    output = output_of(*prepare(monkeypatch), broker.kafka_address, topic, group, COUNT)
    assert sorted(output.split(), key=int) == NUMBERS
    records = broker.records(topic)
    assert sorted((record.value.decode() for record in records), key=int) == NUMBERS
    assert all(one.key == one.value == dict(one.headers)["number"] for one in records)
    assert_group_is_done(broker, topic, group)


def test_old_sarama_resumes_after_a_restart(broker, monkeypatch):
    command = [*old_sarama(monkeypatch), broker.kafka_address, "resumed", "resumed"]
    broker.produce("resumed", *NUMBERS)
    assert output_of(*command, 150).split() == NUMBERS[:150]
    assert output_of(*command, 50).split() == NUMBERS[150:]
    assert_group_is_done(broker, "resumed", "resumed")


@pytest.mark.parametrize("prepare", [franz_go, kafkajs])
def test_client_reads_past_an_empty_batch(tmp_path, prepare, monkeypatch):
    with gaps.ending_in_a_gap(tmp_path, [], KafkaBroker) as broker:
        output = output_of(*prepare(monkeypatch), broker.kafka, "t", "g", COUNT)
    assert output.split() == NUMBERS
