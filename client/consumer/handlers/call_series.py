"""Let a worker of `run` make a series of quick calls for one round of locks and bookkeeping.

Starting a call takes the consumer's lock, claims the record's key and sets its deadline. That costs
several times as much as a quick handler. So if a worker's last calls were quick, the dispatcher
gives it the records for a *series* of calls, and the worker pops them without the lock.

- The handler still gets one record at a time, and each is acked or nacked when it returns. A crash
  is therefore blamed on the same record as with separate calls.
- A series begins only while no other handler runs, and it ends before another handler starts. So no
  key is handled twice at once, although the series claims no keys.
- During a series, the queue does not know which record is running. Code that needs to know first
  calls `PrefetchQueue.end_series`, which stops the series and does the bookkeeping of its latest
  record. That record's time limits count from the start of the series.
- A series starts no call after `SERIES_MS`, or while an event such as a revocation is pending.
- If the only worker's series of very quick calls empties the queue, it reads further records
  itself. See `client.consumer.handlers.slice_reader`.
- A worker that is woken during a series does not end it at once, but sleeps for `SERIES_MS` and
  then looks again. So a slow record delays other keys by at most twice that time.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress, repeat
from operator import length_hint

from ringlog.client.clock import monotonic_ns
from ringlog.client.consumer.time_slices import time_slice
from ringlog.client.fetch.prefetch import PrefetchQueue, RunningRecord
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import ProcessingLimits
from ringlog.client.record import Record

SERIES_MS = 2
SERIES_WITH_SLICES_MS = 10
"""The time of a series that takes slices. No other worker waits for it, because there is none."""
MIN_RECORDS = 8
"""How many records in a row must be quick before the first series."""
MAX_RECORDS = 500

QUICK_NS = 30_000
"""The time of a quick record. A slower handler may wait for I/O, which workers can overlap."""
QUICK_ALONE_NS = 250_000
"""The same for a single worker. Above it, a series would gain little."""
MANY_RUNNING = 32
SAMPLE = 16
"""While so many handlers run, only one item in this many is timed. No series could begin anyway."""

SlicesOf = Callable[[RunningRecord], Iterator[Iterator[Record]]]
"""Returns the slices that may continue an item's series."""


class CallSeries:
    """Times the calls of one `run`, and begins a series when they are quick."""

    def __init__(self, core: GroupCore, prefetched: PrefetchQueue, workers: int) -> None:
        self._core = core
        self._prefetched = prefetched
        self._quick_ns = QUICK_NS if workers > 1 else QUICK_ALONE_NS
        self._quick_records = 0
        """How many records in a row were quick, which is the size of the next series.

        Workers update it without the lock. If two do so at once, one update is lost, which changes
        only the size of a series.
        """
        self._untimed = 0
        self._wants_slices = False
        """Whether a whole take was quick, and the last item averaged under `QUICK_NS`."""

    @property
    def is_quick(self) -> bool:
        """Whether the latest records were quick enough for a series."""
        return self._quick_records >= MIN_RECORDS

    def is_under_way(self, now_ms: int) -> bool:
        """Return True if a worker has a series whose time is not up. Call this with the lock."""
        since_ms = self._prefetched.series_since_ms
        return since_ms is not None and now_ms < since_ms + SERIES_MS

    def begin(
        self, item: RunningRecord, limits: ProcessingLimits, slices_of: SlicesOf | None = None
    ) -> Iterable[Record]:
        """Return a new item's record, followed by its series if it gets one.

        Call this with the lock, and iterate without it.
        """
        if self._untimed:
            self._untimed -= 1
            return (item.record,)
        if not self._quick_records and self._prefetched.running >= MANY_RUNNING:
            self._untimed = SAMPLE - 1
        core = self._core
        following = None
        slices = slices_of(item) if self._wants_slices and slices_of is not None else None
        until_ms = item.since_ms + (SERIES_MS if slices is None else SERIES_WITH_SLICES_MS)
        may_begin = self._quick_records >= MIN_RECORDS and core.may_begin(until_ms)
        if may_begin and (records := core.dispatcher.next_series(self._quick_records)):
            following = self._prefetched.begin_series(
                item,
                records,
                lambda record: core.in_flight.begin(record, item.since_ms, limits),
            )
            if slices is not None:
                following = chain.from_iterable(chain((following,), slices))
        return chain.from_iterable(self._timed(item, following, until_ms))

    def _timed(
        self, item: RunningRecord, following: Iterator[Record] | None, until_ms: int
    ) -> Iterator[Iterable[Record]]:
        """Yield the item's records in two parts, so that no Python code runs for each of them."""
        began_ns = monotonic_ns()
        counter = repeat(True, sys.maxsize)  # noqa: FBT003 unlike `count`, it allocates nothing
        yield (item.record,)
        if following is not None:
            left_ns = until_ms * 1_000_000 - monotonic_ns()
            records = time_slice(following, self._core, left_ns, monotonic_ns)
            yield compress(records, counter)  # this selects every record, and so counts them
        handled = 1 + sys.maxsize - length_hint(counter)
        took_ns = monotonic_ns() - began_ns
        self._wants_slices = self._quick_records == MAX_RECORDS and took_ns <= handled * QUICK_NS
        if took_ns > handled * self._quick_ns:
            self._quick_records = 0
        else:
            self._quick_records = min(MAX_RECORDS, self._quick_records + handled)
