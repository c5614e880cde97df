"""An application's tests, in a shell that names a real cluster."""

import subprocess
import sys

from ringlog.testing import LocalBroker
from tests.fixtures.processes import environment

APPLICATION = """
import os, threading
from ringlog import Admin, AsyncAdmin, AsyncBatchProducer, AsyncConsumer, BatchProducer, Consumer
from ringlog.client import ImportJob
from ringlog.pubsub import get_pubsub

producer = BatchProducer(value_serializer="json")
producer.send_and_wait("orders", "at import", timeout=60)
consumer = Consumer("orders", group_id="shop", value_deserializer="json")
admin, job, pubsub = Admin(), ImportJob("orders", "nightly"), get_pubsub()
async_admin, async_producer = AsyncAdmin(), AsyncBatchProducer()
async_consumer = AsyncConsumer("orders", group_id="async")
readers = [pubsub.create_consumer("q1/shop/flow/mail", name, bytes, "earliest") for name in "ab"]
pubsub.create_producer("q1/shop/flow/mail", bytes).send(b"for a customer")

def listen():  # its consumer stays, on connections that it shared with the readers
    listener = pubsub.create_consumer("q1/shop/flow/mail", "audit", bytes)
    is_listening.set()
    threading.Event().wait()

is_listening = threading.Event()
threading.Thread(target=listen, daemon=True).start()
assert is_listening.wait(60)
named = Admin(os.environ["RINGLOG_BOOTSTRAP_SERVERS"])
"""
TESTS = """
import asyncio, functools, os, threading, pytest
import shop
from ringlog import BatchProducer, Consumer

late_producer = functools.cache(BatchProducer)

@pytest.fixture
def topic(monkeypatch):
    monkeypatch.delenv("RINGLOG_BOOTSTRAP_SERVERS")
    shop.admin.create_topic("orders")
    yield
    shop.admin.delete_topic("orders")

async def round_trip():
    assert "production" not in await shop.async_admin.list_topics()
    await shop.async_producer.send_and_wait("orders", b"5", timeout=60)
    return (await shop.async_consumer.poll(60))[0].value

def test_leaves_a_worker_behind(ringlog_broker):
    ringlog_broker.produce("orders", "0")
    started = threading.Event()
    consumer = Consumer("orders", group_id="shop")
    threading.Thread(target=consumer.run, args=[lambda _: started.set()], daemon=True).start()
    assert started.wait(60)

@pytest.mark.parametrize("number", [1, 2])
def test_with_the_fixture(topic, ringlog_broker, number):
    shop.producer.send_and_wait("orders", number, timeout=60)
    late_producer().send_and_wait("orders", b"3", timeout=60)
    assert shop.job.send_many("part", [b"4"]) == 1
    assert asyncio.run(round_trip()) == b"%d" % number
    ringlog_broker.produce("orders", {"total": 6})
    seen = []
    shop.consumer.run(lambda record: seen.append(record.value), until_end=True)
    assert seen == [number, 3, 4, 5, {"total": 6}]
    shop.pubsub.create_producer("q1/shop/flow/mail", bytes).send(b"hello")
    assert [reader.receive(60_000).value() for reader in shop.readers] == [b"hello"] * 2
    assert any("mail" in name for name in shop.admin.list_topics())
    assert "production" in shop.named.list_topics()
    shop.producer.close()  # as a web framework does after each test

class TestOwnFixture:
    @pytest.fixture
    def ringlog_broker(self): ...

    def test_without_our_fixture(self, ringlog_broker):
        assert "production" in shop.admin.list_topics()
        assert [record.value for record in shop.consumer.poll(60)] == ["at import"]
"""


def test_clients_without_an_address_use_each_fixture(tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "test_shop.py").write_text(TESTS)
    with LocalBroker(keys=True) as real:
        real.create_topic("production")
        real.create_topic("orders")
        shell = environment(
            RINGLOG_BOOTSTRAP_SERVERS=real.address, RINGLOG_CREDENTIALS=str(real.credentials)
        )
        command = [sys.executable, "-m", "pytest", "-q", "--basetemp=kept", "--tb=short"]
        command += ["-W", "error::pytest.PytestUnhandledThreadExceptionWarning"]
        subprocess.run(command, cwd=tmp_path, env=shell, check=True)
        assert [record.value for record in real.records("orders")] == [b'"at import"']


def run_pytest(folder, tests, **variables):
    (folder / "test_shop.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "-q", "--basetemp=kept", "--tb=short"]
    shell = environment(**variables)
    done = subprocess.run(
        command, cwd=folder, env=shell, capture_output=True, text=True, check=False
    )
    return done.stdout


SHARED_BROKER = """
import pytest
from ringlog.client import Consumer
from ringlog.testing import LocalBroker

@pytest.fixture(scope="session")
def shared():
    with LocalBroker() as broker, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
        broker.create_topic("events")
        with Consumer("events", auto_offset_reset="earliest") as watcher:
            yield broker, watcher

def exchange(broker, watcher, value):
    broker.produce("events", value)
    assert [record.value for record in watcher.poll(60)] == [value]

def test_before(shared):
    exchange(*shared, b"before")

def test_beside(shared, ringlog_broker):
    exchange(*shared, b"beside")

def test_after(shared):
    exchange(*shared, b"after")
"""


def test_client_of_another_local_broker_keeps_its_position(tmp_path):
    assert "3 passed" in (output := run_pytest(tmp_path, SHARED_BROKER)), output


ARGUMENTS = """
import asyncio, pytest
from ringlog.client import *
from ringlog.tools.cli.security.keys import create_keys

class Counted(Consumer):
    made = 0
    def __init__(self):
        Counted.made += 1
        super().__init__(auto_offset_reset="earliest")

blocking, in_loop = Counted(), AsyncConsumer(auto_offset_reset="earliest")

@pytest.mark.parametrize("value", [b"first", b"second"])
def test_assignment_moves_with_the_consumer(ringlog_broker, value):
    async def read():
        if value == b"first":
            await in_loop.assign([TopicPartition("events", 0)])
        return await in_loop.poll(60)

    ringlog_broker.produce("events", value)
    if value == b"first":
        blocking.assign([TopicPartition("events", 0)])
    assert [record.value for record in blocking.poll(60) + asyncio.run(read())] == [value] * 2
    assert Counted.made == 1

def test_explicit_arguments(ringlog_broker, tmp_path):
    for kind in Admin, AsyncAdmin, BatchProducer, AsyncBatchProducer, Consumer, AsyncConsumer:
        with pytest.raises(InvalidArgument, match="missing.key"):
            kind(credentials="missing.key")
    with BatchProducer(standby_servers="127.0.0.1:9") as producer:
        assert producer._client.config.standby_servers == ("127.0.0.1:9",)
    create_keys(tmp_path / "keys")
    with Admin(credentials=tmp_path / "keys" / "admin.key") as admin:
        assert not admin.list_topics()
"""


def test_moved_clients_keep_their_assignments_and_new_ones_their_arguments(tmp_path):
    assert "3 passed" in (output := run_pytest(tmp_path, ARGUMENTS)), output


WITHOUT_JAVA = """
import os, pytest
from ringlog.client import Consumer

consumer = Consumer()
SHELL = os.environ["RINGLOG_BOOTSTRAP_SERVERS"]

@pytest.fixture
def java():
    assert SHELL not in repr(consumer) + repr(Consumer())
    pytest.skip("needs Java")

def test_skipped(java, ringlog_cluster): ...

def test_not_skipped(ringlog_cluster): ...
"""


def test_earlier_fixture_can_skip_a_test_whose_cluster_cannot_start(tmp_path):
    empty = str(tmp_path)
    hidden = dict.fromkeys(("PATH", "HOME", "JAVA_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"), empty)
    output = run_pytest(tmp_path, WITHOUT_JAVA, RINGLOG_BOOTSTRAP_SERVERS="127.0.0.1:9", **hidden)
    assert "1 skipped, 1 error" in output, output
    assert "StartFailed: LocalCluster needs Java" in output
