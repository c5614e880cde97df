"""Code that waits for a socket, written once for threads and for asyncio tasks.

Such code is a generator that takes a `Wait` or None. With None it blocks, and never yields. It is
not a coroutine, which would warn if Ctrl-C came before its first step.
"""

import types
from collections.abc import Awaitable, Callable, Generator, Sequence

type SocketSteps[T] = Generator[object, None, T]

Wait = Callable[[Sequence[int], int], Awaitable[None]]
"""Suspends a task until one of the descriptors is readable, for at most some milliseconds."""


def run_blocking[T](steps: SocketSteps[T]) -> T:
    """Return the result of steps that have no `Wait`, and therefore never yield."""
    try:
        next(steps)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]  # it is the generator's result
    raise AssertionError("a blocking send was suspended")


@types.coroutine
def run_in_task[T](steps: SocketSteps[T]) -> SocketSteps[T]:
    """Make steps that have a `Wait` awaitable."""
    return (yield from steps)
