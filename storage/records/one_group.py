"""One-group copies: batches that a redrive has written for a single consumer group.

Such a batch has the producer epoch `ONE_GROUP_EPOCH`, and names the group in a header of each
record. The epoch makes the check free for ordinary batches. It also keeps the header from having
any effect when an application copies it into a new record.
"""

from collections.abc import Iterable
from typing import Final

from ringlog.storage.records.batch import BatchHeader

ONE_GROUP_EPOCH: Final = 2**15 - 1
ONE_GROUP_HEADER: Final = "ringlog.redrive.group"
FAILED_AT_HEADER: Final = "ringlog.redrive.offset"
"""The offset of the record that failed, if the copy is known to be in the same log."""
CORRECTS: Final = "ringlog.redrive.corrects"
"""The header of a corrected copy, and of its copies, with a hash of the original value."""
ADDED_BYTES: Final = 2_048
"""By how much a copy may exceed `max.message.bytes`. That covers all headers of a redrive."""
_MAX_OFFSET_DIGITS: Final = 19


def size_limit(header: BatchHeader, max_batch_bytes: int) -> int:
    """Return how large this batch may be in a topic with the given limit."""
    is_one_copy = header.producer_epoch == ONE_GROUP_EPOCH and header.record_count == 1
    return max_batch_bytes + ADDED_BYTES if is_one_copy else max_batch_bytes


def only_group(header: BatchHeader, headers: Iterable[tuple[str, bytes | None]]) -> bytes | None:
    """Return the id of the group that a batch is for, or None if it is for all groups.

    `headers` are those of any record in the batch.
    """
    return dict(headers).get(ONE_GROUP_HEADER) if header.producer_epoch == ONE_GROUP_EPOCH else None


def failed_at(headers: Iterable[tuple[str, bytes | None]]) -> int:
    """Return the offset of a copy's original, or -1 if it is not known to be in the same log."""
    text = dict(headers).get(FAILED_AT_HEADER) or b""
    return int(text) if text.isdigit() and len(text) <= _MAX_OFFSET_DIGITS else -1


def is_rewound(offset: int, original: int, rewinds: Iterable[tuple[int, int, int]]) -> bool:
    """Return True if one of a group's rewinds covers both the copy at `offset` and its original."""
    return any(start <= original < stop and offset < end for start, stop, end in rewinds)
