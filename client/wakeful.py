"""A wait for a lock during which no signal is slept through.

Owns how long a thread sleeps at a time. Must not know what it waits for.

The kernel may give a signal to any thread. CPython then only notes it, and the main thread, which
has to run the handler, sleeps on. Blocking signals in our threads instead would block them in every
process that a callback starts.

Invariants:
    WKF1 The main thread looks for signals every `LOOK_S`; others sleep through.
"""

import math
import threading
import time

LOOK_S = 0.25

_clock_s = time.monotonic  # noqa: TID251 that of the locks


def acquire(lock: threading.Lock, timeout: float | None) -> bool:
    """Take `lock` within `timeout` seconds (None: whenever); returns whether it was taken."""
    if threading.get_ident() != threading.main_thread().ident:
        return lock.acquire(timeout=-1 if timeout is None else max(0.0, timeout))
    left_s = math.inf if timeout is None else timeout
    until_s = _clock_s() + left_s
    while left_s > LOOK_S:
        if lock.acquire(timeout=LOOK_S):
            return True
        left_s = until_s - _clock_s()
    return lock.acquire(timeout=max(0.0, left_s))
