"""The CountRecords handler, which is the one place that knows how many records a range holds.

It answers from the log's tally (`storage.log.tally`), so its cost does not depend on the range. The
tally knows nothing from before the log was opened. If a range begins shortly before that, and the
log may have blank offsets there, the handler reads those batches once. Otherwise a restart would
give a group that has finished everything but a marker a lag, for as long as the topic is quiet.
"""

import logging
from collections.abc import Callable
from functools import partial

from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.broker.runtime.error_codes import is_known
from ringlog.broker.runtime.interface import Reply, Runtime
from ringlog.client.errors import BrokerError, InvalidRequest
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.group.record_counts import count_offsets
from ringlog.client.protocol.offset_gaps import Gaps
from ringlog.client.protocol.record_counts import (
    MAX_COUNTED_PARTITIONS,
    MAX_FINISHED_BOUNDS,
    MAX_REWINDS,
    CountedPartition,
    CountRecordsRequest,
    CountRecordsResponse,
    RecordCount,
)
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.log.tally import Reader, Tally
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH
from ringlog.storage.state.transaction_state import Outcomes
from ringlog.storage.types import Offset

MAX_READ_OFFSETS = 20_000
MAX_READ_BYTES = 4 << 20
READ_WAIT_MS = 500
"""After this time a request gets upper bounds, and the reads go on for the next request."""

Respond = Callable[[CountRecordsResponse], None]

_log = logging.getLogger(__name__)


class CountRecordsHandler:
    """Handles CountRecords requests."""

    def __init__(
        self, runtime: Runtime, partitions: PartitionManager, gaps: Callable[[str, int], Gaps]
    ) -> None:
        self._runtime = runtime
        self._partitions = partitions
        self._gaps = gaps
        self._unread: dict[Partition, int] = {}
        """The partitions that wait for a read, with its first offset. One is read at a time."""
        self._waiting: dict[Respond, CountRecordsRequest] = {}

    def handle(
        self, request: CountRecordsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Count for a client or another broker."""
        del frames, now_ms
        _check(request)
        self.serve(request, reply.send)

    def serve(self, request: CountRecordsRequest, respond: Respond) -> None:
        """Respond to a valid request at once, unless a read can make a count exact."""
        was_reading = bool(self._unread)
        results = self._count_all(request, may_read=True)
        if not self._unread:
            respond(CountRecordsResponse(results))
            return
        self._waiting[respond] = request
        due_ms = self._runtime.monotonic_ms() + READ_WAIT_MS
        self._runtime.call_at(due_ms, partial(self._respond, respond))
        if not was_reading:
            Task(self._read_all()).resume()

    def _respond(self, respond: Respond) -> None:
        if (request := self._waiting.pop(respond, None)) is not None:
            respond(CountRecordsResponse(self._count_all(request, may_read=False)))

    def _count_all(self, request: CountRecordsRequest, *, may_read: bool) -> list[RecordCount]:
        now_ms = self._runtime.now_ms()
        group_id = None if request.group_id is None else request.group_id.encode()
        results = []
        for row in request.partitions:
            try:
                partition = self._partitions.find(row.topic, row.topic_uuid, row.partition)
                if not partition.is_ready:
                    raise partition.group.not_available()
            except BrokerError as error:
                results.append(RecordCount.failed(error.info()))
            else:
                results.append(self._count(partition, row, group_id, now_ms, may_read=may_read))
        return results

    def _count(
        self,
        partition: Partition,
        row: CountedPartition,
        group_id: bytes | None,
        now_ms: int,
        *,
        may_read: bool,
    ) -> RecordCount:
        log, end = partition.log, partition.high_watermark
        tally = log.tally
        start = max(row.start, partition.first_offset)
        if 0 <= row.end < end:
            end = Offset(row.end)
        if start >= end:
            return RecordCount(0, is_exact=True, waited_ms=0)
        if start < tally.known_from:
            _skip_plain_batches(log)
            if may_read and _is_worth_reading(partition, start):
                self._unread[partition] = min(start, self._unread.get(partition, start))
        # Only a log that may have gaps can have those of a restore.
        gaps = self._gaps(row.topic, row.partition) if log.has_gaps else ()
        if tally.is_plain_from(start) and not gaps:
            records = count_offsets(start, end, row.finished, ()) if row.finished else end - start
            is_exact = start >= tally.known_from
            first = RangeSet(row.finished).first_gap(start) if row.finished else start
        else:
            left_out = RangeSet(row.finished)
            for gap in gaps:
                left_out.add(*gap)
            reader = Reader(group_id, row.rewinds)
            records, is_exact, first = 0, True, end
            for part in left_out.gaps(start, end):
                count, is_part_exact = tally.count(*part, reader)
                if count and not records:
                    first = Offset(tally.first_record(*part, reader))
                records += count
                is_exact &= is_part_exact
        if records <= 0:
            return RecordCount(0, is_exact=True, waited_ms=0)
        arrived_ms = log.arrivals.time_of(first)
        waited_ms = -1 if arrived_ms is None else max(0, now_ms - arrived_ms)
        return RecordCount(records, is_exact and first >= log.compaction.target, waited_ms)

    async def _read_all(self) -> None:
        while self._unread:
            partition, start = next(iter(self._unread.items()))
            tally = partition.log.tally
            try:
                is_read = await self._read(partition, start)
            except Exception as error:  # noqa: BLE001 no count may stop the broker
                if not is_known(error):  # damage is left for a fetch or the scrubber to report
                    _log.exception("cannot count the records of partition %s", partition.key)
                is_read = False
            if not is_read:  # try again when a reader has covered half of the way
                tally.readable_from = (start + tally.known_from) // 2 + 1
            del self._unread[partition]
        for respond in list(self._waiting):
            self._respond(respond)

    async def _read(self, partition: Partition, start: int) -> bool:
        """Extend a log's tally back to `start`. Return False if that takes too long a read."""
        log = partition.log
        tally, changes = log.tally, log.changes
        end = Offset(tally.known_from)
        earlier = Tally(start)
        offset, left_bytes = Offset(start), MAX_READ_BYTES
        while offset < end:
            partition.check_open()
            plan = log.plan_read(offset, left_bytes, end=end) if left_bytes > 0 else None
            if plan is None:
                return False
            read: Pending[ReadResult | None] = Pending()
            self._runtime.run(partial(_note_batches, plan, earlier), read.complete)
            found = await read
            if found is None or not found.data:
                return False
            offset = found.next_offset
            left_bytes -= len(found.data)
        if log.changes != changes or tally.known_from != end or not log.knows_producers:
            return False
        tally.prepend(earlier, Outcomes(log.transactions, start, end))
        return True


def _check(request: CountRecordsRequest) -> None:
    rows = request.partitions
    bounds = [row.finished for row in rows if row.finished]
    if len(rows) > MAX_COUNTED_PARTITIONS or sum(map(len, bounds)) > MAX_FINISHED_BOUNDS:
        raise InvalidRequest("the request has too many ranges", hint="send several requests")
    if any(len(one) % 2 or one[0] < 0 or list(one) != sorted(set(one)) for one in bounds):
        raise InvalidRequest("the finished ranges are not pairs of ascending offsets")
    if any(len(row.rewinds) > MAX_REWINDS for row in rows):
        raise InvalidRequest(f"a partition has more than {MAX_REWINDS} rewinds")


def _skip_plain_batches(log: PartitionLog) -> None:
    """Lower `known_from` as far as the log is known to have only ordinary batches. Runs once."""
    tally = log.tally
    if tally.readable_from is not None or not log.knows_producers:
        return
    tally.readable_from = 0
    if not log.has_gaps:  # which it also has after a transaction
        rows = log.producers.snapshot().expanded().producers
        copies = [row.batches[-1] for row in rows if row.producer_epoch == ONE_GROUP_EPOCH]
        ends = [one.base_offset + one.last_sequence - one.base_sequence + 1 for one in copies]
        tally.known_from = max((end for end in ends if end <= tally.known_from), default=0)


def _is_worth_reading(partition: Partition, start: int) -> bool:
    log = partition.log
    known_from, readable_from = log.tally.known_from, log.tally.readable_from
    if readable_from is None or partition.stable_end < known_from:
        return False
    return max(readable_from, log.log_start, known_from - MAX_READ_OFFSETS) <= start < known_from


def _note_batches(plan: ReadPlan, tally: Tally) -> ReadResult | None:
    """Read batches into a tally that only this worker uses."""
    found = plan.run(cached_only=False)
    data = memoryview(found.data if found else b"")
    for position, header in iter_batches(data):
        tally.note(header, header.base_offset, data[position : position + header.size_bytes])
    return found
