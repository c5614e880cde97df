"""The broker's timers: the heap that clients also use, with callbacks that take no arguments."""

from ringlog.client.runtime.timers import CallHeap, TimedCall

HeapTimer = TimedCall


class TimerHeap(CallHeap[()]):
    """Pending calls by deadline, in milliseconds of the monotonic clock."""

    call_at = CallHeap[()].at
    next_deadline_ms = CallHeap[()].next_ms
