"""Records to open batches: one per partition, filled by any thread.

Owns which batch a record joins, room by bytes, and the partition of records without a key. Must
not know what becomes of a batch once it is open: the producer core closes and sends it.

A record that fits into a slot takes a fast path, which needs only `sticky` or `Topic.open`: bare
bytes in `producer.send`, others in `intake.take`. Everything else comes through `add`.

Room. A batch counts for what its records take, and for the slots that wait for the fast path: each
for the largest record that may come that way, twice as large as the batch's first. How many such
slots it gets depends on what it may still hold, on what is free and on how many batches are being
filled. Whoever finds none left asks for more; with little room each record is counted by itself.
While anybody is in the line for room (`client.producer.buffer_pool`), whoever asks gets in behind.

Invariants:
    U1  At most one batch per partition takes records at a time; records that one thread gives
        to a partition are in its batches in that order, those of its signal handlers too.
    U2  What is counted never passes `buffer_memory`, but by the objects of the batches that were
        let in last. Before anybody waits for room, or is refused, every slot that nobody has taken
        was given back. No batch of several records holds twice `batch_bytes`.
    U3  Every batch that opened is in `live` until it has ended, and its callbacks have run.
    U4  A closed accumulator has no sticky batch, so the fast path ends in `add`, which says why.
    U5  The IO thread never waits for a thread that fills, and a thread that comes in twice, by a
        signal handler or by a `__del__`, neither waits for itself nor sees what is half done: its
        record gets a batch of its own (`_add_aside`).
    U6  No slot waits while somebody in the line has no room yet, or `keeps_order`. Else who is
        served gets some: senders in a loop would go on taking turns, record by record, for ever.
"""

import contextlib
import random
import threading
from collections.abc import Callable, Sequence

from ringlog.client.errors import BufferFull, RinglogError
from ringlog.client.health import Health
from ringlog.client.producer.batch import (
    NO_OFFSET,
    SLOT_OVERHEAD_BYTES,
    Batch,
    Owner,
    objects_bytes,
)
from ringlog.client.producer.buffer_pool import Room, Ticket
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.serializers import Headers
from ringlog.client.runtime import signal_safe
from ringlog.client.runtime.future import Completion
from ringlog.storage.types import NO_TIMESTAMP

ANY_PARTITION = -1

STUCK_S = 0.1
"""So long the IO thread waits for a thread that fills: its signal handler may wait for us."""

AHEAD = 64
"""Full batches that may wait for the IO thread before whoever fills them lets it catch up: two that
run at once hinder each other, and the broker has nothing to do meanwhile."""
CATCH_UP_S = 0.01
"""Longest such pause: perhaps it is the broker that is late."""

OBJECT_BYTES = 2_304
"""What a batch takes in memory beside its records, with its timer (measured)."""
FREE_BATCHES = 128
"""So many do not count for that, nor the first of each partition: only those that pile up."""

Clock = Callable[[], int]
"""Monotonic milliseconds."""


class Topic:
    """One topic as the sending side sees it."""

    __slots__ = ("available", "name", "open", "partitions")

    def __init__(self, name: str, partitions: int, available: Sequence[int]) -> None:
        self.name = name
        self.partitions = partitions
        self.available = available
        """Partitions that have a leader; the others take keyless records only when all lack one."""
        self.open: dict[int, Batch] = {}

    def update(self, partitions: int, available: Sequence[int]) -> None:
        """Take over newer metadata."""
        self.partitions = partitions
        self.available = available


class Record:
    """One record on its way into a batch."""

    __slots__ = ("chosen", "headers", "key", "size_bytes", "timestamp_ms", "value", "wire_bytes")

    def __init__(
        self,
        value: bytes | None,
        key: bytes | None,
        headers: Headers,
        timestamp_ms: int,
        wire_bytes: int,
    ) -> None:
        self.value = value
        self.key = key
        self.headers = headers
        self.timestamp_ms = timestamp_ms
        self.wire_bytes = wire_bytes
        """In a batch that is not compressed, at most."""
        self.size_bytes = wire_bytes + objects_bytes(headers, timestamp_ms)
        """What it counts for until then."""
        self.chosen = ANY_PARTITION
        """What the partitioner has said, if it was asked already."""


class Accumulator:
    """See the module. `sticky` may be read by any thread; all else is called as documented."""

    def __init__(
        self,
        *,
        owner: Owner,
        on_opened: Callable[[Batch], None],
        on_short: Callable[[], None],
        is_io_thread: Callable[[], bool],
        health: Callable[[], Health],
        clock: Clock,
        rng: random.Random,
        config: ProducerConfig,
    ) -> None:
        self.sticky: dict[str, Batch] = {}
        """Topic -> the batch that takes records without a key."""
        self.live: dict[Batch, None] = {}
        """Batches that have not ended, oldest first."""
        self.room = Room(config.buffer_memory, config.batch_bytes)
        self.refusal: RinglogError | None = None
        """Why no more records are taken."""
        self._filling: dict[Batch, None] = {}
        """Those of `live` that take records: they count for more than they hold."""
        self._behind: dict[Batch, None] = {}
        """Those that are full, and not encoded."""
        self._caught_up = Completion()
        self._encodings = 0
        self._encodings_at_pause = -1
        self._lock = threading.RLock()
        """Of whoever fills."""
        self._is_busy = False
        """Whether the thread that holds the lock is at work, and not only about to begin."""
        self._in_line = threading.local()
        """`ticket`: the last with which this thread began to wait."""
        self._owner = owner
        self._on_opened = on_opened
        self._on_short = on_short
        self._is_io_thread = is_io_thread
        self._health = health
        self._clock = clock
        self._rng = rng
        self._config = config

    # -- any thread -------------------------------------------------------------------------

    def add(self, topic: Topic, partition: int, record: Record) -> Delivery:
        """Put a record into a batch of `partition`, or of one of our choice (ANY_PARTITION).

        Raises:
            BufferFull: no room within `max_block_ms`; the record was not taken.
        """
        delivery = self.offer(topic, partition, record) or self._wait(topic, partition, record)
        if delivery.index == 0 and len(self._behind) > AHEAD and not self._is_io_thread():
            self._let_catch_up()
        return delivery

    def _let_catch_up(self) -> None:
        """Pause, unless the IO thread has encoded nothing since the last pause began."""
        encodings = self._encodings
        if encodings != self._encodings_at_pause and self._config.max_block_ms:
            self._caught_up.wait(min(CATCH_UP_S, self._config.max_block_ms / 1000))
            self._encodings_at_pause = encodings

    def _wait(self, topic: Topic, partition: int, record: Record) -> Delivery:
        until_ms = self._clock() + self._config.max_block_ms
        waiter = threading.Lock()
        waiter.acquire()
        ticket = Ticket(waiter)
        # U5: a send that this one has interrupted cannot take up what it is granted meanwhile.
        ticket.is_urgent = self.room.has(getattr(self._in_line, "ticket", None))
        if not ticket.is_urgent:
            self._in_line.ticket = ticket
        try:
            while (delivery := self.offer(topic, partition, record, ticket)) is None:
                if not signal_safe.acquire(waiter, (until_ms - self._clock()) / 1000):
                    break
            self.leave(ticket)
        except BaseException:
            self.leave(ticket)  # no `finally`: Ctrl-C may come amid the first
            raise
        if delivery is None:
            raise self.full_error()
        return delivery

    def offer(
        self, topic: Topic, partition: int, record: Record, ticket: Ticket | None = None
    ) -> Delivery | None:
        """`add` for a caller that may not block.

        Returns:
            None: the record was not taken. A `ticket` is in the line then: offer it again when its
            waiter was released, and `leave` in the end.
        """
        if not self._is_io_thread():
            with self._lock:
                return self._add_once(topic, partition, record, ticket)
        if not self._lock.acquire(timeout=STUCK_S):
            return self._add_aside(topic, partition, record, ticket)
        try:
            return self._add_once(topic, partition, record, ticket)
        finally:
            self._lock.release()

    def leave(self, ticket: Ticket) -> None:
        """It waits no more, served or not. Idempotent."""
        had_room = ticket in self.room.granted
        self.room.leave(ticket)
        if had_room and self.room.asking and not self.room.granted:
            # What those who were served have opened must not linger: the rest waits for its room.
            with contextlib.suppress(RinglogError):  # they hear of it themselves
                self._on_short()

    def full_error(self) -> BufferFull:
        """What is said when no room came within `max_block_ms`."""
        health = self._health()
        why = f"; {health.why}" if health.why else ""
        line = f", {waiting} more send(s) for room" if (waiting := self.room.waiting) else ""
        return BufferFull(
            f"no room within max_block_ms = {self._config.max_block_ms}: {self.room.used_bytes} of "
            f"buffer_memory = {self._config.buffer_memory} bytes wait to be acknowledged"
            f"{line}{why}",
            hint=health.hint or "send slower, or raise buffer_memory",
        )

    def refuse(self, error: RinglogError) -> None:
        """Take no more records: every `add` from now on raises `error`."""
        self.refusal = error
        self.sticky.clear()
        self.room.end()

    def forked(self, error: RinglogError) -> None:
        """In the child of a fork: refuse everything; the lock may be held by nobody that lives."""
        self._lock = threading.RLock()
        self._is_busy = False
        self.live.clear()
        self.refuse(error)

    # -- the IO thread ----------------------------------------------------------------------

    def measured(self, batch: Batch, size_bytes: int) -> None:
        """A batch was encoded, and holds this much from now on."""
        self._encodings += 1
        self._encoded(batch)
        size_bytes += batch.object_bytes
        # In one piece: see `batch`.
        self.room.used_bytes += size_bytes - batch.reserved_bytes
        batch.reserved_bytes = size_bytes
        self.room.grant()

    def ended(self, batch: Batch) -> None:
        """A batch has ended: give back its room."""
        self.live.pop(batch, None)
        self._encoded(batch)
        # In one piece: see `batch`.
        self.room.used_bytes -= batch.reserved_bytes
        batch.reserved_bytes = 0
        self.room.grant()

    def _encoded(self, batch: Batch) -> None:
        self._filling.pop(batch, None)
        self._behind.pop(batch, None)
        if self._caught_up.waiters and len(self._behind) <= AHEAD // 2:
            following = Completion()
            # In one piece: two threads may be here, and each ends another one.
            caught_up = self._caught_up
            self._caught_up = following
            caught_up.complete()

    # -- under the lock ---------------------------------------------------------------------

    def _add_once(
        self, topic: Topic, partition: int, record: Record, ticket: Ticket | None
    ) -> Delivery | None:
        if self._is_busy:
            return self._add_aside(topic, partition, record, ticket)
        self._is_busy = True
        try:
            if self.refusal is not None:
                raise self.refusal.with_traceback(None)
            if not self._has_room(record.size_bytes, ticket):
                return None
            delivery, wanted = None, partition
            if partition == ANY_PARTITION:
                sticky = self.sticky.get(topic.name)
                if sticky is not None:
                    delivery = self._join(sticky, record)
                if delivery is not None:
                    return delivery
                wanted = self._next_partition(topic)
            batch = topic.open.get(wanted)
            if batch is not None:
                delivery = self._join(batch, record)
            if delivery is None:
                delivery = self._open(topic, wanted, record)
            # In one piece: nobody refuses in between.
            if partition == ANY_PARTITION and self.refusal is None:
                self.sticky[topic.name] = delivery.batch
            return delivery
        finally:
            self._is_busy = False

    def _join(self, batch: Batch, record: Record) -> Delivery | None:
        """Give the record to a batch that is open; None: it does not take it."""
        index = next(batch.slots, None) if record.size_bytes <= batch.slot_bytes else None
        is_counted = index is None
        if index is None:
            held_bytes = batch.weigh()
            if held_bytes and held_bytes + record.size_bytes > self._config.batch_bytes:
                return None
            index = next(batch.slots, None)
            if index is None:
                index = batch.extend(self._spare_slots(batch.slot_bytes, record, held_bytes))
        if index is None or not _fill(batch, index, record):
            return None
        if is_counted:
            self._weigh(batch)
        return Delivery(batch, index)

    def _open(self, topic: Topic, partition: int, record: Record) -> Delivery:
        # The next ones will be much like this one. There are no more than `batch_size` slots: they
        # may as well be so large that as many fill the batch.
        even_bytes = self._config.batch_bytes // self._config.batch_size - SLOT_OVERHEAD_BYTES
        slot_bytes = max(2 * record.size_bytes, even_bytes)
        spare = self._spare_slots(slot_bytes, record, expected=len(topic.open))
        batch = self._new_batch(topic, partition, record, spare)
        batch.slot_bytes = slot_bytes
        before = topic.open.get(partition)
        if before is not None:
            self._close(before)
        # In one piece: whatever is counted is `live`, and ends. Known to `flush` before anybody can
        # add to it, and to the core before it is sticky.
        self._filling[batch] = self.live[batch] = None
        topic.open[partition] = batch
        try:
            self._weigh(batch)
            self._on_opened(batch)
        except RinglogError as error:
            # Unless a signal handler has sent it, and closed the producer, in between.
            if not batch.done:
                batch.close()
                batch.finish(NO_OFFSET, error)
                self.ended(batch)
                raise
        except BaseException:
            self._tell_after_all(batch)
            raise
        return Delivery(batch, 0)

    def _tell_after_all(self, batch: Batch) -> None:
        """Ctrl-C came between a batch's getting `live` and the word of it: it has to end."""
        self._weigh(batch)
        with contextlib.suppress(RinglogError):  # its handler may have closed the producer
            self._on_opened(batch)

    def _add_aside(
        self, topic: Topic, partition: int, record: Record, ticket: Ticket | None
    ) -> Delivery | None:
        """Give the record a batch of its own, whatever stands half done beside it.

        What is open in its partition goes first, and takes no more: what this thread sends later
        stays behind.
        """
        if self.refusal is not None:
            raise self.refusal.with_traceback(None)
        if record.size_bytes > self.room.unused_bytes:
            if ticket is not None:
                ticket.is_urgent = True
                self._on_short()
                self.room.enter(ticket, record.size_bytes, is_short=False)
            return None
        wanted = self._next_partition(topic) if partition == ANY_PARTITION else partition
        before = topic.open.get(wanted)
        if before is not None:
            before.close()
            # Whoever opened it may not have come to say so.
            self._on_opened(before)
        batch = self._new_batch(topic, wanted, record, 0)
        batch.close()
        # In one piece: see `batch`.
        self.room.used_bytes += record.size_bytes
        batch.reserved_bytes = record.size_bytes
        self.live[batch] = None
        try:
            self._on_opened(batch)
        except BaseException:
            self._tell_after_all(batch)
            raise
        return Delivery(batch, 0)

    def _new_batch(self, topic: Topic, partition: int, record: Record, spare: int) -> Batch:
        """With its first record: a batch never leaves empty."""
        size = self._config.batch_size
        ready = min(1 + spare, size)
        batch = Batch(topic.name, partition, size, self._clock(), self._owner, ready)
        batch.deadline_ms = batch.opened_ms + self._config.delivery_timeout_ms
        if len(self.live) >= FREE_BATCHES and topic.open.get(partition) in self.live:
            batch.object_bytes = OBJECT_BYTES
        _fill(batch, next(batch.slots), record)
        return batch

    def _next_partition(self, topic: Topic) -> int:
        choices = topic.available or range(topic.partitions)
        return self._rng.choice(choices) if len(choices) > 1 else choices[0]

    # -- room -------------------------------------------------------------------------------

    def _spare_slots(
        self, slot_bytes: int, record: Record, held_bytes: int = 0, expected: int = 0
    ) -> int:
        """How many slots a batch may have for the fast path behind `record`.

        They fit into what it may still hold, and into its part of half of what is free.

        Args:
            slot_bytes: of each.
            record: joins the batch first.
            held_bytes: what is in the batch.
            expected: batches that will soon be filled side by side, as far as is known.
        """
        room = self.room
        if room.asking or room.keeping_order:
            return 0
        left_bytes = self._config.batch_bytes - held_bytes - record.size_bytes
        sharing = max(len(self._filling), expected) + max(1, len(room.granted))
        part_bytes = (room.free_bytes - record.size_bytes) // (2 * sharing)
        return max(0, min(left_bytes, part_bytes)) // (slot_bytes + SLOT_OVERHEAD_BYTES)

    def _has_room(self, need_bytes: int, ticket: Ticket | None) -> bool:
        room = self.room
        if ticket in room.granted and ticket.keeps_order:
            return True  # whatever has grown since: those behind it have their room, and would pass
        # With room that was granted it looks too: a record aside may have taken that.
        is_its_turn = ticket in room.granted or not (room.asking or room.granted)
        if is_its_turn and need_bytes <= room.unused_bytes:
            return True
        if ticket is None:
            return False
        need_bytes += SLOT_OVERHEAD_BYTES  # adds up when many are granted at once
        is_short = not room.asking and need_bytes > room.free_bytes
        if is_short or (ticket.keeps_order and not room.keeping_order):
            # Slots that may stay empty take nothing from those who have a record.
            for batch in list(self._filling):
                self._close(batch)
        room.enter(ticket, need_bytes, is_short=is_short and need_bytes > room.free_bytes)
        # The IO thread is told there that it cannot wait.
        is_first = len(room.asking) == 1 or ticket.is_urgent
        if ticket in room.asking and (is_first or self._is_io_thread()):
            self._on_short()
        return False

    def _close(self, batch: Batch) -> None:
        batch.close()
        self._weigh(batch)
        # In one piece.
        if batch in self._filling and batch.count == batch.capacity:
            self._behind[batch] = None
        self._filling.pop(batch, None)

    def _weigh(self, batch: Batch) -> None:
        """Count what the batch holds, and what may still come by the fast path."""
        held_bytes = batch.weigh()
        made = batch.made if batch.count < 0 else batch.count
        slot_bytes = batch.slot_bytes + SLOT_OVERHEAD_BYTES
        self._count(batch, batch.object_bytes + held_bytes + (made - batch.weighed) * slot_bytes)

    def _count(self, batch: Batch, size_bytes: int) -> None:
        # In one piece. The IO thread may have encoded, and counted, it meanwhile.
        if batch in self._filling:
            self.room.used_bytes += size_bytes - batch.reserved_bytes
            batch.reserved_bytes = size_bytes


def _fill(batch: Batch, index: int, record: Record) -> bool:
    """Write a record into its slot; False: it came too late, the batch has left without it."""
    if record.key is not None:
        batch.column("keys")
    if record.headers:
        batch.column("headers")
    if record.timestamp_ms != NO_TIMESTAMP:
        batch.column("timestamps")
    return batch.write(index, record.value, record.key, record.headers, record.timestamp_ms)
