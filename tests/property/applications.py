"""Simulated applications that use an `AsyncConsumer` in each of the supported styles.

They make only public calls and follow the rules in docs/reference/poll-loops.md.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import cast

from ringlog.client import AsyncConsumer, Record, TopicPartition, errors
from tests.property.group_checker import PARTITIONS, DeliveryChecker, RecordPosition, position_of
from tests.property.virtual_loop import MemoryClient
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

OWNERSHIP_ERRORS = errors.FencedMember, errors.UnknownMember, errors.UnknownPartition
"""Errors raised by a call on a partition that the member no longer owns."""


class Uncaught(Exception):
    """An application error that ends the program while it processes a record."""


class Application:
    """One simulated process with one consumer."""

    def __init__(self, name: str, checker: DeliveryChecker, styles: list[str]) -> None:
        self.name, self.checker, self.rng = name, checker, checker.loop.rng
        self._styles = styles
        acks_after = self.rng.random() < 0.25
        self._acks_after = acks_after and set(styles) <= {"polls", "iterates"}
        self.consumer = AsyncConsumer(
            bootstrap_servers="127.0.0.1:5555",
            group_id=GROUP,
            ack_policy="after" if self._acks_after else "manual",
            value_deserializer=lambda value: int(value or b""),
            on_lost=lambda lost: self._on_lost(*lost),
            **checker.settings,
        )
        self.client = cast("MemoryClient", self.consumer._client)
        self.busy: list[Record] = []
        self.touched: set[RecordPosition] = set()
        self.expected_redeliveries: set[RecordPosition] = set()
        """Processed records that must be redelivered because this application sought back to them.
        """
        self.pending_calls: list[Callable[[], Awaitable[object]]] = []
        """Calls to make between two polls or two records."""
        self.may_lose_acks = False
        """True if the session may have expired, so that acks may be lost."""
        self.is_closed = self.raises = False
        self.task = asyncio.create_task(self._main())

    def trace(self, *words: object) -> None:
        self.checker.trace(self.name, *words)

    def risk_session_expiry(self) -> None:
        """Note that the session may expire, so this member's records may be redelivered."""
        self.may_lose_acks = self.checker.has_losses = True
        self.checker.repeatable |= self.touched

    async def subscribe(self) -> None:
        await self.consumer.subscribe(TOPIC, on_revoke=self._on_revoke)

    async def close(self) -> None:
        self.is_closed = True
        await self.consumer.close(30)

    async def _main(self) -> None:
        await self.subscribe()
        try:
            await self._work()
        except Uncaught:
            await self.close()

    async def _work(self) -> None:
        while not self.is_closed:
            try:
                await getattr(self, self.rng.choice(self._styles))()
            except errors.DeserializationFailed as error:
                if await self._succeeds(error.record, at_once=True):
                    self.consumer.ack(error.record)
            while self.pending_calls and not self.is_closed:
                with suppress(*OWNERSHIP_ERRORS):
                    await self.pending_calls.pop(0)()

    def _on_revoke(self, partitions: list[TopicPartition]) -> None:
        self.trace("gives up", *(f"p{one.partition}" for one in partitions))
        self.expected_redeliveries = {
            one for one in self.expected_redeliveries if (TOPIC, one[0]) not in partitions
        }

    def _on_lost(self, partition: TopicPartition, start: int, end: int) -> None:
        there = {(partition.partition, at) for at in range(start, end)} - self.checker.deleted
        assert not there, f"reported as lost: {there}"

    async def _succeeds(self, record: Record, *, at_once: bool = False) -> bool:
        """Process a record, and nack or reject it if it fails. Return False if it was nacked."""
        checker, place = self.checker, position_of(record)
        self.trace(f"p{record.partition} begins", record.offset, record.key, record.attempt)
        self.touched.add(place)
        self.expected_redeliveries.discard(place)
        if self.may_lose_acks:
            checker.repeatable.add(place)
        # `run()` raises for an undeserializable record while older ones may still await a handler.
        checker.check_delivery(record, in_order=not (at_once and "runs" in self._styles))
        if not at_once:
            await self._take_time(record)
        if self.raises and asyncio.current_task() is self.task:
            self.trace("raises")
            checker.failures[place] += 1
            self.risk_session_expiry()
            raise Uncaught
        checker.will_fail[place] -= 1
        if checker.will_fail[place] < 0:
            checker.processed.add(place)
            checker.finished.add(place)
            return True
        checker.failures[place] += 1
        if self.rng.random() < 0.15:
            checker.give_up(place)
            self.trace(f"p{record.partition} rejects", record.offset, self.consumer.reject(record))
            return True
        delay_ms = self.rng.choice((None, None, 0, 400))
        counts = self.consumer.nack(record, delay_ms)
        self.trace(f"p{record.partition} nacks", record.offset, delay_ms, counts)
        if counts and delay_ms:
            checker.not_before_ms[place] = checker.loop.bench.clock_ms + delay_ms
        return False

    async def _take_time(self, record: Record) -> None:
        time_ms = self.rng.choice((0, 0, 0, 5, 30, 100))
        timeout_ms = self.checker.settings.get("ack_timeout_ms")
        if timeout_ms and self.rng.random() < 0.02:
            time_ms = timeout_ms + 300
            self.trace(f"p{record.partition} is slow", record.offset)
            if self.rng.random() < 0.5 or not self.consumer.extend(record, time_ms + 200):
                # If this record was already withdrawn, the timeout hits the next record of its
                # poll, which is then redelivered.
                for partition in range(PARTITIONS) if self.checker.order != "continue" else ():
                    self.checker.repeatable |= self.checker.positions(partition)
                self.checker.failures[position_of(record)] += 1
                # If the group keeps order, the later records of the poll are withdrawn.
                self.checker.repeatable |= self.checker.positions(record.partition, record.offset)
        if time_ms:
            self.busy.append(record)
            try:
                await asyncio.sleep(time_ms / 1000)
            finally:
                self.busy.remove(record)

    async def _poll(self) -> list[Record]:
        records = await self.consumer.poll(0.3, self.rng.choice((1, 5, 500)))
        if records:
            self.trace("got", *(f"p{one.partition}:{one.offset}" for one in records))
        return records

    async def _process_records(self, records: list[Record], *, acks: bool) -> None:
        failed: list[RecordPosition] = []
        for record in records:
            if any(self.checker.must_wait(record, one) for one in failed):
                continue
            if not await self._succeeds(record):
                failed.append(position_of(record))
            elif acks:
                self.consumer.ack(record)

    # -- Consuming styles. Each returns when the application can make a pending call. ------

    async def polls(self) -> None:
        """Poll once, and process and ack the records one by one."""
        records = await self._poll()
        if self._acks_after:
            self.checker.repeatable.update(
                map(position_of, records)
            )  # it may close before the next poll
        await self._process_records(records, acks=not self._acks_after)
        if self._acks_after and self.pending_calls and "ack_timeout_ms" in self.checker.settings:
            self.checker.failures.update(
                map(position_of, records)
            )  # they can time out during pending calls

    async def sorts(self) -> None:
        """Poll once, and process the records in another order that `retry_order` allows."""
        records = await self._poll()
        by_key = self.checker.order != "block"
        records.sort(key=lambda one: (str(one.key) * by_key, -one.partition))
        await self._process_records(records, acks=True)

    async def commits(self) -> None:
        """Poll once, and ack all records that did not fail with one `commit`."""
        records = await self._poll()
        await self._process_records(records, acks=False)
        await self.consumer.commit(records)

    async def commits_offsets(self) -> None:
        """Commit the offset after each partition's last record, as in Kafka. No record may fail."""
        records = await self._poll()
        await self._process_records(records, acks=False)
        for partition, offset in dict(map(position_of, records)).items():
            with suppress(*OWNERSHIP_ERRORS):
                self.trace(f"p{partition} commits", offset + 1)
                await self.consumer.commit({TopicPartition(TOPIC, partition): offset + 1})

    async def commits_positions(self) -> None:
        """Commit each partition's `position()`. No record may fail."""
        records = await self._poll()
        await self._process_records(records, acks=False)
        for partition in sorted({one.partition for one in records}):
            with suppress(*OWNERSHIP_ERRORS):
                offset = await self.consumer.position(TOPIC, partition)
                self.trace(f"p{partition} commits", offset)
                await self.consumer.commit({TopicPartition(TOPIC, partition): offset})

    async def iterates(self) -> None:
        """Iterate over the consumer, and cancel the wait if no record arrives within 0.3 s."""
        records = aiter(self.consumer)
        with suppress(TimeoutError):
            while not self.pending_calls:
                async with asyncio.timeout(0.3):
                    record = await anext(records)
                if await self._succeeds(record) and (self.pending_calls or not self._acks_after):
                    self.consumer.ack(record)

    async def runs(self) -> None:
        """Process records with `run()`, and cancel it when there is a pending call."""

        async def handle(record: Record) -> None:
            try:
                keys = [
                    one.key for one in self.busy if one.key and one.partition == record.partition
                ]
                assert record.key not in keys, f"beside one of its key: {position_of(record)}"
                await self._succeeds(record)
            except AssertionError as error:  # `run()` would turn it into a nack
                self.checker.loop.call_exception_handler({"exception": error})

        self.trace("runs")
        running = asyncio.create_task(self.consumer.run(handle, self.rng.choice((1, 4))))
        try:
            while not (self.pending_calls or running.done()):
                await asyncio.wait([running], timeout=0.1)
        finally:
            running.cancel()
            await asyncio.wait([running])
        if not running.cancelled():
            running.result()
