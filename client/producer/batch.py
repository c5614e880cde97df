"""A producer batch: its records, its send state and its result.

Threads fill a batch without a lock. Each record occupies a *slot*, which is an index into the
columns `values`, `keys`, `headers` and `timestamps`:

1. A writer claims a slot by taking the next index from the iterator `slots`. That is a single
   interpreter step, so two threads never get the same index. Any record whose key, value and
   headers total at most `slot_bytes` may claim one. `extend` allocates more slots on demand.
2. The writer fills the columns, the value last. A record belongs to the batch if and only if its
   value was written.
3. `close` exhausts the iterator in one step, after which `count` is final.
4. A writer that is suspended between steps 1 and 2 leaves its slot empty. After a grace period the
   slot becomes a *hole* and the `values` list is replaced. The late write then raises `IndexError`,
   and the writer uses another batch. No `Delivery` ever refers to a hole.

Closing and encoding take no lock, because a writer can be interrupted anywhere, even by a signal
handler that waits for this batch. The result is set once, before waiters are woken.

The code relies on CPython's GIL. Each bytecode is atomic, and so is each C function that calls no
Python code. Since 3.10, CPython switches threads and runs signal handlers only after a call or a
backward jump (`CHECK_EVAL_BREAKER` in ceval.c). Lines marked "atomic section" in this package
contain neither, and allocate no object that the garbage collector tracks.
"""

import functools
import sys
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Protocol, TypeVar

from msgspec import structs

from ringlog import speedups
from ringlog.client.errors import RinglogError
from ringlog.client.network.requests import Request
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.client.producer.serializers import Headers
from ringlog.client.runtime.future import Completion
from ringlog.client.runtime.timers import TimedCall
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import EncodedRecords, encode_body, record_size_bound
from ringlog.storage.types import NO_TIMESTAMP

T = TypeVar("T")

NO_OFFSET = -1

_BYTES_OVERHEAD = sys.getsizeof(b"") + 8
"""Memory overhead of a key or value: the `bytes` object and its list entry."""
_FRAME_BYTES = record_size_bound(None)
_PAIR_BYTES = sys.getsizeof(("", b"")) + _BYTES_OVERHEAD
"""Memory overhead of one header, excluding the name object, which records usually share."""
TUPLE_BYTES = sys.getsizeof(()) + 8
TIMESTAMP_BYTES = sys.getsizeof(1 << 40) + 8
HEADER_BYTES = record_size_bound(None, headers=[("", None)]) - _FRAME_BYTES + _PAIR_BYTES
SLOT_OVERHEAD_BYTES = 2 * _BYTES_OVERHEAD + _FRAME_BYTES
"""Upper bound on the bytes charged for a record beyond its key, value and headers."""


def objects_bytes(headers: Headers, timestamp_ms: int) -> int:
    """Return the memory overhead of the Python objects for a record's headers and timestamp."""
    size_bytes = TUPLE_BYTES + len(headers) * _PAIR_BYTES if headers else 0
    return size_bytes if timestamp_ms == NO_TIMESTAMP else size_bytes + TIMESTAMP_BYTES


class _Empty:
    """Placeholder for an unwritten slot. Being falsy and unsized makes it cheap to detect."""

    def __bool__(self) -> bool:
        return False


EMPTY = _Empty()


@functools.lru_cache(maxsize=16)
def _indexes(capacity: int) -> tuple[int, ...]:
    """Return the slot indexes, cached so that claiming and counting slots allocates no integers."""
    return tuple(range(capacity))


def _select(column: list[T], indexes: "range | list[int]") -> list[T]:
    """Return the items at `indexes`. A range must start at 0."""
    return column[: len(indexes)] if type(indexes) is range else [column[i] for i in indexes]


class Columns:
    """The records of a closed batch, in the columnar form that the encoder expects."""

    __slots__ = ("headers", "keys", "timestamps", "values")

    def __init__(
        self,
        values: list[bytes | None],
        keys: list[bytes | None] | None,
        headers: list[Headers] | None,
        timestamps: list[int] | int,
    ) -> None:
        self.values = values
        self.keys = keys
        self.headers = headers
        self.timestamps = timestamps


class Owner(Protocol):
    """The part of the producer that a batch calls back into."""

    watch: CallbackWatch
    forked: bool

    def expedite(self, batch: "Batch") -> None:
        """Send `batch` without lingering, because a caller is waiting for it."""


class Batch(Completion):
    """Records for one partition that are sent together. Completes on success or failure."""

    __slots__ = (
        "allocated",
        "base_offset",
        "base_sequence",
        "body",
        "capacity",
        "closed",
        "count",
        "deadline_ms",
        "empty_since_ms",
        "error",
        "expedited",
        "headers",
        "holes",
        "keys",
        "measured_bytes",
        "measured_slots",
        "object_bytes",
        "opened_ms",
        "outcome_unknown",
        "outstanding",
        "overtaken",
        "owner",
        "parent",
        "partition",
        "parts",
        "payload",
        "registered",
        "request",
        "reserved_bytes",
        "send_index",
        "sent_ms",
        "slot_bytes",
        "slots",
        "timer",
        "timestamp",
        "timestamps",
        "topic",
        "values",
    )

    def __init__(
        self,
        topic: str,
        partition: int,
        capacity: int,
        opened_ms: int,
        owner: "Owner | None" = None,
        ready: int | None = None,
    ) -> None:
        """Open an empty batch.

        Args:
            topic: Destination topic.
            partition: Destination partition.
            capacity: Maximum number of records, at least 1.
            opened_ms: Monotonic time from which linger and the delivery timeout are measured.
            owner: Notified when a caller starts waiting for the batch.
            ready: Number of slots to allocate now. None allocates all of them.
        """
        self.topic = topic
        self.partition = partition
        # Records and slots.
        self.capacity = capacity
        self.allocated = capacity if ready is None else ready  # slots allocated so far
        self.slots: Iterator[int] = iter(_indexes(capacity)[: self.allocated])
        self.values: list[bytes | _Empty | None] = [EMPTY] * self.allocated
        self.keys: list[bytes | None] | None = None
        self.headers: list[Headers] | None = None
        self.timestamps: list[int] | None = None
        self.closed, self.count = False, -1
        self.holes: tuple[int, ...] = ()
        self.measured_slots = self.measured_bytes = self.slot_bytes = 0
        self.reserved_bytes = self.object_bytes = 0
        # Send state, changed only on the I/O thread.
        self.opened_ms, self.deadline_ms = opened_ms, 0
        self.empty_since_ms: int | None = None
        self.registered = self.expedited = False  # registered: the sender has seen this batch
        self.body: EncodedRecords | None = None
        self.payload: bytes = b""
        self.base_sequence = self.send_index = -1  # send_index: position in send order
        self.outstanding = False
        self.request: Request | None = None
        """The produce request that contains this batch, while `outstanding` is True."""
        self.sent_ms = -1
        """Monotonic time of the last send attempt, or -1 if there was none."""
        self.outcome_unknown = False
        """True if an attempt had an unknown outcome, so the batch may be stored now or later."""
        self.overtaken = False
        """True if a later batch was acknowledged, so storing this one now would break the order."""
        self.timer: TimedCall | None = None  # fails the batch at its deadline
        # Result.
        self.parts: tuple[tuple[Sequence[int], Batch], ...] = ()
        """The batches this one was split into, each with its records' positions in this one."""
        self.parent: Batch | None = None  # the batch that this one was split from
        super().__init__()
        self.owner = owner
        self.base_offset = NO_OFFSET
        self.timestamp = NO_TIMESTAMP
        self.error: RinglogError | None = None

    # -- Filling --

    def claimed(self) -> int:
        """Return the number of slots claimed so far."""
        if self.count >= 0:
            return self.count
        slots = self.slots  # atomic section, with the next line
        allocated = self.allocated
        left: int = slots.__length_hint__()  # type: ignore[attr-defined]  # tuple iterator
        return allocated - left

    def put(
        self, value: bytes | None, key: bytes | None, headers: Headers, timestamp_ms: int
    ) -> int | None:
        """Write a record into a free slot. Lock-free and callable from any thread.

        Returns:
            The slot index, or None if no slot is free, the record is too large for a slot, or it
                needs a column that the batch does not have.
        """
        size_bytes = len(value) if value else 0
        if key is not None:
            if self.keys is None:
                return None
            size_bytes += len(key)
        if headers:
            if self.headers is None:
                return None
            size_bytes += TUPLE_BYTES
            for name, content in headers:
                size_bytes += HEADER_BYTES + len(name.encode()) + len(content or b"")
        if timestamp_ms >= 0:
            if self.timestamps is None:
                return None
            size_bytes += TIMESTAMP_BYTES
        if size_bytes > self.slot_bytes:
            return None
        for index in self.slots:
            return index if self.write(index, value, key, headers, timestamp_ms) else None
        return None

    def write(
        self,
        index: int,
        value: bytes | None,
        key: bytes | None,
        headers: Headers,
        timestamp_ms: int,
    ) -> bool:
        """Fill a claimed slot. Return False if the batch was already sent without it."""
        try:
            if (keys := self.keys) is not None:
                keys[index] = key
            if (all_headers := self.headers) is not None:
                all_headers[index] = headers
            if (timestamps := self.timestamps) is not None:
                timestamps[index] = timestamp_ms
            # Write the value last, because it marks the slot as filled.
            self.values[index] = value
        except IndexError:
            return False
        return True

    def ensure_column(self, name: str) -> None:
        """Create the column `keys`, `headers` or `timestamps` if needed. Not thread-safe."""
        if name == "keys" and self.keys is None:
            self.keys = [None] * self.allocated
        elif name == "headers" and self.headers is None:
            self.headers = [()] * self.allocated
        elif name == "timestamps" and self.timestamps is None:
            self.timestamps = [NO_TIMESTAMP] * self.allocated

    def extend(self, more: int) -> int | None:
        """Allocate one slot for the caller and up to `more` spare slots.

        Call this only when `slots` is exhausted, and from one thread at a time.

        Returns:
            The caller's slot index, or None if the batch is full or closed.
        """
        index = self.allocated
        end = min(index + 1 + more, self.capacity)
        if end <= index:
            return None
        new = end - index
        slots = iter(_indexes(self.capacity)[index + 1 : end])
        values: list[bytes | _Empty | None] = [EMPTY] * new
        keys: list[bytes | None] = [None] * new
        headers: list[Headers] = [()] * new
        timestamps = [NO_TIMESTAMP] * new
        # Atomic section from here on: a concurrent `close` sees all of the new slots or none.
        if self.closed:
            return None
        self.values += values
        if self.keys is not None:
            self.keys += keys
        if self.headers is not None:
            self.headers += headers
        if self.timestamps is not None:
            self.timestamps += timestamps
        self.allocated = end
        self.slots = slots
        return index

    def measure(self) -> int:
        """Return the memory used by the records so far. Call from one thread at a time.

        A slot that is claimed but not yet written counts as `slot_bytes`.
        """
        end = self.claimed()
        if end > self.measured_slots:
            self.measured_bytes += self._measure(slice(self.measured_slots, end))
            self.measured_slots = end
        return self.measured_bytes

    def _measure(self, part: slice) -> int:
        values, keys, headers = self.values[part], self.keys, self.headers
        columns = values, keys and keys[part], headers and headers[part]
        size, with_headers, pairs = speedups.measure(*columns) or self._add_up(*columns)
        size += len(values) * _BYTES_OVERHEAD * (1 if keys is None else 2)
        if headers is not None:
            size += len(values) * _FRAME_BYTES + with_headers * TUPLE_BYTES + pairs * HEADER_BYTES
        if self.timestamps is not None:
            times = self.timestamps[part]
            size += (len(times) - times.count(NO_TIMESTAMP)) * TIMESTAMP_BYTES
        return size

    def _add_up(
        self,
        values: list[bytes | _Empty | None],
        keys: list[bytes | None] | None,
        headers: list[Headers] | None,
    ) -> tuple[int, int, int]:
        """Count the bytes of content, the records that have headers, and the headers."""
        given = list(filter(None, headers or ()))
        pairs = list(chain.from_iterable(given))
        contents = chain(values, keys or (), map(itemgetter(1), pairs))
        size = sum(map(len, filter(None, contents)))  # EMPTY is falsy
        size += values.count(EMPTY) * self.slot_bytes
        return size + len("".join(map(itemgetter(0), pairs)).encode()), len(given), len(pairs)

    def close(self) -> None:
        """Stop accepting records. Idempotent."""
        self.closed = True
        if self.count < 0:
            slots = self.slots  # atomic section, with the next line
            allocated = self.allocated
            # A single C call drains the iterator, so no slot can be claimed while it counts.
            self.count = allocated - len(list(slots))

    def take_columns(self, now_ms: int) -> Columns | None:
        """Close the batch and return its records, or None if a claimed slot is still unwritten.

        Args:
            now_ms: Wall-clock time, used for records that have no timestamp.
        """
        self.close()
        values = self.values[: self.count]
        if not all(values) and any(value is EMPTY for value in values):
            return None
        self.timestamp = now_ms
        return self._columns(range(self.count), values, now_ms)

    def skip_unwritten(self, now_ms: int) -> Columns:
        """Return the records that were written, and turn the unwritten slots into holes."""
        values = self.values
        # A writer that resumes after this line gets an IndexError.
        self.values = []
        filled = [index for index in range(self.count) if values[index] is not EMPTY]
        self.holes = tuple(sorted(set(range(self.count)) - set(filled)))
        self.timestamp = now_ms
        return self._columns(filled, [values[index] for index in filled], now_ms)

    def _columns(
        self, indexes: "range | list[int]", values: list[bytes | _Empty | None], now_ms: int
    ) -> Columns:
        keys, headers, timestamps = self.keys, self.headers, self.timestamps
        times: list[int] | int = now_ms
        if timestamps is not None:
            times = [
                now_ms if timestamps[index] == NO_TIMESTAMP else timestamps[index]
                for index in indexes
            ]
            # Keep the final timestamps for `RecordMetadata`.
            for index, timestamp in zip(indexes, times, strict=True):
                timestamps[index] = timestamp
        return Columns(
            values,  # type: ignore[arg-type]  # none of them is EMPTY
            None if keys is None else _select(keys, indexes),
            None if headers is None else _select(headers, indexes),
            times,
        )

    def encode(self, columns: Columns, compression: str | None) -> int:
        """Encode the records and return the size of the whole batch in bytes."""
        self.body = encode_body(
            columns.values,
            keys=columns.keys,
            headers=columns.headers,
            timestamps=columns.timestamps,
            compression=compression,
        )
        self.free_records()
        return self.body.batch_size_bytes

    def encoded(self) -> EncodedRecords:
        """Return the encoded records. This also works after `seal`."""
        body = self.body
        assert body is not None, "the batch has not been encoded"
        return structs.replace(body, data=self.payload[HEADER_SIZE:]) if self.payload else body

    def seal(self, payload: bytes) -> None:
        """Store the final wire bytes, and drop the duplicate copy of the records in `body`."""
        assert self.body is not None, "the batch has not been encoded"
        self.payload = payload
        self.body = structs.replace(self.body, data=b"")

    def free_records(self) -> None:
        """Release the unencoded keys, values and headers."""
        self.values = []
        self.keys = None
        self.headers = None

    def on_wait(self) -> None:
        """Skip the linger time, because a caller is about to wait for this batch."""
        if (owner := self.owner) is not None:
            owner.expedite(self)

    @property
    def may_be_stored(self) -> bool:
        """True if any send attempt has gone out and its outcome is unknown."""
        left = self.request is not None and self.request.sent
        return self.outcome_unknown or (self.outstanding and left)

    def cancel_deadline(self) -> None:
        """Cancel the delivery timeout."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    # -- Result --

    def offset_of(self, index: int) -> int:
        """Return the offset of the record in slot `index`, or `NO_OFFSET` if it has none."""
        position = index - bisect_left(self.holes, index)
        if self.parts:
            part, position = self._in_part(position)
            return part.offset_of(position)
        return NO_OFFSET if self.base_offset < 0 else self.base_offset + position

    def error_of(self, index: int) -> RinglogError | None:
        """Return the error of the record in slot `index`, or None if it succeeded."""
        if self.parts:
            part, position = self._in_part(index - bisect_left(self.holes, index))
            return part.error_of(position)
        return self.error

    def _in_part(self, position: int) -> "tuple[Batch, int]":
        for positions, part in self.parts:
            found = bisect_left(positions, position)
            if found < len(positions) and positions[found] == position:
                return part, found
        raise AssertionError(
            "the batch was split, but none of the resulting batches has this record"
        )

    def timestamp_of(self, index: int) -> int:
        """Return the timestamp of the record in slot `index`, in milliseconds since the epoch."""
        return self.timestamp if self.timestamps is None else self.timestamps[index]

    def finish(self, base_offset: int, error: RinglogError | None) -> None:
        """Set the result, wake the waiters and run the callbacks."""
        self.base_offset = base_offset
        self.error = error
        self.payload = b""
        self.body = self.owner = None  # avoids a reference cycle through a `Delivery`
        self.free_records()
        self.complete()
        parent = self.parent
        if parent is not None and all(part.done for _, part in parent.parts):
            parent.finish(NO_OFFSET, None)


NO_BATCH = Batch("", -1, 1, 0, ready=0)
"""A placeholder batch that never has a free slot."""
