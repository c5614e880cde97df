"""One tenant's outage in a shared group with several members, or with members that are killed."""

import asyncio
import random
from collections import Counter

import pytest

from ringlog.client import AsyncConsumer
from ringlog.storage.records.codec import encode_batch
from tests.features.failures.test_order_under_faults import crash
from tests.features.failures.variants import long
from tests.features.failures.world import virtual_loop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, records_of

PARTITIONS = 3
CALL_S = 0.2
HANDLERS = 4


class Service:
    """Members whose calls fail at once if the value is "down", and otherwise take `CALL_S`."""

    def __init__(self, loop):
        self.loop = loop
        self.healthy = 0
        self.done = {}
        """The member that has finished each record."""
        self.members = []
        self.crashed = []

    def send(self, are_down):
        values = [b"down" if is_down else b"" for is_down in are_down]
        for partition in range(PARTITIONS):
            batch = encode_batch(values, timestamps=self.loop.bench.wall_ms)
            self.loop.bench.produce(batch, topic=TOPIC, partition=partition)
        self.healthy += PARTITIONS * values.count(b"")

    def start(self):
        async def handle(record):
            if record.value == b"poison":
                crash(consumer)
                self.crashed.append(consumer)
                await asyncio.Event().wait()
            if record.value:
                raise ConnectionRefusedError
            await asyncio.sleep(CALL_S)
            self.done[record.partition, record.offset] = consumer

        consumer = AsyncConsumer(
            TOPIC,
            bootstrap_servers="127.0.0.1:1",
            group_id=GROUP,
            group_mode="shared",
            session_timeout_ms=3_000,
            fetch_max_wait_ms=5_000,
        )
        self.members.append((consumer, asyncio.create_task(consumer.run(handle, HANDLERS))))

    async def replace_a_member(self):
        """Kill it at full speed, because the death of a member that is slow blames no record."""
        consumer, running = self.members.pop(0)
        while list(self.done.values()).count(consumer) < 80:
            await asyncio.sleep(0.5)
        crash(consumer)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        self.start()

    async def supervise(self, seconds):
        """Replace the members that a record has killed, and return their number."""
        until_s = self.loop.time() + seconds
        while self.loop.time() < until_s:
            await asyncio.sleep(0.5)
            for consumer, running in [one for one in self.members if one[0] in self.crashed]:
                self.members.remove((consumer, running))
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)
                self.start()
        return len(self.crashed)

    async def finish_within(self, seconds, share=1):
        until_s, count = self.loop.time() + seconds, share * self.healthy
        while len(self.done) < count and self.loop.time() < until_s:
            await asyncio.sleep(0.5)
        for consumer, running in self.members:
            await consumer.close()
            await running
        assert len(self.done) >= count


@pytest.fixture
def service(caplog):
    caplog.set_level("ERROR", "ringlog")  # for speed
    with virtual_loop(PARTITIONS) as loop:
        loop.delays_ms = (3,)
        yield Service(loop)


def test_a_member_that_slows_down_leaves_the_backlog_to_the_others(service):
    async def story():
        rng = random.Random(1)
        service.send(rng.random() < 0.25 for _ in range(200))
        for _ in range(3):
            service.start()
        await service.finish_within(1.5 * service.healthy * CALL_S / (3 * HANDLERS))

    service.loop.run_until_complete(story())
    assert min(Counter(service.done.values()).values()) > service.healthy / 5


def test_members_get_past_a_long_run_of_failing_records(service):
    async def story():
        service.send([True] * 1_000 + [False] * 30)
        service.start()
        service.start()
        await service.finish_within(8, share=0.9)  # the last few are rare among the failing ones

    service.loop.run_until_complete(story())


@pytest.mark.parametrize(("kills", "seconds"), [(1, 45), (2, 90), long(4, 200)])
def test_healthy_records_go_on_after_kills(service, kills, seconds):
    async def story():
        service.send(number % 4 == 0 for number in range(250))
        service.start()
        for _ in range(kills):
            await service.replace_a_member()
        await service.finish_within(seconds)

    service.loop.run_until_complete(story())


def test_a_record_that_kills_its_members_becomes_the_only_dead_letter(service):
    async def story():
        bench = service.loop.bench
        service.send(number % 5 == 0 for number in range(50))
        bench.produce(encode_batch([b"poison"], timestamps=bench.wall_ms), topic=TOPIC, partition=0)
        service.send(number % 5 == 0 for number in range(50))
        service.start()
        service.start()
        assert await service.supervise(70) <= 8
        await service.finish_within(0)
        assert [one.value for one in records_of(bench, f"{TOPIC}.{GROUP}.dlq", 0)] == [b"poison"]

    service.loop.run_until_complete(story())
