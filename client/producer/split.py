"""A batch that a broker does not take as it is, in parts.

Owns how a sealed batch is divided, and which records a refusal is about. Must not know where the
parts go.

Invariants:
    S1  Each record is in one part, with its timestamp; a part has at least one, in their order.
    S2  A batch of one record is not divided.
    S3  `sift` finds all records at fault in one step, and only those that would be refused alone.
"""

from collections.abc import Sequence

from ringlog.client.errors import BatchTooLarge, InvalidTimestamp, RecordTooLarge, RinglogError
from ringlog.client.producer.batch import Batch
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import (
    EncodedRecords,
    Record,
    decode_records,
    encode_body,
    record_size_bound,
)


def split_batch(batch: Batch, compression: str | None) -> tuple[Batch, ...]:
    """The two halves, encoded, as parts of `batch`; empty when it cannot be divided."""
    return _halves(batch, decode_records(batch.payload), compression)


def split_ahead(batch: Batch, limit_bytes: int, compression: str | None) -> tuple[Batch, ...]:
    """`split_batch`, but empty too when a record exceeds the limit alone.

    The limit may have been raised: a broker is to judge, and `sift` then needs one step.
    """
    records = decode_records(batch.payload)
    if any(_exceeds(record, limit_bytes, compression) for record in records):
        return ()
    return _halves(batch, records, compression)


def sift(
    batch: Batch, error: RinglogError, limit: int, compression: str | None
) -> tuple[Batch, ...]:
    """As parts of `batch`: the records that may go again, if any, and last those at fault.

    Empty when it has one record, or when `error` with its `limit` is about none in particular.
    """
    if limit < 0 or batch.encoded().record_count < 2:
        return ()
    records = decode_records(batch.payload)
    if isinstance(error, InvalidTimestamp):
        faults = [record.timestamp > limit for record in records]
    elif isinstance(error, BatchTooLarge):
        faults = [_exceeds(record, limit, compression) for record in records]
    else:
        return ()
    if not any(faults):
        return ()
    good = [place for place, is_at_fault in enumerate(faults) if not is_at_fault]
    bad = [place for place, is_at_fault in enumerate(faults) if is_at_fault]
    return _divide(batch, records, (good, bad) if good else (bad,), compression)


def of_the_record(error: RinglogError, limit: int) -> RinglogError:
    """What is said to a record that `sift` found at fault: the broker spoke of its batch."""
    if isinstance(error, BatchTooLarge):
        return BatchTooLarge(
            f"the record alone takes more bytes as a batch than the {limit} that are allowed",
            hint="raise max.message.bytes of the topic",
        )
    return InvalidTimestamp(
        f"the record is further ahead of the broker's clock than allowed: later than {limit} ms",
        hint=error.hint,
    )


def too_large(batch: Batch, limit_bytes: int) -> RecordTooLarge:
    """The error of a batch that exceeds what brokers take in, and cannot be divided."""
    if batch.unknown:
        return RecordTooLarge(
            f"{batch.topic}-{batch.partition}: the batch of {len(batch.payload)} bytes cannot be "
            f"sent again, max_message_bytes of its broker is {limit_bytes} by now"
        )
    return RecordTooLarge(
        f"{batch.topic}-{batch.partition}: the record takes {batch.encoded().batch_size_bytes} "
        f"bytes as a batch, the brokers take at most {limit_bytes}; it was not sent",
        hint="raise max_message_bytes of the brokers, or store the value elsewhere and send a "
        "reference",
    )


def _exceeds(record: Record, limit_bytes: int, compression: str | None) -> bool:
    if HEADER_SIZE + record_size_bound(record.value, record.key, record.headers) <= limit_bytes:
        return False
    return _encode([record], compression).batch_size_bytes > limit_bytes


def _halves(batch: Batch, records: list[Record], compression: str | None) -> tuple[Batch, ...]:
    if len(records) < 2:
        return ()
    middle = len(records) // 2
    return _divide(batch, records, (range(middle), range(middle, len(records))), compression)


def _divide(
    batch: Batch, records: list[Record], groups: Sequence[Sequence[int]], compression: str | None
) -> tuple[Batch, ...]:
    parts = tuple(_part(batch, [records[one] for one in places], compression) for places in groups)
    batch.parts = tuple(zip(groups, parts, strict=True))
    batch.payload = b""
    batch.body = None
    return parts


def _part(batch: Batch, records: list[Record], compression: str | None) -> Batch:
    part = Batch(batch.topic, batch.partition, len(records), batch.opened_ms, None, ready=0)
    part.deadline_ms = batch.deadline_ms
    part.close()
    part.count = len(records)
    part.parent = batch
    part.timestamp = batch.timestamp
    part.body = _encode(records, compression)
    return part


def _encode(records: list[Record], compression: str | None) -> EncodedRecords:
    return encode_body(
        [record.value for record in records],
        keys=[record.key for record in records],
        headers=[record.headers for record in records],
        timestamps=[record.timestamp for record in records],
        compression=compression,
    )
