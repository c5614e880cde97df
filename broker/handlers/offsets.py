"""ListOffsets and DeleteRecords: where a partition begins and ends, and moving its begin.

Owns the two handlers. Must not know how a log looks a time up, or how a leader is confirmed.

Invariants:
    Q1  LATEST is the high watermark as of the question: nothing uncommitted is ever named, and
        everything that anybody had acknowledged by then lies below it. A leader that was
        replaced without knowing would break that, so a majority is asked first (read-index).
    Q2  EARLIEST and times need no such word: what they name was committed and stays. A leader
        that was replaced names a begin, or the end of what it knows, that was true a moment ago.
        In one request LATEST is never the later one: what is behind it no time was looked up in.
    Q3  A leader whose opening is not committed answers and deletes nothing: it does not know yet
        what is.
    Q4  A delete of records is answered after its move of the log start is committed, applied
        and durable. One that lasts while a majority lacks room is told so, and goes on: followers
        that have all records store it even then, so it cannot be refused beforehand.
    Q5  A request has a worker for `SEARCHES_PER_JOB` searches at a time, however many it names.

Source: KIP-207 (OFFSET_NOT_AVAILABLE); Raft section 8, and read-index of its thesis, 6.4.
"""

from collections import Counter
from functools import partial
from typing import NamedTuple

from ringlog.broker.groups.internal_topics import refuse_internal
from ringlog.broker.replicas.manager import DISK_FULL_TOLD_MS, Partitions
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error, once_begun
from ringlog.broker.runtime.fair_queue import WorkerTurns
from ringlog.broker.runtime.interface import Reply, Shell, Timer
from ringlog.client.errors import BrokerError, InvalidRequest, OffsetNotAvailable, RequestTimedOut
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsResult,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.types import NO_TIMESTAMP, Offset

MAX_TIMEOUT_MS = 600_000
MAX_SEARCHES = 4
SEARCHES_PER_JOB = 16

CONFIRM_TIMEOUT_MS = 2_000
"""The longest election timeout: a leader that finds no majority for this long leads no more."""


class ListOffsetsHandler:
    """`handle` is the handler. One per broker."""

    def __init__(self, shell: Shell, partitions: Partitions, turns: WorkerTurns) -> None:
        self._shell = shell
        self._partitions = partitions
        self._turns = turns

    def handle(
        self, request: ListOffsetsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Answer from memory where possible; look times up on a worker, and LATEST confirmed."""
        del frames, now_ms
        searched = Counter(
            (row.topic, row.partition) for row in request.partitions if row.timestamp_ms >= 0
        )
        if max(searched.values(), default=0) > MAX_SEARCHES:
            raise InvalidRequest(
                f"more than {MAX_SEARCHES} times of one partition at once",
                hint="send several requests",
            )
        under_way = _Look(self._partitions, reply, len(request.partitions))
        latest: dict[Partition, list[int]] = {}
        lookups: list[_Lookup] = []
        for place, target in enumerate(request.partitions):
            try:
                partition = self._find(target)
            except BrokerError as error:
                under_way.put(place, _failed(error))
                continue
            if target.timestamp_ms == EARLIEST:
                under_way.put(place, ListOffsetsResult(partition.log.log_start, NO_TIMESTAMP))
            elif target.timestamp_ms == LATEST:
                latest.setdefault(partition, []).append(place)
            else:
                end = partition.high_watermark
                lookups.append(_Lookup(place, partition, target.timestamp_ms, end))
        # One question for all rows of a partition.
        for partition, places in latest.items():
            under_way.confirm(partition, places)
        for first in range(0, len(lookups), SEARCHES_PER_JOB):
            self._search(lookups[first : first + SEARCHES_PER_JOB], reply, under_way)
        if under_way.open > 1:
            under_way.expire_at(self._shell, self._shell.monotonic_ms() + CONFIRM_TIMEOUT_MS)
        under_way.close_one()

    def _search(self, lookups: list["_Lookup"], reply: Reply, under_way: "_Look") -> None:
        self._turns.run(reply, lambda: partial(_look_up_all, lookups), under_way.looked_up)

    def _find(self, target: ListOffsetsPartition) -> Partition:
        partition = self._partitions.find(target.topic, target.topic_uuid, target.partition)
        if not partition.is_ready:
            raise partition.group.not_available()
        if target.timestamp_ms < 0 and target.timestamp_ms not in {EARLIEST, LATEST}:
            raise InvalidRequest(
                f"timestamp_ms is {target.timestamp_ms}",
                hint="use milliseconds since 1970, -1 for the end or -2 for the begin",
            )
        return partition


class _Lookup(NamedTuple):
    """A time to look up in what was committed below `end` (exclusive)."""

    place: int
    partition: Partition
    timestamp_ms: int
    end: Offset


class _Look:
    """One request under way: its results so far, and how many are open."""

    __slots__ = ("_partitions", "_reply", "_results", "_timer", "_unconfirmed", "open")

    def __init__(self, partitions: Partitions, reply: Reply, count: int) -> None:
        self._partitions = partitions
        self._reply = reply
        self._results: list[ListOffsetsResult | None] = [None] * count
        self._timer: Timer | None = None
        self._unconfirmed: dict[int, Partition] = {}
        # One more, for the handler itself: nothing is answered before it has seen all rows.
        self.open = count + 1

    def put(self, place: int, result: ListOffsetsResult) -> None:
        """One row is known; what comes behind the deadline is dropped."""
        if self._results[place] is None:
            self._results[place] = result
            self.close_one()

    def close_one(self) -> None:
        """Answer if nothing is open any more."""
        self.open -= 1
        if self.open == 0 and not self._reply.done:
            if self._timer is not None:
                self._timer.cancel()
            # The one place where None cannot be: every row was put.
            self._reply.send(ListOffsetsResponse([row for row in self._results if row]))

    def confirm(self, partition: Partition, places: list[int]) -> None:
        """Put the end of `partition`, as it is now, once it is sure that this broker leads."""
        end = partition.high_watermark
        self._unconfirmed.update(dict.fromkeys(places, partition))
        try:
            partition.confirm(_Confirmation(self, partition, places, end))
        except BrokerError as error:
            self.confirmed(places, _failed(error))

    def ended(self, partition: Partition, places: list[int], end: Offset | None) -> None:
        """It is sure that `end` was the end, or with None it is not."""
        if end is None:
            self.confirmed(places, self._not_confirmed(partition))
        else:
            result = ListOffsetsResult(end, NO_TIMESTAMP, leader_epoch=partition.leader_epoch)
            self.confirmed(places, result)

    def confirmed(self, places: list[int], result: ListOffsetsResult) -> None:
        """The question whether this broker leads has ended."""
        for place in places:
            self._unconfirmed.pop(place, None)
            self.put(place, result)

    def looked_up(
        self,
        found: list[tuple[_Lookup, ListOffsetsResult | Exception]] | None,
        error: Exception | None,
    ) -> None:
        """A worker has looked some times up."""
        if found is None:
            assert error is not None, "a worker gives a result or an error"
            if not self._reply.done:
                self._reply.fail(broker_error(error))
            return
        for lookup, outcome in found:
            if isinstance(outcome, Exception):
                self.put(lookup.place, _failed(self._note(lookup.partition, outcome)))
            else:
                self.put(lookup.place, outcome)

    def expire_at(self, shell: Shell, deadline_ms: int) -> None:
        """Confirmations that have not come by `deadline_ms` count as failed."""
        if self._unconfirmed:
            self._timer = shell.call_at(deadline_ms, self._expired)

    def _expired(self) -> None:
        for place, partition in list(self._unconfirmed.items()):
            self.confirmed([place], self._not_confirmed(partition))

    def _not_confirmed(self, partition: Partition) -> ListOffsetsResult:
        """Where to ask instead, if that is known."""
        try:
            key = partition.key
            self._partitions.find(key.topic, partition.topic_uuid, key.partition)
        except BrokerError as error:
            return _failed(error)
        return _failed(partition.group.not_available())

    def _note(self, partition: Partition, error: Exception) -> BrokerError:
        if isinstance(error, DAMAGE):
            return self._partitions.damage(partition, error)
        return partition.closed_by or broker_error(error)


class _Confirmation:
    """Rows that wait until it is sure who leads (`broker.replicas.partition.Wait`)."""

    __slots__ = ("_end", "_look", "_partition", "_places")

    def __init__(self, look: _Look, partition: Partition, places: list[int], end: Offset) -> None:
        self._look = look
        self._partition = partition
        self._places = places
        self._end = end

    def ended(self, error: BrokerError | None) -> None:
        """This broker led when it was asked, or cannot tell."""
        self._look.ended(self._partition, self._places, self._end if error is None else None)


class DeleteRecordsHandler:
    """`handle` is the handler. One per broker."""

    def __init__(self, shell: Shell, partitions: Partitions) -> None:
        self._shell = shell
        self._partitions = partitions

    def handle(
        self, request: DeleteRecordsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Move the log start up, then answer."""
        del frames, now_ms
        if request.timeout_ms < 0:
            raise InvalidRequest(f"timeout_ms is {request.timeout_ms}", hint="use 0 or more")
        refuse_internal(request.topic)
        partition = self._partitions.find(request.topic, request.topic_uuid, request.partition)
        if not partition.is_ready:
            raise partition.group.not_available()
        before = request.before_offset
        end_ms = self._shell.monotonic_ms() + min(request.timeout_ms, MAX_TIMEOUT_MS)
        wait = _DeleteWait(self._shell, partition, reply, end_ms)
        partition.delete_records(
            partition.high_watermark if before == LATEST else Offset(before), wait
        )
        if not reply.done:
            wait.look_later()


class _DeleteWait:
    """A request that waits for its log start (`broker.replicas.partition.Wait`)."""

    __slots__ = ("_end_ms", "_partition", "_reply", "_shell", "_timer")

    def __init__(self, shell: Shell, partition: Partition, reply: Reply, end_ms: int) -> None:
        self._shell = shell
        self._partition = partition
        self._reply = reply
        self._end_ms = end_ms
        self._timer: Timer | None = None

    def ended(self, error: BrokerError | None) -> None:
        """The move is durable, or never will be known to be."""
        if self._timer is not None:
            self._timer.cancel()
        if self._reply.done:
            return
        if error is not None:
            self._reply.fail(once_begun(error))
        else:
            self._reply.send(DeleteRecordsResponse(self._partition.log.log_start))

    def look_later(self) -> None:
        """Look in a while for what it waits: a client whose own deadline comes names no disk."""
        due_ms = min(self._end_ms, self._shell.monotonic_ms() + DISK_FULL_TOLD_MS)
        self._timer = self._shell.call_at(due_ms, self._look)

    def _look(self) -> None:
        """Whatever is answered, the move goes on."""
        if lack := self._partition.group.lack_of_room():
            # With the cure: a client that has tried for long tells the cause, and its own hint.
            cause = (
                f"the delete waits, as partition {self._partition.key} {lack}. Retention waits "
                "too: for room, remove other programs' files, delete a topic, or lower "
                "disk_reserve_bytes there"
            )
        elif self._shell.monotonic_ms() >= self._end_ms:
            cause = "the log start did not move in time; it may still move"
        else:
            self.look_later()
            return
        self._reply.fail(RequestTimedOut(cause, hint="send the request again: it is the same move"))


def _look_up_all(lookups: list[_Lookup]) -> list[tuple[_Lookup, ListOffsetsResult | Exception]]:
    return [_look_up(one) for one in lookups]


def _look_up(lookup: _Lookup) -> tuple[_Lookup, ListOffsetsResult | Exception]:
    """On a worker."""
    log = lookup.partition.log
    changes, searched = log.changes, log.plan_search(end=lookup.end)
    try:
        found = searched.search(lookup.timestamp_ms)
    except StorageError as error:
        # What was removed meanwhile is not damaged (L5 of `storage.log.partition_log`).
        return (lookup, error) if log.changes == changes else _look_up(lookup)
    if found is None and searched.end < lookup.end:
        # Followers have committed what is not written here: it may be among that (Q2).
        cause = f"the leader of partition {lookup.partition.key} has not written its last records"
        return lookup, _failed(OffsetNotAvailable(cause, hint="try again in a moment"))
    if found is None:
        return lookup, ListOffsetsResult(-1, NO_TIMESTAMP)
    return lookup, ListOffsetsResult(*found)


def _failed(error: BrokerError) -> ListOffsetsResult:
    return ListOffsetsResult(-1, NO_TIMESTAMP, error.info())
