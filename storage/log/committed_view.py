"""The committed view of a log, in which readers need to know nothing about transactions.

The view ends at the *last stable offset*: the first offset of the oldest transaction without a
committed marker, and at most the high watermark. Below it, markers and aborted batches become empty
batches, and committed batches lose their transactional flag.
"""

from collections import deque

from crc32c import crc32c
from msgspec.structs import replace

from ringlog import speedups
from ringlog.storage.log.read import ReadResult
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    BatchHeader,
    pack_header,
    peek_size,
)
from ringlog.storage.records.gaps import gap_batch
from ringlog.storage.records.runs import iter_runs
from ringlog.storage.records.small_batches import SMALL_BYTES
from ringlog.storage.state.transaction_state import Outcomes, TransactionState
from ringlog.storage.types import Buffer, Offset


class UncommittedMarkers:
    """The markers that Raft may still remove, each with the first offset of its transaction."""

    __slots__ = ("_markers", "decided_end")

    def __init__(self, end: Offset) -> None:
        """Start with a log that ends at `end`, and may have such markers anywhere."""
        self._markers = deque([(end - 1, Offset(0))])
        self.decided_end = end
        """From this offset on, the log has only the batches of transactions without a marker."""

    def add(self, offset: Offset, first: Offset) -> None:
        """Note an appended marker."""
        self._markers.append((offset, first))

    def release(self, high_watermark: Offset) -> bool:
        """Forget the markers that have committed, and return True if there were any."""
        markers, count = self._markers, len(self._markers)
        while markers and markers[0][0] < high_watermark:
            markers.popleft()
        return len(markers) < count

    def stable_end(self, state: TransactionState, high_watermark: Offset) -> Offset:
        """Return the last stable offset."""
        ends = [first for offset, first in self._markers if offset >= high_watermark]
        first_open = state.first_open
        return min([high_watermark, *ends, *([] if first_open is None else [first_open])])


def committed_view(result: ReadResult, offset: int, state: TransactionState) -> ReadResult:
    """Return the view of the valid batches that a read from `offset` has found."""
    data, outcomes = memoryview(result.data), Outcomes(state, offset, result.next_offset)
    if (peek_size(data, 0) or 0) <= SMALL_BYTES:
        outcome_at = None if outcomes.all_committed else outcomes.at
        view = speedups.view_batches(data, offset, result.next_offset, outcome_at, crc32c)
        if view is not None:
            return ReadResult(view, result.next_offset)
    parts: list[Buffer] = []
    gap: tuple[int, int, bool] | None = None  # its first offset and epoch, and whether it is lost
    for position, header in iter_runs(data):
        outcome = "committed"
        if header.is_transactional:
            outcome = "aborted" if header.is_control else outcomes.of(header)
        kind = None if outcome == "committed" else (header.leader_epoch, outcome == "lost")
        if gap is not None and gap[1:] != kind:
            parts.append(gap_batch(gap[0], header.base_offset, gap[1], lost=gap[2]))
            gap = None
        if kind is not None:
            gap = gap or (max(offset, header.base_offset), *kind)
        elif header.is_transactional:
            records = data[position + HEADER_SIZE : position + header.size_bytes]
            parts += pack_header(without_flag(header), records), records
        else:
            parts.append(data[position : position + header.size_bytes])
    if gap is not None:
        parts.append(gap_batch(gap[0], result.next_offset, gap[1], lost=gap[2]))
    return ReadResult(b"".join(parts), result.next_offset)


def without_flag(header: BatchHeader) -> BatchHeader:
    """Return the header for a batch that no longer belongs to a transaction."""
    return replace(header, attributes=header.attributes & ~TRANSACTIONAL_FLAG)
