"""The asyncio clients: cancellation affects only the caller, and calls need no threads.

Records that are still buffered when the event loop ends are delivered.
"""

import asyncio
import threading

import pytest

from ringlog.client import Admin, AsyncBatchProducer, AsyncConsumer, Record
from tests.fixtures.clients import make_topic
from tests.fixtures.looped import looped
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import WAIT_TIMEOUT_S

LEFT_OPEN = """
import asyncio, sys
from ringlog.client import AsyncBatchProducer, AsyncConsumer

address, topic = sys.argv[1:]
kept = []

async def main():
    producer = AsyncBatchProducer(address, linger_ms=60_000)
    consumer = AsyncConsumer(topic, bootstrap_servers=address, group_id=topic)
    await consumer.poll(0)
    for _ in range(5_000):
        await producer.send(topic, b"x")
    kept.extend((producer, consumer))

asyncio.run(main())
"""


@looped
async def test_cancelled_calls_lose_and_duplicate_nothing(address: str) -> None:
    """Cancel calls at varying points. Each accepted record must be consumed exactly once."""
    topic = make_topic(address, "cancelled")
    taken: list[bytes] = []
    seen: list[Record] = []
    async with (
        AsyncBatchProducer(address) as producer,
        AsyncConsumer(topic, bootstrap_servers=address, group_id=topic) as consumer,
    ):
        number = 0
        while len(taken) < 50:
            number += 1
            pause_s = number % 10 / 2_000
            sending = asyncio.create_task(producer.send(topic, b"%d" % number))
            others = [
                asyncio.create_task(one)
                for one in (consumer.poll(WAIT_TIMEOUT_S), producer.flush(), consumer.lag())
            ]
            await asyncio.sleep(pause_s)
            for task in (sending, *others):
                task.cancel()
            results = await asyncio.gather(sending, *others, return_exceptions=True)
            if not isinstance(results[0], asyncio.CancelledError):
                taken.append(b"%d" % number)
            if isinstance(results[1], list):
                seen += results[1]
        await producer.flush(WAIT_TIMEOUT_S)
        while len(seen) < len(taken):
            seen += await consumer.poll(WAIT_TIMEOUT_S)
        assert [record.value for record in seen] == taken
        for record in seen:
            consumer.ack(record)
        await consumer.commit()
        assert await consumer.committed(topic, 0) == len(taken)


@looped
@pytest.mark.own_process
async def test_concurrent_calls_start_no_threads(address: str) -> None:
    topic = make_topic(address, "concurrent")
    async with (
        AsyncBatchProducer(address) as producer,
        AsyncConsumer(topic, bootstrap_servers=address, auto_offset_reset="earliest") as consumer,
    ):
        await (await producer.send(topic, b"met"))
        threads = set(threading.enumerate())
        sent = await asyncio.gather(*(producer.send(topic, b"x") for _ in range(1_000)))
        polls = [asyncio.create_task(consumer.poll(WAIT_TIMEOUT_S, 1)) for _ in range(1_001)]
        offsets = {(await delivery).offset for delivery in sent}
        assert set(threading.enumerate()) <= threads
        assert offsets == set(range(1, 1_001))
        found = [record.offset for records in await asyncio.gather(*polls) for record in records]
        assert sorted(found) == list(range(1_001))


def test_unclosed_clients_are_shut_down_when_the_loop_ends(address: str) -> None:
    """Before `asyncio.run` returns, the producer flushes and the consumer leaves its group."""
    topic = make_topic(address, "exit-left-open")
    ended = run_program(LEFT_OPEN, address, topic)
    assert (ended.returncode, ended.stderr) == (0, "")
    with Admin(address) as admin:
        assert admin.describe_topic(topic).partitions[0].high_watermark == 5_000
        assert admin.describe_group(topic).members == ()
