"""The queue through which other threads pass callbacks to the reactor.

Callbacks run on the thread that calls `drain`, in the order in which they were posted. After `post`
returns, a descriptor stays readable until the next drain begins, so the reactor never sleeps while
a callback is queued. Posting never blocks, and callbacks posted after `close` are dropped.
"""

import collections
import threading
from collections.abc import Callable

from ringlog.storage.portable import Wakeup


class Completions:
    """A callback queue with a descriptor. Only `post` and `close` are thread-safe."""

    def __init__(self) -> None:
        self._calls: collections.deque[Callable[[], None]] = collections.deque()
        self._signalled = False
        # Reentrant, because a signal handler may post while its thread holds the lock.
        self._lock = threading.RLock()
        self._wakeup = Wakeup()

    def fileno(self) -> int:
        """Return the descriptor, which is readable when callbacks are queued."""
        return self._wakeup.fileno()

    def post(self, call: Callable[[], None], *, is_urgent: bool = False) -> None:
        """Queue a callback and wake the reactor. An urgent one goes first. Thread-safe."""
        # The lock stops `close` from freeing the descriptor for reuse while we write to it.
        with self._lock:
            if self.fileno() < 0:
                return
            if is_urgent:
                self._calls.appendleft(call)
            else:
                self._calls.append(call)
            self._signal()

    def drain(self, has_time: Callable[[], bool] = lambda: True) -> None:
        """Run queued callbacks while `has_time`, and at least one. Any that they post must wait."""
        # Do not take the lock: the thread that just woke us probably still holds it. Read the
        # descriptor, clear the flag and count the callbacks in this order, so that a callback whose
        # poster saw the flag set is included in the count.
        self._wakeup.clear()
        self._signalled = False
        try:
            for _ in range(len(self._calls)):
                self._calls.popleft()()
                if self._calls and not has_time():
                    break
        finally:
            # Signal again for the callbacks that the time limit or an exception has left.
            if self._calls and not self._signalled:
                with self._lock:
                    self._signal()

    def _signal(self) -> None:
        if not self._signalled:
            self._signalled = True
            self._wakeup.set()

    def close(self) -> None:
        """Close the descriptor. Idempotent."""
        with self._lock:
            self._wakeup.close()
