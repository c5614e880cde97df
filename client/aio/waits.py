"""Going through a call that waits, asks and tells, by awaiting.

Owns the twin of `client.waits.run`, and what stands for a consumer's lock in a loop. Decides
nothing.

Invariants:
    AWT1 Between two awaits no other task comes in between, so the lock locks nothing. It tells a
        signal handler, or a `__del__`, that it came amid a call.
    AWT2 A cancellation is raised where the call waits, so that whatever it holds is given back.
"""

import inspect
import types
from typing import Protocol

from ringlog.client.aio.waiting import Crowd
from ringlog.client.config import refuse_unrun
from ringlog.client.engine import Question, monotonic_ms
from ringlog.client.requests import Answer
from ringlog.client.steps import Ask
from ringlog.client.waits import T, Told, Until, Waits


class AsyncCaller(Protocol):
    """A client whose calls are awaited."""

    async def call_all(
        self, questions: list[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests side by side; `answers[i]` is to question i."""


class LoopChanged:
    """See `client.waits.Changed`."""

    def __init__(self) -> None:
        self.crowd = Crowd()
        self._entered = 0

    @property
    def is_mine(self) -> bool:
        """Whether somebody is amid a call: see AWT1."""
        return self._entered > 0

    def __enter__(self) -> bool:
        self._entered += 1
        return True

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
        /,
    ) -> None:
        self._entered -= 1

    def notify_all(self) -> None:
        """Say that something has changed."""
        self.crowd.wake()

    async def word(self, until_ms: int) -> None:
        """Wait for a change; others may call meanwhile."""
        entered, self._entered = self._entered, 0
        try:
            await self.crowd.wait(max(0, until_ms - monotonic_ms()) / 1000)
        finally:
            self._entered = entered

    def wait(self, timeout: float | None = None) -> bool:
        """Is never called: `run` awaits the word."""
        raise AssertionError(f"a wait of {timeout} s that would block the loop")


async def run(client: AsyncCaller, changed: LoopChanged, waits: Waits[T]) -> T:
    """Go through all of it."""
    try:
        wanted = next(waits)
        while True:
            try:
                got = await _wait(client, changed, wanted)
            except GeneratorExit:
                # The loop is gone: there is nothing to wait by.
                waits.close()
                raise
            except BaseException as error:  # noqa: BLE001 raised where it was yielded
                wanted = waits.throw(error)
            else:
                wanted = waits.send(got)
    except StopIteration as end:
        result: T = end.value
        return result


async def _wait(client: AsyncCaller, changed: LoopChanged, wanted: Ask | Until | Told) -> object:
    match wanted:
        case Ask(questions, timeout_ms, retry):
            return await client.call_all(list(questions), timeout_ms=timeout_ms, retry=retry)
        case Until(until_ms):
            await changed.word(until_ms)
        case Told(call):
            told = call()
            if inspect.isawaitable(told):
                told = await told
            refuse_unrun("a callback", told)
    return None
