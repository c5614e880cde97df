"""Waiting for an end: by blocking, or by callback.

Owns the hand-over between the one thread that completes and any number that wait. Must not know
what it is that ends.

Invariants:
    J1  It ends once. Whoever waits before or after is woken; nobody is missed in between.
    J2  Callbacks run exactly once each, in the order added, and under no lock; what one raises
        is logged and does not stop the next. One added behind the end runs at once, by itself.
    J3  A wait can be interrupted: a signal handler's exception ends it at once.
    J4  It is `told` once every callback that was added before the end has returned.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Protocol

from ringlog.client.runtime import signal_safe

log = logging.getLogger("ringlog.client")


class Waiter(Protocol):
    """Somebody who waits: a lock that a thread holds, or a task's stand-in for one."""

    def release(self) -> None:
        """Let them go on. Called once at most, but for a task's where that was cut short."""


class Completion:
    """See the module."""

    __slots__ = ("callbacks", "done", "told", "waiters")

    def __init__(self) -> None:
        self.done = self.told = False
        self.waiters: dict[Waiter, None] = {}
        """In the order of coming. No list: each of a crowd that gives up would search it."""
        self.callbacks: deque[Callable[[], object]] = deque()

    def on_wait(self) -> None:
        """Called by a thread that is about to block."""

    def complete(self) -> None:
        """End: wake whoever waits, run the callbacks."""
        assert not self.done, "it ends once"
        self.done = True
        self.tell()

    def tell(self) -> None:
        """What `complete` does behind the end; again where that was cut short."""
        self.told = not self.callbacks
        self._wake()
        if self.told:
            return
        try:
            while self.callbacks:
                try:
                    callback = self.callbacks.popleft()
                except IndexError:  # whoever added it has taken it back
                    break
                _call(callback)
        finally:
            self.told = True
            self._wake()

    def _wake(self) -> None:
        for waiter in list(self.waiters):
            waiter.release()
            self.waiters.pop(waiter, None)  # not before: see `tell`

    def wait(self, timeout: float | None, *, told: bool = False, again: bool = False) -> bool:
        """Wait until it has ended; interruptible. Returns whether it has.

        Args:
            timeout: seconds; None waits as long as it takes.
            told: until its callbacks have run, too; `timeout` begins anew at the end.
            again: this thread has waited before, and `on_wait` has heard of it.
        """
        while not self.has_ended(told=told):
            waiter = threading.Lock()
            waiter.acquire()
            self.waiters[waiter] = None
            if self.has_ended(told=told):
                # It ended before we were among them, or has just released us: either is fine.
                break
            if not again:
                self.on_wait()
            if not signal_safe.acquire(waiter, timeout):
                self.waiters.pop(waiter, None)
                return self.has_ended(told=told)
        return True

    def has_ended(self, *, told: bool = False) -> bool:
        """`done`, or `told`, read anew: another thread sets it."""
        return self.told if told else self.done

    def add_callback(self, callback: Callable[[], object]) -> None:
        """Call back once it has ended; at once when it has."""
        if not self.done:
            self.callbacks.append(callback)
            if not self.has_ended():
                return
            try:
                # It ended in between. Taking one is atomic, so none runs twice.
                self.callbacks.remove(callback)
            except ValueError:
                return
        # Never those of others: nobody would know when they have returned (J4).
        _call(callback)


def _call(callback: Callable[[], object]) -> None:
    try:
        callback()
    except BaseException as error:
        # `sys.exit` ends a program in its main thread; elsewhere it would end the client.
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and isinstance(error, KeyboardInterrupt | SystemExit):
            raise
        log.exception("a delivery callback raised")
