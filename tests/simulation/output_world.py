"""Workers with `output=` that are frozen, killed and restarted, on virtual time.

The consumers, their writers and the broker's core are the production code. A writer keeps its
thread, which takes turns with the event loop. A run can report:

- OUT1: An output is missing, repeated or out of its key's order, or comes from a failed call.
- OUT2: The dead letters are not the bad records, or a good record was charged an attempt.
- OUT3: A transaction held up readers for too long, or restarts have left many ids.
"""

import asyncio
import contextlib
import logging
import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer, Output, TooManyDeadLetters
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.groups import GROUP_PARTITIONS
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.violation import Violation
from tests.features.failures.lockstep import LockstepThread, block_on
from tests.property.virtual_loop import MemoryClient, VirtualLoop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, group_broker

OUTPUT = "out"
ADDRESS = "127.0.0.1:1"
PARTITIONS, KEYS, WORKERS = 3, 12, 3
BURSTS, BURST_RECORDS = 20, 12
RECORDS = BURSTS * BURST_RECORDS
SLOW_S = 7
"""Longer than a transaction may take."""
BACKOFF_MS = 10
MAX_HOLD_UP_MS = 8_000
WRITER = "ringlog.client.outputs.writer"


class Process:
    """A worker's process. While it is frozen, its I/O, its handlers and its writer stand still."""

    def __init__(self, world, name):
        self.world, self.name = world, name
        self.clients = []
        self.awake = asyncio.Event()
        self.awake.set()
        self.is_dead = False

    def freeze(self, seconds):
        if self.awake.is_set():
            self.awake.clear()
            self.world.counts["freeze"] += 1
            self.world.loop.call_later(seconds, self._thaw)

    def _thaw(self):
        self.awake.set()
        for client in self.clients:
            if client.loop is not None:  # the writer's producer may not have started yet
                client._run_iteration()

    def kill(self):
        """Its code goes on until it is cancelled, but nothing leaves it any more."""
        self.is_dead = True
        self.world.counts["kill"] += 1
        for client in self.clients:
            client.cut_off(10**9)

    def wait(self, awaitable):
        """Block the writer. The worst moments for a fault are between two of its steps."""

        async def step():
            try:
                return await awaitable
            finally:
                self.world.maybe_interrupt(self)
                await self.awake.wait()

        return block_on(step())


class _Client(MemoryClient):
    def __init__(self, world, config):
        super().__init__(world.loop, config)
        self._process = world.processes.get(config.client_id) or Process(world, "reader")
        self._process.clients.append(self)

    def _run_iteration(self):
        if self._process.awake.is_set():
            super()._run_iteration()


class _Producer:
    """What a writer uses of a `BatchProducer`, on the event loop."""

    def __init__(self, world, *address, **settings):
        self._real = real = AsyncBatchProducer(*address, **settings)
        self._wait = wait = world.processes[settings["client_id"]].wait
        self._transactional_id = real._transactional_id
        self._client = SimpleNamespace(
            call_all=lambda *given, **named: wait(real._client.call_all(*given, **named))
        )

    def send(self, *row):
        return block_on(AsyncBatchProducer.send(self._real, *row))

    def flush(self, timeout):
        self._wait(self._real.flush(timeout))

    def close(self, timeout):
        self._wait(self._real.close(timeout))


class _Event(asyncio.Event):
    def wait(self, timeout=None):
        with contextlib.suppress(TimeoutError):
            block_on(asyncio.wait_for(super().wait(), timeout))


class _Thread(LockstepThread):
    def run(self):
        asyncio._set_running_loop(self.loop)  # the loop waits while this thread runs
        super().run()


class World:
    """One run. The seed also chooses the mode, the kind of handler, and whether faults happen."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.loop = VirtualLoop(group_broker(PARTITIONS)[0], rng)
        self.loop.bench.create(OUTPUT, 2, max_message_bytes="2000")
        self.mode = ("ordered", "shared")[seed % 2]
        self.takes_batches = seed % 4 >= 2
        self.has_faults = seed % 5 != 4
        self.retries_in_place = seed % 8 < 4
        self.is_troubled = self.has_faults
        self.processes = {}
        self.counts = Counter()
        self._threads = []
        self._problems = []
        kinds = ("raises", "too large", "raises once", "slow", "none", "good")
        self._kinds = rng.choices(kinds, (4, 3, 4, 0.7, 5, 80), k=RECORDS)

    def run(self):
        """Raise a `Violation` if a rule does not hold."""
        with pytest.MonkeyPatch.context() as patch, contextlib.closing(self.loop):
            self._install(patch)
            logging.disable(logging.ERROR)
            try:
                self.loop.run_until_complete(asyncio.wait_for(self._main(), 900))
            finally:
                logging.disable(logging.NOTSET)
        if self._problems:
            raise Violation(*self._problems[0])
        return self.counts

    def _install(self, patch):
        def new_thread(**given):
            self._threads.append(thread := _Thread(**given))
            return thread

        self.loop.install(patch)
        for module in ("ringlog.client.aio.consumer", "ringlog.client.aio.producer"):
            patch.setattr(f"{module}.AsyncClient", partial(_Client, self))
        for module in (WRITER, "ringlog.client.aio.producer"):
            patch.setattr(f"{module}.new_rng", lambda: random.Random(self.rng.random()))
        if self.retries_in_place:
            patch.setattr("ringlog.client.group.failures.hurrying.FUTILE_RECORDS", 1)
            patch.setattr("ringlog.client.group.failures.hurrying.DEFAULT_BACKOFF_MS", BACKOFF_MS)
        producer = partial(_Producer, self)
        producer.send = _Producer.send
        patch.setattr(f"{WRITER}.BatchProducer", producer)
        patch.setattr(f"{WRITER}.threading", SimpleNamespace(Event=_Event, Thread=new_thread))
        patch.setattr(
            "ringlog.client.consumer.handlers.call_series.monotonic_ns",
            lambda: self.loop.bench.clock_ms * 10**6,
        )

    async def _main(self):
        watcher = asyncio.create_task(self._watch_transactions())
        supervisors = [asyncio.create_task(self._supervise()) for _ in range(WORKERS)]
        for burst in range(BURSTS):
            await asyncio.sleep(self.rng.uniform(0, 3))
            self._send(range(burst * BURST_RECORDS, (burst + 1) * BURST_RECORDS))
        self.is_troubled = False
        with contextlib.suppress(TooManyDeadLetters):  # its share may be only bad records
            await self._work(self._new_process(), until_end=True)
        for task in (watcher, *supervisors):
            task.cancel()
        await asyncio.wait([watcher, *supervisors, *(one.ended for one in self._threads)])
        for task in (watcher, *supervisors):
            with contextlib.suppress(asyncio.CancelledError):
                task.result()
        await self._check()

    def _send(self, numbers):
        for partition in range(PARTITIONS):
            own = [one for one in numbers if one % PARTITIONS == partition]
            keys = [b"%d" % (one % KEYS) for one in own]
            batch = encode_batch([b"%d" % one for one in own], keys=keys)
            self.loop.bench.produce(batch, topic=TOPIC, partition=partition)

    # -- The workers -------------------------------------------------------------------------

    def _new_process(self):
        process = Process(self, f"worker-{len(self.processes)}")
        self.processes[process.name] = process
        return process

    async def _supervise(self):
        tasks = []
        try:
            while True:
                process = self._new_process()
                tasks.append(task := asyncio.create_task(self._work(process)))
                while not (process.is_dead or task.done()):
                    await asyncio.sleep(1)
                if not task.cancel():
                    task.result()
        finally:
            tasks[-1].cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _work(self, process, **options):
        async def for_batch(records):
            return [await self._handle(process, one) for one in records]

        async with AsyncConsumer(
            TOPIC,
            bootstrap_servers=ADDRESS,
            client_id=process.name,
            group_id=GROUP,
            group_mode=self.mode,
            session_timeout_ms=2_000,
            max_attempts=8,
            retry_backoff_ms=BACKOFF_MS,
            retry_backoff_max_ms=50,
        ) as consumer:
            if self.takes_batches:
                await consumer.run_batches(for_batch, 8, output=OUTPUT, **options)
            else:
                await consumer.run(partial(self._handle, process), 3, output=OUTPUT, **options)

    async def _handle(self, process, record):
        kind = self._kinds[int(record.value)]
        await asyncio.sleep(SLOW_S if kind == "slow" else self.rng.uniform(0, 0.02))
        await process.awake.wait()
        if kind == "good" and record.attempt > 1 and not self.has_faults:
            self._problems.append(("OUT2", f"record {record.value} was charged an attempt"))
        return None if kind == "none" else self._outputs(record, kind)

    @staticmethod
    def _outputs(record, kind):
        yield Output(record.value + b" first", key=record.key)
        if kind == "raises" or (kind == "raises once" and record.attempt == 1):
            raise ValueError(kind)
        second = bytes(3_000) if kind == "too large" else record.value + b" second"
        yield Output(second, key=record.key)

    def maybe_interrupt(self, process):
        if not self.is_troubled or process.is_dead:
            return
        chance = self.rng.random()
        if chance < 0.015:
            process.freeze(self.rng.choice((1, 3, 4, 4, 12)))
        elif chance < 0.025:
            process.kill()

    # -- The checks --------------------------------------------------------------------------

    def _transactions(self):
        ask = partial(self.loop.bench.request, m.ApiKey.LIST_TRANSACTIONS)
        requests = map(tx.ListTransactionsRequest, range(GROUP_PARTITIONS))
        responses = [ask(one, tx.ListTransactionsResponse) for one in requests]
        return [one for response in responses for one in response.transactions]

    async def _watch_transactions(self):
        while True:
            await asyncio.sleep(1)
            for one in self._transactions():
                if one.age_ms > MAX_HOLD_UP_MS:
                    self._problems.append(("OUT3", f"{one} still holds up readers"))

    async def _check(self):
        async with AsyncConsumer(bootstrap_servers=ADDRESS) as reader:
            stored = [one.value async for one in reader.replay(OUTPUT)]
            letters = [int(one.value) async for one in reader.replay(f"{TOPIC}.{GROUP}.dlq")]
        kinds = list(enumerate(self._kinds))
        bad = [number for number, kind in kinds if kind in ("raises", "too large")]
        good = [number for number, kind in kinds if number not in bad and kind != "none"]
        wanted = [b"%d %s" % (one, part) for one in good for part in (b"first", b"second")]
        if extra := Counter(stored) - Counter(wanted):
            self._problems.append(("OUT1", f"too many outputs: {sorted(extra)}"))
        if sorted(letters) != bad:
            self._problems.append(("OUT2", f"the dead letters are {sorted(letters)}, not {bad}"))
        if missing := Counter(wanted) - Counter(stored):
            self._problems.append(("OUT1", f"missing outputs: {sorted(missing)}"))
        if self.mode == "ordered" and _by_key(stored) != _by_key(wanted):
            self._problems.append(("OUT1", "the outputs of a key are out of order"))
        self.counts["ids"] = len(self._transactions())
        if self.counts["ids"] > 2 * WORKERS:  # a killed member counts until its session ends
            self._problems.append(("OUT3", f"{self.counts['ids']} transactional ids are left"))


def _by_key(values):
    return sorted(values, key=lambda value: int(value.split()[0]) % KEYS)
