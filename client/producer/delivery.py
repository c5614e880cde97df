"""`Delivery`, the handle of one record on its way, and what it gives in the end.

Owns the public shape of an outcome. Everything is computed from the batch when asked for, so
that ending a batch costs the same for one record as for a thousand.

Invariants:
    V1  A delivery ends exactly once: with metadata, or with an error that says what is known.
        `DeliveryUnknown` is the only one after which the record may be stored. None is a plain
        `DeadlineExceeded`: that says that a wait is over, and not the delivery.
    V2  Deliveries are not seen by the garbage collector, for speed, so no cycle may lead through
        one: a batch that has ended knows no producer, and its error is handed out as a copy.
"""

from collections.abc import Callable

import msgspec

from ringlog.client.errors import DeadlineExceeded, RinglogError, own_copy
from ringlog.client.network.engine import forked_error
from ringlog.client.producer.batch import NO_OFFSET, Batch
from ringlog.client.producer.callback_watch import held_up
from ringlog.client.runtime.arguments import optional_timeout
from ringlog.client.runtime.config import check_function, refuse_unrun


class RecordMetadata(msgspec.Struct, frozen=True, gc=False):
    """Where a record was stored. `offset` is -1 with `acks=0`: it is not certain yet."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    """Milliseconds since 1970."""


def failure(batch: Batch, index: int) -> RinglogError | None:
    """The error that a record has ended with, for one caller to keep or raise (V2)."""
    error = batch.error_of(index)
    return None if error is None else own_copy(error)


def outcome(batch: Batch, index: int) -> RecordMetadata:
    """What became of a record whose batch has ended. Raises the error it ended with."""
    if (error := failure(batch, index)) is not None:
        raise error
    return RecordMetadata(
        batch.topic, batch.partition, batch.offset_of(index), batch.timestamp_of(index)
    )


def state(batch: Batch, index: int) -> str:
    """The same for a person, of a batch that has ended or not."""
    if not batch.done:
        return "open"
    if (error := batch.error_of(index)) is not None:
        return f"failed, {error.code}: {error.cause}"
    if (offset := batch.offset_of(index)) == NO_OFFSET:
        return "taken by the leader, not known to be stored"
    return f"stored at offset {offset}"


def not_ended(timeout: float | None) -> DeadlineExceeded:
    """What is said to whoever waited for a delivery in vain."""
    return DeadlineExceeded(
        f"the delivery did not end within {timeout} s; it is still open",
        hint="wait again, or lower delivery_timeout_ms",
    )


def call_at_end(batch: Batch, callback: Callable[[], object]) -> None:
    """Call back once it has ended. Raises ClientForked where it never will."""
    if (owner := batch.owner) is not None and owner.forked:
        raise forked_error()
    batch.add_callback(callback)


def _wait(batch: Batch, timeout: float | None) -> None:
    """Until it has ended. Raises DeadlineExceeded."""
    if (owner := batch.owner) is None:
        if not batch.wait(timeout):
            raise not_ended(timeout)
    elif not owner.watch.wait(batch, batch.opened_ms, timeout, told=False):
        raise held_up(1) if timeout is None else not_ended(timeout)


class Delivery(msgspec.Struct, gc=False, eq=False):
    """The handle that `send` returns."""

    batch: Batch
    index: int

    def __repr__(self) -> str:
        batch = self.batch
        return f"<Delivery to {batch.topic}-{batch.partition}: {state(batch, self.index)}>"

    def done(self) -> bool:
        """Whether it has ended, well or not."""
        return self.batch.done

    def result(self, timeout: float | None = None) -> RecordMetadata:
        """Wait for the end; the batch is sent at once.

        Args:
            timeout: seconds; None waits for `delivery_timeout_ms` at most, and beyond it only
                while callbacks hold up the IO thread, none of them for as long as that.

        Raises:
            DeliveryExpired: it has ended, for lack of time; the record is definitely not stored.
            DeliveryUnknown: it has ended, and no answer came; the record may be stored.
            DeadlineExceeded: only this wait is over; it goes on, and the record may yet be stored.
                Catch the two above first: they are its subclasses. `exception` raises this alone.
            RinglogError: any other: the record is definitely not stored.
        """
        batch = self.batch
        if not batch.done:
            _wait(batch, optional_timeout(timeout))
        return outcome(batch, self.index)

    def exception(self, timeout: float | None = None) -> RinglogError | None:
        """Wait for the end; the error it ended with, or None. Raises DeadlineExceeded."""
        if not self.batch.done:
            _wait(self.batch, optional_timeout(timeout))
        return failure(self.batch, self.index)

    def add_done_callback(self, callback: Callable[["Delivery"], object]) -> None:
        """Call `callback(delivery)` once it has ended; at once when it has.

        Runs on the client's IO thread, which it holds up: hand longer work to another thread.
        An exception it raises is logged. `flush` and `close` wait for it, `result` does not. It
        cannot wait itself: its `send` raises InvalidArgument where the buffer is full, or this
        producer has not sent to that topic yet.
        """
        check_function("callback", callback)
        call_at_end(self.batch, lambda: refuse_unrun("callback", callback(self)))
