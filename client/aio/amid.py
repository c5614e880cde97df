"""A coroutine method that knows the error amid which it was called, in whichever task it runs.

Owns carrying that error there: `gather`, `shield` and `wait_for` run what they are given in a task
of its own, which handles no error. Must not know what is made of it.

Invariants:
    AMD1 To `inspect` and to mocks the method stays a coroutine function; where no error is being
         handled it is the plain method.
"""

import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar, cast

from ringlog.client import at_exit

Method = TypeVar("Method", bound=Callable[..., Awaitable[None]])


class _Amid:
    def __init__(self, method: Callable[..., Awaitable[None]]) -> None:
        self._method = method

    def __getattribute__(self, name: str) -> object:
        """Who finds it in its class, as `create_autospec` does, takes it for the function."""
        method = super().__getattribute__("_method")
        return method if name == "_method" else getattr(method, name)

    def __get__(self, instance: object, owner: type) -> Callable[..., Awaitable[None]]:
        method: Callable[..., Awaitable[None]] = self._method.__get__(instance, owner)
        error = sys.exception()
        return method if instance is None or error is None else partial(_run, error, method)


async def _run(
    error: BaseException, method: Callable[..., Awaitable[None]], *given: object, **named: object
) -> None:
    before = at_exit.called_amid.get()
    at_exit.called_amid.set(error)
    try:
        await method(*given, **named)
    finally:
        at_exit.called_amid.set(before)


def knows_its_error(method: Method) -> Method:
    """Decorate a method, in which `at_exit.error_in_flight` is to give its caller's."""
    return cast("Method", _Amid(method))
