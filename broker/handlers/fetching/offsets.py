"""The ListOffsets handler.

- LATEST is the high watermark when the request arrived, so it covers every record acknowledged by
  then. A deposed leader could return a stale value, so leadership is confirmed with a majority
  first (Raft's read index). Without `uncommitted`, it stops at an unfinished transaction.
- EARLIEST and timestamp lookups need no confirmation, because they return committed offsets. A
  deposed leader's answer was true a moment ago. Timestamps are searched up to the same high
  watermark that LATEST returns in that request.
- DELETED_TIME is the newest timestamp below the first offset. Where that was not recorded, as for
  the deletions of release 0.11.0, the time of the oldest remaining record stands in for it.
- A leader rejects the request until its term-start entry is committed.
- A request occupies a worker for at most `SEARCHES_PER_JOB` timestamp lookups at a time. A
  search for late records stops after `MAX_LATE_BYTES`, and the client continues it.

See KIP-207 (OFFSET_NOT_AVAILABLE), section 8 of the Raft paper and section 6.4 of the Raft thesis.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from ringlog.archive.history_search import end_of_late, first_from, largest_from
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.fair_queue import FairQueue
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.broker.tiering.searches import HistorySearches
from ringlog.broker.transactions.calls import spawn
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client.errors import BrokerError, InvalidRequest, OffsetNotAvailable
from ringlog.client.protocol.messages import (
    COMPACTED,
    DELETED_TIME,
    EARLIEST,
    HORIZON,
    LATEST,
    MAX_TIMESTAMP,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsResult,
)
from ringlog.client.protocol.offset_gaps import Gaps, count_records
from ringlog.storage.errors import StorageError
from ringlog.storage.log.late_records import LateSearch
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.time_lookup import TimeSearch
from ringlog.storage.types import NO_TIMESTAMP, Offset

MAX_SEARCHES = 4
SEARCHES_PER_JOB = 16
MAX_LATE_BYTES = 32 << 20
_SPECIAL = frozenset({EARLIEST, LATEST, MAX_TIMESTAMP, COMPACTED, HORIZON, DELETED_TIME})

CONFIRM_TIMEOUT_MS = 2_000
"""Timeout of a leadership confirmation.

Unless a broker is overloaded, a leader without a majority has stepped down by then.
"""


class ListOffsetsHandler:
    """Handles ListOffsets requests."""

    def __init__(
        self,
        shell: Runtime,
        leaders: Leaders,
        fair_queue: FairQueue,
        history: HistorySearches,
        gaps: Callable[[str, int], Gaps],
    ) -> None:
        self._gaps = gaps
        self._history = history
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
                first, local_start = partition.first_offset, partition.log.log_start
                response.put(index, ListOffsetsResult(first, NO_TIMESTAMP, local_start=local_start))
            elif target.timestamp_ms in {COMPACTED, HORIZON}:
                state = partition.log.compaction
                offset = state.horizon if target.timestamp_ms == HORIZON else state.target
                response.put(index, ListOffsetsResult(offset, NO_TIMESTAMP))
            elif target.timestamp_ms == DELETED_TIME and (
                known := _known_deleted_time(partition, self._gaps(target.topic, target.partition))
            ):
                response.put(index, known)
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
        self._begin_lookups(lookups, reply, response)
        if response.pending > 1:
            response.expire_at(self._runtime, self._runtime.monotonic_ms() + CONFIRM_TIMEOUT_MS)
        response.complete_one()

    async def _confirm_committed(
        self, partition: Partition, indexes: list[int], response: _PendingResponse
    ) -> None:
        epoch = partition.leader_epoch
        end = await self._leaders.end_of_committed(partition)
        if partition.leader_epoch == epoch:
            response.confirm(partition, indexes, end)
        else:  # `end` may be that of a deposed leader
            response.ended(partition, indexes, None)

    def _begin_lookups(
        self, lookups: list[_Lookup], reply: Reply, response: _PendingResponse
    ) -> None:
        local = []
        for lookup in lookups:
            if lookup.partition.settings.history is None:
                local.append(lookup)
            else:
                Task(self._search_tiered(lookup, reply, response)).resume()
        for first in range(0, len(local), SEARCHES_PER_JOB):
            self._search(local[first : first + SEARCHES_PER_JOB], reply, response)

    def _search(self, lookups: list[_Lookup], reply: Reply, response: _PendingResponse) -> None:
        self._fair_queue.run(reply, lambda: partial(_look_up_all, lookups), response.looked_up)

    async def _search_tiered(
        self, lookup: _Lookup, reply: Reply, response: _PendingResponse
    ) -> None:
        """Search the log and then the history, so that no record moves past the search."""
        searched: Pending[tuple[_Lookup, ListOffsetsResult | Exception]] = Pending()
        self._fair_queue.run(reply, lambda: partial(_look_up, lookup), searched.complete)
        try:
            _, outcome = await searched
            if isinstance(outcome, ListOffsetsResult) and outcome.error is None:
                outcome = await self._with_history(lookup, outcome)
        except Exception as error:  # noqa: BLE001 it becomes the entry's error
            outcome = error
        response.looked_up([(lookup, outcome)], None)

    async def _with_history(self, lookup: _Lookup, local: ListOffsetsResult) -> ListOffsetsResult:
        """Return the result for all offsets, given that for the local ones."""
        partition, late_from = lookup.partition, lookup.request.late_from
        record = partition.settings.history
        begin = max(partition.first_offset, late_from)
        offsets = range(begin, min(partition.log.log_start, lookup.end))
        if record is None or not offsets:
            return local
        time_ms = lookup.timestamp_ms
        if time_ms == DELETED_TIME:  # `local` covers the history too, so it is an upper bound
            oldest = await self._history.run(
                partition, partial(first_from, offsets=offsets, time_ms=0)
            )
            if oldest is not None:
                local.offset = min(local.offset, oldest[1])
            return local
        if late_from >= 0:
            if local.offset < 0:
                late = partial(end_of_late, offsets=offsets, before_ms=time_ms)
                local.offset = await self._history.run(partition, late)
            return local
        search = first_from
        if time_ms == MAX_TIMESTAMP:
            search, time_ms = largest_from, max(0, local.timestamp_ms)
        row = record.row(partition.key.partition)
        if offsets.stop <= row.end and row.last_ms < time_ms:
            return local  # a search for a recent time does not need the store
        job = partial(search, offsets=offsets, time_ms=time_ms)
        found = await self._history.run(partition, job)
        return local if found is None else ListOffsetsResult(*found)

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
        if row.timestamp_ms >= 0 or row.timestamp_ms in {MAX_TIMESTAMP, DELETED_TIME}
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


def _look_up_all(lookups: list[_Lookup]) -> list[tuple[_Lookup, ListOffsetsResult | Exception]]:
    return [_look_up(one) for one in lookups]


def _look_up(lookup: _Lookup) -> tuple[_Lookup, ListOffsetsResult | Exception]:
    """Find the first record at or after a timestamp. Runs on a worker."""
    log = lookup.partition.log
    changes, searched = log.changes, log.plan_search(end=lookup.end)
    try:
        if lookup.timestamp_ms == DELETED_TIME:
            return lookup, _find_deleted_time(log, searched)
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


def _known_deleted_time(partition: Partition, gaps: Gaps) -> ListOffsetsResult | None:
    """Return the result for DELETED_TIME, unless records have to be read for it."""
    log, history = partition.log, partition.settings.history
    if not count_records(gaps, 0, partition.first_offset):  # an offset gap never had records
        return ListOffsetsResult(-1, NO_TIMESTAMP)
    if history is not None and partition.first_offset < log.log_start:
        deleted_ms = history.row(partition.key.partition).deleted_ms
    else:
        has_front = count_records(gaps, log.base.offset, log.log_start) > 0
        deleted_ms = NO_TIMESTAMP if has_front else log.deleted_ms
    return None if deleted_ms < 0 else ListOffsetsResult(deleted_ms, NO_TIMESTAMP)


def _find_deleted_time(log: PartitionLog, searched: TimeSearch) -> ListOffsetsResult:
    """Add the deleted records that are still in a segment to the log's `deleted_ms`."""
    newest_ms = searched.newest_before_begin()
    # Read after `searched` was captured, so it covers every segment that was dropped before.
    dropped_ms = log.deleted_ms
    has_front = searched.segments[0].base_offset < searched.begin
    if newest_ms < 0 and (has_front or dropped_ms < 0):
        # The records were never here, as in a copy, or compaction has removed them since.
        oldest = searched.search(0)
        newest_ms = searched.segments[-1].created_ms if oldest is None else oldest[1]
    return ListOffsetsResult(max(newest_ms, dropped_ms), NO_TIMESTAMP)


def _find_late(lookup: _Lookup, log: TimeSearch) -> ListOffsetsResult:
    request = lookup.request
    max_bytes = max(1, min(request.late_max_bytes, MAX_LATE_BYTES) // len(request.partitions))
    log_start, first = log.begin, log.segments[0]
    if request.near_deleted:
        start = lookup.partition.log.start_state
        was_emptied = start and start.was_emptied and start.base_offset == first.base_offset
        end = log_start
        if first.base_offset and not was_emptied:  # a backfill may have lost its first segments
            end = max(log_start, first.next_offset)
        log = replace(log, begin=first.base_offset, end=min(end, log.end))
    late = LateSearch(log, request.late_from, lookup.timestamp_ms, max_bytes).run()
    if request.near_deleted and late.searched_to < log_start:
        late = late._replace(end=log_start)
    return ListOffsetsResult(
        late.end, NO_TIMESTAMP, searched_to=late.searched_to, seems_unordered=late.seems_unordered
    )


def _failed(error: BrokerError) -> ListOffsetsResult:
    return ListOffsetsResult(-1, NO_TIMESTAMP, error.info())
