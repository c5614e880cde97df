"""The real implementation of `broker.runtime.interface.Runtime`.

`broker.server` starts and stops the reactor, the flusher and the workers behind it.
"""

from collections.abc import Callable

from ringlog.broker.network.reactor import Reactor
from ringlog.broker.runtime.flusher import Flusher
from ringlog.broker.runtime.interface import FlushJob
from ringlog.broker.runtime.synced_writer import SyncedWriter
from ringlog.broker.runtime.workers import Workers
from ringlog.storage.types import TopicPartition


class IoRuntime:
    """A `Runtime` that delegates to the reactor, the flusher and the workers."""

    def __init__(
        self,
        reactor: Reactor,
        workers: Workers,
        writer: SyncedWriter,
        fatal: Callable[[Exception], None],
    ) -> None:
        self._reactor = reactor
        self._workers = workers
        self._flusher: Flusher | None = None
        self.fatal = fatal
        # Bind these directly to save a call, since they are used for every Raft message.
        self.now_ms = reactor.now_ms
        self.monotonic_ms = reactor.monotonic_ms
        self.call_at = reactor.call_at
        self.write_synced = writer.write

    def attach(self, flusher: Flusher) -> None:
        """Set the flusher, which can only be created after the durable marks are opened."""
        self._flusher = flusher

    def flush[J: FlushJob](
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """Write, flush and mark a job in the next group commit."""
        assert self._flusher is not None, "the flusher must be attached before the core is created"
        self._flusher.submit(partition, job, on_done, sync=sync)

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a worker, then pass its result or error to `on_done`."""
        self._workers.run(fn, on_done)

    def backlog_age_ms(self) -> int:
        """Return how long the backlog of unread requests has lasted, or 0 if there is none."""
        return self._reactor.backlog_age_ms()

    def post(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` to run soon on the reactor thread. Thread-safe."""
        self._reactor.post(callback)
