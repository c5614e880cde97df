"""Leaves a gap in each partition of a site that is promoted without its primary's last records."""

import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping

from ringlog.client.errors import ErrorCode
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import AtBroker
from ringlog.client.protocol.ancestors import SAVED_OFFSETS
from ringlog.client.protocol.mirror import (
    MAX_APPEND_BATCHES,
    UNKNOWN,
    Lineage,
    MirrorAppendRequest,
    MirrorAppendResponse,
    MirrorPartition,
    Promotion,
    SiteTopic,
)
from ringlog.client.protocol.offset_gaps import DAY_MS, gap_after
from ringlog.client.protocol.owned_topics import ORDINARY, owner_of
from ringlog.services.mirror.sites import CHANGE_TIMEOUT_MS, POLL_S, Key, SiteClient, Survey

ROWS_PER_REQUEST = MAX_APPEND_BATCHES // 10


def gap_for(topic: SiteTopic, lineage: Lineage, there: Survey) -> int:
    """Return the gap that a topic needs if its site is promoted now."""
    # Dead letters and the other owned topics are counted by their offsets, and a queue's named
    # reader looks for its position at the last offset of its topic.
    is_saved_offsets = topic.name.rpartition(SAVED_OFFSETS)[0] in there.topics
    if owner_of(topic).kind is not ORDINARY or is_saved_offsets:
        return 0
    keys = ((topic.name, number) for number in range(topic.partitions))
    rows = [there.partitions[key] for key in keys if key in there.partitions]
    # A leader that has had no report since it started does not know how far behind it is.
    lag_ms = max((DAY_MS if row.lag_ms == UNKNOWN else row.lag_ms for row in rows), default=0)
    lag_records = max((row.lag_records for row in rows), default=0)
    # Each promotion that this copy has missed may have left such a gap on the other site.
    known_epoch = max((lineage.since_epoch, *(one.epoch for one in lineage.promotions)))
    missed = max(0, there.record.epoch - known_epoch)
    return max(0, lag_records) + (1 + missed) * gap_after(lag_ms)


def write_gaps(target: SiteClient, there: Survey, promotions: Mapping[str, Promotion]) -> set[Key]:
    """Append the gaps of the topics' promotions, and return the partitions where that failed.

    A failure must not stop a failover, so a partition is given up after `CHANGE_TIMEOUT_MS`.
    """
    left = {
        (name, number): end + one.gap
        for name, one in promotions.items()
        if one.gap
        for number, end in enumerate(one.ends)
        if number not in one.without_gap
    }
    refused: set[Key] = set()
    deadline_ms = monotonic_ms() + CHANGE_TIMEOUT_MS
    while left:
        count = len(left)
        refused |= _append(target, there, left)
        if len(left) < count:
            deadline_ms = monotonic_ms() + CHANGE_TIMEOUT_MS
        elif monotonic_ms() >= deadline_ms:
            break
        if left:
            threading.Event().wait(POLL_S)
            there = target.settled(there.record, ends=False)
    return refused | left.keys()


def _requests(there: Survey, left: Mapping[Key, int]) -> Iterator[tuple[int, MirrorAppendRequest]]:
    """Yield the requests for the partitions that have a leader, each with that leader's id."""
    origins = {topic.name: lineage.origin for topic, lineage in there.mirrored()}
    by_leader = defaultdict[int, list[MirrorPartition]](list)
    for key, goal in left.items():
        if (found := there.partitions.get(key)) is not None:
            by_leader[there.leaders[key]].append(
                MirrorPartition(
                    topic=found.topic,
                    topic_uuid=found.topic_uuid,
                    partition=found.partition,
                    origin=origins[found.topic],
                    expected_offset=UNKNOWN,
                    next_offset=goal,
                    source_end=UNKNOWN,
                    frame=UNKNOWN,
                )
            )
    for leader, rows in by_leader.items():
        for first in range(0, len(rows), ROWS_PER_REQUEST):
            part = rows[first : first + ROWS_PER_REQUEST]
            yield leader, MirrorAppendRequest(there.record.epoch, part, leaves_gaps=True)


def _append(target: SiteClient, there: Survey, left: dict[Key, int]) -> set[Key]:
    """Ask each leader once. Remove from `left` what is done or refused, and return the refused."""
    sent = [
        (request.partitions, target.start(AtBroker(leader), request))
        for leader, request in _requests(there, left)
    ]
    refused = set()
    for rows, future in sent:
        response, _ = future.result()
        keys = [(row.topic, row.partition) for row in rows]
        if isinstance(response.body, MirrorAppendResponse):
            for key, result in zip(keys, response.body.results, strict=True):
                if result.error is None and result.end >= left[key]:
                    del left[key]
                elif result.error is not None and result.error.code == ErrorCode.DISK_FULL:
                    refused.add(key)
    for key in refused:
        del left[key]
    return refused
