"""The lock of a consumer, and the word that something it guards has changed.

Owns the lock and who waits for the word. Must not know what is guarded.

`threading.Condition` does the same, but gives its lock back in Python, and Ctrl-C may come there in
front of it: then the lock stays taken for good. A lock that is one by birth is taken and given back
in one step of the interpreter.

Invariants:
    MN1 Wherever a signal handler raises, the lock is held inside `with`, and free behind it.
"""

import _thread
import threading

from ringlog.client import wakeful


class Monitor(_thread.RLock):  # type: ignore[misc]  # typeshed calls it final, CPython does not
    """See the module; a `client.waits.Changed`."""

    def __init__(self) -> None:
        """It is free, and nobody waits."""
        self._waiters: list[threading.Lock] = []

    @property
    def is_mine(self) -> bool:
        """Whether this thread has it."""
        return self._is_owned()  # type: ignore[attr-defined,no-any-return]  # as `Condition` asks

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the word, or for some seconds; the lock, held once, is free meanwhile."""
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        try:
            try:
                self.release()
                return wakeful.acquire(waiter, timeout)
            finally:
                self._take_back()
        finally:
            self._take_back()  # Ctrl-C may have come amid the first
            if waiter in self._waiters:
                self._waiters.remove(waiter)

    def _take_back(self) -> None:
        if not self.is_mine:
            self.acquire()

    def notify_all(self) -> None:
        """Say it, with the lock held."""
        while self._waiters:
            self._waiters.pop().release()
