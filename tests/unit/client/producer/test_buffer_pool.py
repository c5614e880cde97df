"""The line for room: who is served when, and that nobody who leaves takes any along."""

import contextlib
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from ringlog.client.errors import BufferFull, ClientClosed
from ringlog.client.producer.accumulator import Record, Topic
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.buffer_pool import Room, Ticket
from ringlog.client.producer.delivery import Delivery
from ringlog.storage.records.codec import record_size_bound
from ringlog.storage.types import NO_TIMESTAMP
from tests.fixtures.waiting import until
from tests.unit.client.interruptions import interrupt_everywhere
from tests.unit.client.producer.test_accumulator import World


class Sender:
    """One `send` that has got in line, and goes on when the test says so."""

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


def test_as_many_as_fit_are_woken_once_and_in_order_and_nobody_passes() -> None:
    world, first = full()
    senders = [Sender(world, size) for size in (3000, 3000, 3000, 10)]
    world.end(first)
    assert woken(senders) == [1, 1, 0, 0]
    with pytest.raises(BufferFull, match=r"4 more send\(s\) for room"):
        world.add(b"would fit")
    batch = senders[0].go_on()
    assert woken(senders) == [1, 1, 0, 0]
    world.end(batch)
    assert woken(senders) == [1, 1, 1, 1]


def test_no_slot_waits_beside_a_record_that_has_no_room_yet() -> None:
    world, first = full(batch_size=100)
    small, _large = Sender(world, 10), Sender(world, 8100)
    world.end(first)
    asked = world.short
    assert small.go_on().made == 1
    assert world.short == asked + 1, "its batch does not linger"


@pytest.mark.parametrize("keeps_order", [False, True])
def test_who_is_served_gets_slots_unless_they_would_mix_the_order(keeps_order: bool) -> None:
    world, first = full(batch_size=100)
    senders = [Sender(world, 10), Sender(world, 10, keeps_order=keeps_order)]
    world.end(first)
    batch = senders[0].go_on()
    assert (next(batch.slots, None) is None) is keeps_order


def test_who_keeps_order_takes_the_slots_away() -> None:
    world, first = full(batch_size=100)
    senders = [Sender(world, 10), Sender(world, 10)]
    world.end(first)
    batch = senders[0].go_on()
    Sender(world, 500, keeps_order=True)
    assert next(batch.slots, None) is None


def test_a_crowd_of_small_records_stays_within_the_buffer() -> None:
    world, first = full(batch_size=100)
    senders = [Sender(world, 1) for _ in range(1000)]
    world.end(first)
    for one in senders:
        if one.woken:
            one.go_on()
    assert 4096 < world.accumulator.room.used_bytes <= 8192


def test_who_leaves_with_room_passes_it_on() -> None:
    world, first = full()
    senders = [Sender(world, 5000), Sender(world, 5000)]
    world.end(first)
    for _ in range(2):
        world.accumulator.leave(senders[0].ticket)
    assert woken(senders) == [1, 1]
    world.end(senders[1].go_on())
    assert world.accumulator.room.free_bytes == 8192


def test_a_refusal_wakes_the_whole_line() -> None:
    world, _ = full()
    senders = [Sender(world, 5000) for _ in range(3)]
    world.accumulator.forked(ClientClosed("forked"))
    assert woken(senders) == [1, 1, 1]


def test_a_record_sent_amid_another_waits_for_nobody_who_waits_for_its_thread() -> None:
    world, first = full()
    senders = [Sender(world, 5000), Sender(world, 5000)]
    world.accumulator._is_busy = True  # as a signal handler finds it
    aside = Sender(world, 5000)
    world.end(first)
    assert woken([aside, *senders]) == [1, 0, 0]
    world.end(aside.go_on())
    taken = world.add(bytes(5000)).batch
    world.accumulator._is_busy = False
    assert senders[0].offer() is None, "what it was granted is gone"
    world.end(taken)
    assert woken(senders) == [2, 0]


def test_a_record_sent_amid_a_wait_for_room_does_not_wait_behind_that() -> None:
    """As a signal handler does it: the room of the send beneath lies idle until it returns."""
    world, first = full(max_block_ms=5_000)
    accumulator = world.accumulator
    offer = accumulator.offer
    others: list[Sender] = []

    def offer_and_be_interrupted(
        topic: Topic, partition: int, record: Record, ticket: Ticket | None = None
    ) -> Delivery | None:
        delivery = offer(topic, partition, record, ticket)
        if accumulator.room.waiting:
            del accumulator.offer
            others.append(Sender(world, 5000))
            world.end(first)
            world.end(world.add(b"of the handler").batch)
        return delivery

    accumulator.offer = offer_and_be_interrupted  # type: ignore[method-assign]  # once
    world.end(world.add(bytes(5000)).batch)
    assert woken(others) == [1]


def test_who_keeps_order_has_its_room_although_batches_have_grown_since() -> None:
    world, first = full()
    senders = [Sender(world, size, keeps_order=True) for size in (3000, 4000, 10)]
    world.end(first)
    world.accumulator.measured(senders[0].go_on(), 5000)
    assert woken(senders) == [1, 1, 1]
    senders[1].go_on()


def test_ctrl_c_anywhere_in_a_send_that_is_granted_room_leaves_none_granted() -> None:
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
        room = world.accumulator.room
        assert room.waiting == 1
        assert room.unused_bytes - room.free_bytes == next(iter(room.granted)).size_bytes


@pytest.mark.parametrize("is_aside", [False, True])
def test_ctrl_c_anywhere_in_a_send_that_opens_a_batch_leaves_no_room_taken(is_aside: bool) -> None:
    worlds: list[World] = []

    def begin() -> None:
        worlds.append(world := World(batch_size=1))
        world.add(b"before")
        world.accumulator._is_busy = is_aside

        def on_opened(batch: Batch) -> None:  # in Python, where Ctrl-C can come
            world.opened.extend([batch])

        world.accumulator._on_opened = on_opened

    def ctrl_c() -> None:
        raise KeyboardInterrupt

    assert interrupt_everywhere(lambda: worlds[-1].add(b"v"), ctrl_c, begin=begin) > 20
    for world in worlds:
        for batch in dict.fromkeys(world.opened):
            world.end(batch)
        assert (world.accumulator.room.used_bytes, world.accumulator.live) == (0, {})


def test_threads_that_send_without_a_pause_take_turns() -> None:
    """There is room for one record at a time, and it comes when all of them wait."""
    world, _ = full(max_block_ms=60_000, batch_size=1)
    room = world.accumulator.room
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
                until(lambda: len(room.asking) == 4 and not room.granted)
                world.end(world.opened[-1])
        finally:
            world.accumulator.refuse(ClientClosed("closed"))
    assert served[:8] == served[:4] * 2
    assert sorted(served[:4]) == [0, 1, 2, 3]


@pytest.mark.parametrize("is_encoded", [False, True])
def test_batches_of_one_small_record_take_no_more_memory_than_the_buffer(is_encoded: bool) -> None:
    world = World(batch_size=1, buffer_memory=2 << 20, max_block_ms=0)
    tracemalloc.start()
    try:
        with contextlib.suppress(BufferFull):
            while True:
                batch = world.add(bytes(100)).batch
                if is_encoded:
                    batch.close()
                    world.accumulator.measured(batch, 170)
        taken_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken_bytes < 2 << 20
    for batch in world.opened:
        world.end(batch)
    assert world.accumulator.room.used_bytes == 0


def test_room_that_only_empty_slots_had_taken_is_not_waited_for() -> None:
    world = World(buffer_memory=1 << 20, batch_bytes=1 << 20, max_block_ms=0)
    batches = [world.add(bytes(10_000), partition=number).batch for number in range(100)]
    assert [batch.partition for batch in batches] == list(range(100))
    assert all(batch.values[0] == bytes(10_000) and not batch.done for batch in batches)


def test_nobody_waits_for_all_of_the_buffer() -> None:
    room, waiter = Room(1_000, 1_000), Mock()
    room.used_bytes = 1_000
    room.enter(Ticket(waiter), 10, is_short=True)
    for used_bytes, woken in ((501, 0), (500, 1)):
        room.used_bytes = used_bytes
        room.grant()
        assert waiter.release.call_count == woken
