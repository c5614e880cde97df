"""A supervisor kills a paused consumer again and again, as after failed liveness checks."""

import asyncio

import pytest

from ringlog.client import AsyncConsumer
from ringlog.storage.records.codec import encode_batch
from tests.features.failures.test_order_under_faults import crash
from tests.features.failures.world import virtual_loop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, fill


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_no_record_is_blamed(mode):
    settings = {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP, "group_mode": mode}
    settings |= {"session_timeout_ms": 3_000, "fetch_max_wait_ms": 5_000}
    stored = []

    def fail(_record):
        raise ConnectionRefusedError

    async def story():
        for _ in range(6):
            consumer = AsyncConsumer(TOPIC, pause_on=[ConnectionError], **settings)
            running = asyncio.create_task(consumer.run(fail))
            await asyncio.sleep(3)
            crash(consumer)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            await asyncio.sleep(5)
        async with AsyncConsumer(TOPIC, **settings) as consumer:
            await consumer.run(stored.append, until_end=True)

    with virtual_loop(1) as loop:
        fill(loop.bench, 20)
        loop.run_until_complete(story())
    assert sorted((one.offset, one.attempt) for one in stored) == [(at, 1) for at in range(20)]


@pytest.mark.parametrize("order", ["key", "continue"])
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_new_owner_goes_on_past_the_waiting_records_that_it_inherits(order, is_killed):
    settings = {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP, "retry_order": order}
    settings |= {"session_timeout_ms": 3_000, "fetch_max_wait_ms": 5_000}
    stored = set()

    async def handle(record):
        if record.key == b"0":
            raise ConnectionRefusedError
        stored.add(record.offset)

    async def story():
        consumer = AsyncConsumer(TOPIC, **settings)
        running = asyncio.create_task(consumer.run(handle))
        send(loop.bench)
        await asyncio.sleep(3)
        if is_killed:
            crash(consumer)
            running.cancel()
        else:
            await consumer.close()
        await asyncio.gather(running, return_exceptions=True)
        await asyncio.sleep(10)
        async with AsyncConsumer(TOPIC, **settings) as consumer:
            running = asyncio.create_task(consumer.run(handle))
            await asyncio.sleep(10)
            send(loop.bench)  # no retry is due before the end
            await asyncio.sleep(8)
        await running

    def send(bench):
        keys = [b"1" if stored else b"0", *(b"%d" % number for number in range(1, 20))]
        batch = encode_batch([b"job"] * 20, keys=keys, timestamps=bench.wall_ms)
        bench.produce(batch, topic=TOPIC, partition=0)

    with virtual_loop(1) as loop:
        loop.run_until_complete(story())
    assert stored == set(range(1, 40))
