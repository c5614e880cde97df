"""Two kills make suspects of all that waited for a busy key. Other partitions must keep moving."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager

import pytest

from ringlog.client import AsyncConsumer
from ringlog.storage.records.codec import encode_batch
from tests.features.failures.test_order_under_faults import crash
from tests.features.failures.variants import long
from tests.features.failures.world import virtual_loop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

BUSY, QUICK, ALSO_BUSY = range(3)


class Service:
    """A consumer of three partitions, each of which has one key."""

    def __init__(self, loop, order):
        self.loop = loop
        self.handled = defaultdict(list)
        self._order = order

    def send(self, partition, count):
        keys = [b"%d" % partition] * count
        batch = encode_batch([b""] * count, keys=keys, timestamps=self.loop.bench.wall_ms)
        self.loop.bench.produce(batch, topic=TOPIC, partition=partition)

    async def _handle(self, record):
        await asyncio.sleep(0.02 if record.partition == QUICK else 0.5)
        if record.offset not in self.handled[record.partition]:
            self.handled[record.partition].append(record.offset)

    @asynccontextmanager
    async def until_killed(self):
        consumer = AsyncConsumer(
            TOPIC,
            bootstrap_servers="127.0.0.1:1",
            group_id=GROUP,
            session_timeout_ms=3_000,
            fetch_max_wait_ms=5_000,
            retry_order=self._order,
        )
        running = asyncio.create_task(consumer.run(self._handle, concurrency=4))
        await asyncio.sleep(2)
        yield
        crash(consumer)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await asyncio.sleep(4)


@pytest.fixture
def service(order):
    with virtual_loop(3) as loop:
        loop.delays_ms = (30,)
        yield Service(loop, order)


@pytest.mark.parametrize("order", ["continue", "key"])
def test_a_partition_that_waits_for_an_inherited_retry_goes_on(service):
    async def story():
        service.send(BUSY, 1_000)
        async with service.until_killed():
            pass
        async with service.until_killed():
            service.send(QUICK, 50)
            await asyncio.sleep(0.2)
        assert 0 < len(service.handled[QUICK]) < 50
        async with service.until_killed():
            await asyncio.sleep(10)

    service.loop.run_until_complete(story())
    assert service.handled[QUICK] == list(range(50))


@pytest.mark.parametrize("order", ["continue", long("key")])
def test_isolation_does_not_wait_for_the_backlog_of_another_busy_key(service):
    async def story():
        service.send(BUSY, 1_000)
        for _ in range(2):
            async with service.until_killed():
                pass
        async with service.until_killed():
            service.send(ALSO_BUSY, 1_000)
            await asyncio.sleep(10)
            service.send(QUICK, 50)
            await asyncio.sleep(30)

    service.loop.run_until_complete(story())
    assert service.handled[QUICK] == list(range(50))
    assert service.handled[BUSY][:30] == list(range(30))
    assert service.handled[ALSO_BUSY][:15] == list(range(15))
