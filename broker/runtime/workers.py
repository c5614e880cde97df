"""The thread pool for blocking work: disk reads, opening and removing logs, registry updates.

`on_done` is posted exactly once for each `run`. Once `close` is called, jobs that have not started
fail with `WorkersClosed`.
"""

import concurrent.futures
from collections.abc import Callable

Post = Callable[[Callable[[], None]], None]
"""A function that schedules a callback on the reactor thread."""


class WorkersClosed(Exception):
    """The job was not run because the broker is shutting down."""


class Workers:
    """The broker's worker threads. Call `run` on the reactor thread."""

    def __init__(self, post: Post, *, threads: int) -> None:
        self._post = post
        self._closing = False
        self._pool = concurrent.futures.ThreadPoolExecutor(threads, "ringlog-worker")

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a worker, then post `on_done(result, None)` or `on_done(None, error)`."""

        def work() -> None:
            if self._closing:
                self._post(lambda: on_done(None, WorkersClosed("the broker is shutting down")))
                return
            try:
                result = fn()
            # Pass any exception to the job's callback. The worker keeps running.
            except Exception as error:  # noqa: BLE001
                failure = error
                self._post(lambda: on_done(None, failure))
            else:
                self._post(lambda: on_done(result, None))

        try:
            self._pool.submit(work)
        except RuntimeError:  # the pool is shut down
            self._post(lambda: on_done(None, WorkersClosed("the broker is shutting down")))

    def close(self) -> None:
        """Stop starting jobs and wait for the running ones. Idempotent."""
        self._closing = True
        self._pool.shutdown(wait=True)
