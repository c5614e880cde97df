"""The MirrorAppend handler: append batches that were copied from the primary, at their offsets.

- Batches are appended only on a standby of the request's epoch, only to a copy of the named source
  topic, and only at the expected offset. A second mirror, a repeated request and a mirror that has
  outlived a promotion therefore change nothing.
- Producer ids and sequence numbers are kept but not checked, because the source has checked them.
  The standby thus recognizes a batch that its producer sends again after a failover.
- Offsets that the source no longer has become a gap. In an empty log they move the log start.
- A result is sent when the log end that it names is committed.
- A site that is being promoted takes only the gaps of its promotion.
- An import appends in the same way on any site, to a topic whose `import.source` it names.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.producing.produce import ProduceHandler
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply, Runtime
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.client.errors import (
    BrokerError,
    Busy,
    InvalidRequest,
    MirrorConflict,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol.messages import Message
from ringlog.client.protocol.mirror import (
    IMPORTING,
    MAX_APPEND_BATCHES,
    UNKNOWN,
    MirrorAppendRequest,
    MirrorAppendResponse,
    MirrorPartition,
    MirrorResult,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.gaps import MAX_GAP, gap_batch
from ringlog.storage.records.runs import iter_runs, size_within
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position

TIMEOUT_MS = 5_000


class _Then:
    """Adapts a function to the `Wait` protocol."""

    def __init__(self, on_complete: Callable[[BrokerError | None], None]) -> None:
        self._on_complete = on_complete

    def on_complete(self, error: BrokerError | None) -> None:
        self._on_complete(error)


class _ImportReply(ObservedReply):
    """Fails the request with its one partition's error, so that the client follows redirects."""

    def __init__(self, reply: Reply, guard: SiteGuard, topic: str) -> None:
        super().__init__(reply)
        self._lease_error = partial(guard.lease_error, topic)

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        assert isinstance(body, MirrorAppendResponse)
        info = body.results[0].error
        if (error := error_from(info) if info else self._lease_error()) is None:
            super().send(body, frames)
        else:
            self.fail(error)


class MirrorAppendHandler:
    """Handles MirrorAppend requests."""

    def __init__(
        self,
        runtime: Runtime,
        partitions: PartitionManager,
        guard: SiteGuard,
        produce: ProduceHandler,
    ) -> None:
        self._runtime = runtime
        self._partitions = partitions
        self._guard = guard
        self._produce = produce

    def handle(
        self, request: MirrorAppendRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Append each partition's batches, and respond with the committed log ends."""
        rows, results = request.partitions, dict[int, MirrorResult]()
        if request.site_epoch == IMPORTING and len(rows) == 1:
            find, reply = self._find_imported, _ImportReply(reply, self._guard, rows[0].topic)
        else:
            self._check_role(request)
            find = self._find
        if not rows or any(not UNKNOWN <= row.frame < len(frames) for row in rows):
            raise InvalidRequest("the request has no partitions, or refers to a missing frame")

        def respond() -> None:
            timer.cancel()
            late = MirrorResult(UNKNOWN, RequestTimedOut("the batches are not committed").info())
            if not reply.done:
                reply.send(MirrorAppendResponse([results.get(i, late) for i in range(len(rows))]))

        def finish(index: int, end: int, error: BrokerError | None) -> None:
            results[index] = MirrorResult(UNKNOWN, error.info()) if error else MirrorResult(end)
            if len(results) == len(rows):
                respond()

        timer = self._runtime.call_at(self._runtime.monotonic_ms() + TIMEOUT_MS, respond)
        share = max(1, MAX_APPEND_BATCHES // max(1, len(frames)))
        for index, row in enumerate(rows):
            parts = frames[row.frame : row.frame + row.frame_count] if row.frame >= 0 else []
            data = parts[0] if len(parts) == 1 else memoryview(b"".join(parts))
            try:
                if request.leaves_gaps:
                    self._leave_gap(find(row), row.next_offset, now_ms, partial(finish, index))
                else:
                    self._copy(find(row), row, data, share, now_ms, partial(finish, index))
            except (BrokerError, StorageError) as error:
                finish(index, UNKNOWN, broker_error(error))

    def _check_role(self, request: MirrorAppendRequest) -> None:
        site = self._guard.current()
        role = "switching" if request.leaves_gaps else "standby"
        if site is None or site.role != role or site.epoch != request.site_epoch:
            what = "being promoted" if request.leaves_gaps else "a standby"
            raise MirrorConflict(
                f"this site is not {what} in epoch {request.site_epoch}",
                hint="see ringlog mirror status",
            )

    def _leave_gap(
        self,
        partition: Partition,
        gap_end: int,
        now_ms: int,
        finish: Callable[[int, BrokerError | None], None],
    ) -> None:
        partition.check_leads()
        try:
            self._append_gap(partition, gap_end, now_ms, is_lost=False)
        finally:
            partition.pump()
        end = partition.log.end.offset
        partition.await_commit(Position(end, 0), _Then(partial(finish, end)))

    def _copy(
        self,
        partition: Partition,
        row: MirrorPartition,
        data: memoryview,
        most: int,
        now_ms: int,
        finish: Callable[[int, BrokerError | None], None],
    ) -> None:
        log = partition.log
        was_empty = partition.first_offset == log.end.offset
        if row.source_end >= 0:
            lag = self._guard.lag(row.topic_uuid, row.partition)
            lag.report(row.source_end, partition.high_watermark, self._runtime.monotonic_ms())
        is_expected = row.expected_offset == log.end.offset
        try:
            if is_expected and row.next_offset > row.expected_offset:
                resume = min(row.next_offset, read_header(data).base_offset if data else 1 << 62)
                self._append_gap(
                    partition, resume, now_ms, is_lost=not was_empty, newest_ms=row.deleted_ms
                )
            # The topic's size limit is not applied: it may have been higher at the source.
            data = data[: size_within(data, most) if is_expected else 0]
            for at, header in iter_runs(data, checks=True):
                self._append(partition, data[at : at + header.size_bytes], header, now_ms)
        finally:
            partition.pump()
        end = log.end.offset

        def committed(error: BrokerError | None) -> None:
            # Only the controller can move the first offset of a history.
            may_trim = was_empty and partition.settings.history is None
            if error is None and is_expected and may_trim and log.log_start < row.next_offset:
                with suppress(BrokerError, StorageError):  # the gap already hides these offsets
                    start = Offset(min(row.next_offset, end))
                    partition.delete_records(start, _Then(partial(finish, end)))
                    return
            finish(end, error)

        partition.await_commit(Position(end, 0), _Then(committed))

    def _find(self, row: MirrorPartition) -> Partition:
        partition = self._partitions.find(row.topic, row.topic_uuid, row.partition)
        lineage = self._guard.lineage(row.topic)
        if lineage is None or lineage.origin != row.origin or not row.topic_uuid:
            raise MirrorConflict(
                f"topic {row.topic!r} is not a mirror of that source topic",
                hint="see ringlog mirror status",
            )
        return partition

    def _find_imported(self, row: MirrorPartition) -> Partition:
        partition = self._partitions.find(row.topic, row.topic_uuid, row.partition)
        self._guard.check_write(row.topic)
        if not row.origin or partition.settings.import_source != row.origin:
            raise Busy(  # this broker may not have seen the setting yet
                f"topic {row.topic!r} is not being imported from that source",
                hint="another import has ended, or import.source was reset; run the import again",
            )
        partition.check_leads()
        return partition

    def _append_gap(
        self, partition: Partition, end: int, now_ms: int, *, is_lost: bool, newest_ms: int = -1
    ) -> None:
        for begin in range(partition.log.end.offset, end, MAX_GAP)[:MAX_APPEND_BATCHES]:
            stop = Offset(min(end, begin + MAX_GAP))
            gap = gap_batch(Offset(begin), stop, LeaderEpoch(0), lost=is_lost, newest_ms=newest_ms)
            self._append(partition, memoryview(gap), read_header(gap), now_ms)

    def _append(
        self, partition: Partition, batch: memoryview, header: BatchHeader, now_ms: int
    ) -> None:
        if header.is_transactional or header.is_control:  # no coordinator would ever end it
            raise InvalidRequest("a copy takes committed records, not transactional batches")
        if header.base_offset != partition.log.end.offset:
            raise MirrorConflict(
                f"a batch for partition {partition.key} begins at offset {header.base_offset}, but "
                f"the log ends at {partition.log.end.offset}",
                hint="the source has lost or replaced records that were already copied",
            )
        self._produce.append_copy(partition, batch, header, now_ms)
