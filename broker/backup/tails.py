"""Copies the records between a topic's last stable offsets and the ends of a cut.

They include ordinary records and committed transactions that are behind an open one. The batches
are stored as they are in the log, with the outcomes that their transactions had at the cut. One
that was open counts as aborted. It may commit later, so a tail belongs to a single checkpoint, and
the next round reads these offsets again.
"""

from collections.abc import Callable, Mapping, Sequence

from ringlog.archive.formats import Span, Tail
from ringlog.archive.packs import checked_extent
from ringlog.broker.backup.uploader import FETCH_BYTES, SpanWriter, Writer, batches_below
from ringlog.client.errors import RinglogError
from ringlog.registry.model import TopicInfo
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.markers import marker_batch
from ringlog.storage.state.transaction_state import TransactionState
from ringlog.storage.types import Offset


class TailChanged(RinglogError):
    """Compaction or a deletion has reached the tail since the cut. A new cut will succeed."""


def copy_tail(
    writer: Writer,
    topic: TopicInfo,
    ranges: Mapping[int, range],
    now_ms: int,
    may_go_on: Callable[[int], bool],
) -> Tail:
    """Start to store these offsets of each partition. Raises RinglogError or CorruptBatch."""
    output = SpanWriter(writer, topic.topic_uuid, Span(writer.new_name(), now_ms))
    outcomes = {}
    for number, offsets in ranges.items():
        state = TransactionState()
        offset = offsets.start
        while offset < offsets.stop:
            fetched = writer.source.fetch(topic, {number: offset}, FETCH_BYTES, uncommitted=True)
            data = batches_below(dict(fetched)[number], offsets.stop)
            if not data:
                raise TailChanged("some were deleted during the round")
            if not may_go_on(len(data)):
                raise RinglogError("they are too many to copy within backup_interval_ms")
            extent, headers = checked_extent(number, data)
            state = _after(state, headers)
            offset = extent.end
            output.add(extent, data)
        for producer_id in list(state.open):
            abort = read_header(marker_batch(commits=False, producer_id=producer_id))
            state = state.after(abort, Offset(offset))
        outcomes[number] = state
    # Compaction turns the batches of a transaction that committed after the cut into plain ones.
    after = writer.source.bounds(topic, list(ranges))
    if any(after[number].compacted > offsets.start for number, offsets in ranges.items()):
        raise TailChanged("they were compacted during the round")
    return Tail(output.finish(), outcomes)


def _after(state: TransactionState, headers: Sequence[BatchHeader]) -> TransactionState:
    for header in headers:
        if header.is_lost:
            state = state.after_loss(header.base_offset, header.next_offset)
        elif header.is_transactional:
            state = state.after(header, Offset(header.base_offset))
    return state
