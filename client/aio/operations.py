"""Going through a call that waits, asks and tells, by awaiting.

Owns the twin of `client.network.operations.run`, and what stands for a consumer's lock in a loop.
Decides
nothing.

Invariants:
    AWT1 Between two awaits no other task comes in between, so no task waits for the lock. It keeps
        other threads out, and tells a signal handler, or a `__del__`, that it came amid a call.
    AWT2 A cancellation is raised where the call waits, so that whatever it holds is given back.
"""

import inspect
from typing import Protocol

from ringlog.client.aio.waiting import Crowd
from ringlog.client.network.engine import Question, monotonic_ms
from ringlog.client.network.operations import Ask, T, Told, Until, Waits
from ringlog.client.network.requests import Answer
from ringlog.client.runtime.config import refuse_unrun
from ringlog.client.runtime.signal_safe import Monitor


class AsyncCaller(Protocol):
    """A client whose calls are awaited."""

    async def call_all(
        self, questions: list[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests side by side; `answers[i]` is to question i."""


class LoopChanged(Monitor):  # type: ignore[misc]  # see there
    """See `operations.Changed`. A count in Python would stay raised where an exit strikes."""

    def __init__(self) -> None:
        super().__init__()
        self.crowd = Crowd()

    def notify_all(self) -> None:
        """Say that something has changed."""
        self.crowd.wake()

    async def word(self, until_ms: int) -> None:
        """Wait for a change; others may call meanwhile."""
        try:
            try:
                await self.crowd.wait(max(0, until_ms - monotonic_ms()) / 1000, self.release)
            finally:
                self._take_back()
        finally:
            self._take_back()  # an exit may have come amid the first

    def wait(self, timeout: float | None = None) -> bool:
        """Is never called: `run` awaits the word."""
        raise AssertionError(f"a wait of {timeout} s that would block the loop")


async def run(client: AsyncCaller, changed: LoopChanged | None, waits: Waits[T]) -> T:
    """Go through all of it. `changed` may be None if `waits` never yields `Until`."""
    try:
        wanted = next(waits)
        while True:
            try:
                got = await _wait(client, changed, wanted)
            except GeneratorExit:
                raise  # the loop is gone: there is nothing to wait by
            except BaseException as error:  # noqa: BLE001 raised where it was yielded
                wanted = waits.throw(error)
            else:
                wanted = waits.send(got)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        waits.close()  # also for an exit that strikes between two steps: it may hold the lock


async def _wait(
    client: AsyncCaller, changed: LoopChanged | None, wanted: Ask | Until | Told
) -> object:
    match wanted:
        case Ask(questions, timeout_ms, retry):
            return await client.call_all(list(questions), timeout_ms=timeout_ms, retry=retry)
        case Until(until_ms):
            assert changed is not None, "only a consumer waits for changes"
            await changed.word(until_ms)
        case Told(call):
            told = call()
            if inspect.isawaitable(told):
                told = await told
            refuse_unrun("a callback", told)
    return None
