"""A stub broker core without partitions, for testing the I/O runtime over real sockets.

- Metadata echoes the requested topics.
- Produce submits a job to the flusher, then returns each payload frame's length as its offset.
- Fetch waits for `max_wait_ms` or until shutdown. After the full wait it returns `max_bytes` zeros.
- ListOffsets and DeleteTopic raise an exception, like a bug in a handler.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ringlog.broker.cluster.context import Context
from ringlog.broker.runtime.interface import FlushJob, Handler, Reply, Timer
from ringlog.client.errors import BrokerError
from ringlog.client.protocol.messages import (
    ApiKey,
    FetchRequest,
    FetchResponse,
    FetchResult,
    MetadataRequest,
    MetadataResponse,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
    TopicMetadata,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.interface import File
from ringlog.storage.log.write_job import JobKind
from ringlog.storage.types import TopicPartition
from tests.fixtures.broker import InProcessBroker


class StubJob:
    """A flush job that raises `failure`, if there is one."""

    kind = JobKind.APPEND

    def __init__(self, failure: StorageError | None) -> None:
        self._failure = failure

    def write(self) -> None:
        if self._failure is not None:
            raise self._failure

    def begin(self):
        return None

    def files_to_sync(self) -> Sequence[File]:
        return ()

    def mark(self) -> None:
        pass


class StubCore:
    """A `broker.runtime.interface.Core` with attributes that inject failures."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.waiting: dict[int, tuple[Reply, Timer]] = {}
        self.flush_failure: StorageError | None = None
        self.start_error: Exception | None = None
        self.stop_hangs = False
        self.abandon_fails = False
        self.stop_seen = threading.Event()
        self._on_stopped: Callable[[], None] | None = None
        self.stopped = False
        self.abandoned: BrokerError | None = None
        self.frames: list[Any] = []

    def handlers(self) -> Mapping[ApiKey, Handler]:
        return {
            ApiKey.METADATA: self._metadata,
            ApiKey.PRODUCE: self._produce,
            ApiKey.FETCH: self._fetch,
            ApiKey.LIST_OFFSETS: self._broken,
            ApiKey.DELETE_TOPIC: self._broken,
        }

    def start(self, on_done: Callable[[Exception | None], None]) -> None:
        error = self.start_error
        self.context.runtime.run(lambda: None, lambda _result, _error: on_done(error))

    def stop(self, on_done: Callable[[], None]) -> None:
        self._answer_all()
        self.stopped = True
        self._on_stopped = on_done
        self.stop_seen.set()
        if not self.stop_hangs:
            self.finish_stop()

    def answer_soon(self) -> None:
        """Respond to every waiting request. Safe to call from any thread."""
        self.context.runtime.run(lambda: None, lambda _result, _error: self._answer_all())

    def finish_stop(self) -> None:
        """Complete a shutdown that `stop_hangs` has blocked. Safe to call from any thread."""
        on_done = self._on_stopped
        assert on_done is not None
        self.context.runtime.run(lambda: None, lambda _result, _error: on_done())

    def abandon(self, error: BrokerError) -> None:
        self.abandoned = error
        if self.abandon_fails:
            raise RuntimeError("planted")
        for reply, timer in self.waiting.values():
            timer.cancel()
            reply.fail(error)
        self.waiting.clear()

    def _metadata(
        self, request: MetadataRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        names = request.topics or []
        topics = [TopicMetadata(name, b"", []) for name in names]
        reply.send(MetadataResponse(self.context.cluster_id, 0, [], topics))

    def _produce(
        self, request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        sizes = [len(frame) for frame in frames]
        self.frames = [(type(frame.obj).__name__, len(frame)) for frame in frames]

        def done(job: FlushJob, error: Exception | None) -> None:
            if reply.done or error is not None:
                return  # `abandon` has failed the request, or is about to
            self.waiting.pop(id(reply))
            reply.send(ProduceResponse([ProduceResult(size, 0) for size in sizes]))

        self.waiting[id(reply)] = (reply, self.context.runtime.call_at(1 << 60, _nothing))
        self.context.runtime.flush(TopicPartition("t", 0), StubJob(self.flush_failure), done)

    def _fetch(
        self, request: FetchRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        def answer() -> None:
            self.waiting.pop(id(reply))
            data = bytes(request.max_bytes)
            reply.send(FetchResponse([FetchResult(0, 0, 0)]), [data])

        deadline_ms = self.context.runtime.monotonic_ms() + request.max_wait_ms
        self.waiting[id(reply)] = (reply, self.context.runtime.call_at(deadline_ms, answer))

    def _broken(self, request: object, frames: list[memoryview], reply: Reply, now_ms: int) -> None:
        raise ZeroDivisionError("a planted bug")

    def _answer_all(self) -> None:
        for reply, timer in self.waiting.values():
            timer.cancel()
            reply.send(FetchResponse([FetchResult(0, 0, -1)]))
        self.waiting.clear()


def _nothing() -> None:
    pass


class StubBroker(InProcessBroker):
    """The real server running a `StubCore`, which is available as `core` after start-up."""

    core: StubCore

    def _build_core(self, context: Context) -> StubCore:
        self.core = StubCore(context)
        return self.core
