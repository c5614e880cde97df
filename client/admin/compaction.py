"""The operation behind `Admin.compact_topic`, which compacts all partitions of a topic at once."""

import logging
from collections.abc import Callable
from itertools import batched

import msgspec

from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.compaction import CompactRequest, CompactResponse
from ringlog.client.protocol.messages import TopicMetadata
from ringlog.client.protocol.transactions import BLOCKED_HINT
from ringlog.client.runtime.config import check_callback_result

_log = logging.getLogger("ringlog.client")

POLL_MS = 200
_AT_ONCE = 64
"""Number of partitions that are asked at the same time."""


class CompactedPartition(msgspec.Struct, frozen=True):
    """The state of a partition's leader when `Admin.compact_topic` returned."""

    partition: int
    """The partition number."""
    compacted_offset: int
    """Below this offset, the partition holds at most one record for each key."""
    end_offset: int
    """The log end when the call began. `min.compaction.lag.ms` can keep compaction below it."""
    size_bytes_before: int
    """The size of the log when the call began."""
    size_bytes: int
    """The size of the log when the call returned."""
    blocked_by: str = ""
    """Describes an unfinished transaction that kept compaction below `end_offset`, if one did."""


def compact_partitions(
    topic: TopicMetadata,
    timeout_ms: int,
    clock: Callable[[], int],
    *,
    wait: bool,
    on_progress: Callable[[int, int], object] | None,
) -> Steps[list[CompactedPartition]]:
    """Start compacting every partition. With `wait`, poll their leaders until they are done.

    Followers are waited for too, but only for `timeout_ms` after the last leader has finished.
    """
    first = yield from _ask(topic, dict.fromkeys(range(len(topic.partitions)), -1), 0, timeout_ms)
    latest, done_bytes, deadline_ms = dict(first), 0, clock() + timeout_ms
    while wait:
        if on_progress is not None:
            sizes = [(first[one].size_bytes, row.permille) for one, row in latest.items()]
            done_bytes = max(done_bytes, sum(size * permille // 1000 for size, permille in sizes))
            total_bytes = sum(size for size, _permille in sizes)
            check_callback_result("on_progress", on_progress(done_bytes, total_bytes))
        if not all(row.is_done for row in latest.values()):
            deadline_ms = clock() + timeout_ms
        left = {
            one: row.end_offset
            for one, row in latest.items()
            if not row.is_done or (row.followers_behind and clock() < deadline_ms)
        }
        if not left:
            break
        latest |= yield from _ask(topic, left, min(POLL_MS, timeout_ms // 2), timeout_ms)
    for number, row in latest.items():
        if row.blocked_by:
            text = "the compaction of %s-%d stops at %s; %s"
            _log.warning(text, topic.name, number, row.blocked_by, BLOCKED_HINT)
    return [
        CompactedPartition(
            one,
            row.compacted_offset,
            row.end_offset,
            first[one].size_bytes,
            row.size_bytes,
            row.blocked_by,
        )
        for one, row in latest.items()
    ]


def _ask(
    topic: TopicMetadata, ends: dict[int, int], wait_ms: int, timeout_ms: int
) -> Steps[dict[int, CompactResponse]]:
    """Send a request for each partition in `ends`, with the given end offset."""
    found, numbers = {}, list(ends)
    for chunk in batched(numbers, _AT_ONCE, strict=False):
        bodies = [
            CompactRequest(topic.name, topic.topic_uuid, one, ends[one], wait_ms) for one in chunk
        ]
        requests = [(AtLeader(topic.name, body.partition), body) for body in bodies]
        responses = yield SendRequests(requests, timeout_ms)
        for one, response in zip(chunk, responses, strict=True):
            found[one] = response.expect(CompactResponse)
    return found
