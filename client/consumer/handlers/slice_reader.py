"""Let a series of calls read its next records itself, one *slice* of a fetched batch at a time.

An ordinary take decodes hundreds of records. They leave the processor's cache before the handler
reads them, and their values start the garbage collector. A slice is too small for that, but an
ordinary take of so few records would cost more than it gains.

- A slice leaves the same state as any other take: its records are in flight, and in the queue.
- A slice is decoded under the lock, so no seek or revocation can come between choosing its records
  and delivering them. Its batch's CRC is checked before that, without the lock.
- The partition's gate is asked for each slice. Whether the member may take records at all is asked
  only when a partition's turn begins. Whatever could change that answer, such as an event, a
  take-back or a step of the member, also ends the series, and the question is then asked again.
- The I/O thread often gets the lock just before a slice is read, and its step ends the series. The
  slice is read anyway, and waits in the queue for the worker's next item. Otherwise most steps
  would cause an ordinary take.
- Ctrl-C can interrupt a worker task after the slice was marked as in flight, and before it is
  queued. The delivery is then undone, because nobody would handle those records.
- With several workers, none reads slices. `client.consumer.handlers.single_worker` says why.

For a `ValueHandler`, a slice has only its values. `queue_values` fills a batch with such slices.
"""

from collections.abc import Callable, Iterator

from ringlog.client.consumer.handlers.handler_loop import ValueCursor
from ringlog.client.consumer.handlers.value_handler import ValueHandler
from ringlog.client.consumer.poller import ITERATION_RECORDS, Poller
from ringlog.client.fetch.partition_state import Chunk
from ringlog.client.fetch.prefetch import RunningRecord
from ringlog.client.network.operations import StateCondition
from ringlog.client.record import Record
from ringlog.client.runtime import collector

TURN_RECORDS = 1_000
"""A partition's turn ends after so many records, or with its batch."""
FIRST_RECORDS = 4
"""A series must begin with records. So few are made for that if it will go on with values."""


class SliceReader:
    """An iterator over the slices of one item's series. Its worker uses it without the lock."""

    def __init__(
        self,
        poller: Poller,
        lock: StateCondition,
        item: RunningRecord,
        may_take: Callable[[], bool],
        value_handler: ValueHandler | None,
    ) -> None:
        """`may_take` says whether workers may take records now. It is called with the lock."""
        self._poller = poller
        self._taking = poller.taking
        self._lock = lock
        self._item = item
        self._may_take = may_take
        self._value_handler = value_handler
        self._chunk: Chunk | None = None
        """The chunk of the last slice, if its turn goes on."""
        self._turn_end = 0
        """The offset at which that turn ends."""

    def __iter__(self) -> SliceReader:
        return self

    def __next__(self) -> Iterator[Record]:
        """Queue the next slice, and return its records as `PrefetchQueue.begin_series` does."""
        if not self._taking.acquire(blocking=False):
            raise StopIteration  # another thread is taking the next records
        try:
            following = self._take()
        finally:
            self._taking.release()
        if following is None or self._chunk is None:
            self._poller.on_slices_taken()
        if following is None:
            raise StopIteration
        return following

    def _take(self) -> Iterator[Record] | None:
        poller = self._poller
        if (chunk := self._chunk) is None:
            if (chunk := poller.decoder.open_for_slices(ITERATION_RECORDS)) is None:
                return None
            self._turn_end = chunk.state.position + TURN_RECORDS
        with self._lock:
            is_in_series = poller.prefetched.free_finished_series(self._item)
            is_known = is_in_series and self._chunk is not None
            if not (is_known or (self._may_take() and poller.allows_slices)):
                return None
            if not chunk.is_live:
                return None
            if is_in_series and self._value_handler is not None:
                following = self._queue_values(chunk, self._value_handler)
            else:
                following = self._queue_records(chunk, is_in_series=is_in_series)
            has_more = chunk.index < len(chunk.batch) and chunk.is_live
            self._chunk = chunk if has_more and chunk.state.position < self._turn_end else None
            return following

    def _queue_records(self, chunk: Chunk, *, is_in_series: bool) -> Iterator[Record] | None:
        poller = self._poller
        wanted = ITERATION_RECORDS if self._value_handler is None else FIRST_RECORDS
        undo = poller.decoder.checkpoint(chunk)
        try:
            if records := poller.decoder.take_slice(chunk, wanted):
                poller.queue_short_take(records)
        except BaseException:
            if not poller.prefetched:  # it was empty before, and gets the whole slice in one step
                undo()
            raise
        return poller.prefetched.continue_series(records) if records and is_in_series else None

    def _queue_values(self, chunk: Chunk, handler: ValueHandler) -> Iterator[Record] | None:
        """Only a thread does this, so Ctrl-C cannot interrupt it."""
        poller = self._poller
        assert poller.group is not None, "only a member has workers"
        if (values := poller.decoder.take_values(chunk, ITERATION_RECORDS, is_exact=False)) is None:
            return None
        permits = poller.prefetched.continue_series_with(values)
        return iter(ValueCursor(handler, values, permits, poller.group.core.in_flight))


def queue_values(
    poller: Poller, lock: StateCondition, may_take: Callable[[], bool], most: int
) -> None:
    """Queue slices of values until there are `most`, or the next records are not ordinary.

    A batch's worker thread calls this without the lock. `may_take` is as for `SliceReader`.
    """
    if not poller.taking.acquire(blocking=False):
        return
    threshold = collector.postpone()
    try:
        while (missing := most - len(poller.prefetched)) > 0:
            if (chunk := poller.decoder.open_for_slices(most)) is None:
                break
            with lock:
                if not (may_take() and poller.allows_slices and chunk.is_live):
                    break
                if (values := poller.decoder.take_values(chunk, missing, is_exact=True)) is None:
                    break
                poller.prefetched.add_values(values)
    finally:
        collector.resume(threshold)
        poller.taking.release()
    poller.on_slices_taken()
