"""The lock of a consumer, and the word that something it guards has changed.

Owns the lock and who waits for the word. Must not know what is guarded.

`threading.Condition` does the same, but gives its lock back in Python, and Ctrl-C may come there in
front of it: then the lock stays taken for good. A lock that is one by birth is taken and given back
in one step of the interpreter.

Invariants:
    MN1 Wherever a signal handler raises, the lock is held inside `with`, and free behind it.

A wait for a lock during which no signal is slept through.

Owns how long a thread sleeps at a time. Must not know what it waits for.

The kernel may give a signal to any thread. CPython then only notes it, and the main thread, which
has to run the handler, sleeps on. Blocking signals in our threads instead would block them in every
process that a callback starts.

Invariants:
    WKF1 The main thread looks for signals every `LOOK_S`; others sleep through.

Telling a call that it has come amid the same call of its thread, as from a signal handler.

Owns which threads are inside. Must not know what is called.

Invariants:
    NAG1 The inner call does nothing: it would wait for the outer one, which waits for its return.
"""

import _thread
import math
import threading
import time
from collections.abc import Callable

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


class NotAgain:
    """One for each call of each object."""

    __slots__ = ("_inside",)

    def __init__(self) -> None:
        self._inside: set[int] = set()

    def call(self, function: Callable[[], object]) -> None:
        """Call it, unless this thread is amid such a call."""
        me = threading.get_ident()
        if me not in self._inside:
            try:
                self._inside.add(me)
                function()
            finally:
                self._inside.discard(me)


class Monitor(_thread.RLock):  # type: ignore[misc]  # typeshed calls it final, CPython does not
    """See the module; a `client.network.operations.Changed`."""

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
                return acquire(waiter, timeout)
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
