"""Tests for the order in which blocked sends get buffer space, and for leaks of that space."""

import contextlib
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from ringlog.client.errors import BufferFull, ClientClosed
from ringlog.client.producer.batching.accumulator import Record, Topic
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.batching.buffer_pool import BufferPool, Ticket
from ringlog.client.producer.delivery import Delivery
from ringlog.storage.records.codec import record_size_bound
from ringlog.storage.types import NO_TIMESTAMP
from tests.fixtures.waiting import until
from tests.unit.client.interruptions import interrupt_everywhere
from tests.unit.client.producer.batching.test_accumulator import World


class Sender:
    """A blocked `send` that the test resumes explicitly."""

    def __init__(self, world: World, size_bytes: int, *, keeps_order: bool = False) -> None:
        value = bytes(size_bytes)
        self.woken = 0
        self.ticket = Ticket(self, keeps_order=keeps_order)
        self._record = Record(value, None, (), NO_TIMESTAMP, record_size_bound(value))
        self._world = world
        assert self.offer() is None

    def release(self) -> None:
        self.woken += 1

    def offer(self) -> Batch | None:
        delivery = self._world.accumulator.offer(self._world.topic, 0, self._record, self.ticket)
        return None if delivery is None else delivery.batch

    def go_on(self) -> Batch:
        batch = self.offer()
        assert batch is not None
        self._world.accumulator.leave(self.ticket)
        return batch


def full(**settings: int) -> tuple[World, Batch]:
    world = World(**{"batch_bytes": 1024, "max_block_ms": 0, **settings})
    return world, world.add(bytes(8150), partition=1).batch


def woken(senders: list[Sender]) -> list[int]:
    return [one.woken for one in senders]


def test_waiters_that_fit_are_woken_once_in_fifo_order() -> None:
    world, first = full()
    senders = [Sender(world, size) for size in (3000, 3000, 3000, 10)]
    world.end(first)
    assert woken(senders) == [1, 1, 0, 0]
    with pytest.raises(BufferFull, match=r"4 other send\(s\) waiting"):
        world.add(b"would fit")
    batch = senders[0].go_on()
    assert woken(senders) == [1, 1, 0, 0]
    world.end(batch)
    assert woken(senders) == [1, 1, 1, 1]


def test_no_spare_slots_while_a_send_waits_for_space() -> None:
    world, first = full(batch_size=100)
    small, _large = Sender(world, 10), Sender(world, 8100)
    world.end(first)
    asked = world.short
    assert small.go_on().allocated == 1
    assert world.short == asked + 1, "the new batch must not linger"


@pytest.mark.parametrize("keeps_order", [False, True])
def test_woken_send_gets_spare_slots_unless_order_must_be_kept(keeps_order: bool) -> None:
    world, first = full(batch_size=100)
    senders = [Sender(world, 10), Sender(world, 10, keeps_order=keeps_order)]
    world.end(first)
    batch = senders[0].go_on()
    assert (next(batch.slots, None) is None) is keeps_order


def test_ordered_ticket_removes_existing_spare_slots() -> None:
    world, first = full(batch_size=100)
    senders = [Sender(world, 10), Sender(world, 10)]
    world.end(first)
    batch = senders[0].go_on()
    Sender(world, 500, keeps_order=True)
    assert next(batch.slots, None) is None


def test_many_small_waiters_stay_within_the_buffer() -> None:
    world, first = full(batch_size=100)
    senders = [Sender(world, 1) for _ in range(1000)]
    world.end(first)
    for one in senders:
        if one.woken:
            one.go_on()
    assert 4096 < world.accumulator.pool.used_bytes <= 8192


def test_leaving_waiter_passes_its_space_to_the_next() -> None:
    world, first = full()
    senders = [Sender(world, 5000), Sender(world, 5000)]
    world.end(first)
    for _ in range(2):
        world.accumulator.leave(senders[0].ticket)
    assert woken(senders) == [1, 1]
    world.end(senders[1].go_on())
    assert world.accumulator.pool.free_bytes == 8192


def test_closing_wakes_all_waiters() -> None:
    world, _ = full()
    senders = [Sender(world, 5000) for _ in range(3)]
    world.accumulator.on_forked(ClientClosed("forked"))
    assert woken(senders) == [1, 1, 1]


def test_reentrant_send_does_not_wait_for_sends_that_it_blocks() -> None:
    world, first = full()
    senders = [Sender(world, 5000), Sender(world, 5000)]
    world.accumulator._is_busy = True  # the state that a signal handler would see
    aside = Sender(world, 5000)
    world.end(first)
    assert woken([aside, *senders]) == [1, 0, 0]
    world.end(aside.go_on())
    taken = world.add(bytes(5000)).batch
    world.accumulator._is_busy = False
    assert senders[0].offer() is None, "its granted space was taken"
    world.end(taken)
    assert woken(senders) == [2, 0]


def test_reentrant_send_overtakes_the_wait_that_it_interrupted() -> None:
    """Space granted to the interrupted send is idle until the signal handler returns."""
    world, first = full(max_block_ms=5_000)
    accumulator = world.accumulator
    offer = accumulator.offer
    others: list[Sender] = []

    def offer_and_be_interrupted(
        topic: Topic, partition: int, record: Record, ticket: Ticket | None = None
    ) -> Delivery | None:
        delivery = offer(topic, partition, record, ticket)
        if accumulator.pool.waiting:
            del accumulator.offer
            others.append(Sender(world, 5000))
            world.end(first)
            world.end(world.add(b"of the handler").batch)
        return delivery

    accumulator.offer = offer_and_be_interrupted  # type: ignore[method-assign]  # once
    world.end(world.add(bytes(5000)).batch)
    assert woken(others) == [1]


def test_ordered_ticket_keeps_its_grant_when_batches_grow() -> None:
    world, first = full()
    senders = [Sender(world, size, keeps_order=True) for size in (3000, 4000, 10)]
    world.end(first)
    world.accumulator.on_encoded(senders[0].go_on(), 5000)
    assert woken(senders) == [1, 1, 1]
    senders[1].go_on()


def test_ctrl_c_during_a_granted_send_leaks_no_grant() -> None:
    worlds: list[World] = []

    def begin() -> None:
        world, first = full()
        ahead = Sender(world, 1000)
        world.end(first)
        assert ahead.woken
        worlds.append(world)

    def ctrl_c() -> None:
        raise KeyboardInterrupt

    assert interrupt_everywhere(lambda: worlds[-1].add(bytes(5000)), ctrl_c, begin=begin) > 30
    for world in worlds:
        pool = world.accumulator.pool
        assert pool.waiting == 1
        assert pool.unused_bytes - pool.free_bytes == next(iter(pool.granted)).size_bytes


@pytest.mark.parametrize("is_aside", [False, True])
def test_ctrl_c_while_opening_a_batch_leaks_no_space(is_aside: bool) -> None:
    worlds: list[World] = []

    def begin() -> None:
        worlds.append(world := World(batch_size=1))
        world.add(b"before")
        world.accumulator._is_busy = is_aside

        def on_opened(batch: Batch) -> None:  # a Python function, so Ctrl-C can interrupt it
            world.opened.extend([batch])

        world.accumulator._on_opened = on_opened

    def ctrl_c() -> None:
        raise KeyboardInterrupt

    assert interrupt_everywhere(lambda: worlds[-1].add(b"v"), ctrl_c, begin=begin) > 20
    for world in worlds:
        for batch in dict.fromkeys(world.opened):
            world.end(batch)
        assert (world.accumulator.pool.used_bytes, world.accumulator.live) == (0, {})


def test_continuously_sending_threads_are_served_fairly() -> None:
    """Space for one record is freed each time that all threads are waiting."""
    world, _ = full(max_block_ms=60_000, batch_size=1)
    pool = world.accumulator.pool
    served: list[int] = []

    def send(name: int) -> None:
        with contextlib.suppress(ClientClosed):
            while True:
                world.add(bytes(5000))
                served.append(name)

    with ThreadPoolExecutor(4) as threads:
        try:
            for name in range(4):
                threads.submit(send, name)
            for _ in range(12):
                until(lambda: len(pool.queued) == 4 and not pool.granted)
                world.end(world.opened[-1])
        finally:
            world.accumulator.close(ClientClosed("closed"))
    assert served[:8] == served[:4] * 2
    assert sorted(served[:4]) == [0, 1, 2, 3]


@pytest.mark.parametrize("is_encoded", [False, True])
@pytest.mark.own_process
def test_tiny_batches_use_no_more_memory_than_buffer_memory(is_encoded: bool) -> None:
    world = World(batch_size=1, buffer_memory=2 << 20, max_block_ms=0)
    tracemalloc.start()
    try:
        with contextlib.suppress(BufferFull):
            while True:
                batch = world.add(bytes(100)).batch
                if is_encoded:
                    batch.close()
                    world.accumulator.on_encoded(batch, 170)
        taken_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken_bytes < 2 << 20
    for batch in world.opened:
        world.end(batch)
    assert world.accumulator.pool.used_bytes == 0


def test_unused_slots_are_released_instead_of_blocking() -> None:
    world = World(buffer_memory=1 << 20, batch_bytes=1 << 20, max_block_ms=0)
    batches = [world.add(bytes(10_000), partition=number).batch for number in range(100)]
    assert [batch.partition for batch in batches] == list(range(100))
    assert all(batch.values[0] == bytes(10_000) and not batch.done for batch in batches)


def test_waiters_resume_when_half_the_buffer_is_free() -> None:
    pool, waiter = BufferPool(1_000, 1_000), Mock()
    pool.used_bytes = 1_000
    pool.enter(Ticket(waiter), 10, is_short=True)
    for used_bytes, woken in ((501, 0), (500, 1)):
        pool.used_bytes = used_bytes
        pool.grant()
        assert waiter.release.call_count == woken
