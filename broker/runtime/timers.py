"""The broker's timers: the heap that clients also use, with callbacks that take no arguments."""

from ringlog.client.runtime.timers import CallHeap, TimedCall

HeapTimer = TimedCall


class TimerHeap(CallHeap[()]):
    """Scheduled callbacks, ordered by their deadline in monotonic milliseconds."""

    call_at = CallHeap[()].at
    next_deadline_ms = CallHeap[()].next_ms
