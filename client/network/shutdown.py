"""Clients that nobody closed: at the end of the program, and when the last reference goes.

Owns who is asked to close, in which order, and how long all of them may take together; and how
long a producer's `with` waits. Must not know what closing is.

Invariants:
    EX1 At the end members of groups say goodbye, which takes `GOODBYES_S` at most, all together;
        then producers deliver what they hold, within `DRAIN_S`, or `INTERRUPTED_S` when the
        program ends by Ctrl-C. A further Ctrl-C ends it at once. Each leaves time for those
        behind it: one whose broker is away cannot use up theirs.
    EX2 A client that nobody refers to any more is closed in the background: nobody else could, and
        a member would hold its partitions for ever.
    EX3 A child of `multiprocessing` ends as other programs do: once its threads have ended, but for
        daemons, whatever it was started with, and from whichever thread.
    EX4 A close in the background for which no thread can be started costs its client nothing: it is
        tried again each `RETRY_MS`, and the end of the program makes up for it.
    EX5 Whatever cuts a producer short, its records have `DRAIN_S`, or `INTERRUPTED_S` after Ctrl-C.
        A cancellation does not tell what is behind it, so it gives nothing up: its `with` waits
        `CANCELLED_S`, and the rest of the time passes in the background, or as the end of the loop
        or the program says.
"""

import atexit
import contextlib
import contextvars
import functools
import os
import sys
import threading
import traceback
import types
import warnings
import weakref
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Protocol

from ringlog.client.errors import RinglogError
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.runtime import io_log

log = io_log.log
"""Of `io_log`, which ends behind this: at the end of a program the last one registered is first."""

GOODBYES_S = 5.0
DRAIN_S = 30.0
INTERRUPTED_S = 5.0
CANCELLED_S = 1.0
"""Not nothing: behind a cancelled task its loop may be closed by hand, or its process be ended."""

KEPT_S = 1.0
"""Kept for each client that is still to be closed; half of the time at most, for all of them.

It goes on sending while it waits for its turn, so this is only for the last that it took.
"""

RETRY_MS = 100

FINALIZERS_LAST = -50
"""Behind the finalizers of the application and of queues, before temporary directories go."""


class Closing(Protocol):
    """A client that may have something left to do."""

    def close(self, timeout: float | None = None) -> None:
        """End within `timeout` seconds. Idempotent."""


class Post(Protocol):
    """`client.network.io_thread.Client.post`."""

    def __call__(self, fn: Callable[[int], None], after_ms: int = 0) -> None:
        """Have `fn` called by the client's IO thread."""


members: "weakref.WeakSet[Closing]" = weakref.WeakSet()
"""Consumers: closed first, since what they call then may still send records."""

producers: "weakref.WeakSet[Closing]" = weakref.WeakSet()

_ended_by: BaseException | None = None
"""What nobody caught, once the program ends."""

called_amid = contextvars.ContextVar[BaseException | None]("called_amid", default=None)
"""What was being handled where a coroutine was made that runs in another task (`aio.amid`)."""

_leaving: set[threading.Event] = set()
"""Of clients that are closed in the background: each is set when that has ended."""

_threadless: "weakref.WeakSet[Closing]" = weakref.WeakSet()
"""Those that wait for a thread (EX4): garbage has left the other sets before its `__del__`."""


def abandoned(client: Closing, post: Post) -> None:
    """The last reference to an open client goes (`__del__`): close it in the background."""
    main = threading.main_thread()
    if threading.current_thread() is main and not main.is_alive():
        # In a function of `atexit`: nobody may wait behind it, so it has a time of its own.
        _close(client, drain_s())
    else:
        close_soon(client, post, DRAIN_S)
    text = f"{client!r} was not closed: use it in `with`, or call close()"
    warnings.warn(text, ResourceWarning, source=client, stacklevel=3)


def close_soon(client: Closing, post: Post, timeout: float) -> None:
    """Close a client in the background: its thread may be amid a call of it.

    `post` has a function called by the client's IO thread. Garbage is collected at any moment, also
    while a thread is being started, with a lock of Python's held that the start of another needs.
    """
    ended = threading.Event()
    _leaving.add(ended)

    def end() -> None:
        _leaving.discard(ended)
        ended.set()

    def leave() -> None:
        _close(client, timeout)
        end()

    def begin(_now_ms: int) -> None:
        try:
            threading.Thread(target=leave, name="ringlog-leave", daemon=True).start()
        except RuntimeError:
            if client not in _threadless:
                log.warning("%r is closed later: no thread can be started", client)
                _threadless.add(client)
            end()
            with contextlib.suppress(RinglogError):  # it has ended meanwhile
                post(lambda _now_ms: close_soon(client, post, timeout), RETRY_MS)

    try:
        post(begin)
    except RinglogError:
        end()  # else the end of the program would wait for it, all of its time
        raise


def _close(client: Closing, timeout: float) -> None:
    try:
        client.close(timeout)
    except RinglogError as error:
        log.error("%r: %s", client, error)
    except Exception:
        # Of a function of the application's.
        log.exception("%r", client)


@contextlib.contextmanager
def yielding_to(error: BaseException | None, client: object) -> Iterator[None]:
    """A failure to close is only logged where it would replace Ctrl-C or a cancellation."""
    try:
        yield
    except RinglogError as failure:
        if error is None or isinstance(error, Exception | SystemExit | GeneratorExit):
            raise
        log.error("%r: %s", client, failure)


def drain_s() -> float:
    """See EX5. Ctrl-C has ended the program, or is on its way, as in `with`, children and loops."""
    errors = (getattr(sys, "last_value", None), sys.exception())
    return INTERRUPTED_S if any(isinstance(one, KeyboardInterrupt) for one in errors) else DRAIN_S


def timeout_of_with(error: BaseException | None) -> float | None:
    """How long a producer's `with` waits that `error` leaves; None: as long as deliveries take."""
    if is_cancellation(error):
        return CANCELLED_S
    return None if error is None or isinstance(error, Exception) else drain_s()


def is_cancellation(error: BaseException | None) -> bool:
    """Whether it is none of Python's own ways out of a block, as that of asyncio is none."""
    return not isinstance(error, Exception | SystemExit | GeneratorExit | KeyboardInterrupt | None)


def error_in_flight(*, of_main: bool = True) -> BaseException | None:
    """What whoever calls is handling, as a `with` that is left by it.

    If it is a matter `of_main`, the main thread, also what ended that and with it the program.
    """
    return sys.exception() or called_amid.get() or (_ended_by if of_main else None)


def close_all() -> None:
    """The program ends."""
    global _ended_by  # noqa: PLW0603 a program ends once
    _ended_by = getattr(sys, "last_value", None)
    try:
        _within(GOODBYES_S, members)
        senders = dict.fromkeys([*producers, *_threadless])
        _within(drain_s(), senders)
    except KeyboardInterrupt:
        log.error("interrupted: what was not delivered yet is given up")


def _within(timeout: float, clients: Iterable[Closing]) -> None:
    until_ms = monotonic_ms() + round(timeout * 1000)
    waiting = list(clients)
    kept_s = min(KEPT_S, timeout / 2 / max(1, len(waiting)))
    for behind, client in zip(reversed(range(len(waiting))), waiting, strict=True):
        _close(client, max(0, (until_ms - monotonic_ms()) / 1000 - behind * kept_s))
    for ended in list(_leaving):
        ended.wait(max(0, until_ms - monotonic_ms()) / 1000)


def _close_all_of_child() -> None:
    """A child of `multiprocessing` has done its work; its threads may still send."""
    if _is_spawned():
        return  # It runs the functions of `atexit` behind this: others may send, and ours is there.

    def close() -> None:
        close_all()
        io_log.flush()

    def close_behind_others() -> None:
        while others := _other_threads():
            others[0].join()
        close()

    # The fork of an executor's thread may fail at joining itself, and then waits for nobody.
    if _other_threads() and threading.current_thread() not in _executor_threads():
        # Not here: those of an executor are told to end behind this. No daemon, as this may be.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=close_behind_others, name="ringlog-leave", daemon=False).start()
            return
    close()


def _is_spawned() -> bool:
    """Whether the finalizers return to `spawn_main`, which ends by `sys.exit`. In doubt: no.

    The start method does not tell: it is that of children to come, and anybody may set it.
    """
    frames = traceback.walk_stack(sys._getframe())  # noqa: SLF001 documented; `inspect` is slow to load
    modules = (frame.f_globals.get("__name__") for frame, _line in frames)
    between = (__name__, "multiprocessing.util", "multiprocessing.process")
    # The nearest two: a fork server calls `spawn._main` as well, and a fork keeps its parent's.
    return [name for name in modules if name not in between][:2] == ["multiprocessing.spawn"] * 2


def _other_threads() -> list[threading.Thread]:
    """Those that the end of a program waits for."""
    ours = {threading.main_thread(), threading.current_thread()}
    others = (thread for thread in threading.enumerate() if thread not in ours)
    return [thread for thread in others if not thread.daemon or thread in _executor_threads()]


def _executor_threads() -> Container[threading.Thread]:
    """Those of all `ThreadPoolExecutor`s: Python waits for them also where they are daemons."""
    return getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", ())


def _begin_process() -> None:
    """This module is loaded, or a fork has made a child."""
    # What the parent closes is not waited for in a child.
    _leaving.clear()
    _threadless.clear()
    # To load it costs every program 5 ms; its children have it.
    util = sys.modules.get("multiprocessing.util")
    if util is not None:
        _follow(util)


@functools.cache
def _follow(util: types.ModuleType) -> None:
    """Close with the finalizers of `multiprocessing`. Once: children inherit it."""

    def finalize(_util: object = None) -> None:
        util.Finalize(None, _close_all_of_child, exitpriority=FINALIZERS_LAST)

    finalize()
    # A child that is yet to begin drops all finalizers when it does.
    util.register_after_fork(util, finalize)


atexit.register(close_all)
_begin_process()
os.register_at_fork(after_in_child=_begin_process)
