"""Compares the committed view of a log with its history in the object store."""

from ringlog.archive.history_reader import PartitionHistory
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.ranges import batches_from
from ringlog.storage.types import Buffer


def first_difference(history: PartitionHistory, batches: Buffer, offsets: range) -> int | None:
    """Return the first of these offsets at which the history differs from the log's `batches`.

    Raises:
        StoreFailed, HistoryDamaged: The history cannot be read.
    """
    offset = offsets.start
    while offset < offsets.stop:
        remote, remote_end = history.read(offset, offsets.stop)
        local, _ = batches_from(batches, offset, remote_end, len(batches))
        same_end = remote_end if local == remote else _same_until(local, remote, offset)
        if same_end == offset:
            return offset
        offset = same_end
    return None


def _same_until(local: bytes, remote: bytes, offset: int) -> int:
    """Return the offset up to which two runs of batches agree. They may split gaps differently."""
    here = there = 0
    while here < len(local) and there < len(remote):
        ours, theirs = read_header(local, here), read_header(remote, there)
        if ours.is_empty:
            is_same = theirs.is_empty or ours.is_lost  # the history may have what the log has lost
        else:
            is_same = remote.startswith(local[here : here + ours.size_bytes], there)
        if not is_same:
            break
        offset = min(ours.next_offset, theirs.next_offset)
        if ours.next_offset == offset:
            here += ours.size_bytes
        if theirs.next_offset == offset:
            there += theirs.size_bytes
    return offset
