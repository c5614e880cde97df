"""A supervisor kills a paused consumer again and again, as after failed liveness checks."""

import asyncio

import pytest

from ringlog.client import AsyncConsumer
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
