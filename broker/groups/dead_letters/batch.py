"""Finds failed records in fetched batches, and encodes their copies.

A copy has the record's exact key, value and headers, followed by the `ringlog.dlq.*` headers. This
work runs on a worker thread, because producers control how long it takes.
"""

from bisect import bisect_left
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from ringlog.broker.groups.state.ledger import CopySequence, DeadLetterState
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.storage.records.batch import HEADER_SIZE, check_batch, iter_batches
from ringlog.storage.records.codec import (
    MAX_HEADER_COUNT,
    EncodedRecords,
    Record,
    encode_body,
    record_size_bound,
)
from ringlog.storage.records.compression import CODEC_NAMES, FAST_CODEC
from ringlog.storage.records.encoder import Header
from ringlog.storage.records.lazy import decode_lazily
from ringlog.storage.records.wrapped import WRAPPED_HEADER, wrap
from ringlog.storage.types import Buffer

PREFIX = "ringlog.dlq."
MAX_BATCH_BYTES = 1 << 20
MAX_BATCH_RECORDS = 2_000
"""Limits the time for which finishing a batch occupies the reactor."""


class DeadLetters(NamedTuple):
    """Records of one partition that wait to be copied to a dead-letter topic."""

    group_id: str
    topic: str
    topic_uuid: bytes
    partition: int
    dead_letter_topic: str
    failures: Mapping[int, DeadLetterState]
    """Why each record failed, in offset order."""
    numbers: CopySequence | None
    """The producer sequence that was logged for exactly these records, if any."""
    log_epoch: int
    """The ledger's leader epoch. The failed records were written in this epoch or earlier."""
    tracebacks: Mapping[int, bytes]
    """By offset, for those records that have one."""


class DeadLetterBatch:
    """Collects the copies for one write to the dead-letter topic."""

    def __init__(self, letters: DeadLetters, max_bytes: int) -> None:
        """`max_bytes` is the size limit of the dead-letter topic."""
        self.unread = list(letters.failures)
        """The offsets that still have to be fetched."""
        self.copies: list[Record] = []
        self.removed: dict[bool, list[int]] = {}
        """The offsets that have no record, keyed by whether it was lost to damage."""
        self._letters = letters
        self._max_bytes = max_bytes
        self._size_bytes = HEADER_SIZE
        self._codec = FAST_CODEC

    def add(self, frame: Buffer) -> None:
        """Take the unread records from a fetch response, which must have the first of them.

        Without a producer sequence, the batch ends with this response or when it is full.
        """
        unread, is_open, taken = self.unread, self._letters.numbers is None, 0
        for position, header in iter_batches(frame):
            offsets = unread[taken : bisect_left(unread, header.next_offset)]
            if not offsets:
                continue
            if NO_EPOCH < self._letters.log_epoch < header.leader_epoch:
                raise RinglogError(
                    f"the log has lost the record at offset {offsets[0]}",
                    hint="the group rewinds automatically once the leader reports where its log "
                    "was truncated",
                )
            found = _records_at(frame, position, offsets)
            for offset in offsets:
                if offset in found:
                    if not self._append(found[offset], header.codec, may_refuse=is_open):
                        self.unread = []
                        return
                elif header.has_gaps and offset >= header.base_offset:
                    self.removed.setdefault(header.is_lost, []).append(offset)
                else:
                    raise RinglogError(f"offset {offset} could not be read")
            taken += len(offsets)
        if not taken:  # the leader does not know its high watermark yet
            raise RinglogError(f"offset {unread[0]} could not be read")
        self.unread = [] if is_open else unread[taken:]

    def encode(self, now_ms: int, largest_bytes: int) -> EncodedRecords:
        """Encode the copies, compressed only if they would be too large otherwise.

        `largest_bytes` is the size that the dead-letter topic can be made to accept. A copy that
        exceeds it, or a limit of the format, is wrapped. Such a copy is alone in its batch.
        """
        first = self.copies[0]
        if len(first.headers) > MAX_HEADER_COUNT:
            return self._wrapped(first, now_ms)
        is_large = self._size_bytes > self._max_bytes
        body = encode_body(
            [copy.value for copy in self.copies],
            keys=[copy.key for copy in self.copies],
            headers=[copy.headers for copy in self.copies],
            timestamps=now_ms,
            compression=CODEC_NAMES[self._codec] if is_large else None,
        )
        if len(self.copies) == 1 and body.batch_size_bytes > largest_bytes:
            return min(body, self._wrapped(first, now_ms), key=lambda one: one.batch_size_bytes)
        return body

    def _wrapped(self, copy: Record, now_ms: int) -> EncodedRecords:
        origin = self._origin(copy)
        value = wrap(replace(copy, headers=copy.headers[: -len(origin)]), self._codec)
        return encode_body([value], headers=[(*origin, WRAPPED_HEADER)], timestamps=now_ms)

    def _append(self, record: Record, codec: int, *, may_refuse: bool) -> bool:
        headers = self._headers(record)
        size_bytes = self._size_bytes + record_size_bound(record.value, record.key, headers)
        if may_refuse and self.copies and size_bytes > min(self._max_bytes, MAX_BATCH_BYTES):
            return False
        self.copies.append(
            Record(record.offset, record.timestamp, record.key, record.value, headers)
        )
        # A large record is known to fit with its original codec.
        self._size_bytes, self._codec = size_bytes, codec or FAST_CODEC
        return True

    def _headers(self, record: Record) -> tuple[Header, ...]:
        """Return a copy's headers. They include the traceback only if the copy has room for it."""
        origin = self._origin(record)
        if text := self._letters.tracebacks.get(record.offset):
            # Released clients expect the headers of `_origin` at the end.
            headers = (*record.headers, (PREFIX + "traceback", text), *origin)
            size_bytes = HEADER_SIZE + record_size_bound(record.value, record.key, headers)
            if size_bytes <= self._max_bytes and len(headers) <= MAX_HEADER_COUNT:
                return headers
        return (*record.headers, *origin)

    def _origin(self, record: Record) -> tuple[Header, ...]:
        letters, why = self._letters, self._letters.failures[record.offset]
        return (
            (PREFIX + "topic", letters.topic.encode()),
            (PREFIX + "partition", b"%d" % letters.partition),
            (PREFIX + "offset", b"%d" % record.offset),
            (PREFIX + "timestamp_ms", b"%d" % record.timestamp),
            (PREFIX + "group", letters.group_id.encode()),
            (PREFIX + "member", why.member_id.encode()),
            (PREFIX + "attempts", b"%d" % why.attempts),
            (PREFIX + "reason", why.reason.encode()),
            (PREFIX + "parked_ms", b"%d" % why.started_ms),
        )


def _records_at(frame: Buffer, position: int, offsets: list[int]) -> dict[int, Record]:
    """Return at least the records at these offsets, of those that the batch at `position` has."""
    header = check_batch(frame, position, max_bytes=len(frame))
    first = max(offsets[0], header.base_offset)
    records = decode_lazily(Record, frame, position, header, from_offset=first)
    if header.has_gaps:
        return {record.offset: record for record in records}
    return {offset: records[offset - first] for offset in offsets if offset >= first}
