"""What a member does after a stall: of its handlers, or of its whole process."""

import asyncio
import logging
import random
from functools import partial

import pytest

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.consumer.time_slices import time_slice
from tests.features.failures import lockstep
from tests.features.failures.world import Scenario, World, virtual_loop, worker_settings
from tests.fixtures.seeds import seeds
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

LIMIT_S = 10
SESSION_S = 3
ADDRESS = {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP, "fetch_max_wait_ms": 5_000}


@pytest.fixture(autouse=True)
def _quiet_log(caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")  # for speed


def on_thread(work):
    thread = lockstep.LockstepThread(work)
    thread.start()
    return thread.ended


class SlowJobs:
    """One member, whose first job in each worker outlasts `max_processing_ms`."""

    def __init__(self, world, rng, form, mode):
        self.world = world
        self.rng = rng
        self.form = form
        self.workers = 1 if "batches" in form else rng.choice([1, 1, 3])
        self.spares = 0 if "batches" in form else rng.choice([0, 0, 1])
        self.began_s = []
        self.states = []
        self.returned = asyncio.Event()
        settings = {"group_mode": mode, "max_processing_ms": LIMIT_S * 1000}
        self.settings = worker_settings(settings) if "worker" in form else settings

    async def handle(self, _given):
        self.began_s.append(self.world.now_s)
        place = len(self.began_s)
        if place == 1:  # this one returns first, after all have become late
            await asyncio.sleep(LIMIT_S * (1 + self.spares) + self.rng.uniform(1.5, 3))
            self.returned.set()
        elif place <= self.workers + self.spares:
            await asyncio.sleep(3 * LIMIT_S)

    def start(self, consumer):
        def run(runner, handler):
            if "batches" in self.form:
                return runner.run_batches(handler, 1)
            return runner.run(handler, self.workers, spare_handlers=self.spares)

        def handle_on_thread(given):
            self.states.append(consumer.health().state)  # before the polling thread has a turn
            lockstep.block_on(self.handle(given))

        if "async" in self.form:
            return asyncio.create_task(run(consumer, self.handle))
        blocking = lockstep.BlockingConsumer(consumer)
        return on_thread(lambda: run(blocking, handle_on_thread))

    async def play(self):
        world = self.world
        slow = self.workers + self.spares
        has_backlog = self.rng.random() < 0.5
        world._send(range(slow + 5 * has_backlog))
        async with AsyncConsumer(TOPIC, **(self.settings | ADDRESS)) as consumer:
            running = self.start(consumer)
            await asyncio.sleep(LIMIT_S * (1 + self.spares) + 1.2)
            assert (len(self.began_s), consumer.health().state) == (slow, "stuck")
            await self.returned.wait()
            await asyncio.sleep(0.01)
            assert consumer.health().state == "ok"
            world._send(range(100, 104))
            await asyncio.sleep(2)
            assert len(self.began_s) >= slow + 4 + 5 * has_backlog
            assert "stuck" not in self.states
            await asyncio.sleep(3 * LIMIT_S)
        await running


@seeds(*range(4))
@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("form", ["run", "async run", "worker", "batches", "async batches"])
def test_a_worker_resumes_as_soon_as_a_slow_handler_returns(seed, form, mode):
    rng = random.Random(seed)
    scenario = Scenario(0, lambda *_: None, partitions=rng.choice([1, 2]))
    with virtual_loop(scenario.partitions, seed) as loop:
        loop.run_until_complete(SlowJobs(World(loop, scenario), rng, form, mode).play())


class Suspended:
    """A member whose process is suspended while it waits for records, or while it has one."""

    def __init__(self, world, rng, form, mode):
        self.world = world
        self.rng = rng
        self.form = form
        self.received = []
        self.is_running = asyncio.Event()
        self.is_running.set()
        self.work_s = rng.choice([0, 0.05])
        self.settings = ADDRESS | {"group_mode": mode, "session_timeout_ms": SESSION_S * 1000}

    async def handle(self, consumer, record):
        self.received.append(record.offset)
        await asyncio.sleep(self.work_s)
        await self.is_running.wait()
        consumer.ack(record)

    async def poll(self, consumer):
        while True:
            for record in await consumer.poll(60, max_records=1 if self.work_s else 500):
                await self.handle(consumer, record)

    async def iterate(self, consumer):
        async for record in consumer:
            await self.handle(consumer, record)

    def iterate_blocking(self, consumer):
        for record in Consumer._iterate_in_group(lockstep.BlockingConsumer(consumer)):
            lockstep.block_on(self.handle(consumer, record))

    def start(self, consumer):
        if self.form == "for":
            return on_thread(partial(self.iterate_blocking, consumer))
        if self.form == "run":
            return asyncio.create_task(consumer.run(partial(self.handle, consumer)))
        return asyncio.create_task((self.poll if self.form == "poll" else self.iterate)(consumer))

    async def send(self, count, gap_s):
        for _ in range(count):
            self.world._send(range(self.rng.choice([1, 5])))
            await asyncio.sleep(gap_s)

    async def play(self):
        rng = self.rng
        async with AsyncConsumer(TOPIC, **self.settings) as consumer:
            running = self.start(consumer)
            await self.send(20, 0.1)
            await asyncio.sleep(rng.choice([0, 0.2]))
            client = consumer._client
            client._run_iteration = lambda: None  # responses wait in their connections
            self.is_running.clear()
            await self.send(10, 0.05)
            finished = await self._let_a_successor_finish()
            del self.received[:]
            self.is_running.set()
            # An I/O thread can lose the GIL between buffering the responses and its next step.
            if rng.random() < 0.7:
                client._read_sockets(self.world.loop.bench.clock_ms)
            await asyncio.sleep(0.01)
            del client._run_iteration
            client._run_iteration()
            await asyncio.sleep(2)
            assert self.received == []
            self.world._send([0])
            await asyncio.sleep(2)
            assert self.received == [finished]
        await asyncio.gather(running, return_exceptions=True)

    async def _let_a_successor_finish(self):
        await asyncio.sleep(SESSION_S + 1)
        async with AsyncConsumer(TOPIC, **self.settings) as successor:
            await successor.run(lambda _: None, until_end=True)
            return await successor.committed(TOPIC, 0)


@seeds(*range(4))
@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("form", ["poll", "for", "async for", "run"])
def test_a_member_gets_no_records_after_its_session_has_expired(seed, form, mode, monkeypatch):
    with virtual_loop(1, seed) as loop:
        sliced = partial(time_slice, clock_ns=lambda: loop.bench.clock_ms * 10**6)
        monkeypatch.setattr("ringlog.client.consumer.sync.time_slice", sliced)
        monkeypatch.setattr("ringlog.client.aio.record_iterator.time_slice", sliced)
        world = World(loop, Scenario(0, lambda *_: None))
        loop.run_until_complete(Suspended(world, random.Random(seed), form, mode).play())
