"""Count what a reset would repeat and skip, and find the groups that would notice it.

Offsets alone do not tell. A group can have finished records above its committed offset, some
offsets hold no record, and a rewound group skips the redriven copies of what it reads again.
"""

from collections import deque
from collections.abc import Mapping, Sequence

from ringlog.client.errors import RepeatedOutputs
from ringlog.client.group.record_counts import CountRequests, count_offsets
from ringlog.client.group_info import ResetMove
from ringlog.client.network.operations import Steps
from ringlog.client.protocol.group_admin import GroupRow
from ringlog.client.protocol.groups import CommittedPartition
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import TopicMetadata
from ringlog.client.protocol.record_counts import MAX_REWINDS, CountedPartition
from ringlog.client.topic_identity import QueueIdentity
from ringlog.client.topic_info import TopicInfo
from ringlog.storage.shell import shell_command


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


def count_unfinished(
    group_id: str,
    topic: TopicInfo,
    progress: Mapping[int, CommittedPartition],
    cuts: Mapping[int, int],
) -> Steps[int]:
    """Return at most how many records before `cuts` a group has not finished, or -1 if unknown."""
    rows = []
    for number, cut in cuts.items():
        if (start := topic.partitions[number].log_start) < 0:
            return -1
        place = (topic.name, topic.topic_uuid, number)
        known = progress.get(number) or CommittedPartition(*place, 0, NO_EPOCH, "")
        if (start := max(start, known.offset)) < cut:
            rows.append(CountedPartition(*place, start, cut, known.settled, known.rewinds))
    leaders = [topic.partitions[row.partition].leader for row in rows]
    results = yield from CountRequests(rows, leaders, group_id).send()
    return sum(
        result.records
        if result
        else count_offsets(row.start, row.end, row.finished, topic.partitions[row.partition].gaps)
        for row, result in zip(rows, results, strict=True)
    )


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


def downstream(group_id: str, groups: Sequence[GroupRow]) -> dict[str, tuple[str, ...]]:
    """Return the group's output topics, then those of their readers, each with its readers."""
    outputs = {one.group_id: one.outputs for one in groups}
    found: dict[str, tuple[str, ...]] = {}
    topics = deque(outputs.get(group_id, ()))
    while topics:
        if (topic := topics.popleft()) not in found:
            found[topic] = tuple(one.group_id for one in groups if topic in one.topics)
            topics.extend(name for reader in found[topic] for name in outputs[reader])
    return found


def may_repeat(move: ResetMove) -> bool:
    """Return False if a move only skips records, which concerns no other stage."""
    return bool(move.repeated) or move.offset < move.committed or move.committed < 0


def check_no_repeats(
    group_id: str,
    topic: TopicInfo,
    log_starts: Mapping[int, int],
    moves: Sequence[ResetMove],
    groups: Sequence[GroupRow],
) -> None:
    """Raise RepeatedOutputs if a group would read both a rewound stage's old and new outputs."""
    identity = QueueIdentity(topic)
    stages = set()
    offsets = {one.partition: one.offset for one in moves}
    for stage in groups:
        for name, topic_id, ends in stage.new_outputs:
            if name != topic.name or not identity.matches(topic_id):
                continue
            for move in filter(may_repeat, moves):
                number = move.partition
                end = ends[number] if number < len(ends) else 0
                if max(move.offset, log_starts[number]) < end:
                    stages.add(stage.group_id)
                    offsets[number] = max(offsets[number], end)
    if stages:
        places = [f"{number}={offset}" for number, offset in offsets.items()]
        command = shell_command("ringlog group reset", group_id, topic.name, offset=places)
        error = RepeatedOutputs(
            f"group {group_id!r} would count records of {topic.name} twice: they were sent again "
            f"when {' and '.join(sorted(stages))} was rewound",
            hint=f"if that rewind repeated every record that you need, leave out all that was sent "
            f"before it with {command}; otherwise rewind that stage further, or pass "
            "allow_repeats=True (--allow-repeats) if the handler replaces its earlier results",
        )
        error.offsets = offsets
        raise error
