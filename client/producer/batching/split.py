"""Split a sealed batch that is too large or contains invalid records.

Each record goes into exactly one part and keeps its timestamp and relative order. No part is empty,
and a batch of one record is never split.
"""

from collections.abc import Sequence

from ringlog.client.errors import (
    BatchTooLarge,
    InvalidRecord,
    InvalidTimestamp,
    RecordTooLarge,
    RinglogError,
)
from ringlog.client.producer.batching.batch import Batch
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import (
    EncodedRecords,
    Record,
    decode_records,
    encode_body,
    record_size_bound,
)


def split_batch(batch: Batch, compression: str | None) -> tuple[Batch, ...]:
    """Split a batch into two encoded halves. Return an empty tuple if it has only one record."""
    return _halves(batch, decode_records(batch.payload), compression)


def split_before_send(batch: Batch, limit_bytes: int, compression: str | None) -> tuple[Batch, ...]:
    """Split an unsent batch in half, unless a single record exceeds `limit_bytes`.

    In that case the batch is left for the broker to check, since the cached limit may be out of
    date. If the broker rejects it, `split_invalid` removes all oversized records in one step.
    """
    records = decode_records(batch.payload)
    if any(_exceeds(record, limit_bytes, compression) for record in records):
        return ()
    return _halves(batch, records, compression)


def split_invalid(
    batch: Batch, error: RinglogError, limit: int, compression: str | None
) -> tuple[Batch, ...]:
    """Split a rejected batch into a part with the valid records and a last part with the rest.

    A record is invalid if the broker would reject it on its own. If all records are invalid, there
    is only one part. The result is empty if the batch has a single record, or if no individual
    record explains `error` and `limit`.
    """
    if (limit == -1 and not isinstance(error, InvalidRecord)) or batch.encoded().record_count < 2:
        return ()
    records = decode_records(batch.payload)
    if isinstance(error, InvalidTimestamp):
        faults = [
            one.timestamp > limit if limit >= 0 else 0 <= one.timestamp < -limit for one in records
        ]
    elif isinstance(error, InvalidRecord):
        faults = [record.key is None for record in records]
    elif isinstance(error, BatchTooLarge):
        faults = [_exceeds(record, limit, compression) for record in records]
    else:
        return ()
    if not any(faults):
        return ()
    good = [position for position, is_at_fault in enumerate(faults) if not is_at_fault]
    bad = [position for position, is_at_fault in enumerate(faults) if is_at_fault]
    return _divide(batch, records, (good, bad) if good else (bad,), compression)


def record_error(error: RinglogError, limit: int) -> RinglogError:
    """Rephrase a broker's error about a batch for the records that caused it."""
    if isinstance(error, InvalidRecord):
        return error
    if isinstance(error, BatchTooLarge):
        return BatchTooLarge(
            f"the record exceeds the limit of {limit} bytes even in a batch of its own",
            hint="raise max.message.bytes of the topic",
        )
    side, bound = ("ahead of", "latest") if limit >= 0 else ("behind", "earliest")
    return InvalidTimestamp(
        f"the record's timestamp is too far {side} the broker's clock; the {bound} "
        f"allowed is {abs(limit)} ms",
        hint=error.hint,
    )


def too_large(batch: Batch, limit_bytes: int) -> RecordTooLarge:
    """Build the error for a batch that exceeds the brokers' size limit and cannot be split."""
    if batch.outcome_unknown:
        return RecordTooLarge(
            f"{batch.topic}-{batch.partition}: cannot retry a batch of "
            f"{len(batch.payload)} bytes, because the broker's max_message_bytes is now "
            f"{limit_bytes}"
        )
    return RecordTooLarge(
        f"{batch.topic}-{batch.partition}: the record was not sent, because it needs a "
        f"batch of {batch.encoded().batch_size_bytes} bytes and the brokers accept at "
        f"most {limit_bytes}",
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
    parts = tuple(
        _part(batch, [records[one] for one in positions], compression) for positions in groups
    )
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
