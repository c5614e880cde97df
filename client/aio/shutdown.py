"""Clients of a loop that nobody closed: at the end of the loop, and when the last reference goes.

Owns who is asked to close, and in which order: as `client.network.shutdown` does for those with
threads.
Must not know what closing is.

Invariants:
    ALE1 A loop that closes its asynchronous generators, as `asyncio.run` does behind all tasks,
         closes members of groups first and then producers, each kind within its time. So does the
         end of the program with a loop that runs in another thread. The application's generators,
         which may have a last word, have `at_exit.GOODBYES_S` before that.
    ALE2 A client that nobody refers to any more is closed in the background, or at that end. So is
         a producer whose `async with` was cancelled.
    ALE3 A loop that is closed, or collected, ends whatever is still at work in it, there and then.
         Records that were open are told of, with their number; so at the end of the program.
    ALE4 `sys.exit` in a callback leaves the loop between two rounds, and behind the closing of
         ALE1 if that is near. Only the first does: the next would cut that closing short.
    ALE5 To be listed here keeps no client alive, also where its work refers back to it: as by a
         serializer that is a method of its owner.
"""

import asyncio
import contextlib
import os
import sys
import threading
import warnings
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextvars import Context
from typing import Protocol, cast

from ringlog.client.aio.waiting import begun, give_up, quiet, running_loop
from ringlog.client.errors import RinglogError
from ringlog.client.network import shutdown

log = shutdown.log

DAY_S = 86_400


class Closing(Protocol):
    """A client that may have something left to do."""

    async def close(self, timeout: float | None = None) -> None:
        """End within `timeout` seconds. Idempotent."""


class AtWork(Protocol):
    """What such a client does its work by."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """Where it is at work; None before and after."""

    def open_records(self) -> int:
        """How many records its end would lose."""

    def on_loop_closed(self) -> None:
        """End at once, and give everything back. Idempotent."""


Clients = weakref.WeakKeyDictionary[Closing, AtWork]
Flush = Callable[[float], Awaitable[None]]

members: Clients = weakref.WeakKeyDictionary()
"""Consumers: closed first, since what they call then may still send records."""

producers: Clients = weakref.WeakKeyDictionary()


class _Kept:
    """What a loop keeps until it is closed (ALE3).

    A loop tells nobody that it is closed, but it drops its timers then. So nothing but a timer may
    refer to this.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self.works: set[AtWork] = set()
        self.leaving: dict[Closing, asyncio.Task[None]] = {}
        """Those that are closed in the background, and by which task."""

    def stay(self) -> None:
        """In the running loop. Not for ever at once: some loops count time in 32 bits."""
        asyncio.get_running_loop().call_later(DAY_S, self.stay, context=Context())

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing() or os.getpid() != self._pid:
            return  # modules may be emptied by now; or it is all the parent's
        for work in list(self.works):
            work.on_loop_closed()
        for task in self.leaving.values():
            give_up(task)


class LoopEnd:
    """Stands among the asynchronous generators of a loop, which closes them while it has IO."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = weakref.ref(loop)
        self._is_closing = self._has_closed = False
        self._has_exit = False
        self._exits: list[SystemExit] = []
        """The one that is yet to be raised."""

    async def aclose(self) -> None:
        """The loop ends."""
        drain_s = shutdown.drain_s()
        self._is_closing = True
        try:
            if generators := [task for task in asyncio.all_tasks() if _closes_generator(task)]:
                await asyncio.wait(generators, timeout=shutdown.GOODBYES_S)
            for clients, timeout in ((members, shutdown.GOODBYES_S), (producers, drain_s)):
                await asyncio.gather(*(_close(client, timeout) for client in self._here(clients)))
        finally:
            self._is_closing, self._has_closed = False, True
        # Not from this task: nobody would fetch its exception, which asyncio logs.
        asyncio.get_running_loop().call_soon(self._exit)

    def exit_soon(self, error: SystemExit) -> None:
        """See ALE4."""
        if self._has_exit:
            log.info("a delivery callback exits with %r, and is not the first", error.code)
            return
        self._has_exit = True
        self._exits.append(error)
        asyncio.get_running_loop().call_soon(self._exit_or_wait)

    def _exit_or_wait(self) -> None:
        if asyncio.all_tasks():
            self._exit()
        else:
            # The last has just ended, perhaps: then the loop stops in this round.
            asyncio.get_running_loop().call_soon(self._exit)

    def _exit(self) -> None:
        is_to_close = self._is_closing or (not self._has_closed and _is_ending())
        if self._exits and not is_to_close:
            raise self._exits.pop()

    def close(self, timeout: float | None = None) -> None:
        """The program ends."""
        loop = self._loop()
        if loop is not None and loop.is_running():
            with contextlib.suppress(TimeoutError):  # what that costs is told below
                asyncio.run_coroutine_threadsafe(self.aclose(), loop).result(timeout)
        for producer, work in self._here(producers).items():
            tell_of_loss(repr(producer), work)

    def _here(self, clients: Clients) -> dict[Closing, AtWork]:
        loop = self._loop()
        return {client: work for client, work in list(clients.items()) if work.loop is loop}


_ends: "weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, LoopEnd]" = weakref.WeakKeyDictionary()
# No loop of the parent runs in a child.
os.register_at_fork(after_in_child=_ends.clear)

_kept: "weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.ref[_Kept]]"
_kept = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_kept.clear)


def _kept_by(loop: asyncio.AbstractEventLoop) -> _Kept | None:
    return _kept[loop]() if loop in _kept else None


def _kept_here() -> _Kept:
    loop = asyncio.get_running_loop()
    if (kept := _kept_by(loop)) is None:
        kept = _Kept()
        kept.stay()
        _kept[loop] = weakref.ref(kept)
    return kept


def _closes_generator(task: "asyncio.Task[object]") -> bool:
    """Whether it runs an `aclose()`, whose type has no public name."""
    return type(task.get_coro()).__name__ == "async_generator_athrow"


def _is_ending() -> bool:
    """Whether the running loop is about to close its generators: that takes two rounds to begin."""
    names = (getattr(task.get_coro(), "__name__", "") for task in asyncio.all_tasks())
    return asyncio.AbstractEventLoop.shutdown_asyncgens.__name__ in names


def watch(work: AtWork) -> None:
    """It begins in the running loop: close what is left when that ends."""
    _kept_here().works.add(work)
    _await_end()


def _await_end() -> None:
    """Of the running loop, if any; too late once that closes its generators."""
    loop = running_loop()
    if loop is None or loop in _ends:
        return
    end = _ends[loop] = LoopEnd(loop)
    shutdown.producers.add(end)
    # A generator would hold the loop for ever. Nothing but `aclose` is asked of it.
    on_first = sys.get_asyncgen_hooks().firstiter
    if on_first is not None:
        on_first(cast("AsyncGenerator[None]", end))


def unwatch(work: AtWork, loop: asyncio.AbstractEventLoop) -> None:
    """It has ended."""
    if (kept := _kept_by(loop)) is not None:
        kept.works.discard(work)


def call_back(callback: Callable[[], object]) -> None:
    """Call a function of the application's amid a round, which an exit must not cut short."""
    try:
        callback()
    except SystemExit as error:
        # Other threads cannot end a program: `completion` logs it there.
        if threading.current_thread() is not threading.main_thread():
            raise
        try:
            _ends[asyncio.get_running_loop()].exit_soon(error)
        except (RuntimeError, KeyError):  # nor can a finalizer (ALE3)
            log.warning("a delivery callback exits with %r behind its loop: in vain", error.code)


def enlist(client: Closing, clients: Clients, work: AtWork) -> None:
    """Have a client closed at the end of its loop. It has to keep `work` itself: see ALE5."""
    clients[client] = weakref.proxy(work)
    _await_end()  # its first call may be a generator's last word


def abandoned(client: Closing, clients: Clients, work: AtWork, flush: Flush | None = None) -> None:
    """The last reference to an open client goes (`__del__`), in whichever thread: see ALE2."""
    loop = work.loop
    if loop is None or loop.is_closed():
        return
    enlist(client, clients, work)

    def begin() -> None:
        if work.loop is not None:
            leave(client, flush)

    loop.call_soon_threadsafe(begin)
    text = f"{client!r} was not closed: use it in `async with`, or await its close()"
    warnings.warn(text, ResourceWarning, source=client, stacklevel=3)


def leave(client: Closing, flush: Flush | None) -> "asyncio.Task[None]":
    """Close a client in the background, and keep it until then: see ALE2."""

    async def flush_and_close() -> None:
        if flush is not None:
            # A cancellation here leaves what is open to the end of the loop; in `close` it would
            # be given up.
            with contextlib.suppress(RinglogError):
                await flush(shutdown.DRAIN_S)
        await _close(client, shutdown.GOODBYES_S if flush is None else 0)

    task = _kept_here().leaving[client] = quiet(asyncio.create_task(begun(flush_and_close)))
    return task


def close_soon(client: Closing, timeout: float) -> None:
    """Close a client in a task of its own: what runs in this one is waited for meanwhile."""
    if client not in (leaving := _kept_here().leaving):
        closing = begun(lambda: _close(client, timeout))
        leaving[client] = quiet(asyncio.create_task(closing, context=Context()))


def tell_of_loss(name: str, work: AtWork) -> None:
    """See ALE3."""
    if count := work.open_records():
        log.error(
            "%s: its event loop ended with %d records open, which may be lost; "
            "use it in `async with`, or await its close()", name, count,
        )  # fmt: skip


async def _close(client: Closing, timeout: float) -> None:
    try:
        await client.close(timeout)
    except RinglogError as error:
        log.error("%r: %s", client, error)
    except Exception:
        # Of a function of the application's.
        log.exception("%r", client)
    _kept_here().leaving.pop(client, None)
