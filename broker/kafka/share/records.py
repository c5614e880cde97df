"""Reads the leased records of one partition for a ShareFetch response.

Batches without records, such as aborted ones, are finished instead of being sent, and so are those
that were redriven for another group.

A batch can have twenty times the records of a lease. Such a batch is read and verified once, and is
cached, so that each lease costs only its own records.
"""

from collections import deque
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from ringlog.broker.kafka.calls import Call
from ringlog.broker.kafka.share.acks import unprocessed
from ringlog.broker.replicas.batch_cache import Source, source_of
from ringlog.broker.transactions.calls import spawn
from ringlog.client.errors import BrokerError, error_from
from ringlog.client.group.offset_ranges import merged
from ringlog.client.protocol.groups import Acquired, SettlePartition
from ringlog.client.protocol.messages import FetchPartition, FetchRequest, FetchResponse
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader, iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.storage.records.cutting import IndexedBatch, batch_with
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH, only_group
from ringlog.storage.records.validation import QUICK_RECORDS
from ringlog.storage.types import Buffer

READ_WAIT_MS = 200
MIN_READ_BYTES = 16 << 10
MAX_READ_BYTES = 256 << 10
RECORD_BYTES = 1 << 10
"""The assumed size of a record. A read that falls short is followed by another."""
MIN_CUT_BYTES = 16 << 10
"""A smaller batch is sent whole, unless it has gaps."""


class Room:
    """The bytes of records that a response can still take."""

    def __init__(self, max_bytes: int) -> None:
        self.left_bytes = max_bytes
        self._is_empty = True

    def take(self, size_bytes: int) -> bool:
        """Make room for a batch, or close the response and return False. A first batch fits."""
        fits = self._is_empty or size_bytes <= self.left_bytes
        self.left_bytes = max(self.left_bytes - size_bytes, 0)
        self._is_empty = False
        return fits


class LeaseReader:
    """Turns one request's leases in one partition into batches."""

    def __init__(self, call: Call, group_id: str, leases: list[Acquired]) -> None:
        self._call = call
        self._cache = call.gateway.core.fetch.batches
        self._group_id = group_id
        self._key = (leases[0].topic_uuid, leases[0].partition)
        self._topic = leases[0].topic
        self._finished: list[int] = []
        self._lost: list[tuple[int, int]] = []
        self._is_gap_lost = False
        self.gap = range(0)
        """Offsets after the last finished lease that are known to have no record for the group."""
        self.unread = deque(sorted(leases, key=lambda one: one.start))
        self.delivered: list[Acquired] = []
        self.batches: list[bytes] = []
        self.size_bytes = 0
        """The size of `batches`."""
        self.batch_records = 0
        """The number of records in the largest stored batch that they came from."""

    async def read(self, room: Room) -> bool:
        """Add the next batches that fit into `room`. Return False if none was readable.

        Raises BrokerError. Each leased offset then is still in `unread`, or has been dealt with.
        """
        first = self.unread[0]
        partition = self._call.gateway.core.partitions.find(first.topic, *self._key)
        source = source_of(partition, self._group_id)
        # A fetch reports deleted records, and holds back while the outbound buffers are full.
        must_fetch = first.start < partition.first_offset or self._call.client.available_bytes <= 0
        before_bytes = self.size_bytes
        try:
            if not must_fetch and (cached := batch_with(self._cache.batches(source), first.start)):
                self._add_cut(source, cached, self._take_below(cached.header.next_offset), room)
                return True
            data = memoryview(await spawn(self._fetch(room.left_bytes)))
            await self._add_fetched(source, data, room)
            return bool(data)
        finally:
            self._count_bytes(self.size_bytes - before_bytes)

    def skip_gap(self, leases: list[Acquired]) -> None:
        """Take further leases. Those in `gap` are finished, and the others stay unread."""
        for lease in leases:
            start = max(lease.start, self.gap.start)
            end = min(lease.end, self.gap.stop)
            if start >= end:
                self.unread.append(lease)
                continue
            self._finish(start, end)
            around = (replace(lease, end=start), replace(lease, start=end))
            self.unread.extend(one for one in around if one.start < one.end)

    def undelivered(self) -> SettlePartition:
        """Return the row that finishes the offsets without records, and returns the unread ones."""
        returned = [unprocessed(one.start, one.end) for one in self.unread]
        # Leases are limited in size, so a restore's gap would take thousands of them. Lost offsets
        # are still leased, because the group counts them.
        empty = (self.gap.start, self.gap.stop) if self.gap and not self._is_gap_lost else None
        return SettlePartition(
            *self._key, merged(self._finished), returned, 0, lost=tuple(self._lost), empty=empty
        )

    async def _fetch(self, room_bytes: int) -> Buffer:
        """Read from the first unread offset, and take back the bytes that the fetch has counted.

        Under `spawn` that happens in the same call as the counting, so no counter is seen to fall.
        """
        start = self.unread[0].start
        wanted_bytes = max((self.unread[-1].end - start) * RECORD_BYTES, MIN_READ_BYTES)
        most_bytes = min(wanted_bytes, MAX_READ_BYTES, room_bytes)
        target = FetchPartition(self._topic, *self._key, start, most_bytes)
        request = FetchRequest(READ_WAIT_MS, 1, most_bytes, [target], reads_gaps=True)
        reply = self._call.native(request, FetchResponse)
        (result,) = (await reply).results
        if result.error is not None:
            raise error_from(result.error)
        data = reply.frames[result.frame] if result.frame >= 0 else b""
        self._count_bytes(-len(data))
        return data

    def _count_bytes(self, size_bytes: int) -> None:
        """Add to the user's quota and the topic's metric, which count only what is sent."""
        gateway = self._call.gateway
        if throttle := gateway.context.quotas.throttle(self._call.user, "out"):
            throttle.charge(size_bytes)
        if topic := gateway.core.partitions.topics.get(self._topic):
            topic.bytes_out += size_bytes

    async def _add_fetched(self, source: Source, data: memoryview, room: Room) -> None:
        for position, header in iter_batches(data):
            if leases := self._take_below(header.next_offset):
                batch = data[position : position + header.size_bytes]
                try:
                    await self._add_stored(source, batch, header, leases, room)
                except BrokerError:  # the connection closed during the wait for a worker
                    self.unread.extendleft(reversed(leases))
                    raise
                if not room.left_bytes:
                    return
            elif not self.unread and not self._extend_gap(header):
                return

    def _extend_gap(self, header: BatchHeader) -> bool:
        """Add a batch to `gap` if it is empty and continues it. Return True if it does."""
        continues = header.base_offset == self.gap.stop and header.is_lost == self._is_gap_lost
        if not (header.is_empty and continues):
            return False
        self.gap = range(self.gap.start, header.next_offset)
        return True

    def _take_below(self, end: int) -> list[Acquired]:
        taken = []
        while self.unread and self.unread[0].start < end:
            lease = self.unread.popleft()
            if end < lease.end:
                self.unread.appendleft(replace(lease, start=end))
            taken.append(replace(lease, end=min(lease.end, end)))
        return taken

    async def _add_stored(
        self,
        source: Source,
        batch: Buffer,
        header: BatchHeader,
        leases: list[Acquired],
        room: Room,
    ) -> None:
        with suppress(StorageError):  # a batch that cannot be decoded here is sent whole
            if header.is_empty or await self._is_for_another_group(batch, header):
                self._add_gap(leases, header.next_offset, is_lost=header.is_lost)
                return
            is_worth_cutting = header.size_bytes >= MIN_CUT_BYTES or header.has_gaps
            if is_worth_cutting and not _cover(leases, header):
                index = partial(IndexedBatch, batch, header, max_bytes=self._cache.max_batch_bytes)
                is_slow = header.codec or header.record_count > QUICK_RECORDS
                indexed = await self._call.on_worker(index) if is_slow else index()
                self._add_cut(source, indexed, leases, room)
                return
        self._add(bytes(batch), header, leases, room)

    async def _is_for_another_group(self, batch: Buffer, header: BatchHeader) -> bool:
        if header.producer_epoch != ONE_GROUP_EPOCH:
            return False
        records = await self._call.on_worker(partial(decode_records, batch))
        return only_group(header, records[0].headers) not in {None, self._group_id.encode()}

    def _add_cut(
        self, source: Source, batch: IndexedBatch, leases: list[Acquired], room: Room
    ) -> None:
        self._cache.note_cut(source, batch, sum(one.end - one.start for one in leases))
        if any(batch.count(one.start, one.end) for one in leases):
            cut = batch.cut([(one.start, one.end) for one in leases])
            self._add(cut, batch.header, leases, room)
        else:  # compaction has removed their records
            self._add_gap(leases, batch.first_offset_from(leases[-1].end), is_lost=False)

    def _add(self, batch: bytes, stored: BatchHeader, leases: list[Acquired], room: Room) -> None:
        if not room.take(len(batch)):
            self.unread.extendleft(reversed(leases))
            return
        self.batch_records = max(self.batch_records, stored.record_count)
        self.batches.append(batch)
        self.size_bytes += len(batch)
        self.delivered += leases

    def _add_gap(self, leases: list[Acquired], gap_end: int, *, is_lost: bool) -> None:
        self.gap = range(leases[-1].end, gap_end)
        self._is_gap_lost = is_lost
        for one in leases:
            self._finish(one.start, one.end)

    def _finish(self, start: int, end: int) -> None:
        self._finished += (start, end)
        if self._is_gap_lost:
            self._lost.append((start, end))


def _cover(leases: list[Acquired], header: BatchHeader) -> bool:
    """Return True if these leases within a batch have all of its offsets."""
    return sum(one.end - one.start for one in leases) > header.last_offset_delta
