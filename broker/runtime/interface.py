"""The protocols between the broker core and the I/O runtime.

The core (partitions and handlers) reaches clocks, timers, threads and clients only through these
protocols. The real runtime consists of the reactor, the flusher and the workers. The simulator
implements the same protocols on virtual time.

- Every callback runs on the reactor thread, and never inside the call that registered it.
- No method blocks. An operation that needs the disk reports its result through a callback.
- Each request gets at most one response. A second one fails an assertion.
- A partition submits its next flush job only after the previous one is done.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from ringlog.client.errors import BrokerError
from ringlog.client.protocol.messages import ApiKey, Message
from ringlog.storage.fs.interface import File, SyncedFile
from ringlog.storage.log.write_job import JobKind
from ringlog.storage.types import Buffer, TopicPartition

if TYPE_CHECKING:
    from ringlog.archive.stores import ObjectStore


class Reply(Protocol):
    """A handle for responding to one request, immediately or later, on the reactor thread."""

    @property
    def done(self) -> bool:
        """True once the response has been sent."""

    @property
    def sender(self) -> bytes:
        """An identifier of the connection that the request arrived on."""

    @property
    def user(self) -> str:
        """The authenticated user, or empty if the broker does not require keys."""

    @property
    def is_connected(self) -> bool:
        """False once the request's connection is known to be closed, or `send` has failed."""

    @property
    def available_bytes(self) -> int:
        """Payload bytes that can be sent to the client now without the response being dropped.

        A fetch response stays within this size, except that one batch is always allowed unless the
        value is 0.
        """

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        """Send a response with payload frames. It is dropped if the client has disconnected."""

    def send_interim(self, body: Message, frames: Sequence[Buffer]) -> bool:
        """Send a response that does not end the request, or return False if none is allowed."""

    def fail(self, error: BrokerError) -> None:
        """Fail the whole request with `error`."""


Handler = Callable[[Any, list[memoryview], Reply, int], None]
"""A request handler, called with (decoded request, payload frames, reply, wall-clock ms).

A handler runs on the reactor thread and must not block. If it raises a `BrokerError` or a
`StorageError`, that error becomes the response. Any other exception is a bug, which is logged and
reported to the client as INTERNAL. The frames stay valid as long as they are referenced.
"""


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback. Does nothing if it has already run or been cancelled."""


class FlushJob(Protocol):
    """A job for the flusher, such as a `LogJob`. The methods are called in this order."""

    @property
    def kind(self) -> JobKind:
        """How long `write` may take. Only an append is begun and written on the flush thread."""

    def begin(self) -> Callable[[], None] | None:
        """Perform any first write that must be flushed before the others, and return that flush."""

    def write(self) -> None:
        """Perform the job's writes, leaving the final flush to the flusher."""

    def files_to_sync(self) -> Sequence[File]:
        """Return the files that must be flushed before the job is complete."""

    def mark(self) -> None:
        """Write the durable mark. Called after all of `files_to_sync` have been flushed."""


class Runtime(Protocol):
    """The services that the core needs: clocks, timers, the flusher, workers and shutdown."""

    def now_ms(self) -> int:
        """Return milliseconds since the Unix epoch. Use only for timestamps and retention."""

    def monotonic_ms(self) -> int:
        """Return the monotonic time in milliseconds. Use only for deadlines."""

    def flush[J: FlushJob](
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """Write, flush and mark `job` in the next group commit, then call `on_done(job, error)`.

        With `sync=False`, which the `interval` and `os` flush policies use, the job is only
        written. After an error other than a full disk or a damaged log, the state of the disk is
        unknown and the caller must call `fatal`.
        """

    def write_synced(
        self,
        file: SyncedFile,
        data: bytes,
        position: int,
        on_done: Callable[[Exception | None], None],
    ) -> None:
        """Write durably without waiting for other disk work, then call `on_done(error)`."""

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a worker, then `on_done(result, None)` or `on_done(None, error)`."""

    def backlog_age_ms(self) -> int:
        """Return how long the backlog of unread requests has lasted, or 0 if there is none."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Schedule `callback` for the given monotonic time."""

    def post(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` to run soon on the reactor thread. Thread-safe."""

    def fatal(self, error: Exception) -> None:
        """Stop the broker because of an unrecoverable error. Thread-safe.

        Pending requests fail with STORAGE_FAILED, the error and its hint are printed to stderr, and
        the exit code is 1. Only the first error is reported.
        """


class StoreAccess(Protocol):
    """The object store, and the threads that may wait for it."""

    @property
    def objects(self) -> ObjectStore:
        """The store. Its methods block, so call them only through `run`."""

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Do as `Runtime.run`, but at once and on no worker. The caller limits its jobs."""


class Core(Protocol):
    """The broker's partitions and handlers, as seen by the server that starts and stops them."""

    def handlers(self) -> Mapping[ApiKey, Handler]:
        """Return the handler of each API that the core serves."""

    def start(self, on_done: Callable[[Exception | None], None]) -> None:
        """Open the partitions that the registry lists. A damaged partition does not fail this.

        The server starts reading requests after `on_done(None)`.
        """

    def stop(self, on_done: Callable[[], None]) -> None:
        """Shut down cleanly: respond to pending requests, then flush and close the logs.

        From now on the dispatcher rejects write requests with BROKER_STOPPING. A call during
        startup aborts the startup, and the callback of `start` may then never run.
        """

    def abandon(self, error: BrokerError) -> None:
        """Fail every pending request with `error` immediately.

        The server calls no other method afterwards, but runtime callbacks may still arrive.
        """
