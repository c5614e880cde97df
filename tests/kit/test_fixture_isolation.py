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
