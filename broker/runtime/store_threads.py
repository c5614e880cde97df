"""The threads that read from the object store, so that a store that hangs holds up no worker."""

import queue
import threading
from collections.abc import Callable
from functools import partial

from ringlog.archive.stores import ObjectStore
from ringlog.broker.runtime.workers import Post


class StoreThreads:
    """Implements `StoreAccess`. It has as many threads as its callers ever had jobs at once."""

    def __init__(self, objects: ObjectStore, post: Post) -> None:
        self.objects = objects
        self._post = post
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._threads = 0
        self._unfinished = 0
        self._closing = threading.Lock()
        self._is_closed = False

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a thread, then post `on_done(result, None)` or `on_done(None, error)`."""

        def finish(result: T | None, error: Exception | None) -> None:
            self._unfinished -= 1
            on_done(result, error)

        def work() -> None:
            try:
                report = partial(finish, fn(), None)
            except Exception as error:  # noqa: BLE001 it is passed to the callback
                report = partial(finish, None, error)
            with self._closing:
                if not self._is_closed:
                    self._post(report)

        self._unfinished += 1
        if self._unfinished > self._threads:
            self._threads += 1
            # An executor's threads would keep the process from exiting while a store hangs.
            threading.Thread(target=self._serve, name="ringlog-history", daemon=True).start()
        self._jobs.put(work)

    def close(self) -> None:
        """End the threads without waiting for them. No callback is posted afterwards."""
        with self._closing:
            self._is_closed = True
        for _ in range(self._threads):
            self._jobs.put(None)

    def _serve(self) -> None:
        while (work := self._jobs.get()) is not None:
            work()
            del work  # it may hold megabytes
