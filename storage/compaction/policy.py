"""The leader's decision on how far to compact a log."""

from collections.abc import Sequence

from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.segments.segment import Segment
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.types import Offset


def next_state(
    log: PartitionLog,
    high_watermark: Offset,
    followers_clean: Sequence[int],
    now_ms: int,
    *,
    force: bool = False,
    keeps_from: Offset | None = None,
) -> CompactionState:
    """Return the leader's compaction state with the target and horizon that are now due.

    Args:
        log: The leader's log, which must have compaction settings.
        high_watermark: The first offset that is uncommitted or in an unfinished transaction.
        followers_clean: The `clean` offset that each other member has reported, or 0.
        now_ms: The wall-clock time.
        force: Ignore `min_dirty_ratio`.
        keeps_from: An offset from which tombstones stay, even if they have expired.
    """
    config, state = log.config.compaction, log.compaction
    assert config is not None
    closed_bytes = dirty_bytes = 0
    end, previous_ms, is_overdue = state.target, 0, False
    for segment in log.segments():
        if not _is_compactable(segment, high_watermark, config.min_lag_ms, now_ms):
            break
        closed_bytes += segment.size_bytes
        if segment.next_offset > state.clean:
            dirty_bytes, end = dirty_bytes + segment.size_bytes, segment.next_offset
            # A seal has no creation time, but the segment began after the previous one ended.
            is_overdue |= min(segment.created_ms, previous_ms) + config.max_lag_ms <= now_ms
        previous_ms = segment.rolled_ms or 0
    has_ratio = dirty_bytes >= config.min_dirty_ratio * closed_bytes
    is_dirty = not state.is_due and (has_ratio or is_overdue)
    # An earlier leader may have had a higher target, which all replicas should reach.
    reached = [offset for offset in followers_clean if offset <= high_watermark]
    target = max([end if force or is_dirty else state.target, *reached])
    all_clean = Offset(min([state.clean, *followers_clean]))
    if keeps_from is not None:
        all_clean = min(all_clean, keeps_from)
    horizon = state.expired_below(now_ms - config.delete_retention_ms, all_clean)
    return state.advanced(Offset(target), min(horizon, _max_horizon(log, high_watermark)))


def _max_horizon(log: PartitionLog, high_watermark: Offset) -> Offset:
    """Return the offset from which tombstones must stay, even if they have expired.

    The last record stays, because librdkafka and KafkaJS never move their position past an empty
    batch at the end of a log. A batch that cannot be decoded is kept whole, so it may hold a value
    that any later tombstone has deleted.
    """
    limit, undecodable = Offset(high_watermark - 1), log.compaction.undecodable
    if undecodable is not None and log.log_start < undecodable[1]:
        return min(limit, undecodable[0])
    return limit


def _is_compactable(segment: Segment, high_watermark: Offset, lag_ms: int, now_ms: int) -> bool:
    if segment.rolled_ms is None or segment.next_offset > high_watermark:
        return False
    newest_ms = segment.max_timestamp if segment.max_timestamp >= 0 else segment.rolled_ms
    return not lag_ms or newest_ms + lag_ms <= now_ms
