"""The DeleteRecords handler.

- A leader rejects it until its term-start entry is committed.
- DeleteRecords is answered once the new log start offset is committed, applied and durable. If full
  disks delay it, the client gets an error but the deletion continues. It cannot be rejected in
  advance, because caught-up followers can store it even when they are full.
- DeleteRecords waits for the transactions in its range, and deletes nothing if one does not end.
- In a tiered topic, the registry gets the new first offset before the log does. In the other order,
  a crash could leave offsets that are neither deleted nor stored anywhere. If the deletion passes
  the end of the history, the registry is told again afterwards. A log that is later found to start
  lower has then been replaced, and the deletion must not apply to its new records.
"""

from collections.abc import Callable
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.groups.internal_topics import reject_internal_name
from ringlog.broker.replicas.manager import DISK_FULL_NOTIFY_MS, PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import broker_error, broker_error_after_start
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.client.errors import (
    BrokerError,
    InvalidRequest,
    RequestTimedOut,
    TransactionUnfinished,
)
from ringlog.client.network.requests import AT_CONTROLLER, Response
from ringlog.client.protocol.backup import ChangeHistoryRequest
from ringlog.client.protocol.messages import (
    LATEST,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
)
from ringlog.client.protocol.transactions import BLOCKED_HINT
from ringlog.storage.errors import StorageError
from ringlog.storage.types import Offset

MAX_TIMEOUT_MS = 600_000
POLL_MS = 20


class DeleteRecordsHandler:
    """Handles DeleteRecords requests."""

    def __init__(self, context: Context, partitions: PartitionManager) -> None:
        self._runtime = context.runtime
        self._client = context.internal_client
        self._partitions = partitions

    def handle(
        self, request: DeleteRecordsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Advance the log start offset, and respond once the change is durable."""
        del frames, now_ms
        if request.timeout_ms < 0:
            raise InvalidRequest(f"timeout_ms is {request.timeout_ms}", hint="use 0 or more")
        reject_internal_name(request.topic)
        partition = self._partitions.find(request.topic, request.topic_uuid, request.partition)
        if not partition.is_ready:
            raise partition.group.not_available()
        is_all = request.before_offset == LATEST
        before = partition.high_watermark if is_all else Offset(request.before_offset)
        began_ms = self._runtime.monotonic_ms()
        timeout_ms = min(request.timeout_ms, MAX_TIMEOUT_MS)
        # A client abandons an attempt after a third of the timeout, and must get the reason first.
        give_up_ms = began_ms + timeout_ms // 4
        deleted = partial(self._confirm, partition, before, reply, began_ms + timeout_ms)
        wait = _DeleteWait(self._runtime, partition, reply, began_ms + timeout_ms, deleted)

        def attempt() -> None:
            try:
                partition.check_deletable(before)
                if change := _change_of_history(partition, before):
                    self._ask_controller(change, reply, began_ms + timeout_ms, attempt)
                    return
                partition.delete_records(before, wait)
            except TransactionUnfinished as error:
                tried_ms = self._runtime.monotonic_ms()
                if tried_ms < give_up_ms and reply.is_connected:
                    self._runtime.call_at(tried_ms + POLL_MS, attempt)
                    return
                blocker = self._partitions.first_transaction(partition)
                cause = f"{error.cause}, which wait for {blocker}; nothing was deleted"
                reply.fail(TransactionUnfinished(cause, hint=BLOCKED_HINT))
            except (BrokerError, StorageError) as error:
                reply.fail(broker_error(error))
            if not reply.done and not wait.is_complete:
                wait.schedule_check()

        attempt()

    def _confirm(self, partition: Partition, before: Offset, reply: Reply, end_ms: int) -> None:
        """Respond once the registry knows that the log has deleted the records."""
        if (change := _change_of_history(partition, before)) is None:
            reply.send(DeleteRecordsResponse(partition.first_offset))
        elif partition.closed_by is not None:  # its view of the registry no longer changes
            cause = f"partition {partition.key} was closed during the deletion"
            reply.fail(RequestTimedOut(cause, hint="it is safe to retry the request"))
        else:
            again = partial(self._confirm, partition, before, reply, end_ms)
            self._ask_controller(change, reply, end_ms, again)

    def _ask_controller(
        self, change: ChangeHistoryRequest, reply: Reply, end_ms: int, then: Callable[[], None]
    ) -> None:
        def answered(response: Response) -> None:
            now_ms = self._runtime.monotonic_ms()
            if response.error is None and now_ms < end_ms:
                self._runtime.call_at(now_ms + POLL_MS, then)
                return
            why = response.error.cause if response.error else "this broker has not seen it yet"
            cause = f"the registry may or may not have the new first offset: {why}"
            reply.fail(RequestTimedOut(cause, hint="it is safe to retry the request"))

        timeout_ms = max(1, end_ms - self._runtime.monotonic_ms())
        self._client.request(AT_CONTROLLER, change, timeout_ms=timeout_ms, on_done=answered)


def _change_of_history(partition: Partition, before: int) -> ChangeHistoryRequest | None:
    """Return the request for a deletion that this broker's view of the registry lacks."""
    record, number = partition.settings.history, partition.key.partition
    if record is None:
        return None
    row = record.row(number)
    is_pending = partition.log.log_start < before
    if before <= (row.first if is_pending else row.erased):
        return None
    return ChangeHistoryRequest(
        partition.topic_uuid, record.id, number, before, is_pending=is_pending
    )


class _DeleteWait:
    """A DeleteRecords request that waits for the new log start offset to become durable."""

    __slots__ = ("_end_ms", "_partition", "_reply", "_runtime", "_then", "_timer", "is_complete")

    def __init__(
        self,
        shell: Runtime,
        partition: Partition,
        reply: Reply,
        end_ms: int,
        then: Callable[[], None],
    ) -> None:
        self.is_complete = False
        self._then = then
        self._runtime = shell
        self._partition = partition
        self._reply = reply
        self._end_ms = end_ms
        self._timer: Timer | None = None

    def on_complete(self, error: BrokerError | None) -> None:
        """Go on with the request, or fail it with `error`."""
        self.is_complete = True
        if self._timer is not None:
            self._timer.cancel()
        if self._reply.done:
            return
        if error is not None:
            self._reply.fail(broker_error_after_start(error))
        else:
            self._then()

    def schedule_check(self) -> None:
        """Schedule a check for full disks, which a client-side timeout would not reveal."""
        due_ms = min(self._end_ms, self._runtime.monotonic_ms() + DISK_FULL_NOTIFY_MS)
        self._timer = self._runtime.call_at(due_ms, self._check)

    def _check(self) -> None:
        """Fail the request if full disks block it or it has timed out. The deletion continues."""
        if problem := self._partition.group.majority_space_problem():
            # The cause includes the remedy, because a client that times out replaces the hint with
            # its own.
            cause = (
                f"the deletion is blocked because partition {self._partition.key} "
                f"{problem}. Retention is blocked too: to make space, remove other "
                "programs' files, delete a topic, or lower disk_reserve_bytes there"
            )
        elif self._runtime.monotonic_ms() >= self._end_ms:
            cause = "timed out waiting for the log start offset to advance; it may still do so"
        else:
            self.schedule_check()
            return
        self._reply.fail(RequestTimedOut(cause, hint="it is safe to retry the request"))
