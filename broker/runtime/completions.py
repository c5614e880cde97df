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

    def post(self, call: Callable[[], None]) -> None:
        """Queue a callback and wake the reactor. Thread-safe."""
        # The lock stops `close` from freeing the descriptor for reuse while we write to it.
        with self._lock:
            if self.fileno() < 0:
                return
            self._calls.append(call)
            self._signal()

    def drain(self) -> None:
        """Run the queued callbacks. Any that they post are left for the next drain."""
        # Do not take the lock: the thread that just woke us probably still holds it. Read the
        # descriptor, clear the flag and count the callbacks in this order, so that a callback whose
        # poster saw the flag set is included in the count.
        self._wakeup.clear()
        self._signalled = False
        try:
            for _ in range(len(self._calls)):
                self._calls.popleft()()
        except BaseException:
            # Signal again, so that the remaining callbacks run if the caller continues.
            with self._lock:
                if self._calls:
                    self._signal()
            raise

    def _signal(self) -> None:
        if not self._signalled:
            self._signalled = True
            self._wakeup.set()

    def close(self) -> None:
        """Close the descriptor. Idempotent."""
        with self._lock:
            self._wakeup.close()
