"""With `retry_order="key"`, no record reaches a handler before an older one of its key is stored.

Handlers fail in every way that takes records back, and the backoffs are short enough that a retry
becomes due in the meantime.
"""

import asyncio
import itertools
import logging
import random

import pytest

from ringlog.client import AsyncConsumer, BadRecords, RetryLater
from tests.features.failures import lockstep
from tests.features.failures.test_order_under_faults import crash, finish
from tests.features.failures.world import Scenario, World, virtual_loop
from tests.fixtures.seeds import seeds
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

FAULTS_S = 12
RUNS_PER_SEED = 8
ACK_INTERVAL_MS = 50
BATCH_FORMS = ["batches", "async batches"]


@pytest.fixture(autouse=True)
def _quiet_log(caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")  # for speed


class Loader:
    """Members that store records, fail at random, and note each record that comes too early."""

    def __init__(self, world, rng, form):
        self.world = world
        self.rng = rng
        self.form = form
        self.too_early = []
        self.failure_rate = rng.choice([0.05, 0.2, 0.5])
        self.restarts = rng.random() < 0.4
        self.settings = {
            "retry_backoff_ms": rng.choice([1, 20, 200]),
            "retry_backoff_max_ms": 400,
            "pause_on_outage": rng.random() < 0.5,
            "max_pause_ms": 2_000,
            "pause_on": rng.choice([None, [ConnectionError]]),
        }

    async def keep_running(self):
        while True:
            consumer = AsyncConsumer(
                TOPIC,
                bootstrap_servers="127.0.0.1:1",
                group_id=GROUP,
                value_deserializer="json",
                session_timeout_ms=3_000,
                fetch_max_wait_ms=5_000,
                retry_order="key",
                max_attempts=1_000,
                **self.settings,
            )
            running = self._start(consumer)
            try:
                is_short = self.restarts and self.world.now_s < FAULTS_S
                await asyncio.wait([running], timeout=self.rng.uniform(1, 5) if is_short else None)
                assert not running.done(), running.result()
                if self.rng.random() < 0.7:
                    await consumer.close()
            finally:
                crash(consumer)
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)

    def _start(self, consumer):
        rng = self.rng

        async def handle(given):
            await self._load(consumer, given if "batches" in self.form else [given])

        def run(runner, handler):
            if "batches" in self.form:
                return runner.run_batches(handler, rng.choice([2, 10, 500]), rng.choice([0, 100]))
            return runner.run(handler, rng.choice([1, 4]))

        if self.form == "iteration":
            return asyncio.create_task(self._iterate(consumer))
        if "async" in self.form:
            return asyncio.create_task(run(consumer, handle))
        blocking = lockstep.BlockingConsumer(consumer)
        thread = lockstep.LockstepThread(
            lambda: run(blocking, lambda given: lockstep.block_on(handle(given)))
        )
        thread.start()
        return asyncio.shield(thread.ended)

    async def _iterate(self, consumer):
        async for record in consumer:
            try:
                await self._load(consumer, [record])
            except (ValueError, OSError, RetryLater) as error:
                consumer.nack(record, reason=error)
            else:
                consumer.ack(record)

    async def _load(self, consumer, records):
        world, rng = self.world, self.rng
        numbers = [one.value["number"] for one in records]
        self._check_order(numbers)
        is_new = not set(numbers) & set(world.stored)
        may_fail = is_new and world.now_s < FAULTS_S
        if may_fail and len(records) > 1 and rng.random() < self.failure_rate / 2:
            for record in records:  # with `pause_on`, they return without using an attempt
                consumer.nack(record, reason=ConnectionError())
            return
        if may_fail and len(records) > 1 and rng.random() < self.failure_rate:
            consumer.nack(records[-1], reason="the row is locked")
            numbers.pop()
        await asyncio.sleep(rng.choice([0, 0.002, 0.002, 0.1, 0.5] if may_fail else [0]))
        if may_fail and rng.random() < 0.05:
            consumer.pause()
            asyncio.get_running_loop().call_later(rng.choice([0, 0.3]), consumer.resume)
        if may_fail and rng.random() < self.failure_rate:
            raise self._error(len(numbers))
        world.stored += numbers

    def _error(self, count):
        rng = self.rng
        errors = [ValueError(), TimeoutError(), ConnectionError(), RetryLater(delay_ms=10)]
        if "batches" in self.form and rng.random() < 0.5:
            named = rng.sample(range(count), min(count, rng.choice([1, 1, 3])))
            return BadRecords(dict.fromkeys(named, rng.choice(["a bad value", *errors])))
        return rng.choice(errors)

    def _check_order(self, numbers):
        known = set(self.world.stored)
        for number in numbers:
            older = range(number % self.world.scenario.keys, number, self.world.scenario.keys)
            if not known.issuperset(older):
                self.too_early.append((number, sorted(set(older) - known)))
            known.add(number)


def check_key_order(run, form, first_connection=0):
    rng = random.Random(run)
    partitions = rng.choice([1, 2])
    gap_s = rng.choice([0, 0.05])
    scenario = Scenario(
        120,
        lambda *_: None,
        keys=partitions * rng.choice([1, 2, 5]),
        partitions=partitions,
        sent_at_s=lambda number: number * gap_s,
        patience_s=FAULTS_S + 30,
    )
    with virtual_loop(partitions, run) as loop:
        loop.connection_ids = itertools.count(first_connection)
        world = World(loop, scenario)
        loader = Loader(world, rng, form)
        loop.run_until_complete(finish(world, [loader.keep_running()]))
    assert (loader.too_early, world.dead) == ([], []), f"run {run}"


@seeds(0, 1)
@pytest.mark.parametrize("form", [*BATCH_FORMS, "async run", "iteration"])
def test_no_retry_overtakes_an_older_record_of_its_key(seed, form):
    for run in range(seed * RUNS_PER_SEED, (seed + 1) * RUNS_PER_SEED):
        check_key_order(run, form)


def test_a_retry_that_starts_a_pause_stays_behind_the_older_records_of_its_batch():
    check_key_order(7859026146, "batches", first_connection=5)


@pytest.mark.parametrize("keys", [1, 2])
def test_a_bad_record_in_an_inherited_range_does_not_stop_its_partition(keys):
    """The good records before it return to first delivery, which waits for inherited retries."""
    settings = {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP, "retry_order": "key"}
    stored = []

    def load(records):
        if locked := [at for at, one in enumerate(records) if (one.offset, one.attempt) == (20, 1)]:
            raise BadRecords(dict.fromkeys(locked, "the row is locked"))
        stored.extend(one.offset for one in records)

    async def play():
        world._send(range(40))
        async with AsyncConsumer(TOPIC, pause_on=[ConnectionError], **settings) as first:

            async def return_all(records):
                for record in records:
                    first.nack(record, reason=ConnectionError())
                await first.close()

            await first.run_batches(return_all)
        await asyncio.sleep(5)
        async with AsyncConsumer(TOPIC, **settings) as second, asyncio.timeout(20):
            await second.run_batches(load, until_end=True)

    with virtual_loop(1) as loop:
        world = World(loop, Scenario(40, lambda *_: None, keys=keys))
        loop.run_until_complete(play())
    assert sorted(stored, key=lambda offset: offset % keys) == sorted(
        range(40), key=lambda offset: offset % keys
    )


def load_with_bad_records(seed, *, names_records):
    """Load a backlog in which some records fail their first attempt."""
    rng = random.Random(seed)
    count = rng.choice([50, 200, 1_200])
    bad = set(rng.sample(range(count), rng.choice([1, 3, 10, 25])))
    scenario = Scenario(
        count,
        lambda *_: None,
        keys=rng.choice([1, 1, 3, 16]),
        settings={"retry_order": "key", "retry_backoff_ms": rng.choice([1, 20, 200])},
    )

    class NamingWorld(World):
        def _store(self, records, _is_batch):
            self.calls += 1
            numbers = [one.value["number"] for one in records]
            first = [one.attempt == 1 and one.value["number"] in bad for one in records]
            if locked := {
                index: "the row is locked" for index, is_bad in enumerate(first) if is_bad
            }:
                raise BadRecords(locked) if names_records else ValueError("a row is locked")
            self.stored += numbers
            self.stored_s = self.now_s

    with virtual_loop(1, seed) as loop:
        world = NamingWorld(loop, scenario).run("async batches", "ordered")
    assert (sorted(world.stored), world.out_of_order) == (list(range(count)), [])
    world.bad = bad
    return world


def short_runs_s(world):
    """Return the cost of the runs of two or three good records between two bad ones of a key.

    Such a run is not worth a rewind, so each record waits until the ack of the one before it is
    stored. A plain exception has not found the second bad record yet, so its run is a long one.
    """
    keys, round_trips = world.scenario.keys, 0
    for key in range(keys):
        bad = sorted(one for one in world.bad if one % keys == key)
        for first, second in itertools.pairwise(bad):
            good = (second - first) // keys - 1
            if good in (2, 3):
                round_trips += good - 1
    return round_trips * (ACK_INTERVAL_MS + 2 * max(world.loop.delays_ms)) / 1000


@seeds(*range(6), 829169904)
def test_naming_the_bad_records_is_no_slower_than_a_plain_exception(seed):
    named = load_with_bad_records(seed, names_records=True)
    plain = load_with_bad_records(seed, names_records=False)
    assert named.calls <= plain.calls
    limit_s = 1.1 * plain.stored_s + 0.3  # backoffs and responses have jitter
    assert named.stored_s <= limit_s + short_runs_s(named)
