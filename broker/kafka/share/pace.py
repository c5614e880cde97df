"""How many records a ShareFetch request acquires.

KIP-932 lets a broker exceed the request's limit, and Kafka always does, to complete a batch. That
saves requests, but locks thousands of records for a slow consumer, and here expired locks lead to
dead letters. So a batch's worth goes only to a consumer that has just shown that it is fast,
and never to one that asks for a strict limit (KIP-1206).
"""

from typing import NamedTuple

from ringlog.broker.kafka.messages.share import ShareFetchRequest

BATCH_OPTIMIZED = 0
RECORD_LIMIT = 1
"""The values of `share_acquire_mode`."""

DEFAULT_MAX_RECORDS = 500
"""The default of Kafka's clients. A lower limit was chosen on purpose, and is never exceeded."""
FAST_PARTS_OF_LOCK = 100
"""A lease has at most 10,000 records, so at the same pace it takes a fifth of its lock at most."""


class Delivery(NamedTuple):
    """A connection's latest response."""

    monotonic_ms: int = 0
    records: int = 0
    batch_records: int = 0
    """The number of records in the largest stored batch that they came from."""


def records_to_acquire(
    request: ShareFetchRequest, last: Delivery, *, lock_ms: int, monotonic_ms: int
) -> int:
    """Return the request's limit, or a batch's worth if it promptly acknowledges a full poll."""
    if request.share_acquire_mode == RECORD_LIMIT:
        return request.max_records
    acked = sum(
        one.last_offset - one.first_offset + 1
        for topic in request.topics
        for row in topic.partitions
        for one in row.acknowledgement_batches
    )
    is_fast = (monotonic_ms - last.monotonic_ms) * FAST_PARTS_OF_LOCK <= lock_ms
    if is_fast and DEFAULT_MAX_RECORDS <= request.max_records <= min(acked, last.records):
        return max(request.max_records, last.batch_records)
    return request.max_records
