"""The scheduler of `run()`, with handlers that succeed, fail or time out in any order.

The tests check that:

- records with the same ordering key run one at a time and in order;
- no record overtakes a retry that it must wait for;
- no record runs twice at the same time;
- every record is eventually finished;
- no handler starts after the consumer has stopped.
"""

import contextlib
import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler
from ringlog.client.fetch.deferred import RECORD_BYTES
from ringlog.client.fetch.prefetch import RunningRecord
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from tests.unit.client.group.group_world import joined

ORDERS = ["continue", "key", "block", "shared"]
"""The values of `retry_order`, plus shared mode, which keeps no order."""

MAX_ATTEMPTS = 3
MAX_PROCESSING_MS = 1_000


class NoOpSync(contextlib.AbstractContextManager[bool]):
    """A stub for the consumer's lock and the handlers' semaphore. Waiting on it fails the test."""

    is_owned = False

    def __enter__(self) -> bool:
        return True

    def __exit__(self, *_: object) -> None:
        """Do nothing."""

    def wait(self, timeout: float | None = None) -> bool:
        raise AssertionError(f"unexpected wait of {timeout} s")

    def notify_all(self) -> None:
        """Do nothing, because the test runs the reader explicitly."""

    def release(self) -> None:
        """Do nothing, because the test runs the handlers explicitly."""


class World:
    """A group member with several handlers. `step` advances a handler, the reader or the clock."""

    def __init__(self, rng: random.Random, order: str, keys: int, handlers: int) -> None:
        self.rng = rng
        self.order = order
        self.group, self.client = joined(
            0,
            partitions=2,
            group_mode="shared" if order == "shared" else "ordered",
            retry_order="continue" if order == "shared" else order,
            max_attempts=MAX_ATTEMPTS,
            max_processing_ms=MAX_PROCESSING_MS,
        )
        self.group.leader.keys = keys
        self.client.prefetched.max_deferred_bytes = rng.choice((4, 30, 10_000)) * RECORD_BYTES
        self.scheduler = HandlerScheduler(
            self.client.core, self.client.prefetched, NoOpSync(), NoOpSync(), handlers
        )
        self.handlers: list[RunningRecord | None] = [None] * handlers
        self.begun: Counter[tuple[int, int, int]] = Counter()
        self.acked: set[tuple[int, int]] = set()
        """Records that handlers have acked. The coordinator may not know yet."""
        self.has_hung = False
        """True once a handler has hung.

        In shared mode, the records released then arrive out of order.
        """
        self.last: dict[object, int] = {}
        """The highest offset whose first attempt has started, by partition and ordering key."""

    def step(self) -> None:
        what = self.rng.randrange(12)
        if what == 0:
            self.group.append(self.rng.randrange(1, 30), self.rng.randrange(2))
        elif what == 1:
            self.group.run(self.rng.choice((50, 500, MAX_PROCESSING_MS)))
        elif what == 2:
            self.pause()
        elif what < 6:
            self.read()
        else:
            self.advance_handler(self.rng.randrange(len(self.handlers)), self.rng.random() < 0.8)

    def read(self) -> None:
        """Do what the reader thread of `run()` does when it wakes up."""
        self.scheduler.check_handlers(self.group.now_ms)
        self.has_hung |= self.client.core.member.hanging is not None
        self.client.handle_events()
        if not self.client.prefetched:
            self.client.fill()
        records = self.client.prefetched.sorted
        deferred = [records.entries[at].record for at in records.entries.keys() - records.queued]
        counted = {name: len(load.entries) for name, load in records.deferred.loads.items()}
        assert counted == Counter((one.topic, one.partition) for one in deferred)

    def pause(self) -> None:
        core = self.client.core
        if core.paused:
            core.paused.clear()
        else:
            core.paused.add(TopicPartition("t", self.rng.randrange(2)))
            core.suspend_inactive(self.client.prefetched)
        self.group.run()

    def advance_handler(self, handler: int, is_well: bool) -> None:
        """Finish the handler's current record, and give it the next one."""
        before = self.handlers[handler]
        if before is not None:
            self.ack_or_nack(before.record, is_well)
        turn = self.handlers[handler] = self.scheduler.next(before, self.group.now_ms)
        if turn is not None:
            self.check(turn.record, [one for one in self.handlers if one not in (None, turn)])

    def ack_or_nack(self, record: Record, is_well: bool) -> None:
        held = self.client.core.in_flight
        if is_well:
            if held.ack(record):
                self.acked.add((record.partition, record.offset))
        else:
            self.client.core.fail(record, 0, -1, "bad", self.group.now_ms)
        self.group.run()

    def ordering_key(self, record: Record) -> object:
        """Return the value that records running at the same time must not share."""
        if self.order == "block":
            return record.partition
        return record.offset if record.key is None else record.key

    def check(self, record: Record, busy: list[RunningRecord]) -> None:
        place = record.partition, record.offset
        assert all((one.record.partition, one.record.offset) != place for one in busy), "twice"
        lost_ms = self.group.now_ms - MAX_ATTEMPTS * MAX_PROCESSING_MS
        others = [one.record for one in busy if one.since_ms > lost_ms]
        if self.order == "block":
            assert all(one.partition != record.partition for one in others)
        elif record.key is not None:
            assert all(one.key != record.key for one in others)
        self.begun[(*place, record.attempt)] += 1
        assert self.begun[(*place, record.attempt)] == 1, "the same delivery twice"
        if record.attempt == 1 and not (self.has_hung and self.order == "shared"):
            lane = record.partition, self.ordering_key(record)
            assert self.last.get(lane, -1) < record.offset, "out of order"
            self.last[lane] = record.offset
        retries = self.group.coordinator.ledger(record.partition).retries
        retrying = [at for at in retries if (record.partition, at) not in self.acked]
        if self.order == "key" and record.key is not None:
            keys = self.group.leader.keys
            retrying = [at for at in retrying if at % keys == record.offset % keys]
        if self.order == "block" or (self.order == "key" and record.key is not None):
            assert all(record.offset <= at for at in retrying), f"{record} overtakes {retrying}"

    def finish(self, hung: int = 0) -> None:
        """Let all handlers but the first `hung` succeed, until every record is committed."""
        self.client.core.paused.clear()
        for _ in range(20_000):
            ledgers = [self.group.coordinator.ledger(partition) for partition in range(2)]
            if [max(0, one.committed) for one in ledgers] == self.group.leader.end:
                return
            self.group.run(50)
            self.read()
            for handler in range(hung, len(self.handlers)):
                self.advance_handler(handler, is_well=True)
        raise AssertionError("it comes to no end")


@pytest.mark.timeout(
    12 * settings().max_examples
)  # a loaded machine can need more than the default
@settings(max_examples=settings().max_examples // 2)
@given(
    st.sampled_from(ORDERS),
    st.sampled_from([0, 1, 3, 50]),
    st.integers(1, 5),
    st.integers(0, 2**32),
)
def test_records_start_in_order_run_exclusively_and_all_finish(
    order: str, keys: int, handlers: int, seed: int
) -> None:
    world = World(random.Random(seed), order, keys, handlers)
    for _ in range(150):
        world.step()
    world.finish()


@given(st.sampled_from(ORDERS), st.integers(1, 4), st.integers(0, 2**32))
def test_hanging_handler_blocks_nothing_forever(order: str, others: int, seed: int) -> None:
    world = World(random.Random(seed), order, 3, 1 + others)
    for _ in range(60):
        world.step()
    world.finish(hung=1)


@given(st.sampled_from(ORDERS), st.integers(1, 5), st.integers(0, 2**32))
def test_no_handler_starts_after_stop(order: str, handlers: int, seed: int) -> None:
    world = World(random.Random(seed), order, 3, handlers)
    for _ in range(60):
        world.step()
    world.client.core.stop()
    for handler in range(handlers):
        world.read()
        world.advance_handler(handler, is_well=True)
    assert world.handlers == [None] * handlers
    assert world.client.prefetched.running == 0
