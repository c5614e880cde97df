"""Count what a reset would repeat and skip, and find the groups that would notice it.

Offsets alone do not tell. A group can have finished records above its committed offset, some
offsets hold no record, and a rewound group skips the redriven copies of what it reads again.
"""

from collections import deque
from collections.abc import Mapping, Sequence

from ringlog.client.group.record_counts import CountRequests, count_offsets
from ringlog.client.group_info import GroupListing, ResetMove
from ringlog.client.network.operations import Steps
from ringlog.client.protocol.groups import CommittedPartition
from ringlog.client.protocol.messages import TopicMetadata
from ringlog.client.protocol.record_counts import MAX_REWINDS, CountedPartition


def count_moves(
    group_id: str,
    topic: TopicMetadata,
    progress: Mapping[int, CommittedPartition],
    offsets: Mapping[int, int],
) -> Steps[tuple[ResetMove, ...]]:
    """Return the effect of moving each partition to its new offset."""
    rows = [
        row
        for number, offset in offsets.items()
        if number in progress
        for row in _ranges(progress[number], offset)
    ]
    leaders = [
        topic.partitions[row.partition].leader if row.start < row.end else -1 for row in rows
    ]
    results = yield from CountRequests(rows, leaders, group_id).send()
    counts = {number: list[int]() for number in offsets}
    inexact = set()
    for row, result in zip(rows, results, strict=True):
        bound = count_offsets(
            row.start, row.end, row.finished, topic.partitions[row.partition].gaps
        )
        counts[row.partition].append(result.records if result else bound)
        if not (result.is_exact if result else bound == 0):
            inexact.add(row.partition)
    moves = []
    for number, offset in sorted(offsets.items()):
        repeated, skipped = counts[number] or (0, 0)
        committed = progress[number].offset if number in progress else -1
        moves.append(ResetMove(number, committed, offset, repeated, skipped, number not in inexact))
    return tuple(moves)


def _ranges(before: CommittedPartition, offset: int) -> tuple[CountedPartition, CountedPartition]:
    """Return the finished records from `offset` on, and the unfinished ones before it."""
    place = (before.topic, before.topic_uuid, before.partition)
    # These bounds enclose the unfinished ranges, up to the end of the last finished one.
    *unfinished, end = (before.offset, *before.settled)
    if unfinished and unfinished[0] == unfinished[1]:
        del unfinished[:2]
    rewinds = (*before.rewinds, (offset, end, end))[-MAX_REWINDS:]
    return (
        CountedPartition(*place, offset, end, tuple(unfinished), rewinds),
        CountedPartition(*place, before.offset, offset, before.settled, before.rewinds),
    )


def downstream(group_id: str, groups: Sequence[GroupListing]) -> dict[str, tuple[str, ...]]:
    """Return the group's output topics, then those of their readers, each with its readers."""
    outputs = {one.group_id: one.outputs for one in groups}
    found: dict[str, tuple[str, ...]] = {}
    topics = deque(outputs.get(group_id, ()))
    while topics:
        if (topic := topics.popleft()) not in found:
            found[topic] = tuple(one.group_id for one in groups if topic in one.topics)
            topics.extend(name for reader in found[topic] for name in outputs[reader])
    return found
