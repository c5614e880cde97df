"""Turns what a Kafka fetch returns into batches that ringlog stores.

Small batches are merged, and others are copied byte for byte. Aborted records and transaction
markers are left out, so their offsets become gaps. Committed batches lose their transactional flag
and producer.
"""

import struct
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from ringlog.archive.target import Batch, Chunk, ImportRefused, Key
from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    MAGIC,
    NO_EPOCH,
    NO_SEQUENCE,
    TRANSACTIONAL_FLAG,
    BatchHeader,
    fails_crc,
    iter_batches,
    pack_header,
)
from ringlog.storage.records.codec import decode_records
from ringlog.storage.records.merge import merge_small
from ringlog.storage.records.validation import check_some
from ringlog.storage.types import NO_PRODUCER_ID

DELETE_HORIZON_FLAG = 0x40
"""Set by Kafka's compaction (KIP-534). The records' timestamps decode the same without it."""

_MAGIC_POSITION = 16
_ABORT = struct.pack(">h", 0)


def committed_chunk(
    key: Key, data: bytes, offset: int, aborted: Sequence[tuple[int, int]]
) -> Chunk:
    """Return the committed batches of a fetch from `offset`.

    `aborted` has the first offset and the producer id of each aborted transaction in the range.
    """
    with suppress(ValueError, ImportRefused):  # the error must name a batch of the source
        return _committed(key, merge_small(data, offset), offset, aborted)
    return _committed(key, data, offset, aborted)


def _committed(key: Key, data: bytes, offset: int, aborted: Sequence[tuple[int, int]]) -> Chunk:
    view, pending = memoryview(data), sorted(aborted, reverse=True)
    headers, kept, aborting, end = list[BatchHeader](), list[memoryview](), set[int](), offset
    try:
        for position, header in iter_batches(view):
            batch, end = view[position : position + header.size_bytes], header.next_offset
            while pending and pending[-1][0] < end:
                aborting.add(pending.pop()[1])
            is_aborted = header.is_transactional and header.producer_id in aborting
            if header.attributes & (TRANSACTIONAL_FLAG | DELETE_HORIZON_FLAG):
                batch = _plain(batch, header)
            if header.is_control:
                if any((one.key or b"")[2:4] == _ABORT for one in decode_records(batch)):
                    aborting.discard(header.producer_id)
            elif not (is_aborted or header.is_empty or end <= offset):
                headers.append(header)
                kept.append(batch)
    except CorruptBatch as error:
        at = (error.position or 0) + _MAGIC_POSITION
        is_old = at < len(view) and view[at] < MAGIC
        why = "it has a format from before Kafka 0.11" if is_old else str(error)
        raise _unreadable(key, end, why) from None
    return Chunk(_checked(key, headers, kept), max(end, offset))


def _plain(batch: memoryview, header: BatchHeader) -> memoryview:
    if fails_crc(batch):  # a new CRC must not hide damage
        raise CorruptBatch("the batch before it fails its CRC")
    flags = header.attributes & ~(TRANSACTIONAL_FLAG | DELETE_HORIZON_FLAG)
    plain, records = replace(header, attributes=flags), batch[HEADER_SIZE:]
    if header.is_transactional:
        plain = replace(
            plain, producer_id=NO_PRODUCER_ID, producer_epoch=NO_EPOCH, base_sequence=NO_SEQUENCE
        )
    return memoryview(pack_header(plain, records) + records)


def _checked(key: Key, headers: list[BatchHeader], kept: list[memoryview]) -> list[Batch]:
    """Check the records as a broker checks produced ones, so that none can stop a consumer."""
    batches: list[Batch] = []
    while len(batches) < len(kept):
        for result in check_some(kept[len(batches) :]):
            header = headers[len(batches)]
            if result.problem is not None:
                raise _unreadable(key, header.base_offset, result.problem[1])
            batches.append(Batch(header.base_offset, header.next_offset, result.batch))
    return batches


def _unreadable(key: Key, offset: int, why: str) -> ImportRefused:
    return ImportRefused(
        f"the batch at offset {offset} of {key[0]}-{key[1]} cannot be imported: {why}",
        hint="leave the topic out with --topics, or delete the source's records up to there",
    )
