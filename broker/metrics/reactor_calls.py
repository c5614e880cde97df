"""Lets a scrape's thread read state that belongs to the reactor, without holding the reactor up."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial

SLICE_S = 0.002
"""Time after which a scan lets the reactor serve requests again."""

MAX_SLICE_S = 0.1
"""A slice may take half as long as it has waited, up to this, so that load cannot starve a scan."""

TIMEOUT_S = 5.0
"""Time that the reactor gets for one call. Prometheus waits 10 s for a scrape by default."""


class ReactorCalls:
    """Blocking calls onto the reactor thread. They raise TimeoutError if it does not respond."""

    def __init__(self, post: Callable[[Callable[[], None]], None]) -> None:
        self._post = post

    def call[T](self, start: Callable[[Callable[[T], None]], None]) -> T:
        """Run `start(done)` on the reactor, and return the value that it passes to `done`."""
        result: Future[T] = Future()
        self._post(partial(_guarded, result, partial(start, result.set_result)))
        return result.result(TIMEOUT_S)

    def scan[T](self, items: Iterator[T | None]) -> list[T]:
        """Run a generator on the reactor in short slices, and return its items other than None.

        The state can change at each `yield`, so the generator must iterate over copies.
        """
        found: list[T] = []

        def run_slice(posted_s: float, done: Callable[[bool], None]) -> None:
            now_s = time.perf_counter()
            end_s = now_s + min(max(SLICE_S, (now_s - posted_s) / 2), MAX_SLICE_S)
            for item in items:
                if item is not None:
                    found.append(item)
                if time.perf_counter() >= end_s:
                    done(False)  # noqa: FBT003  the result of the slice
                    return
            done(True)  # noqa: FBT003  as above

        while not self.call(partial(run_slice, time.perf_counter())):
            pass
        return found


def _guarded[T](result: Future[T], call: Callable[[], None]) -> None:
    try:
        call()
    # An exception on the reactor thread would stop the broker. Fail only the scrape.
    except Exception as error:  # noqa: BLE001
        if not result.done():
            result.set_exception(error)
