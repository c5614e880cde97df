"""A timer heap for code that does no I/O. The caller supplies the current time.

A callback runs at most once, never early, and never after `cancel`. Cancelled timers are removed
when they exceed both `MIN_SWEEP` and half of the heap.
"""

import heapq
from collections.abc import Callable
from typing import Any

import msgspec

MIN_SWEEP = 64

Call = Callable[[int], None]
"""A timer callback, which receives the current time in milliseconds."""


class TimedCall(msgspec.Struct, eq=False):
    """A handle for a scheduled callback."""

    timers: CallHeap[*tuple[Any, ...]]
    call: Callable[..., None] | None

    def cancel(self) -> None:
        """Cancel the callback. Does nothing if it has already run or been cancelled."""
        if self.call is not None:
            self.call = None
            self.timers.note_cancelled()


class CallHeap[*Args]:
    """The timer heap of both clients and brokers. `Args` are the arguments of each callback.

    Calls run in order of their deadlines, and in order of registration if those are equal.
    """

    __slots__ = ("_cancelled", "_count", "_heap")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, TimedCall]] = []
        self._count = 0
        self._cancelled = 0

    def at(self, when_ms: int, call: Callable[[*Args], None]) -> TimedCall:
        """Schedule `call` to run when the clock reaches `when_ms`."""
        timed = TimedCall(self, call)
        self._count += 1
        heapq.heappush(self._heap, (when_ms, self._count, timed))
        return timed

    def next_ms(self) -> int | None:
        """Return the earliest deadline, or None if no callback is pending."""
        heap = self._heap
        while heap and heap[0][2].call is None:
            heapq.heappop(heap)
            self._cancelled -= 1
        return heap[0][0] if heap else None

    def run_due(self, now_ms: int, *args: *Args) -> None:
        """Run all due callbacks. Those that they schedule wait for the next run."""
        last = self._count
        later: list[tuple[int, int, TimedCall]] = []
        while self._heap and self._heap[0][0] <= now_ms:
            entry = heapq.heappop(self._heap)
            call = entry[2].call
            if call is None:
                self._cancelled -= 1
            elif entry[1] > last:
                later.append(entry)
            else:
                entry[2].call = None
                call(*args)
        for entry in later:
            heapq.heappush(self._heap, entry)

    def note_cancelled(self) -> None:
        """Count a cancelled timer, and compact the heap if there are too many."""
        self._cancelled += 1
        if self._cancelled > MIN_SWEEP and self._cancelled * 2 > len(self._heap):
            self._heap = [entry for entry in self._heap if entry[2].call is not None]
            heapq.heapify(self._heap)
            self._cancelled = 0


class Timers(CallHeap[int]):
    """A client's timers. Each callback receives the current time."""

    __slots__ = ()

    def run(self, now_ms: int) -> None:
        """Run all due callbacks, passing them `now_ms`."""
        self.run_due(now_ms, now_ms)
