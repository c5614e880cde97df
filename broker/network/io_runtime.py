"""What the core may ask of the outside, done by the real reactor, flusher and workers.

Owns which of them does what. Must not know when they start and end (`broker.server`).

Invariants:
    RSH1 What is run or posted calls back in a turn of the reactor, never amid the call.
"""

from collections.abc import Callable
from typing import TypeVar

from ringlog.broker.network.reactor import Reactor
from ringlog.broker.runtime.flusher import Flusher
from ringlog.broker.runtime.interface import J
from ringlog.broker.runtime.workers import Workers
from ringlog.storage.types import TopicPartition

T = TypeVar("T")


class BrokerShell:
    """`broker.runtime.interface.Shell` over the reactor, the flusher and the workers."""

    def __init__(
        self, reactor: Reactor, workers: Workers, fatal: Callable[[Exception], None]
    ) -> None:
        self._reactor = reactor
        self._workers = workers
        self._flusher: Flusher | None = None
        self.fatal = fatal
        # Not through a method of this: they are called for each message of each replica.
        self.now_ms = reactor.now_ms
        self.monotonic_ms = reactor.monotonic_ms
        self.call_at = reactor.call_at

    def attach(self, flusher: Flusher) -> None:
        """Give it the flusher, which needs the marks, which are opened later."""
        self._flusher = flusher

    def flush(
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """Write, flush and mark a job with the next group."""
        assert self._flusher is not None, "the flusher is attached before the core is made"
        self._flusher.submit(partition, job, on_done, sync=sync)

    def run(
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a worker."""
        self._workers.run(fn, on_done)

    def behind_ms(self) -> int:
        """For how long requests have been waiting to be read."""
        return self._reactor.behind_ms()

    def post(self, callback: Callable[[], None]) -> None:
        """Call back soon, on the reactor thread. Any thread."""
        self._reactor.post(callback)
