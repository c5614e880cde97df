"""Transaction markers: Kafka's control batches, which commit or abort a producer's transaction.

A marker's base sequence repeats its type, 1 for a commit and 0 for an abort, so that its header
alone gives the outcome. It has no timestamp, so a search by time never finds it.
"""

from msgspec.structs import replace

from ringlog.storage.records.batch import (
    CONTROL_FLAG,
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    BatchHeader,
    pack_header,
    read_header,
)
from ringlog.storage.records.codec import encode_batch


def marker_batch(*, commits: bool, **fields: int) -> bytes:
    """Return a marker. `fields` are fields of its header, such as `producer_id`."""
    # The key is version 0 and the type. The value is version 0 and coordinator epoch 0.
    batch = encode_batch([bytes(6)], keys=[int(commits).to_bytes(4)])
    flags = TRANSACTIONAL_FLAG | CONTROL_FLAG
    header = replace(read_header(batch), attributes=flags, base_sequence=int(commits), **fields)
    return pack_header(header, batch[HEADER_SIZE:]) + batch[HEADER_SIZE:]


def is_commit(marker: BatchHeader) -> bool:
    """Return True if a marker commits its transaction."""
    return marker.base_sequence == 1
