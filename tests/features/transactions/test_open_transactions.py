"""Nothing takes an open transaction for the end of the log."""

import asyncio
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

import ringlog
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client import Admin, BatchProducer, Consumer, TopicPartition, TransactionUnfinished
from ringlog.client.errors import Busy, DeadlineExceeded
from ringlog.client.protocol.messages import DeleteRecordsRequest
from ringlog.tools.cli import main
from tests.features.kafka.wire import KafkaBroker
from tests.features.metrics.scraping import Scrape
from tests.features.transactions.raw import RawProducer, WireProducer, call
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

PARTITION = TopicPartition("t", 0)
BEFORE, OPEN, BEHIND = (msgspec.msgpack.encode({"id": number}) for number in range(3))


@pytest.fixture
def broker(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.broker.transactions.leaders.OVERDUE_MS", 100)
    monkeypatch.setattr("ringlog.broker.groups.log_ends.WAIT_MS", 200)
    monkeypatch.setattr("ringlog.client.consumer.replays.replay.POLL_S", 0.1)
    with KafkaBroker(tmp_path, metrics_listen="127.0.0.1:0") as running:
        running.create_topic("t")
        yield running


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        yield client


@pytest.fixture
def slow(broker):
    """A producer whose open transaction is between two ordinary records."""
    with broker.client() as client, BatchProducer(broker.address) as plain:
        producer = RawProducer(client, "slow-1")
        plain.send("t", BEFORE, b"k").result()
        producer.send(OPEN)
        plain.send("t", BEHIND, b"k").result()
        yield producer


def replay(address, **options):
    with Consumer(bootstrap_servers=address, **options) as consumer:
        return [record.value for record in consumer.replay("t")]


def run_ordered(address, **options):
    found = []
    with Consumer("t", group_id="g", bootstrap_servers=address, **options) as consumer:
        consumer.run(lambda record: found.append(record.value), until_end=True)
    return found


def run_shared(address):
    return run_ordered(address, group_mode="shared")


def queue_get(address):
    async def read():
        await ringlog.init(bootstrap_servers=address)
        try:
            return await (await ringlog.queue.read("t")).get()
        finally:
            await ringlog.shutdown()

    return list(map(msgspec.msgpack.encode, asyncio.run(read())))


def abort_once_named(slow, job, output):
    """Start a job, abort the transaction once the job says that it waits, and return its result."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(job)
        try:
            until(lambda: "'slow-1'" in output() or running.done())
            assert not running.done(), running.result()
        finally:
            slow.end(False)
        return running.result(WAIT_TIMEOUT_S)


@pytest.mark.parametrize(
    "read",
    [replay, run_ordered, run_shared, queue_get],
)
def test_a_read_to_the_end_waits_and_names_the_transaction(broker, slow, caplog, read):
    found = abort_once_named(slow, lambda: read(broker.address), lambda: caplog.text)
    assert found == [BEFORE, BEHIND]


@pytest.mark.parametrize(
    "options",
    [
        ("--from-beginning",),
        ("--group", "g", "--ack"),
        pytest.param(("--last", "2"), marks=pytest.mark.long),
    ],
)
def test_the_consume_command_waits(broker, slow, tmp_path, options):
    errors = tmp_path / "errors"
    words = ["consume", "t", "--until-end", *options, "-b", broker.address]
    with errors.open("w") as file:
        command = [sys.executable, "-m", "ringlog", *words]
        out = abort_once_named(
            slow, lambda: subprocess.check_output(command, stderr=file), errors.read_text
        )
    assert out.splitlines() == [BEFORE, BEHIND]


def test_an_import_waits(broker, slow, tmp_path, monkeypatch, capfd):
    def abort_if_it_waits(text):
        if "waiting, because a transaction on the source holds up t-0" in text:
            slow.end(False)

    monkeypatch.setattr("ringlog.tools.cli.copies.imports.say", abort_if_it_waits)
    with InProcessBroker(tmp_path / "target") as target:
        words = ["import", "kafka", "--source", broker.kafka, "--target", target.address, "--json"]
        with monkeypatch.context() as patch:
            patch.setattr("ringlog.services.kafka_import.importer.TRANSACTION_WAIT_S", -1)
            assert main(words) != 0
        assert "holds up t-0 at offset 1" in capfd.readouterr().err
        assert main(words) == 0
        assert json.loads(capfd.readouterr().out)["topics"][0]["behind"] == 0
        assert replay(target.address) == [BEFORE, BEHIND]


def test_a_replay_outlasts_its_timeout_but_does_not_wait_forever(broker, slow, monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.replays.transaction_wait.MAX_WAIT_MS", 3_000)
    with pytest.raises(DeadlineExceeded, match="'slow-1', which has outlasted"):
        replay(broker.address, request_timeout_ms=2_000)


def test_a_replay_waits_if_only_a_committed_transaction_is_behind_the_open_one(broker, caplog):
    with broker.client() as client:
        slow = RawProducer(client, "slow-1")
        slow.send(OPEN)
        RawProducer(client).run(BEHIND)
        found = abort_once_named(slow, lambda: replay(broker.address), lambda: caplog.text)
    assert found == [BEHIND]


def test_a_replay_does_not_wait_for_its_own_transaction(broker):
    with BatchProducer(broker.address, transactional_id="own") as producer:
        with producer.transaction() as tx:
            tx.send("t", OPEN).result()
            assert replay(broker.address) == []
        assert replay(broker.address) == [OPEN]


@pytest.mark.parametrize("deletes", [False, True])
def test_a_commit_is_seen_although_its_marker_is_late(broker, admin, monkeypatch, deletes):
    write_marker = Leaders.write_marker
    is_reachable = threading.Event()

    async def delayed(leaders, request):
        if not is_reachable.is_set():
            raise Busy("the marker is late")
        await write_marker(leaders, request)

    monkeypatch.setattr(Leaders, "write_marker", delayed)
    monkeypatch.setattr("ringlog.broker.transactions.leaders.OVERDUE_MS", 600_000)
    monkeypatch.setattr("ringlog.broker.transactions.coordinator.FINISH_WAIT_MS", 1)
    with broker.wire() as wire:
        producer = WireProducer(wire)
        assert (producer.add("t"), producer.send(), producer.end(True)) == ([0], 0, 0)
    if deletes:
        threading.Timer(0.2, is_reachable.set).start()
        assert admin.delete_records("t", 0, 1) == 1
    else:
        assert replay(broker.address) == [b"x"]


def test_a_deletion_that_cannot_wait_deletes_nothing(admin, slow):
    with pytest.raises(TransactionUnfinished, match=r"'slow-1'.*ringlog transaction abort"):
        call(slow.client, DeleteRecordsRequest("t", b"", 0, -1, timeout_ms=50))
    assert admin.describe_topic("t").partitions[0].log_start == 0
    assert admin.delete_records("t", 0, 1) == 1


def test_the_admin_gets_the_reason_before_its_timeout(broker, slow):
    with Admin(broker.address, request_timeout_ms=9_000) as admin:
        with pytest.raises(TransactionUnfinished, match="'slow-1'"):
            admin.delete_records("t", 0, 3)
        slow.end(True)
        assert admin.delete_records("t", 0, 3) == 3


def test_the_compact_command_fails(broker, admin, slow, capfd):
    admin.alter_topic("t", {"cleanup.policy": "compact"})
    words = ["topic", "compact", "t", "--wait", "-b", broker.address]
    assert main(words) == 1
    assert "'slow-1' are not compacted" in capfd.readouterr().err
    slow.end(False)
    assert main(words) == 0
    assert replay(broker.address) == [BEHIND]


@pytest.mark.parametrize("partitions", [1, 80])  # with many, the consumer uses a fetch session
def test_the_lag_and_health_of_a_consumer(broker, admin, slow, partitions):
    if partitions > 1:
        admin.add_partitions("t", partitions)
    with Consumer("t", bootstrap_servers=broker.address, auto_offset_reset="earliest") as consumer:
        until(lambda: consumer.poll(0.05))
        until(lambda: not consumer.poll(0.05) and "'slow-1'" in consumer.health().why)
        assert "ringlog transaction abort" in consumer.health().hint
        assert consumer.lag()[PARTITION] == consumer.metrics().lag[PARTITION] == 2
        assert consumer.end_offsets([PARTITION]) == {PARTITION: 1}
        assert consumer.end_offsets([PARTITION], past_transactions=True) == {PARTITION: 3}
        slow.end(False)
        until(lambda: consumer.poll(0.05))
        until(lambda: not consumer.poll(0.05) and consumer.health().state == "ok")


def test_the_lag_of_a_group_and_its_metrics(broker, admin, slow):
    def measured(name):
        return Scrape(broker.server.metrics_endpoint)(name, group="g", topic="t")

    with Consumer("t", group_id="g", bootstrap_servers=broker.address) as consumer:
        consumer.commit(until(lambda: consumer.poll(0.05)))
        until(lambda: admin.describe_group("g").lag == 2)
        slow.send(OPEN)
        until(lambda: admin.describe_group("g").lag == 3)
    assert admin.describe_group("g").lag == measured("group_lag_records") == 3
    assert measured("group_lag_seconds") > 0
    assert admin.reset_group("g", "t", "latest") == {0: 4}
    assert admin.describe_group("g").lag == 0
    slow.end(False)
    assert run_ordered(broker.address) == []


def test_a_lookup_by_time_finds_a_record_behind_the_transaction(broker, slow):
    later_ms = int(time.time() * 1000) + 60_000
    with BatchProducer(broker.address) as plain:
        plain.send("t", b"later", timestamp_ms=later_ms).result()
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert consumer.offsets_for_times({PARTITION: later_ms}) == {PARTITION: 3}
