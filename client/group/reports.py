"""What a member tells its coordinator about its calls. The caller holds the consumer's lock."""

import heapq
from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter

from ringlog.client.fetch.prefetch import RunningRecord
from ringlog.client.group.acks.marks import OPEN
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.protocol.inspection import MemberReport, ReportedRecord
from ringlog.storage.types import TopicPartition

SLOW_CALL_MS = 1_000
_AGE = attrgetter("age_ms")


def member_report(
    question: tuple[int, int], calls: Iterable[ReportedRecord], policy: FailurePolicy, now_ms: int
) -> MemberReport:
    """Answer an inspection, which is given by its number and its limit."""
    number, limit = question
    running = list(calls)
    failed = (
        ReportedRecord(topic, partition, offset, now_ms - first_ms)
        for (topic, partition), offset, first_ms in policy.oldest_failures(limit)
    )
    return MemberReport(
        number,
        calls=len(running),
        running=heapq.nlargest(limit, running, key=_AGE),
        failed=heapq.nlargest(limit, failed, key=_AGE),
    )


def handler_calls(calls: Iterable[RunningRecord], now_ms: int) -> Iterator[ReportedRecord]:
    """Describe the calls of `run` or `run_batches`."""
    for call in calls:
        record = call.record
        yield ReportedRecord(
            record.topic,
            record.partition,
            record.offset,
            age_ms=now_ms - call.since_ms,
            attempt=record.attempt,
            records=len(call.records),
        )


def unanswered_deliveries(
    partitions: Iterable[AssignedPartition], now_ms: int
) -> Iterator[ReportedRecord]:
    """Describe what a loop has received and not answered. Consecutive records count as one call."""
    for assigned in partitions:
        for block in assigned.deliveries.blocks:
            if block.poll_batch is not None:
                received = block.size
                since_ms = min(now_ms, block.poll_batch.returned_ms)
            elif block.seen:
                received = block.seen[-1][0]
                since_ms = block.seen[0][1]
            else:
                continue  # it is only prefetched
            if (first := block.marks.find(OPEN, 0, received)) >= 0:
                yield ReportedRecord(
                    *block.partition,
                    block.base + first,
                    age_ms=now_ms - since_ms,
                    attempt=block.attempt,
                    records=block.marks.count(OPEN, 0, received),
                )


def in_slow_calls(calls: Iterable[RunningRecord], now_ms: int) -> set[tuple[str, int]]:
    """Return the partitions of the slow calls, which have had their turn and may be stalled."""
    return {
        (record.topic, record.partition)
        for call in calls
        if now_ms - call.since_ms >= SLOW_CALL_MS
        for record in call.records
    }


def move_delay(moving: Collection[TopicPartition], calls: Iterable[RunningRecord]) -> str:
    """Name the oldest call for which a moving partition waits, or return an empty string."""
    for call in sorted(calls, key=attrgetter("since_ms")):
        for record in call.records:
            if (partition := TopicPartition(record.topic, record.partition)) in moving:
                return (
                    f"{partition} moves to another member when the call at offset "
                    f"{record.offset} has ended"
                )
    return ""
