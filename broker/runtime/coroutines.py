"""Coroutines on the reactor thread, without asyncio, for work that takes several steps.

Such a coroutine may await only a `Pending`, whose `complete` is the callback of the awaited step.
"""

from collections.abc import Callable, Coroutine, Generator
from typing import Any, cast


class Pending[T]:
    """A result that a coroutine can await. Reactor thread only."""

    __slots__ = ("_error", "_value", "done", "on_done")

    def __init__(self) -> None:
        self.done = False
        self.on_done: Callable[[], None] | None = None
        """Set by whatever runs the coroutine, while it waits."""
        self._value: T | None = None
        self._error: Exception | None = None

    def complete(self, value: T | None, error: Exception | None = None) -> None:
        """Set the result, or the error that `await` raises. Only the first call has an effect."""
        if not self.done:
            self.done, self._value, self._error = True, value, error
            if self.on_done is not None:
                self.on_done()

    def result(self) -> T:
        """Return the result, or raise the error. Call this only once it is done."""
        if self._error is not None:
            raise self._error
        return cast("T", self._value)

    def __await__(self) -> Generator[Pending[T], None, T]:
        if not self.done:
            yield self
        return self.result()


class Task:
    """Runs a coroutine, resuming it inside the call that completes the `Pending` it waits for.

    An exception that the coroutine does not handle is raised from that call.
    """

    __slots__ = ("_coroutine", "_is_cancelled", "_is_running")

    def __init__(self, coroutine: Coroutine[Pending[Any], None, None]) -> None:
        """Nothing runs before `resume` is called."""
        self._coroutine = coroutine
        self._is_cancelled = self._is_running = False

    def resume(self) -> None:
        """Run the coroutine until it has to wait."""
        if not self._is_cancelled:
            self._is_running = True
            try:
                self._coroutine.send(None).on_done = self.resume
            except StopIteration:
                pass
            finally:
                self._is_running = False
        if self._is_cancelled:
            self._coroutine.close()

    def cancel(self) -> None:
        """End the coroutine where it waits, or next waits, and run its `finally` blocks."""
        self._is_cancelled = True
        if not self._is_running:
            self._coroutine.close()
