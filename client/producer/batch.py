"""One batch from its first record to its outcome.

Owns the slots that callers fill without a lock, what has been decided about sending it, and how
it ended. Must not know partitions' queues, retries or sockets.

Filling. `slots` is an iterator over the indexes that may be taken; taking one is a single step of
the interpreter, so two threads never get the same. Whoever has taken an index writes its columns,
the value last. The closer sets `closed`, exhausts the iterator in one step, and reads the columns.
A thread that was stopped between taking and writing leaves its slot empty: after a grace the slot
becomes a hole, the columns are taken away, and should the thread come back, it finds no place to
write to and gives the record to another batch.

Slots are made when they are needed (`extend`): a batch of one record is as small as that. Whoever
has key, value and headers of `slot_bytes` together, at most, may take one without asking.

Invariants:
    F1  After `close`, `count` is final and no index from `count` on was ever handed out.
    F2  A record is in the batch exactly if its value could be written into its slot; nobody holds
        a `Delivery` of a hole.
    F3  The outcome is set once, before anybody is told.
    F4  Closing and encoding take no lock: whoever fills may be stopped anywhere, even by a signal
        handler that waits for this very batch.

Source: CPython runs each bytecode, and each C function that calls no Python code, in one piece
under the GIL. Between two of them it changes threads and runs signal handlers only behind a call
and where a loop goes back (`CHECK_EVAL_BREAKER` in its ceval.c, since 3.10). "In one piece" below
means lines that have neither, and make no object that the garbage collector counts.
"""

import functools
import sys
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Literal, Protocol

from msgspec import structs

from ringlog.client.errors import RinglogError
from ringlog.client.network.requests import Request
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.client.producer.serializers import Headers
from ringlog.client.runtime.future import Completion
from ringlog.client.runtime.timers import TimedCall
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import EncodedRecords, encode_body, record_size_bound
from ringlog.storage.types import NO_TIMESTAMP

NO_OFFSET = -1

_BYTES_OVERHEAD = sys.getsizeof(b"") + 8
"""What a key or a value takes in memory beside its content: its object and its place in a list."""
_FRAME_BYTES = record_size_bound(None)
_PAIR_BYTES = sys.getsizeof(("", b"")) + _BYTES_OVERHEAD
"""Objects of one header. Not that of its name: most programs have one for all records."""
_TUPLE_BYTES = sys.getsizeof(()) + 8
_TIMESTAMP_BYTES = sys.getsizeof(1 << 40) + 8
_HEADER_BYTES = record_size_bound(None, headers=[("", None)]) - _FRAME_BYTES + _PAIR_BYTES
SLOT_OVERHEAD_BYTES = 2 * _BYTES_OVERHEAD + _FRAME_BYTES
"""What a record counts for beside key, value and headers, at most: see `weigh`."""


def objects_bytes(headers: Headers, timestamp_ms: int) -> int:
    """What headers and timestamp of a record take in memory beside their content."""
    size_bytes = _TUPLE_BYTES + len(headers) * _PAIR_BYTES if headers else 0
    return size_bytes if timestamp_ms == NO_TIMESTAMP else size_bytes + _TIMESTAMP_BYTES


class _Empty:
    """Stands in a slot that nobody has written yet. Is false and has no length: so it is found."""

    def __bool__(self) -> bool:
        return False


EMPTY = _Empty()


@functools.lru_cache(maxsize=16)
def _indexes(capacity: int) -> tuple[int, ...]:
    """The indexes of a batch. Made once: handing them out, and counting the rest, makes none."""
    return tuple(range(capacity))


class Columns:
    """The records of a closed batch, as the codec takes them."""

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
    """Whoever sends batches: the producer."""

    watch: CallbackWatch
    forked: bool

    def hurry(self, batch: "Batch") -> None:
        """Send `batch` without waiting for more records; somebody waits for it."""


class Batch(Completion):
    """See the module."""

    __slots__ = (
        "base_offset",
        "base_sequence",
        "body",
        "capacity",
        "carrier",
        "closed",
        "count",
        "deadline_ms",
        "empty_since_ms",
        "error",
        "headers",
        "holes",
        "hurried",
        "keys",
        "known",
        "made",
        "object_bytes",
        "opened_ms",
        "outstanding",
        "overtaken",
        "owner",
        "parent",
        "partition",
        "parts",
        "payload",
        "place",
        "reserved_bytes",
        "sent_ms",
        "slot_bytes",
        "slots",
        "timer",
        "timestamp",
        "timestamps",
        "topic",
        "unknown",
        "values",
        "weighed",
        "weighed_bytes",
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
            topic: where its records go.
            partition: where in the topic.
            capacity: most records, at least 1.
            opened_ms: monotonic clock; linger and the delivery deadline count from it.
            owner: asked to hurry when somebody waits.
            ready: slots to begin with; None: all.
        """
        self.topic = topic
        self.partition = partition
        # Filling.
        self.capacity = capacity
        self.made = capacity if ready is None else ready  # slots that there are
        self.slots: Iterator[int] = iter(_indexes(capacity)[: self.made])
        self.values: list[bytes | _Empty | None] = [EMPTY] * self.made
        self.keys: list[bytes | None] | None = None
        self.headers: list[Headers] | None = None
        self.timestamps: list[int] | None = None
        self.closed, self.count = False, -1
        self.holes: tuple[int, ...] = ()
        self.weighed = self.weighed_bytes = self.slot_bytes = 0
        self.reserved_bytes = self.object_bytes = 0
        # Sending; the producer core alone touches these.
        self.opened_ms, self.deadline_ms = opened_ms, 0
        self.empty_since_ms: int | None = None
        self.known = self.hurried = False  # known: the core has heard of it
        self.body: EncodedRecords | None = None
        self.payload: bytes = b""
        self.base_sequence = self.place = -1  # place: its number among its partition's sent ones
        self.outstanding = False
        self.carrier: Request | None = None
        """The request that carries it, while `outstanding`."""
        self.sent_ms = -1
        """When the last attempt left (monotonic clock); -1: none did."""
        self.unknown = False
        """Whether an attempt left and got no answer: it may be stored, now or later."""
        self.overtaken = False
        """Whether a batch behind it was acknowledged: it can be stored in order no more, except
        that it is already."""
        self.timer: TimedCall | None = None  # ends it at its deadline
        # Outcome.
        self.parts: tuple[tuple[Sequence[int], Batch], ...] = ()
        """Batches it was split into, each with the places of its records, ascending."""
        self.parent: Batch | None = None  # the batch it is a part of
        super().__init__()
        self.owner = owner
        self.base_offset = NO_OFFSET
        self.timestamp = NO_TIMESTAMP
        self.error: RinglogError | None = None

    # -- filling ----------------------------------------------------------------------------

    def taken(self) -> int:
        """How many indexes were handed out so far."""
        if self.count >= 0:
            return self.count
        slots = self.slots  # in one piece with the next line
        made = self.made
        left: int = slots.__length_hint__()  # type: ignore[attr-defined]  # tuple iterator
        return made - left

    def put(
        self, value: bytes | None, key: bytes | None, headers: Headers, timestamp_ms: int
    ) -> int | None:
        """Write a record into a slot that waits; any thread, without a lock.

        Returns:
            Its index; None: there is no slot, the record is too large for one, or needs a column
            that the batch has not.
        """
        size_bytes = len(value) if value else 0
        if key is not None:
            if self.keys is None:
                return None
            size_bytes += len(key)
        if headers:
            if self.headers is None:
                return None
            size_bytes += _TUPLE_BYTES
            for name, content in headers:
                size_bytes += _HEADER_BYTES + len(name.encode()) + len(content or b"")
        if timestamp_ms >= 0:
            if self.timestamps is None:
                return None
            size_bytes += _TIMESTAMP_BYTES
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
        """Fill a slot that was taken; False: that came too late, the batch has left without it."""
        try:
            if (keys := self.keys) is not None:
                keys[index] = key
            if (all_headers := self.headers) is not None:
                all_headers[index] = headers
            if (timestamps := self.timestamps) is not None:
                timestamps[index] = timestamp_ms
            # The value comes last: with it the slot counts as written.
            self.values[index] = value
        except IndexError:
            return False
        return True

    def column(self, name: str) -> None:
        """Make the column `keys`, `headers` or `timestamps`; by one thread at a time."""
        if name == "keys" and self.keys is None:
            self.keys = [None] * self.made
        elif name == "headers" and self.headers is None:
            self.headers = [()] * self.made
        elif name == "timestamps" and self.timestamps is None:
            self.timestamps = [NO_TIMESTAMP] * self.made

    def extend(self, more: int) -> int | None:
        """Make a slot for the caller, and up to `more` for whoever comes; by one thread at a time.

        Call it when `slots` has nothing left.

        Returns:
            The caller's index; None: the batch takes no more.
        """
        index = self.made
        end = min(index + 1 + more, self.capacity)
        if end <= index:
            return None
        new = end - index
        slots = iter(_indexes(self.capacity)[index + 1 : end])
        values: list[bytes | _Empty | None] = [EMPTY] * new
        keys: list[bytes | None] = [None] * new
        headers: list[Headers] = [()] * new
        timestamps = [NO_TIMESTAMP] * new
        # From here on in one piece: the closer sees all of it or nothing.
        if self.closed:
            return None
        self.values += values
        if self.keys is not None:
            self.keys += keys
        if self.headers is not None:
            self.headers += headers
        if self.timestamps is not None:
            self.timestamps += timestamps
        self.made = end
        self.slots = slots
        return index

    def weigh(self) -> int:
        """What the records so far take in memory; by one thread at a time.

        One that a thread is about to write counts as the largest that may come so.
        """
        end = self.taken()
        if end > self.weighed:
            self.weighed_bytes += self._weigh(slice(self.weighed, end))
            self.weighed = end
        return self.weighed_bytes

    def _weigh(self, part: slice) -> int:
        values, keys, headers = self.values[part], self.keys, self.headers
        try:
            size = sum(map(len, values))  # type: ignore[arg-type]  # what has no length raises
        except TypeError:
            size = sum(
                self.slot_bytes if isinstance(value, _Empty) else len(value or b"")
                for value in values
            )
        size += len(values) * _BYTES_OVERHEAD
        if keys is not None:
            size += sum(map(len, filter(None, keys[part]))) + len(values) * _BYTES_OVERHEAD
        if headers is not None:
            given = list(filter(None, headers[part]))
            pairs = list(chain.from_iterable(given))
            size += len(given) * _TUPLE_BYTES
            size += len(values) * _FRAME_BYTES + len(pairs) * _HEADER_BYTES
            size += len("".join(map(itemgetter(0), pairs)).encode())
            size += sum(map(len, filter(None, map(itemgetter(1), pairs))))
        if self.timestamps is not None:
            times = self.timestamps[part]
            size += (len(times) - times.count(NO_TIMESTAMP)) * _TIMESTAMP_BYTES
        return size

    def close(self) -> None:
        """Take no more records. Idempotent."""
        self.closed = True
        if self.count < 0:
            slots = self.slots  # in one piece with the next line
            made = self.made
            # One C call: no index is handed out between this count and the end.
            self.count = made - len(list(slots))

    def take_columns(self, now_ms: int) -> Columns | None:
        """The records, or None while a thread has taken a slot and not written it yet.

        Args:
            now_ms: wall clock: the timestamp of records that were given none.
        """
        self.close()
        values = self.values[: self.count]
        if not all(values) and any(value is EMPTY for value in values):
            return None
        self.timestamp = now_ms
        return self._columns(range(self.count), values, now_ms)

    def give_up_empty(self, now_ms: int) -> Columns:
        """The records without the slots still empty, which become holes."""
        values = self.values
        # From here on a thread that comes back finds no slot to write to.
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
            # Kept for the metadata of deliveries.
            for index, moment in zip(indexes, times, strict=True):
                timestamps[index] = moment
        return Columns(
            values,  # type: ignore[arg-type]  # none of them is EMPTY
            None if keys is None else [keys[index] for index in indexes],
            None if headers is None else [headers[index] for index in indexes],
            times,
        )

    def encode(self, columns: Columns, compression: Literal["lz4"] | None) -> int:
        """Turn the records into bytes; returns how many the whole batch takes."""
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
        """The encoded records, also after `seal`."""
        body = self.body
        assert body is not None, "a batch is encoded before it is sent"
        return structs.replace(body, data=self.payload[HEADER_SIZE:]) if self.payload else body

    def seal(self, payload: bytes) -> None:
        """Take over the bytes to send; the records stay in memory once, in them."""
        assert self.body is not None, "a batch is encoded before it is sealed"
        self.payload = payload
        self.body = structs.replace(self.body, data=b"")

    def free_records(self) -> None:
        """Forget the records; the encoded body has them."""
        self.values = []
        self.keys = None
        self.headers = None

    def on_wait(self) -> None:
        """Somebody waits: do not wait for more records."""
        if (owner := self.owner) is not None:
            owner.hurry(self)

    @property
    def may_be_stored(self) -> bool:
        """Whether an attempt has left, or is leaving, and nobody has said what became of it."""
        left = self.carrier is not None and self.carrier.sent
        return self.unknown or (self.outstanding and left)

    def cancel_deadline(self) -> None:
        """Its time does not run out any more."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    # -- outcome ----------------------------------------------------------------------------

    def offset_of(self, index: int) -> int:
        """Offset of the record in slot `index`, or NO_OFFSET when none was assigned."""
        place = index - bisect_left(self.holes, index)
        if self.parts:
            part, place = self._in_part(place)
            return part.offset_of(place)
        return NO_OFFSET if self.base_offset < 0 else self.base_offset + place

    def error_of(self, index: int) -> RinglogError | None:
        """What the record in slot `index` ended with, None for well."""
        if self.parts:
            part, place = self._in_part(index - bisect_left(self.holes, index))
            return part.error_of(place)
        return self.error

    def _in_part(self, place: int) -> "tuple[Batch, int]":
        for places, part in self.parts:
            found = bisect_left(places, place)
            if found < len(places) and places[found] == place:
                return part, found
        raise AssertionError("each record is in one of the parts")

    def timestamp_of(self, index: int) -> int:
        """Milliseconds since 1970 of the record in slot `index`."""
        return self.timestamp if self.timestamps is None else self.timestamps[index]

    def finish(self, base_offset: int, error: RinglogError | None) -> None:
        """Set the outcome, wake whoever waits, run the callbacks."""
        self.base_offset = base_offset
        self.error = error
        self.payload = b""
        self.body = self.owner = None  # the second: V2 of `client.producer.delivery`
        self.free_records()
        self.complete()
        parent = self.parent
        if parent is not None and all(part.done for _, part in parent.parts):
            parent.finish(NO_OFFSET, None)


NO_BATCH = Batch("", -1, 1, 0, ready=0)
"""Has no slot, ever."""
