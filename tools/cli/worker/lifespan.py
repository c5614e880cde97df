"""`--lifespan`: a context manager that is open for as long as a process runs jobs."""

import functools
import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Any, Self

from ringlog.client.errors import ClientError, InvalidArgument
from ringlog.tools.cli.worker.function import import_object
from ringlog.tools.cli.worker.log_format import print_traceback

Lifespan = Callable[[], Any]

_SQLITE_THREAD_ARGUMENT = 4
"""The position of `check_same_thread`."""
_HINT = "define a function without parameters that opens the resources, yields, and closes them"


def load_lifespan(target: str | Lifespan) -> Lifespan:
    """Import `module:function`, or take the function. A generator function needs no decorator."""
    function: Any = import_object(target) if isinstance(target, str) else target
    try:
        inspect.signature(function, annotation_format=Format.FORWARDREF).bind()
    except (TypeError, ValueError) as error:
        raise InvalidArgument(f"cannot call --lifespan {target}: {error}", hint=_HINT) from None
    if inspect.iscoroutinefunction(function):
        raise InvalidArgument(f"--lifespan {target} does not yield", hint=_HINT)
    if inspect.isasyncgenfunction(function):
        return asynccontextmanager(function)
    return contextmanager(function) if inspect.isgeneratorfunction(function) else function


class OpenLifespan:
    """The lifespan of a blocking function. It closes normally however its `with` block ends."""

    def __init__(self, lifespan: Lifespan, *, has_one_caller: bool) -> None:
        self._lifespan = lifespan
        self._has_one_caller = has_one_caller
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with _reporting("opening"):
            self.open()
        return self

    def __exit__(self, *_: object) -> None:
        with _reporting("closing"):
            self.close()

    def open(self) -> None:
        """Run the lifespan up to its `yield`."""
        with _sqlite_for_any_thread() if self._has_one_caller else nullcontext():
            self._stack.enter_context(_blocking(self._lifespan()))

    def close(self) -> None:
        """Run the rest of the lifespan, if it is open."""
        self._stack.close()


@contextmanager
def _sqlite_for_any_thread() -> Iterator[None]:
    """Make `check_same_thread=False` the default of `sqlite3.connect` during the block.

    The lifespan needs the main thread, to install signal handlers and to close while a call hangs.
    So the function runs on another one, which is safe for SQLite if its calls never overlap.
    """
    try:
        import sqlite3
    except ImportError:  # this Python was built without it
        yield
        return
    original = sqlite3.connect

    @functools.wraps(original)
    def connect(*arguments: Any, **keywords: Any) -> object:  # noqa: ANN401 passed on
        # A module that the block imports may keep this function.
        if is_opening and len(arguments) <= _SQLITE_THREAD_ARGUMENT:
            keywords.setdefault("check_same_thread", False)
        return original(*arguments, **keywords)

    is_opening = True
    names = vars(sqlite3)
    names["connect"] = connect
    try:
        yield
    finally:
        is_opening = False
        if names["connect"] is connect:  # or the block has instrumented it, as tracing does
            names["connect"] = original


class AsyncOpenLifespan:
    """Like `OpenLifespan`, for an async function, whose lifespan may be blocking or async."""

    def __init__(self, lifespan: Lifespan) -> None:
        self._lifespan = lifespan
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        with _reporting("opening"):
            await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        with _reporting("closing"):
            await self.close()

    async def open(self) -> None:
        """Run the lifespan up to its `yield`."""
        manager = self._lifespan()
        if isinstance(manager, AbstractAsyncContextManager):
            await self._stack.enter_async_context(manager)
        else:
            self._stack.enter_context(_blocking(manager))

    async def close(self) -> None:
        """Run the rest of the lifespan, if it is open."""
        await self._stack.aclose()


def _blocking(manager: object) -> AbstractContextManager[object]:
    if isinstance(manager, AbstractContextManager):
        return manager
    if isinstance(manager, AbstractAsyncContextManager):
        raise InvalidArgument(
            "an async --lifespan needs an async function", hint="make both async, or neither"
        )
    raise InvalidArgument("--lifespan did not yield or return a context manager", hint=_HINT)


@contextmanager
def _reporting(step: str) -> Iterator[None]:
    try:
        yield
    except InvalidArgument:
        raise
    except Exception as error:
        print_traceback()
        raise ClientError(
            f"{step} the lifespan raised {error!r}", hint="see the traceback above"
        ) from error
