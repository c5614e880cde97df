"""Tests for batch selection, memory accounting and concurrent sends in the accumulator."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from ringlog.client.errors import BufferFull, ClientClosed
from ringlog.client.health import Health
from ringlog.client.producer.batching import accumulator
from ringlog.client.producer.batching.accumulator import ANY_PARTITION, Accumulator, Record, Topic
from ringlog.client.producer.batching.batch import SLOT_OVERHEAD_BYTES, Batch
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import Delivery
from ringlog.client.runtime.future import Completion
from ringlog.storage.records.codec import record_size_bound
from ringlog.storage.types import NO_TIMESTAMP


class World:
    def __init__(self, **settings: int) -> None:
        self.now_ms = 0
        self.opened: list[Batch] = []
        self.hurried: list[Batch] = []
        self.short = 0
        self.is_io_thread = False
        self.health = Health("ok", 0, "", "")
        values = {"batch_size": 4, "batch_bytes": 4096, "buffer_memory": 8192, **settings}
        self.accumulator = Accumulator(
            owner=self,
            on_opened=self.opened.append,
            on_buffer_full=self.on_short,
            is_io_thread=lambda: self.is_io_thread,
            health=lambda: self.health,
            clock=lambda: self.now_ms,
            rng=random.Random(2),
            config=ProducerConfig(**values),  # type: ignore[arg-type]  # by name
        )
        self.topic = Topic("t", 3, [0, 1, 2])
        self.watch, self.forked = CallbackWatch(1000), False

    def expedite(self, batch: Batch) -> None:
        self.hurried.append(batch)

    def on_short(self) -> None:
        self.short += 1

    def add(
        self,
        value: bytes | None = b"v",
        partition: int = 0,
        *,
        key: bytes | None = None,
        headers: tuple[tuple[str, bytes | None], ...] = (),
        timestamp_ms: int = NO_TIMESTAMP,
    ) -> Delivery:
        size_bytes = record_size_bound(value, key, headers)
        record = Record(value, key, headers, timestamp_ms, size_bytes)
        return self.accumulator.add(self.topic, partition, record)

    def send(self, value: bytes, partition: int = 0) -> bool:
        """Send a record like `BatchProducer.send`, and return True if it took the fast path."""
        batch = self.topic.open.get(partition)
        if batch is not None and len(value) <= batch.slot_bytes:
            for index in batch.slots:
                batch.values[index] = value
                return True
        self.add(value, partition)
        return False

    def end(self, batch: Batch) -> None:
        batch.close()
        batch.finish(0, None)
        self.accumulator.on_completed(batch)


def test_records_fill_one_batch_before_the_next_opens() -> None:
    world = World()
    deliveries = [world.add(b"%d" % number) for number in range(6)]
    assert [delivery.index for delivery in deliveries] == [0, 1, 2, 3, 0, 1]
    first, second = world.opened
    assert first.values == [b"0", b"1", b"2", b"3"]
    assert second.partition == 0
    assert list(world.accumulator.live) == [first, second]


def test_batch_has_its_first_record_before_it_is_announced() -> None:
    world = World()
    seen: list[object] = []
    world.accumulator._on_opened = lambda batch: seen.append(batch.values[0])
    world.add(b"first")
    assert seen == [b"first"]


def test_keyless_records_stick_to_a_partition_until_its_batch_is_full() -> None:
    world = World(buffer_memory=1 << 20)
    for _ in range(40):
        world.add(partition=ANY_PARTITION)
    assert [batch.claimed() for batch in world.opened] == [4] * 10
    assert {batch.partition for batch in world.opened} == {0, 1, 2}
    assert world.accumulator.sticky["t"] is world.opened[-1]


def test_keyless_records_avoid_leaderless_partitions_if_possible() -> None:
    world = World(buffer_memory=1 << 20)
    world.topic.update(3, [1])
    for _ in range(9):
        world.add(partition=ANY_PARTITION)
    assert {batch.partition for batch in world.opened} == {1}
    world.topic.update(3, [])
    for _ in range(40):
        world.add(partition=ANY_PARTITION)
    assert {batch.partition for batch in world.opened[3:]} == {0, 1, 2}


def test_columns_are_created_on_demand() -> None:
    world = World()
    world.add(b"a")
    world.add(b"b", key=b"k", headers=(("h", b"x"),), timestamp_ms=9)
    columns = world.opened[0].take_columns(5)
    assert columns is not None
    assert columns.values == [b"a", b"\x02k\x02b\x02\x02h\x02x"]
    assert columns.packed == [0, 2]
    assert columns.timestamps == [5, 9]


def test_large_records_fill_a_batch_by_bytes() -> None:
    world = World(buffer_memory=1 << 20)
    for _ in range(5):
        world.add(b"x" * 1900)
    assert [batch.claimed() for batch in world.opened] == [2, 2, 1]


def test_record_larger_than_batch_bytes_gets_its_own_batch() -> None:
    world = World(buffer_memory=1 << 20)
    world.add()
    world.add(b"x" * 9000)
    world.add(b"x" * 2000)
    assert [batch.claimed() for batch in world.opened] == [1, 1, 1]


def test_record_goes_to_a_new_batch_after_a_concurrent_close() -> None:
    world = World()
    first = world.add(b"a")
    first.batch.close()
    second = world.add(b"b")
    assert second.batch is not first.batch
    assert second.index == 0


def test_full_buffer_blocks_until_max_block_ms() -> None:
    world = World(max_block_ms=0)
    world.add(b"x" * 4000, partition=0)
    world.add(b"x" * 4000, partition=1)
    with pytest.raises(BufferFull, match="8082 of buffer_memory = 8192") as caught:
        world.add(b"x" * 200, partition=2)
    assert isinstance(caught.value, TimeoutError)
    assert len(world.opened) == 2
    world.end(world.opened[0])
    world.add(b"x" * 200, partition=2)


def test_buffer_full_error_includes_the_health_problem() -> None:
    world = World(max_block_ms=0)
    world.add(b"x" * 4000, partition=0)
    world.add(b"x" * 4000, partition=1)
    world.health = Health("waiting", 0, "t-0: no space left", "free some space")
    with pytest.raises(BufferFull, match="t-0: no space left") as caught:
        world.add(b"x" * 200, partition=2)
    assert caught.value.hint == "free some space"


def test_encoded_batch_is_charged_its_encoded_size() -> None:
    world = World(max_block_ms=0)
    first, second = (world.add(b"x" * 4000, partition=number).batch for number in (0, 1))
    world.accumulator.on_encoded(first, 3900)
    with pytest.raises(BufferFull, match="7941 of"):
        world.add(b"x" * 1000, partition=2)
    world.accumulator.on_encoded(second, 100)
    world.add(b"x" * 1000, partition=2)


def test_thousands_of_partitions_fit_into_the_buffer() -> None:
    """Unused slots never keep a record out of the buffer, whatever the batch size."""
    world = World(batch_size=1024, batch_bytes=1 << 20, buffer_memory=64 << 20, max_block_ms=0)
    world.topic.update(5000, range(5000))
    for _ in range(3):
        for partition in range(5000):
            world.add(b"0123456789", partition, key=b"k")
    assert world.short == 0
    assert {batch.claimed() for batch in world.opened} == {3}


def test_single_partition_gets_all_slots_preallocated() -> None:
    world = World(batch_size=1024, batch_bytes=1 << 20, buffer_memory=64 << 20)
    assert world.add().batch.allocated == 1024


@pytest.mark.parametrize(
    ("size", "settings", "share"),
    [
        (100, {}, 0.002),
        (1100, {}, 0.02),
        (10_000, {}, 0.1),
        (100, {"batch_bytes": 64 << 10}, 0.03),
        (100, {"batch_size": 16_384}, 0.003),
        (100, {"batch_bytes": 1024, "batch_size": 2048}, 0.7),
    ],
)
def test_records_of_common_sizes_take_the_fast_path(
    size: int, settings: dict[str, int], share: float
) -> None:
    world = World(
        **{"batch_size": 1024, "batch_bytes": 1 << 20, "buffer_memory": 1 << 30, **settings}
    )
    count = 20_000
    slow = sum(not world.send(b"x" * size) for _ in range(count))
    assert len(world.opened) <= slow < share * count


def held_bytes(batch: Batch) -> int:
    return sum(len(value) for value in batch.values if isinstance(value, bytes))


def test_batch_stays_below_twice_batch_bytes() -> None:
    rng = random.Random(1)
    world = World(batch_size=1000, batch_bytes=64 << 10, buffer_memory=1 << 30)
    for _ in range(20_000):
        world.send(b"x" * rng.randrange(1000, 2000))
    even = [held_bytes(batch) for batch in world.opened[:-1]]
    assert 0.9 * (64 << 10) < min(even) <= max(even) <= 64 << 10
    for _ in range(20_000):
        world.send(b"x" * int(rng.paretovariate(0.7) * 20 % (64 << 10)))
    assert max(map(held_bytes, world.opened)) < 2 * (64 << 10)


@pytest.mark.parametrize("partitions", [1, 3, 40])
def test_charged_bytes_always_cover_the_stored_records(partitions: int) -> None:
    """Fill the buffer through the fast and slow paths without sending anything."""
    settings = {"batch_size": 64, "batch_bytes": 64 << 10, "buffer_memory": 1 << 20}

    def fill(world: World, rng: random.Random) -> None:
        for number in range(1_000_000):
            partition = number % partitions
            world.send(b"x" * int(rng.paretovariate(1) * 200 % 20_000), partition)
            batch = world.topic.open[partition]
            assert batch.measure() <= batch.reserved_bytes
            assert world.accumulator.pool.used_bytes <= (1 << 20) + SLOT_OVERHEAD_BYTES

    for seed in range(20):
        world = World(**settings, max_block_ms=0)
        world.topic.update(partitions, range(partitions))
        with pytest.raises(BufferFull, match=r"(9\d{5}|10\d{5}) of buffer_memory = 1048576"):
            fill(world, random.Random(seed))
        # The buffer is full except for the one batch that must fit before sends resume.
        assert sum(map(held_bytes, world.opened)) > 0.85 * (1 << 20)


def test_spare_slots_leave_space_for_the_record_being_added() -> None:
    world = World(batch_size=1000, batch_bytes=100_000, buffer_memory=100_000, max_block_ms=0)
    world.accumulator.on_encoded(world.add(partition=1).batch, 30_000)
    batch = world.add(b"x" * 100).batch
    for index in batch.slots:
        batch.values[index] = b"x" * 200
    assert world.add(b"x" * 50_000).batch is batch
    assert world.accumulator.pool.used_bytes <= 100_000


def test_blocked_send_flushes_all_batches_and_is_woken() -> None:
    world = World(max_block_ms=60_000)
    world.add(b"x" * 4000, partition=0)
    world.add(b"x" * 4000, partition=1)
    asked = threading.Event()
    world.accumulator._on_buffer_full = asked.set
    added: list[Delivery] = []
    thread = threading.Thread(target=lambda: added.append(world.add(b"x" * 900, partition=2)))
    thread.start()
    assert asked.wait(10)
    world.end(world.opened[0])
    thread.join(10)
    assert added[0].batch.partition == 2


def test_fast_sender_pauses_for_the_io_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    class Pause(Completion):
        def on_wait(self) -> None:
            paused.set()

    paused = threading.Event()
    monkeypatch.setattr(accumulator, "MAX_UNENCODED_BATCHES", 2)
    monkeypatch.setattr(accumulator, "CATCH_UP_S", 60)
    world = World(batch_size=1, batch_bytes=1024, buffer_memory=1 << 20)
    world.accumulator._caught_up = Pause()
    for _ in range(3):
        world.add()
    assert not paused.is_set()
    thread = threading.Thread(target=world.add, daemon=True)
    thread.start()
    assert paused.wait(10)
    for batch in world.opened[:2]:
        assert thread.is_alive()
        world.accumulator.on_encoded(batch, 100)
    thread.join(10)
    assert not thread.is_alive()


@pytest.mark.parametrize(("max_block_ms", "pause"), [(60_000, [0.01]), (3, [0.003]), (0, [])])
def test_pause_is_bounded_and_not_repeated_without_progress(
    monkeypatch: pytest.MonkeyPatch, max_block_ms: int, pause: list[float]
) -> None:
    monkeypatch.setattr(accumulator, "MAX_UNENCODED_BATCHES", 2)
    world = World(batch_size=1, batch_bytes=1024, buffer_memory=1 << 20, max_block_ms=max_block_ms)
    pauses: list[float] = []
    world.accumulator._caught_up = mock.Mock(wait=pauses.append)
    for _ in range(10):
        world.add()
    world.end(world.opened[0])  # an expired batch does not count as progress
    world.add()
    assert pauses == pause
    world.accumulator.on_encoded(world.opened[1], 100)
    for _ in range(10):
        world.add()
    assert pauses == 2 * pause


def test_space_freed_while_a_send_starts_waiting_is_not_missed() -> None:
    world = World(max_block_ms=60_000)
    batch = world.add(b"x" * 8000).batch
    world.accumulator._on_buffer_full = lambda: world.end(batch) if not batch.done else None
    assert world.add(b"x" * 900).batch is not batch


def test_closing_disables_the_fast_path_and_wakes_waiters() -> None:
    world = World(max_block_ms=60_000)
    world.add(b"x" * 4000, partition=ANY_PARTITION)
    world.add(b"x" * 4000, partition=1 if world.opened[0].partition != 1 else 2)
    asked = threading.Event()
    world.accumulator._on_buffer_full = asked.set
    errors: list[Exception] = []

    def blocked() -> None:
        taken = {batch.partition for batch in world.opened}
        try:
            world.add(b"x" * 900, partition=({0, 1, 2} - taken).pop())
        except ClientClosed as error:
            errors.append(error)

    thread = threading.Thread(target=blocked)
    thread.start()
    assert asked.wait(10)
    world.accumulator.close(ClientClosed("closed"))
    thread.join(10)
    assert len(errors) == 1
    assert world.accumulator.sticky == {}
    with pytest.raises(ClientClosed):
        world.add()


def test_io_thread_does_not_deadlock_with_the_lock_holder() -> None:
    """Simulate a signal handler that interrupts a send and waits for a delivery."""
    world = World(batch_size=4)
    before = world.add()
    holder = threading.Thread(target=world.accumulator._lock.acquire)
    holder.start()
    holder.join()
    world.is_io_thread = True
    aside = world.add(b"from a callback")
    assert world.opened == [before.batch, before.batch, aside.batch]
    assert before.batch.closed
    assert aside.batch.closed


def test_forked_child_does_not_wait_for_the_parents_lock() -> None:
    world = World()
    world.add()
    holder = threading.Thread(target=world.accumulator._lock.acquire)
    holder.start()
    holder.join()
    world.accumulator.on_forked(ClientClosed("forked"))
    with pytest.raises(ClientClosed):
        world.add()
    assert not world.accumulator.live


def test_concurrent_sends_lose_nothing_and_keep_per_thread_order() -> None:
    world = World(batch_size=16, buffer_memory=1 << 24)
    count, writers = 400, 4

    def write(number: int) -> None:
        for index in range(count):
            world.add(b"%d:%04d" % (number, index))

    threads = [threading.Thread(target=write, args=(number,)) for number in range(writers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    stored: list[bytes | None] = []
    for batch in world.opened:
        columns = batch.take_columns(1)
        assert columns is not None
        stored += columns.values
    assert len(stored) == count * writers
    for number in range(writers):
        mine = [
            value for value in stored if value is not None and value.startswith(b"%d:" % number)
        ]
        assert mine == sorted(mine)


def test_reentrant_send_is_flushed_and_charged_until_it_completes() -> None:
    """Simulate a signal handler that interrupts a send which has no buffer space yet."""
    world = World()
    whole_buffer = Record(b"v", None, (), NO_TIMESTAMP, 8192)

    def interrupt(_rng: random.Random, _partitions: object) -> int:
        assert world.accumulator.offer(world.topic, 1, whole_buffer) is not None
        return 0

    with mock.patch.object(random.Random, "choice", interrupt):
        world.end(world.add(partition=ANY_PARTITION).batch)
    (aside,) = world.accumulator.live
    assert world.accumulator.offer(world.topic, 2, whole_buffer) is None
    world.end(aside)
    assert world.accumulator.offer(world.topic, 2, whole_buffer) is not None


def test_send_from_a_callback_does_not_lock_out_other_threads() -> None:
    world = World()
    world.is_io_thread = True  # for the second thread too, so that it cannot hang
    first = world.add()
    with ThreadPoolExecutor(1) as other:
        assert other.submit(world.add).result().batch is first.batch


@pytest.mark.parametrize("size_bytes", [4_000, 7_000])
def test_timed_out_send_does_not_block_a_smaller_record(size_bytes: int) -> None:
    world = World(max_block_ms=0)
    world.add(bytes(5_000))
    with pytest.raises(BufferFull):
        world.add(bytes(size_bytes))
    world.add(b"small")
