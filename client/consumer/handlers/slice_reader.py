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
"""

from collections.abc import Callable, Iterator

from ringlog.client.consumer.poller import ITERATION_RECORDS, Poller
from ringlog.client.fetch.partition_state import Chunk
from ringlog.client.fetch.prefetch import RunningRecord
from ringlog.client.network.operations import StateCondition
from ringlog.client.record import Record

TURN_RECORDS = 1_000
"""A partition's turn ends after so many records, or with its batch."""


class SliceReader:
    """An iterator over the slices of one item's series. Its worker uses it without the lock."""

    def __init__(
        self,
        poller: Poller,
        lock: StateCondition,
        item: RunningRecord,
        may_take: Callable[[], bool],
    ) -> None:
        """`may_take` says whether workers may take records now. It is called with the lock."""
        self._poller = poller
        self._taking = poller.taking
        self._lock = lock
        self._item = item
        self._may_take = may_take
        self._chunk: Chunk | None = None
        """The chunk of the last slice, if its turn goes on."""
        self._left_in_turn = 0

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
            self._left_in_turn = TURN_RECORDS
            if (chunk := poller.decoder.open_for_slices(ITERATION_RECORDS)) is None:
                return None
        with self._lock:
            is_in_series = poller.prefetched.free_finished_series(self._item)
            is_known = is_in_series and self._chunk is not None
            if not (is_known or (self._may_take() and poller.allows_slices)):
                return None
            if not (records := self._queue_slice(chunk)):
                return None
            self._left_in_turn -= len(records)
            has_more = chunk.is_live and chunk.index < len(chunk.batch)
            self._chunk = chunk if has_more and self._left_in_turn > 0 else None
            return poller.prefetched.continue_series(records) if is_in_series else None

    def _queue_slice(self, chunk: Chunk) -> list[Record]:
        if not chunk.is_live:
            return []
        poller = self._poller
        undo = poller.decoder.checkpoint(chunk)
        try:
            if records := poller.decoder.take_slice(chunk, ITERATION_RECORDS):
                poller.queue_short_take(records)
        except BaseException:
            if not poller.prefetched:  # it was empty before, and gets the whole slice in one step
                undo()
            raise
        return records
