"""Runs a leader's jobs on its histories, and turns their failures into errors and problems."""

import logging
from collections.abc import Callable, Iterator

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.history_reader import HistoryDamaged, HistoryReader, PartitionHistory
from ringlog.broker.cluster.context import Context
from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import BrokerError, OffsetNotAvailable, PartitionDamaged, RinglogError
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import MAX_CAUSE, BackupRequest, accept_hint
from ringlog.client.protocol.struct import Message
from ringlog.storage.errors import StorageError

REPORT_TIMEOUT_MS = 10_000
FAILURE_SHOWN_MS = 60_000
HUNG_MS = 10_000

_log = logging.getLogger(__name__)


def unavailable(partition: Partition, cause: str, hint: str = "") -> OffsetNotAvailable:
    """Return the retriable error for a history that cannot be read now."""
    return OffsetNotAvailable(
        f"the old records of {partition.key} cannot be read now: {cause}",
        hint=hint or "try again, and see ringlog cluster status",
    )


class HistoryAccess:
    """This broker's way to the object store. Reactor thread only."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._runtime = context.runtime
        self._store = store = context.store
        self._reader = (
            None if store is None else HistoryReader(Archive(store.objects, context.cluster_id))
        )
        self._running: dict[object, int] = {}
        """When each unfinished job began, oldest first."""
        self._failures: dict[str, tuple[int, str]] = {}
        """For each topic whose last job found the store unavailable, the time and the cause."""

    def run[T](
        self,
        partition: Partition,
        job: Callable[[PartitionHistory], T],
        on_done: Callable[[T | None, BrokerError | None], None],
    ) -> None:
        """Call `job` with a partition's published history, on a thread of the store."""
        record, reader, token = partition.settings.history, self._reader, object()

        def done(result: T | None, error: Exception | None) -> None:
            del self._running[token]
            self._failures.pop(partition.key.topic, None)
            on_done(result, None if error is None else self._client_error(partition, error))

        self._running[token] = self._runtime.monotonic_ms()
        if record is None:
            self._runtime.post(lambda: done(None, RinglogError("its tiering was turned off")))
        elif reader is None or self._store is None:
            absent = StoreFailed("it has no object_store", hint="give every broker the same one")
            self._runtime.post(lambda: done(None, absent))
        else:
            where = (partition.topic_uuid, record, partition.key.partition)
            self._store.run(lambda: job(reader.open(*where)), done)

    def forget(self, topic_uuid: bytes, history: int) -> None:
        """Release what is cached of a history that has ended."""
        if self._reader is not None:
            self._reader.forget(topic_uuid, history)

    def tell_controller(self, request: Message) -> None:
        """Send a report. If it is lost, the next read finds the same fault."""
        self._context.internal_client.request(
            AT_CONTROLLER, request, timeout_ms=REPORT_TIMEOUT_MS, on_done=lambda _response: None
        )

    def troubles(self) -> Iterator[str]:
        """Yield why this broker cannot read from the store, if it has tried lately."""
        now_ms = self._runtime.monotonic_ms()
        if now_ms - next(iter(self._running.values()), now_ms) >= HUNG_MS:
            yield f"a request has had no answer for over {HUNG_MS // 1000} s"
        for topic, (at_ms, cause) in list(self._failures.items()):
            if now_ms - at_ms < FAILURE_SHOWN_MS:
                yield cause
            else:
                del self._failures[topic]

    def _client_error(self, partition: Partition, error: Exception) -> BrokerError:
        if isinstance(error, HistoryDamaged):
            self.tell_controller(BackupRequest(damaged=((error.key, error.cause[:MAX_CAUSE]),)))
            begin = max(error.offsets.start, partition.first_offset)
            return PartitionDamaged(
                f"offsets {begin} to {error.offsets.stop - 1} of {partition.key} are damaged in "
                f"the object store: {error}",
                hint=f"put the object back, or {accept_hint(partition.key.topic)}",
            )
        if not isinstance(error, RinglogError | StorageError):
            _log.error("a read of a history failed; please report this bug", exc_info=error)
        text = "; ".join(
            filter(None, (getattr(error, "cause", str(error)), getattr(error, "hint", "")))
        )
        self._failures[partition.key.topic] = (self._runtime.monotonic_ms(), text)
        # The details name the store's address, which is not for every reader to see.
        return unavailable(partition, "the object store is unavailable")
