"""Asyncio producers and consumers on ringlog, which share threads and connections."""

import asyncio
import json
import subprocess
import sys
from collections import defaultdict

import pytest

from ringlog.broker.handlers.fetching.fetch import FetchHandler
from ringlog.client import Admin, Consumer
from ringlog.pubsub import Closed, dead_letter_topic, get_async_pubsub
from ringlog.testing import LocalBroker
from tests.features.pubsub.conformance import Job, crashed
from tests.features.pubsub.test_asyncio import in_event_loop
from tests.fixtures import processes
from tests.fixtures.broker import InProcessBroker

pytestmark = pytest.mark.cluster

MANY_CONSUMERS = """
import asyncio, json, os, resource, sys
from ringlog.pubsub import get_async_pubsub

async def work(consumer):
    await consumer.acknowledge(await consumer.receive())

async def main(count):
    async with get_async_pubsub(ringlog_bootstrap_servers=sys.argv[1]) as pubsub:
        kinds = [{}, {"temporary": True}, {"consumer_type": "exclusive"}]
        consumers = await asyncio.gather(*(
            pubsub.create_consumer(f"many{n % 10}", f"s{n}", bytes, **kinds[n % 3])
            for n in range(count)
        ))
        producers = [await pubsub.create_producer(f"many{n % 10}", bytes) for n in range(count)]
        working = asyncio.gather(*map(work, consumers))
        await asyncio.gather(*(producer.send(b"job") for producer in producers))
        await working
        print(json.dumps([len(os.listdir(f"/proc/self/{name}")) for name in ("fd", "task")]))

resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
asyncio.run(main(500))
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with LocalBroker(directory=tmp_path_factory.mktemp("broker")) as broker:
        yield broker


def connect(server):
    return get_async_pubsub(ringlog_bootstrap_servers=server.address)


async def numbers(consumer, count):
    messages = [await consumer.receive() for _ in range(count)]
    for message in messages:
        await consumer.acknowledge(message)
    return [message.value().number for message in messages]


@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.skipif(sys.platform != "linux", reason="counts in /proc")
def test_500_consumers_fit_in_few_descriptors_and_threads(server):
    output = subprocess.check_output([sys.executable, "-c", MANY_CONSUMERS, server.address])
    descriptors, threads = json.loads(output)
    assert descriptors <= 150
    assert threads <= 20


@in_event_loop
async def test_members_of_one_subscription_share_its_messages(server, topic):
    async with connect(server) as pubsub:
        consumers = [await pubsub.create_consumer(topic, "workers", Job) for _ in range(20)]
        producer = await pubsub.create_producer(topic, Job)
        received = asyncio.Queue()

        async def work(consumer):
            async for message in consumer:
                await consumer.acknowledge(message)
                received.put_nowait(message.value().number)

        working = asyncio.gather(*map(work, consumers))
        for consumer in consumers[:3]:  # the others on their connections continue
            await consumer.close()
        await asyncio.gather(*(producer.send(Job(number)) for number in range(40)))
        assert sorted([await received.get() for _ in range(40)]) == list(range(40))
    await working


@in_event_loop
async def test_waiting_consumer_is_woken_without_polling(server, topic, monkeypatch):
    monkeypatch.setattr("ringlog.pubsub.aio._QUIET_S", 3600)
    async with connect(server) as pubsub:
        consumer = await pubsub.subscribe(topic, Job)
        raw = await pubsub.create_producer(topic, bytes)
        waiting = asyncio.create_task(consumer.receive())
        await asyncio.gather(raw.send(b"not JSON"), raw.send(b'{"number": 1}'))
        first = await waiting
        waiting = asyncio.create_task(consumer.receive())
        await pubsub.topic_exists(topic)  # time to start waiting
        await consumer.negative_acknowledge(first)
        assert ((await waiting).value(), waiting.result().attempt) == (Job(1), 2)
        dead = await pubsub.create_consumer(dead_letter_topic(topic), "audit", bytes, "earliest")
        assert (await dead.receive()).value() == b"not JSON"
        waiting = asyncio.create_task(consumer.receive())
    with pytest.raises(Closed):
        await waiting


@in_event_loop
async def test_consumers_on_one_connection_never_share_its_fetch_session(tmp_path, monkeypatch):
    """A consumer that continued another one's session would wait there forever."""
    fetched, in_session, handle = defaultdict(set), defaultdict(set), FetchHandler.handle

    def record(handler, request, frames, reply, *rest, **options):
        for row in request.partitions:
            fetched[reply.sender].add(row.topic)
            if request.session_id:
                in_session[reply.sender].add(row.topic)
        handle(handler, request, frames, reply, *rest, **options)

    monkeypatch.setattr(FetchHandler, "handle", record)
    with InProcessBroker(tmp_path) as broker:
        async with connect(broker) as pubsub:
            consumers = [await pubsub.subscribe(topic, Job) for topic in "ab"]
            consumers += [await pubsub.create_consumer(topic, "s", Job) for topic in "cd"]
            producers = [await pubsub.create_producer(topic, Job) for topic in "abcd"]
            for number in range(3):
                for producer, consumer in zip(producers, consumers, strict=True):
                    await producer.send(Job(number))
                    assert await numbers(consumer, 1) == [number]
    assert any(len(names) > 1 for names in fetched.values())
    assert all(len(names) == 1 for names in in_session.values())


@in_event_loop
async def test_concurrent_sends_share_a_batch_and_keep_their_order(server, topic):
    async with connect(server) as pubsub:
        producer = await pubsub.create_producer(topic, bytes)
        bodies = [b"%d" % number for number in range(150)]
        sends = [producer.send(body) for body in (*bodies[:75], bytes(11 << 20), *bodies[75:])]
        results = await asyncio.gather(*sends, return_exceptions=True)
        assert isinstance(results.pop(75), ValueError)
        assert results == [None] * 150
        name = pubsub.map_topic(topic)
    with Consumer(bootstrap_servers=server.address) as consumer:
        records = list(consumer.replay(name))
    assert [record.value for record in records] == bodies
    assert len({record.timestamp for record in records}) < 75  # a batch has one timestamp


@in_event_loop
async def test_sends_create_a_deleted_topic_again(server, topic):
    async with connect(server) as pubsub:
        consumer = await pubsub.subscribe(topic, Job)
        producer = await pubsub.create_producer(topic, Job)
        await producer.send(Job(9))
        assert await numbers(consumer, 1) == [9]
        with Admin(server.address) as admin:
            admin.delete_topic(pubsub.map_topic(topic))
        await asyncio.gather(*(producer.send(Job(number)) for number in range(5)))
        assert await numbers(consumer, 5) == list(range(5))


@in_event_loop
async def test_sends_and_receives_during_an_outage(server, topic):
    async with connect(server) as pubsub:
        consumers = [await pubsub.create_consumer(topic, name, Job) for name in "ab"]
        patient = await pubsub.create_producer(topic, Job)
        impatient = await pubsub.create_producer(f"{topic}-other", Job, send_timeout=0.1)
        receiving = asyncio.gather(*(numbers(consumer, 20) for consumer in consumers))
        closing = await pubsub.create_producer(f"{topic}-other", Job)
        with crashed(server):
            sending = asyncio.gather(*(patient.send(Job(number)) for number in range(20)))
            abandoned = asyncio.create_task(closing.send(Job(0)))
            with pytest.raises(TimeoutError, match="may have been stored"):
                await impatient.send(Job(0))
            await closing.close(timeout=0)
            with pytest.raises(Closed):
                await abandoned
        await sending
        assert await receiving == [list(range(20))] * 2


@in_event_loop
async def test_only_one_consumer_waits_for_a_dead_broker_on_close(server, topic):
    pubsub = connect(server)
    for number in range(40):  # five seconds for each would exceed the test's timeout
        await pubsub.create_consumer(topic, f"s{number}", Job)
    with crashed(server):
        await pubsub.close()
    with pytest.raises(Closed):
        await pubsub.topic_exists(topic)


@pytest.mark.long
def test_benchmark_runs():
    options = ("--sends", "5", "--consumers", "3", "--runs", "1", "--json")
    figures = json.loads(processes.ringlog("bench", "pubsub", *options).stdout)
    names = [side["name"] for side in figures["sends"]["sides"]]
    assert names[:2] == ["ringlog, at once", "ringlog, one by one"]
    assert figures["consumers"][0]["descriptors"] > 0
