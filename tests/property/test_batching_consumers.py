"""Crash recovery for applications that collect a fixed number of records before they ack.

Poison record isolation delivers nothing more until the isolation batch is acked, while such an
application acks nothing until it gets more records. This must not deadlock. As in
`test_applications`, real consumers use a real coordinator.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ringlog.client import AsyncConsumer, Record, errors
from ringlog.storage.records.codec import encode_batch
from tests.property.group_checker import PARTITIONS, DeliveryChecker, RecordPosition, position_of
from tests.property.virtual_loop import MemoryClient, VirtualLoop
from tests.unit.broker.core_bench import NOW_MS
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, group_broker

TIMEOUT_MS = 4_000
MODES = ("ordered", "shared")


class Died(Exception):
    """Simulates a process that dies without leaving its group."""


class Group:
    """A group of applications that are restarted whenever they die."""

    def __init__(self, seed: int, records: int, **settings: object) -> None:
        bench, _, _ = group_broker(PARTITIONS)
        self.loop = VirtualLoop(bench, random.Random(seed))
        self.settings: dict[str, Any] = {
            "session_timeout_ms": 3_000,
            "ack_timeout_ms": TIMEOUT_MS,
            "retry_backoff_ms": 20,
            "retry_order": "continue",
            **settings,
        }
        self.checker = DeliveryChecker(self.loop, self.settings)
        self.deaths = 0
        for partition in range(PARTITIONS):
            batch = encode_batch([b""] * records, timestamps=NOW_MS)
            bench.produce(batch, topic=TOPIC, partition=partition)

    def parked(self) -> int:
        return sum(one.parked for one in self.checker.ledgers())

    def committed(self) -> int:
        return sum(max(0, one.committed) for one in self.checker.ledgers())

    async def await_expired_sessions(self) -> None:
        """Wait, in virtual time, until the sessions of dead members have expired."""
        while (found := self.checker.group()) is None or len(found.membership) > 1:
            await asyncio.sleep(0.1)

    def run(
        self, work: Callable[[AsyncConsumer], Awaitable[None]], members: int, until: int
    ) -> None:
        """Run `work` in each member until the committed offsets add up to `until`."""
        with pytest.MonkeyPatch.context() as patch:
            self.loop.install(patch)
            try:
                self.loop.run_until_complete(self._watch(work, members, until))
            finally:
                self.loop.run_until_complete(self.loop.shutdown_asyncgens())
                self.loop.close()

    async def _watch(
        self, work: Callable[[AsyncConsumer], Awaitable[None]], members: int, until: int
    ) -> None:
        tasks = [asyncio.create_task(self._keep_alive(work)) for _ in range(members)]
        until_s = self.loop.time() + 300
        try:
            while self.committed() < until:
                for task in (await asyncio.wait(tasks, timeout=0.2))[0]:
                    task.result()
                assert self.loop.time() < until_s, f"{self.committed()} after {self.deaths} deaths"
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _keep_alive(self, work: Callable[[AsyncConsumer], Awaitable[None]]) -> None:
        while True:
            consumer = AsyncConsumer(
                bootstrap_servers="127.0.0.1:5555", group_id=GROUP, **self.settings
            )
            client = cast("MemoryClient", consumer._client)
            try:
                with suppress(Died):
                    await consumer.subscribe(TOPIC)
                    await work(consumer)
                self.deaths += 1
            finally:
                client.cut_off(0)
                client.end(errors.ClientClosed("its process died"))


async def collect(consumer: AsyncConsumer, count: int, *, iterates: bool) -> list[Record]:
    """Return the next `count` records, waiting as long as necessary."""
    if iterates:
        records = aiter(consumer)
        return [await anext(records) for _ in range(count)]
    found: list[Record] = []
    while len(found) < count:
        found += await consumer.poll(0.3, count - len(found))
    return found


@settings(max_examples=settings().max_examples // 10)
@given(
    seed=st.integers(0, 2**32),
    mode=st.sampled_from(MODES),
    members=st.integers(1, 2),
    max_attempts=st.sampled_from((1, 4)),
    iterates=st.booleans(),
    fatal=st.sets(st.integers(0, 6), min_size=1, max_size=3),
)
# One member ends isolation just before the timeout of the other, whose deliveries were also
# limited.
@example(seed=1065, mode="shared", members=2, max_attempts=1, iterates=True, fatal={0, 2, 3})
def test_batching_consumer_progresses_after_crashes_without_dead_letters(
    *, seed: int, mode: str, members: int, max_attempts: int, iterates: bool, fatal: set[int]
) -> None:
    """The application dies at the writes numbered in `fatal`, whichever records they contain."""
    group = Group(seed, 400, group_mode=mode, max_attempts=max_attempts)
    writes = iter(range(10_000))
    written: set[RecordPosition] = set()

    async def work(consumer: AsyncConsumer) -> None:
        while True:
            records = await collect(consumer, 10, iterates=iterates)
            await asyncio.sleep(0.3)
            if next(writes) in fatal:
                raise Died
            written.update(map(position_of, records))
            await consumer.commit(records)

    group.run(work, members, until=300)
    assert (group.deaths, group.parked()) == (len(fatal), 0)
    for ledger in group.checker.ledgers():
        assert {(ledger.partition, at) for at in range(ledger.committed)} <= written


@pytest.mark.parametrize("mode", MODES)
def test_poison_record_after_a_record_that_is_never_acked_is_found(mode: str) -> None:
    """While the unacked record is retried, the application looks like a batching consumer."""
    group = Group(1, 12, group_mode=mode)
    acked: set[RecordPosition] = set()

    async def work(consumer: AsyncConsumer) -> None:
        async for record in consumer:
            if position_of(record) == (0, 7):
                raise Died
            if position_of(record) != (0, 5):
                acked.add(position_of(record))
                consumer.ack(record)

    group.run(work, 1, until=12 * PARTITIONS)
    assert (group.parked(), len(acked)) == (2, 12 * PARTITIONS - 2)


@pytest.mark.parametrize("mode", MODES)
def test_poison_record_of_a_strictly_batching_consumer_is_eventually_dead_lettered(
    mode: str,
) -> None:
    """Earlier records of its batch may be dead-lettered too, since they cannot be told apart."""
    group = Group(1, 100, group_mode=mode)

    async def work(consumer: AsyncConsumer) -> None:
        await group.await_expired_sessions()  # otherwise it reads all other records first
        while True:
            records = await collect(consumer, 10, iterates=False)
            if (0, 1) in map(position_of, records):
                raise Died
            await consumer.commit(records)

    group.run(work, 1, until=250)
    assert 1 <= group.parked() < 10


@pytest.mark.parametrize("mode", MODES)
def test_consumer_that_acks_on_an_empty_poll_dead_letters_only_the_poison_record(mode: str) -> None:
    """The pattern in docs/reference/poll-loops.md. Writing the record crashes the process."""
    group = Group(1, 40, group_mode=mode)

    async def work(consumer: AsyncConsumer) -> None:
        records: list[Record] = []
        while True:
            records += (new := await consumer.poll(0.3, 10))
            if len(records) >= 25 or not new:
                if (1, 17) in map(position_of, records):
                    raise Died
                await consumer.commit(records)
                records.clear()

    group.run(work, 1, until=40 * PARTITIONS)
    assert [
        one.parked for one in sorted(group.checker.ledgers(), key=lambda one: one.partition)
    ] == [0, 1, 0]
    assert group.deaths <= 7


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("iterates", [False, True])
def test_isolation_does_not_deadlock_a_consumer_without_ack_timeouts(mode, iterates) -> None:
    """With `ack_policy="commit"`, no timeout would end its wait for more records."""
    group = Group(1, 100, group_mode=mode, ack_policy="commit", max_processing_ms=TIMEOUT_MS)

    async def work(consumer: AsyncConsumer) -> None:
        await group.await_expired_sessions()
        while True:
            records = await collect(consumer, 10, iterates=iterates)
            assert len(set(map(position_of, records))) == 10
            if group.deaths < 3:
                raise Died
            await consumer.commit(records)

    group.run(work, 1, until=250)
    assert (group.deaths, group.parked()) == (3, 0)
