"""The threads on which the asyncio API runs blocking calls.

They are not the loop's default executor, which long waits would exhaust. They end when their pool
is garbage collected.
"""

import functools
import threading
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from ringlog.pubsub.backend import Backend


class Pools(NamedTuple):
    """The threads for one producer, consumer or connection."""

    quick: Executor
    """For taking and handing over messages."""
    slow: Executor
    """For calls that wait for a response from the broker."""


_shared: weakref.WeakKeyDictionary[Backend, Pools] = weakref.WeakKeyDictionary()


def pools_for(backend: Backend, threads: int = 1) -> Pools:
    """Return the backend's pools if it shares I/O, or else new ones of the given size."""
    if not backend.shares_io:
        return Pools(_pool(threads), _pool(threads))
    return _shared.setdefault(backend, Pools(_pool(3), _pool(4)))


def _pool(threads: int) -> Executor:
    return ThreadPoolExecutor(threads, thread_name_prefix="ringlog-pubsub")


class Serial(Executor):
    """Runs calls in order, one at a time, on the threads of another executor."""

    def __init__(self, threads: Executor) -> None:
        self._threads = threads
        self._lock = threading.Lock()
        self._calls: deque[tuple[Future[Any], Callable[[], object]]] = deque()

    @property
    def is_idle(self) -> bool:
        """Whether all calls have finished."""
        return not self._calls

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run a call after all earlier ones. It cannot be cancelled."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()
        with self._lock:
            if not self._calls:
                self._threads.submit(self._run_all)
            self._calls.append((future, functools.partial(fn, *args, **kwargs)))
        return future

    def _run_all(self) -> None:
        has_more = True
        while has_more:
            with self._lock:
                future, call = self._calls[0]
            try:
                finish = functools.partial(future.set_result, call())
            except Exception as error:  # noqa: BLE001 the future raises it
                finish = functools.partial(future.set_exception, error)
            with self._lock:
                self._calls.popleft()
                has_more = bool(self._calls)
            finish()
