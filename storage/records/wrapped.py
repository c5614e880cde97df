"""Wrapped records: a record that is stored, compressed, as the value of another.

A dead letter is wrapped if its added headers would take it past a limit of the batch format. The
wrapper's last header is `WRAPPED_HEADER`, which tells it from the original.
"""

from typing import Final

from msgspec.structs import replace

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.codec import Record, decode_records, encode_body, seal_batch
from ringlog.storage.records.compression import try_compress

WRAPPED_HEADER: Final = ("ringlog.dlq.wrapped", b"1")


def wrap(record: Record, codec: int) -> bytes:
    """Return a batch that has only this record, compressed as far as `codec` can."""
    body = encode_body([record.value], keys=[record.key], headers=[record.headers])
    if frame := try_compress(codec, bytes(body.data)):
        body = replace(body, data=frame, codec=codec)
    return seal_batch(body)


def unwrap(value: bytes) -> Record | None:
    """Return the record that `wrap` has encoded, or None if `value` is something else."""
    try:
        records = decode_records(value)
    except CorruptBatch:
        return None
    return records[0] if len(records) == 1 else None
