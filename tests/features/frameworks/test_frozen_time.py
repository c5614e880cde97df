"""The clients in an application's tests that freeze the time."""

import asyncio
import datetime
import subprocess
import sys
import time

import pytest
import time_machine
from freezegun import freeze_time

from ringlog.client import AsyncBatchProducer, AsyncConsumer, Consumer, RinglogError
from ringlog.pubsub import get_pubsub
from ringlog.testing import LocalBroker
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.processes import environment

DAY = datetime.date(2024, 1, 31)
NOON = datetime.datetime(2024, 1, 31, 12, tzinfo=datetime.UTC)
FREEZERS = {
    "freezegun": lambda: freeze_time(NOON),
    "real_asyncio": lambda: freeze_time(NOON, real_asyncio=True),
    "time_machine": lambda: time_machine.travel(NOON, tick=False),
}


@pytest.fixture(scope="module")
def server():
    """A broker in another process, whose time goes on."""
    with LocalBroker() as made:
        yield made


@pytest.fixture(params=FREEZERS)
def frozen(request):
    """A context manager. Freezing in a fixture would spoil pytest's durations."""
    return FREEZERS[request.param]()


@pytest.fixture
def topic(request, server):
    name = request.node.name.replace("[", "-").strip("]")
    server.create_topic(name)
    return name


def test_a_run_retries_and_ends(server, frozen, clients, topic):
    seen = []

    def handle(record):
        time.sleep(0.05)
        seen.append((record.value, record.attempt, datetime.date.today()))  # noqa: DTZ011 frozen
        assert record.attempt == 2

    with frozen:
        with clients.producer(server.address) as producer:
            producer.send(topic, b"12")
        with clients.consumer(server.address, topic, group_id=topic, retry_backoff_ms=20) as member:
            member.run(handle, until_end=True)
            assert member.poll(0.1) == []
    assert seen == [(b"12", 1, DAY), (b"12", 2, DAY)]


def test_a_send_times_out(frozen):
    async def send():
        async with AsyncBatchProducer(f"{HOST}:{free_port()}") as producer:
            await producer.send_and_wait("orders", b"12", timeout=0.2)

    with frozen, pytest.raises(RinglogError):
        asyncio.run(send())


def test_a_receive_of_pubsub_times_out(server, frozen, topic, tmp_path):
    settings = {"ringlog_bootstrap_servers": server.address, "pubsub_state_dir": str(tmp_path)}
    with frozen, get_pubsub(**settings) as pubsub:
        consumer = pubsub.create_consumer(f"flow:tg:{topic}", "indexer", dict)
        with pytest.raises(TimeoutError):
            consumer.receive(timeout_millis=100)


def test_a_freeze_may_begin_and_end_while_a_consumer_is_open(server, topic):
    async def main():
        async with AsyncConsumer(topic, bootstrap_servers=server.address, group_id=topic) as one:
            assert len(await one.poll(60)) == 1
            with freeze_time(NOON):
                assert await one.poll(0.1) == []
            assert await one.poll(0.1) == []

    server.produce(topic, "12")
    asyncio.run(main())


def test_a_broker_starts_during_a_freeze():
    with freeze_time(NOON), LocalBroker() as own:
        own.produce("orders", "12")
        with Consumer("orders", bootstrap_servers=own.address, group_id="g") as consumer:
            assert [record.value for record in consumer.poll(60)] == [b"12"]


def test_the_clock_runs_if_ringlog_is_imported_during_a_freeze(server):
    program = f"""
from freezegun import freeze_time
with freeze_time("2024-01-31"):
    from ringlog.client import Consumer
    with Consumer("empty", bootstrap_servers={server.address!r}) as consumer:
        print(consumer.poll(0.1))
"""
    server.create_topic("empty")
    assert subprocess.check_output([sys.executable, "-c", program], env=environment()) == b"[]\n"
