"""Handlers for ListOffsets and DeleteRecords.

- LATEST is the high watermark when the request arrived, so it covers every record acknowledged by
  then. A deposed leader could return a stale value, so leadership is confirmed with a majority
  first (Raft's read index). Without `uncommitted`, it stops at an unfinished transaction.
- EARLIEST and timestamp lookups need no confirmation, because they return committed offsets. A
  deposed leader's answer was true a moment ago. Timestamps are searched up to the same high
  watermark that LATEST returns in that request.
- A leader rejects both requests until its term-start entry is committed.
- DeleteRecords is answered once the new log start offset is committed, applied and durable. If full
  disks delay it, the client gets an error but the deletion continues. It cannot be rejected in
  advance, because caught-up followers can store it even when they are full.
- DeleteRecords waits for the transactions in its range, and deletes nothing if one does not end.
- A request occupies a worker for at most `SEARCHES_PER_JOB` timestamp lookups at a time. A
  search for late records stops after `MAX_LATE_BYTES`, and the client continues it.

See KIP-207 (OFFSET_NOT_AVAILABLE), section 8 of the Raft paper and section 6.4 of the Raft thesis.
"""

from collections import Counter
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from ringlog.broker.groups.internal_topics import reject_internal_name
from ringlog.broker.replicas.manager import DISK_FULL_NOTIFY_MS, PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error, broker_error_after_start
from ringlog.broker.runtime.fair_queue import FairQueue
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.broker.transactions.calls import spawn
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client.errors import (
    BrokerError,
    InvalidRequest,
    OffsetNotAvailable,
    RequestTimedOut,
    TransactionUnfinished,
)
from ringlog.client.protocol.messages import (
    COMPACTED,
    EARLIEST,
    HORIZON,
    LATEST,
    MAX_TIMESTAMP,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsResult,
)
from ringlog.client.protocol.transactions import BLOCKED_HINT
from ringlog.storage.errors import StorageError
from ringlog.storage.log.late_records import LateSearch
from ringlog.storage.log.time_lookup import TimeSearch
from ringlog.storage.types import NO_TIMESTAMP, Offset

MAX_TIMEOUT_MS = 600_000
MAX_SEARCHES = 4
SEARCHES_PER_JOB = 16
MAX_LATE_BYTES = 32 << 20
TRANSACTION_POLL_MS = 20
_SPECIAL = frozenset({EARLIEST, LATEST, MAX_TIMESTAMP, COMPACTED, HORIZON})

CONFIRM_TIMEOUT_MS = 2_000
"""Timeout of a leadership confirmation.

It equals the longest election timeout, after which a leader without a majority steps down.
"""


class ListOffsetsHandler:
    """Handles ListOffsets requests."""

    def __init__(self, shell: Runtime, leaders: Leaders, fair_queue: FairQueue) -> None:
        self._runtime = shell
        self._leaders = leaders
        self._partitions = leaders.partitions
        self._fair_queue = fair_queue

    def handle(
        self, request: ListOffsetsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Answer EARLIEST at once, LATEST after a leadership check, and timestamps on a worker."""
        del frames, now_ms
        _check_searches(request)
        response = _PendingResponse(self._partitions, reply, len(request.partitions))
        latest: dict[Partition, list[int]] = {}
        lookups: list[_Lookup] = []
        end_of = attrgetter("high_watermark" if request.uncommitted else "stable_end")
        for index, target in enumerate(request.partitions):
            try:
                partition = self._find(target, uncommitted=request.uncommitted)
            except BrokerError as error:
                response.put(index, _failed(error))
                continue
            if target.timestamp_ms == EARLIEST:
                response.put(index, ListOffsetsResult(partition.log.log_start, NO_TIMESTAMP))
            elif target.timestamp_ms in {COMPACTED, HORIZON}:
                state = partition.log.compaction
                offset = state.horizon if target.timestamp_ms == HORIZON else state.target
                response.put(index, ListOffsetsResult(offset, NO_TIMESTAMP))
            elif target.timestamp_ms == LATEST:
                latest.setdefault(partition, []).append(index)
            else:
                end = end_of(partition)
                lookups.append(_Lookup(index, partition, target.timestamp_ms, end, request))
        # All LATEST entries of a partition share one confirmation.
        for partition, indexes in latest.items():
            if request.skips_open and partition.held_back:
                spawn(self._confirm_committed(partition, indexes, response))
            else:
                response.confirm(partition, indexes, end_of(partition))
        for first in range(0, len(lookups), SEARCHES_PER_JOB):
            self._search(lookups[first : first + SEARCHES_PER_JOB], reply, response)
        if response.pending > 1:
            response.expire_at(self._runtime, self._runtime.monotonic_ms() + CONFIRM_TIMEOUT_MS)
        response.complete_one()

    async def _confirm_committed(
        self, partition: Partition, indexes: list[int], response: "_PendingResponse"
    ) -> None:
        epoch = partition.leader_epoch
        end = await self._leaders.end_of_committed(partition)
        if partition.leader_epoch == epoch:
            response.confirm(partition, indexes, end)
        else:  # `end` may be that of a deposed leader
            response.ended(partition, indexes, None)

    def _search(self, lookups: list["_Lookup"], reply: Reply, response: "_PendingResponse") -> None:
        self._fair_queue.run(reply, lambda: partial(_look_up_all, lookups), response.looked_up)

    def _find(self, target: ListOffsetsPartition, *, uncommitted: bool) -> Partition:
        partition = self._partitions.find(target.topic, target.topic_uuid, target.partition)
        if not partition.is_ready:
            raise partition.group.not_available()
        if partition.log.markers is not None:  # raises while the last stable offset is unknown
            partition.readable_from(partition.log.log_start, uncommitted=uncommitted)
        if target.timestamp_ms < 0 and target.timestamp_ms not in _SPECIAL:
            raise InvalidRequest(
                f"timestamp_ms is {target.timestamp_ms}",
                hint="use milliseconds since the Unix epoch, -1 for the latest offset or -2 "
                "for the earliest",
            )
        return partition


def _check_searches(request: ListOffsetsRequest) -> None:
    searched = Counter(
        (row.topic, row.partition)
        for row in request.partitions
        if row.timestamp_ms >= 0 or row.timestamp_ms == MAX_TIMESTAMP
    )
    if max(searched.values(), default=0) > MAX_SEARCHES:
        raise InvalidRequest(
            f"the request has more than {MAX_SEARCHES} timestamps for one partition",
            hint="send several requests",
        )


class _Lookup(NamedTuple):
    """A timestamp to look up among the committed records below offset `end`."""

    entry_index: int
    partition: Partition
    timestamp_ms: int
    end: Offset
    request: ListOffsetsRequest


class _PendingResponse:
    """Collects the results of one ListOffsets request."""

    __slots__ = ("_partitions", "_reply", "_results", "_timer", "_unconfirmed", "pending")

    def __init__(self, partitions: PartitionManager, reply: Reply, count: int) -> None:
        self._partitions = partitions
        self._reply = reply
        self._results: list[ListOffsetsResult | None] = [None] * count
        self._timer: Timer | None = None
        self._unconfirmed: dict[int, Partition] = {}
        # The extra count is the handler's. It delays the response until all entries are dispatched.
        self.pending = count + 1

    def put(self, index: int, result: ListOffsetsResult) -> None:
        """Set the result of one entry, unless it already has one, for example after a timeout."""
        if self._results[index] is None:
            self._results[index] = result
            self.complete_one()

    def complete_one(self) -> None:
        """Decrement the pending count, and send the response when it reaches zero."""
        self.pending -= 1
        if self.pending == 0 and not self._reply.done:
            if self._timer is not None:
                self._timer.cancel()
            # Every result is set by now. The filter only narrows the type.
            self._reply.send(ListOffsetsResponse([row for row in self._results if row]))

    def confirm(self, partition: Partition, indexes: list[int], end: Offset) -> None:
        """Set the current end offset as the result, once leadership is confirmed."""
        self._unconfirmed.update(dict.fromkeys(indexes, partition))
        try:
            partition.confirm(_Confirmation(self, partition, indexes, end))
        except BrokerError as error:
            self.confirmed(indexes, _failed(error))

    def ended(self, partition: Partition, indexes: list[int], end: Offset | None) -> None:
        """Set the results after a leadership confirmation. `end` is None if it failed."""
        if end is None:
            self.confirmed(indexes, self._not_confirmed(partition))
        else:
            result = ListOffsetsResult(end, NO_TIMESTAMP, leader_epoch=partition.leader_epoch)
            if partition.held_back:
                result.held_back = partition.high_watermark - end
            self.confirmed(indexes, result)

    def confirmed(self, indexes: list[int], result: ListOffsetsResult) -> None:
        """Set `result` for entries that were waiting for a leadership confirmation."""
        for index in indexes:
            self._unconfirmed.pop(index, None)
            self.put(index, result)

    def looked_up(
        self,
        found: list[tuple[_Lookup, ListOffsetsResult | Exception]] | None,
        error: Exception | None,
    ) -> None:
        """Set the results of a worker's timestamp lookups."""
        if found is None:
            assert error is not None, "a worker returns a result or an error"
            if not self._reply.done:
                self._reply.fail(broker_error(error))
            return
        for lookup, outcome in found:
            if isinstance(outcome, Exception):
                self.put(lookup.entry_index, _failed(self._handle_error(lookup.partition, outcome)))
            else:
                self.put(lookup.entry_index, outcome)

    def expire_at(self, runtime: Runtime, deadline_ms: int) -> None:
        """Fail the leadership confirmations that are still pending at `deadline_ms`."""
        if self._unconfirmed:
            self._timer = runtime.call_at(deadline_ms, self._expired)

    def _expired(self) -> None:
        for index, partition in list(self._unconfirmed.items()):
            self.confirmed([index], self._not_confirmed(partition))

    def _not_confirmed(self, partition: Partition) -> ListOffsetsResult:
        """Return the result for a failed confirmation, with a redirect if the leader is known."""
        try:
            key = partition.key
            self._partitions.find(key.topic, partition.topic_uuid, key.partition)
        except BrokerError as error:
            return _failed(error)
        return _failed(partition.group.not_available())

    def _handle_error(self, partition: Partition, error: Exception) -> BrokerError:
        if isinstance(error, DAMAGE):
            return self._partitions.damage(partition, error)
        return partition.closed_by or broker_error(error)


class _Confirmation:
    """The LATEST entries that wait for one partition's leadership confirmation."""

    __slots__ = ("_end", "_indexes", "_partition", "_response")

    def __init__(
        self, response: _PendingResponse, partition: Partition, indexes: list[int], end: Offset
    ) -> None:
        self._response = response
        self._partition = partition
        self._indexes = indexes
        self._end = end

    def on_complete(self, error: BrokerError | None) -> None:
        """Report the high watermark if leadership was confirmed, and a failure otherwise."""
        self._response.ended(self._partition, self._indexes, self._end if error is None else None)


class DeleteRecordsHandler:
    """Handles DeleteRecords requests."""

    def __init__(self, shell: Runtime, partitions: PartitionManager) -> None:
        self._runtime = shell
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
        wait = _DeleteWait(self._runtime, partition, reply, began_ms + timeout_ms)

        def attempt() -> None:
            try:
                partition.delete_records(before, wait)
            except TransactionUnfinished as error:
                tried_ms = self._runtime.monotonic_ms()
                if tried_ms < give_up_ms and reply.is_connected:
                    self._runtime.call_at(tried_ms + TRANSACTION_POLL_MS, attempt)
                    return
                blocker = self._partitions.first_transaction(partition)
                cause = f"{error.cause}, which wait for {blocker}; nothing was deleted"
                reply.fail(TransactionUnfinished(cause, hint=BLOCKED_HINT))
            except (BrokerError, StorageError) as error:
                reply.fail(broker_error(error))
            if not reply.done:
                wait.schedule_check()

        attempt()


class _DeleteWait:
    """A DeleteRecords request that waits for the new log start offset to become durable."""

    __slots__ = ("_end_ms", "_partition", "_reply", "_runtime", "_timer")

    def __init__(self, shell: Runtime, partition: Partition, reply: Reply, end_ms: int) -> None:
        self._runtime = shell
        self._partition = partition
        self._reply = reply
        self._end_ms = end_ms
        self._timer: Timer | None = None

    def on_complete(self, error: BrokerError | None) -> None:
        """Respond with the new log start offset, or with `error`."""
        if self._timer is not None:
            self._timer.cancel()
        if self._reply.done:
            return
        if error is not None:
            self._reply.fail(broker_error_after_start(error))
        else:
            self._reply.send(DeleteRecordsResponse(self._partition.log.log_start))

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


def _look_up_all(lookups: list[_Lookup]) -> list[tuple[_Lookup, ListOffsetsResult | Exception]]:
    return [_look_up(one) for one in lookups]


def _look_up(lookup: _Lookup) -> tuple[_Lookup, ListOffsetsResult | Exception]:
    """Find the first record at or after a timestamp. Runs on a worker."""
    log = lookup.partition.log
    changes, searched = log.changes, log.plan_search(end=lookup.end)
    try:
        if lookup.request.late_from >= 0:
            return lookup, _find_late(lookup, searched)
        is_largest = lookup.timestamp_ms == MAX_TIMESTAMP
        found = searched.search_largest() if is_largest else searched.search(lookup.timestamp_ms)
    except StorageError as error:
        # If the log changed during the search, the error may be due to a deleted segment: retry.
        return (lookup, error) if log.changes == changes else _look_up(lookup)
    if found is None and searched.end < lookup.end:
        # The record may be among those that followers have committed but this leader has not
        # written.
        cause = (
            f"the leader of partition {lookup.partition.key} has not written its latest records yet"
        )
        return lookup, _failed(OffsetNotAvailable(cause, hint="try again in a moment"))
    if found is None:
        return lookup, ListOffsetsResult(-1, NO_TIMESTAMP)
    return lookup, ListOffsetsResult(*found)


def _find_late(lookup: _Lookup, log: TimeSearch) -> ListOffsetsResult:
    request = lookup.request
    max_bytes = max(1, min(request.late_max_bytes, MAX_LATE_BYTES) // len(request.partitions))
    late = LateSearch(log, request.late_from, lookup.timestamp_ms, max_bytes).run()
    return ListOffsetsResult(
        late.end, NO_TIMESTAMP, searched_to=late.searched_to, seems_unordered=late.seems_unordered
    )


def _failed(error: BrokerError) -> ListOffsetsResult:
    return ListOffsetsResult(-1, NO_TIMESTAMP, error.info())
