"""The record batch header, and all validation that does not decode records.

The format is Kafka's record batch with magic 2 (KIP-98, KIP-101), byte for byte. The header has 61
bytes, and all fields are big-endian:

    byte  type  field
     0    i64   base offset
     8    i32   length (the batch size minus 12)
    12    i32   leader epoch
    16    i8    magic
    17    u32   CRC-32C of byte 21 to the end of the batch
    21    i16   attributes
    23    i32   last offset delta
    27    i64   base timestamp, in ms
    35    i64   max timestamp, in ms
    43    i64   producer id
    51    i16   producer epoch
    53    i32   base sequence
    57    i32   record count
    61          records (see `storage.records.codec`)

Attribute bits 0-2 are the codec, bit 3 is the timestamp type (1 for log append time), bit 4 marks a
transactional batch and bit 5 a control batch. Bit 14 is ringlog's own. It marks an empty batch
(see `storage.records.gaps`) whose records were lost to damage.

The base offset and leader epoch are outside the CRC, so the leader can set them without recomputing
it. Readers must compare both with the values that the log expects.

Validation takes one CRC pass plus constant time. Lengths are checked against the available bytes
before anything is sliced or allocated. `storage.records.validation` checks a new batch's records.
"""

import struct
from collections.abc import Iterator

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import BadTimestamp, CorruptBatch, TooLarge
from ringlog.storage.records.compression import CODEC_NAMES, CODEC_NONE
from ringlog.storage.types import (
    NO_PRODUCER_ID,
    NO_TIMESTAMP,
    Buffer,
    LeaderEpoch,
    Offset,
    ProducerId,
)

HEADER_SIZE = 61
MAGIC = 2
MAX_BATCH_BYTES = 2**31 - 1
"""Largest batch size that the length field can represent."""

MAX_RECORD_COUNT = 2**20
"""Maximum number of records in a batch. Limits the memory used to decode untrusted input."""

MIN_RECORD_BYTES = 7
"""Size of the smallest record, which has no key, value or headers."""

NO_EPOCH = -1
NO_SEQUENCE = -1
DEFAULT_MAX_FUTURE_MS = 3_600_000

CODEC_MASK = 0x07
LOG_APPEND_TIME_FLAG = 0x08
TRANSACTIONAL_FLAG = 0x10
CONTROL_FLAG = 0x20
LOST_FLAG = 0x4000
_KNOWN_ATTRIBUTES = 0x3F

_HEADER = struct.Struct(">qiibIhiqqqhii")
_UNDER_CRC = struct.Struct(">hiqqqhii")
_PREFIX = struct.Struct(">qii")
_LENGTH = struct.Struct(">i")
_STORED = struct.Struct(">qiibIhi")
"""The first 27 header bytes, which contain all fields checked when reading a stored batch."""
_PREFIX_SIZE = 12
"""Size of the base offset and length fields, which the length does not include."""
KEEP_GIL = 0
"""`crc32c` mode that keeps the GIL. A CRC takes microseconds, regaining the GIL up to 5 ms."""

_CRC_START = 21
_MAX_OFFSET = 2**63 - 1


class BatchHeader(msgspec.Struct, gc=False, frozen=True):
    """A decoded batch header, with its fields in stored order."""

    base_offset: Offset
    """Offset of the first record. In a produce request it is arbitrary, and usually 0."""
    size_bytes: int
    """Size of the whole batch, including the base offset and length fields."""
    leader_epoch: LeaderEpoch
    crc: int
    attributes: int
    last_offset_delta: int
    """The last record's offset minus the base offset. Sequence numbers use the same delta."""
    base_timestamp: int
    """The first record's timestamp in milliseconds since the epoch, or `NO_TIMESTAMP`."""
    max_timestamp: int
    producer_id: ProducerId
    producer_epoch: int
    base_sequence: int
    record_count: int

    @property
    def next_offset(self) -> Offset:
        """The offset that follows the batch's last record."""
        return Offset(self.base_offset + self.last_offset_delta + 1)

    @property
    def has_gaps(self) -> bool:
        """True if some of the batch's offsets have no record."""
        return self.record_count <= self.last_offset_delta

    @property
    def is_empty(self) -> bool:
        """True if the batch has no records, and only covers the offsets of removed ones."""
        return not self.record_count

    @property
    def is_lost(self) -> bool:
        """True if this is an empty batch whose records were lost to damage."""
        return bool(self.attributes & LOST_FLAG)

    @property
    def codec(self) -> int:
        """The codec number, as defined in `storage.records.compression`. 5 to 7 are unassigned."""
        return self.attributes & CODEC_MASK

    @property
    def is_control(self) -> bool:
        """True if this is a Kafka control batch, which holds transaction markers."""
        return bool(self.attributes & CONTROL_FLAG)

    @property
    def is_transactional(self) -> bool:
        """True if the batch is part of a transaction."""
        return bool(self.attributes & TRANSACTIONAL_FLAG)

    @property
    def has_append_time(self) -> bool:
        """True if the broker set `max_timestamp` and it applies to every record (LogAppendTime)."""
        return bool(self.attributes & LOG_APPEND_TIME_FLAG)


def peek_size(buffer: Buffer, position: int) -> int | None:
    """Return the declared size of the batch at `position`, or None if under 12 bytes remain.

    The size is not validated. For corrupt data it can be any value, even a negative one.
    """
    if len(buffer) - position < _PREFIX_SIZE:
        return None
    (length,) = _LENGTH.unpack_from(buffer, position + 8)
    return int(length) + _PREFIX_SIZE


def read_header(buffer: Buffer, position: int = 0) -> BatchHeader:
    """Decode the header at `position`, without verifying the CRC or reading the records.

    Raises:
        CorruptBatch: Fewer than 61 bytes remain, or the magic, length or base offset is invalid.
    """
    left = len(buffer) - position
    if left < HEADER_SIZE:
        raise CorruptBatch(
            f"only {left} bytes are left, but a batch header needs {HEADER_SIZE}", position=position
        )
    (base_offset, length, epoch, magic, crc, attributes, last_offset_delta, base_timestamp,
     max_timestamp, producer_id, producer_epoch, base_sequence, record_count,
    ) = _HEADER.unpack_from(buffer, position)  # fmt: skip
    if magic != MAGIC:
        raise CorruptBatch(f"the magic byte is {magic}, expected {MAGIC}", position=position)
    size_bytes = length + _PREFIX_SIZE
    if size_bytes < HEADER_SIZE or size_bytes > MAX_BATCH_BYTES:
        raise CorruptBatch(f"invalid batch size of {size_bytes} bytes", position=position)
    if base_offset < 0:
        raise CorruptBatch(f"base offset {base_offset} is negative", position=position)
    return BatchHeader(
        base_offset, size_bytes, epoch, crc, attributes, last_offset_delta, base_timestamp,
        max_timestamp, producer_id, producer_epoch, base_sequence, record_count,
    )  # fmt: skip


def check_batch(
    buffer: Buffer, position: int = 0, *, max_bytes: int, header: BatchHeader | None = None
) -> BatchHeader:
    """Validate the batch at `position` without decoding its records, and return its header.

    Bytes after the batch are ignored. The base offset and leader epoch are outside the CRC, so the
    caller must compare them with the values that its log expects.

    Args:
        buffer: A buffer that contains the whole batch.
        position: The position of the batch's first byte.
        max_bytes: The maximum allowed batch size.
        header: The result of `read_header` for this batch, if the caller has it.

    Raises:
        TooLarge: The batch size or record count exceeds its limit.
        CorruptBatch: The batch is truncated, fails its CRC, or has invalid attributes or counts.
    """
    header = header or read_header(buffer, position)
    if header.size_bytes > max_bytes:
        raise TooLarge(
            f"the batch has {header.size_bytes} bytes, but the limit is {max_bytes}",
            position=position,
            hint="send smaller batches or raise the topic's max.message.bytes",
        )
    left = len(buffer) - position
    if header.size_bytes > left:
        raise CorruptBatch(
            f"the batch has {header.size_bytes} bytes, but only {left} are left", position=position
        )
    view = memoryview(buffer)[position + _CRC_START : position + header.size_bytes]
    crc = crc32c(view, 0, KEEP_GIL)
    if crc != header.crc:
        raise CorruptBatch(
            f"the CRC-32C is {crc:#010x}, but the header says {header.crc:#010x}", position=position
        )
    _check_fields(header, position)
    return header


def fails_crc(batch: Buffer) -> bool:
    """Return True if a batch is complete but fails its CRC. Raises as `read_header`."""
    header = read_header(batch)
    covered = memoryview(batch)[_CRC_START : header.size_bytes]
    return header.size_bytes <= len(batch) and crc32c(covered) != header.crc


def _check_fields(header: BatchHeader, position: int) -> None:
    """Reject invalid or inconsistent header fields, which a valid CRC does not rule out."""
    count = header.record_count
    codec = header.attributes & CODEC_MASK
    known = _KNOWN_ATTRIBUTES if count else _KNOWN_ATTRIBUTES | LOST_FLAG
    if header.attributes & ~known or codec >= len(CODEC_NAMES):
        raise CorruptBatch(f"unknown attributes {header.attributes:#06x}", position=position)
    delta = header.last_offset_delta
    if count > MAX_RECORD_COUNT:
        raise TooLarge(
            f"the batch declares {count} records, but the limit is {MAX_RECORD_COUNT}",
            position=position,
            hint="send smaller batches",
        )
    if count < 0 or delta < 0 or delta < count - 1:
        raise CorruptBatch(
            f"record count {count} is inconsistent with last offset delta {delta}",
            position=position,
        )
    if header.base_offset > _MAX_OFFSET - delta - 1:
        raise CorruptBatch("the batch's offsets exceed the maximum offset", position=position)
    body_bytes = header.size_bytes - HEADER_SIZE
    if not count and (body_bytes or codec != CODEC_NONE):
        raise CorruptBatch("record count 0 is inconsistent with the contents", position=position)
    if codec == CODEC_NONE and count * MIN_RECORD_BYTES > body_bytes:
        raise CorruptBatch(f"{count} records do not fit in {body_bytes} bytes", position=position)


def check_for_append(
    buffer: Buffer,
    *,
    max_bytes: int,
    now_ms: int,
    max_future_ms: int = DEFAULT_MAX_FUTURE_MS,
    header: BatchHeader | None = None,
) -> BatchHeader:
    """Validate a produce payload, which must be exactly one batch, and return its header.

    None of the errors is retriable.

    Args:
        buffer: The payload.
        max_bytes: The topic's `max.message.bytes`.
        now_ms: The broker's time, in milliseconds since the epoch.
        max_future_ms: The maximum amount by which a timestamp may exceed `now_ms`.
        header: As for `check_batch`.

    Raises:
        TooLarge: The batch size or record count exceeds its limit.
        BadTimestamp: A timestamp is negative or too far in the future.
        CorruptBatch: The batch is invalid, is followed by extra bytes, or uses a feature that
            producers may not use.
    """
    header = check_batch(buffer, max_bytes=max_bytes, header=header)
    if header.size_bytes != len(buffer):
        raise CorruptBatch(
            f"{len(buffer) - header.size_bytes} bytes follow the batch",
            position=header.size_bytes,
            hint="send one batch per partition and request",
        )
    if header.attributes & (CONTROL_FLAG | LOG_APPEND_TIME_FLAG):
        raise CorruptBatch(
            f"attributes {header.attributes:#06x}: control and append-time batches are not "
            "accepted from producers"
        )
    if header.record_count != header.last_offset_delta + 1:
        raise CorruptBatch(
            f"{header.record_count} records with a last offset delta of "
            f"{header.last_offset_delta}: a produced batch must not have offset gaps"
        )
    if header.producer_id != NO_PRODUCER_ID:
        _check_producer(header)
    elif header.attributes & TRANSACTIONAL_FLAG:
        raise CorruptBatch("a transactional batch has no producer id")
    _check_timestamps(header, now_ms + max_future_ms)
    return header


def _check_producer(header: BatchHeader) -> None:
    if header.producer_id < NO_PRODUCER_ID:
        raise CorruptBatch(f"producer id {header.producer_id} is negative")
    if header.producer_epoch < 0 or header.base_sequence < 0:
        raise CorruptBatch(
            f"producer id {header.producer_id} has epoch {header.producer_epoch} and "
            f"sequence {header.base_sequence}; both must be 0 or more"
        )


def _check_timestamps(header: BatchHeader, latest_ms: int) -> None:
    base, newest = header.base_timestamp, header.max_timestamp
    if base < NO_TIMESTAMP or newest < base:
        raise BadTimestamp(
            f"invalid timestamps from {base} to {newest} ms: only {NO_TIMESTAMP} may be "
            "negative, and the max timestamp must not be below the base timestamp"
        )
    if newest > latest_ms:
        raise BadTimestamp(
            f"a record's timestamp is {newest - latest_ms} ms further ahead of the "
            "broker's clock than allowed",
            hint="timestamps are milliseconds since 1970; check the producer's clock",
        )


def with_append_time(batch: Buffer, header: BatchHeader, now_ms: int) -> bytes:
    """Return a copy of a validated batch in which every record has the timestamp `now_ms`."""
    attributes, records = header.attributes | LOG_APPEND_TIME_FLAG, memoryview(batch)[HEADER_SIZE:]
    stamped = msgspec.structs.replace(
        header, attributes=attributes, base_timestamp=now_ms, max_timestamp=now_ms
    )
    return pack_header(stamped, records) + records


def assign(base_offset: Offset, leader_epoch: LeaderEpoch, batch_size_bytes: int) -> bytes:
    """Return a batch's first 16 bytes, with the offset and epoch assigned by the leader.

    Write the batch as `[assign(...), memoryview(payload)[16:]]`. Its CRC remains valid.

    Args:
        base_offset: The offset of the first record.
        leader_epoch: The Raft term in which the batch is appended.
        batch_size_bytes: The size of the whole batch, as in `BatchHeader.size_bytes`.
    """
    return _PREFIX.pack(base_offset, batch_size_bytes - _PREFIX_SIZE, leader_epoch)


def crc_behind(
    crc: int, damaged: memoryview, base_offset: Offset, leader_epoch: LeaderEpoch
) -> int:
    """Extend a file's CRC-32C over a corrupt batch as if the batch were intact.

    The result is correct if the CRC stored in the batch's header is undamaged.

    Args:
        crc: The CRC of the file up to the batch.
        damaged: The whole batch. The bytes covered by its own CRC may have any value.
        base_offset: The batch's original base offset.
        leader_epoch: The batch's original leader epoch.
    """
    body = damaged[_CRC_START:]
    (_offset, _length, _epoch, _magic, stored_crc, _attributes, _delta) = _STORED.unpack_from(
        damaged
    )
    head = assign(base_offset, leader_epoch, len(damaged))
    crc = crc32c(damaged[len(head) : _CRC_START], crc32c(head, crc))
    # CRCs are linear: XOR out the corrupt body's contribution and XOR in the original CRC.
    return crc32c(body, crc) ^ crc32c(body) ^ int(stored_crc)


def end_of_stored(
    view: memoryview, position: int, base_offset: Offset, leader_epoch: LeaderEpoch
) -> tuple[int, Offset] | None:
    """Quickly validate a stored batch, which was fully validated when it was appended.

    Args:
        view: A buffer that contains the batch and possibly more.
        position: The position of the batch's first byte.
        base_offset: The expected base offset.
        leader_epoch: The expected leader epoch.

    Returns:
        The batch's size in bytes and its exclusive end offset, or None if it is truncated or
            invalid. Use `check_batch` to get the specific error.
    """
    if len(view) - position < HEADER_SIZE:
        return None
    offset, length, epoch, magic, crc, _attributes, delta = _STORED.unpack_from(view, position)
    size_bytes = length + _PREFIX_SIZE
    if offset != base_offset or epoch != leader_epoch or magic != MAGIC or delta < 0:
        return None
    end = position + size_bytes
    if (
        size_bytes < HEADER_SIZE
        or end > len(view)
        or crc32c(view[position + _CRC_START : end], 0, KEEP_GIL) != crc
    ):
        return None
    return size_bytes, Offset(base_offset + delta + 1)


def iter_batches(buffer: Buffer) -> Iterator[tuple[int, BatchHeader]]:
    """Yield the byte position and header of each complete batch, without verifying CRCs.

    A partial batch at the end, as left by a size-limited read, is ignored.

    Raises:
        CorruptBatch: A header is invalid. The error's `position` is the start of that batch.
    """
    position = 0
    end = len(buffer)
    while end - position >= HEADER_SIZE:
        header = read_header(buffer, position)
        if header.size_bytes > end - position:
            return
        yield position, header
        position += header.size_bytes


def pack_header(header: BatchHeader, records: Buffer, *more: Buffer) -> bytes:
    """Encode the header for `records` and `more`, computing the CRC and ignoring `header.crc`.

    Raises:
        TooLarge: `header.size_bytes` does not fit in the length field.
    """
    if header.size_bytes > MAX_BATCH_BYTES:
        raise TooLarge(
            f"the batch has {header.size_bytes} bytes, but the format allows {MAX_BATCH_BYTES}",
            hint="send smaller batches",
        )
    under_crc = _UNDER_CRC.pack(
        header.attributes, header.last_offset_delta, header.base_timestamp,
        header.max_timestamp, header.producer_id, header.producer_epoch,
        header.base_sequence, header.record_count,
    )  # fmt: skip
    crc = crc32c(records, crc32c(under_crc), KEEP_GIL)
    for part in more:
        crc = crc32c(part, crc, KEEP_GIL)
    prefix = assign(header.base_offset, header.leader_epoch, header.size_bytes)
    return b"%b\x02%b%b" % (prefix, crc.to_bytes(4, "big"), under_crc)
