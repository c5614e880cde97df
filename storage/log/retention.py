"""When a segment is closed, and which closed ones retention lets go.

Owns these rules, as functions of the settings. Only whole segments leave the disk, so a limit of
retention is also a limit of the active segment. Must not know jobs, Raft or files.

Invariants:
    RT1 By size a segment goes only if those behind it hold `retention_size_bytes` by themselves.
    RT2 However small that is, appends close no segment for it that has room below
        `SMALLEST_ROLL_BYTES`; a round of retention does, once.

Source: Kafka's retention by whole segments.
"""

from typing import Final

from ringlog.storage.log.config import LogConfig
from ringlog.storage.segments.index import MAX_RELATIVE_OFFSET
from ringlog.storage.segments.segment import Segment
from ringlog.storage.segments.segment_list import SegmentList
from ringlog.storage.types import Offset

SMALLEST_ROLL_BYTES: Final = 4 << 20
"""A roll costs several files and flushes, and the appends behind it wait."""


def must_roll(active: Segment, config: LogConfig, batch_bytes: int, now_ms: int) -> bool:
    """Whether `active`, which has records, is closed before it takes one more batch."""
    limit_bytes, keep_bytes = config.segment_size_bytes, config.retention_size_bytes
    if keep_bytes >= 0:
        # Not left to the next round: a burst may fill the disk with one segment before it.
        limit_bytes = min(limit_bytes, max(keep_bytes, SMALLEST_ROLL_BYTES))
    return (
        active.size_bytes + batch_bytes > limit_bytes
        or active.next_offset - active.base_offset > MAX_RELATIVE_OFFSET
        or _is_old(active, config, now_ms)
    )


def is_due(active: Segment, config: LogConfig, now_ms: int) -> bool:
    """Whether a round of retention closes `active`: it is old, or alone has all that is kept."""
    return _is_old(active, config, now_ms) or 0 <= config.retention_size_bytes <= active.size_bytes


def _is_old(active: Segment, config: LogConfig, now_ms: int) -> bool:
    return now_ms - active.created_ms >= config.roll_age_ms


def first_kept(segments: SegmentList, config: LogConfig, now_ms: int) -> Offset:
    """Return the base offset of the first segment that stays, or 0 where there is none.

    Whole closed segments go, oldest first: by time, the later of their newest record and
    their close; by size, while the rest alone has enough.
    """
    keep_ms, keep_bytes = config.retention_ms, config.retention_size_bytes
    rest_bytes = segments.size_bytes
    for segment in segments:
        segment.bound_close(now_ms)
        rest_bytes -= segment.size_bytes
        is_expired = keep_ms >= 0 and segment.last_time_ms + keep_ms <= now_ms
        is_surplus = 0 <= keep_bytes <= rest_bytes
        if not segment.is_sealed or not (is_expired or is_surplus):
            return segment.base_offset
    return Offset(0)
