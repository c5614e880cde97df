"""The SlowestGroups handler, which tells a leader how far a coordinator's groups have finished.

The response waits until the coordinator has confirmed its leadership and its log has committed. So
it covers every reset that was acknowledged before, and no ack that a failover could undo.
"""

from collections.abc import Iterator, Sequence

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.groups.state.slowest import Slowest
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError, Busy
from ringlog.client.protocol.retention import (
    DuePartition,
    SlowestGroup,
    SlowestGroupsRequest,
    SlowestGroupsResponse,
)


def serve(context: CoordinatorContext, request: SlowestGroupsRequest, reply: Reply) -> None:
    """Scan the groups for the partitions that need it, and respond."""
    groups = context.groups
    rows = [_kept_or_new(groups, one) for one in request.partitions]

    def result() -> SlowestGroupsResponse:
        # A scan for another request may have replaced a row, which then follows no more commands.
        if any(groups.slowest.get(one.key) is not one for one in rows):
            raise Busy("the groups are being scanned again", hint="try again in a moment")
        return SlowestGroupsResponse(
            [
                SlowestGroup(index, one.group_id, one.finished_below)
                for index, (one, due) in enumerate(zip(rows, request.partitions, strict=True))
                if one.finished_below < due.due_end
            ]
        )

    def scanned(error: BrokerError | None) -> None:
        if error is None:
            context.reply_to_read(reply, result)
        else:
            reply.fail(error)

    context.run_in_slices(_scan(groups, [one for one in rows if not one.is_complete]), scanned)


def _kept_or_new(groups: Groups, due: DuePartition) -> Slowest:
    key = (due.topic_uuid, due.partition)
    row = groups.slowest.get(key)
    if row is None or (row.is_complete and not row.answers(due.due_end)):
        row = groups.slowest[key] = Slowest(due.topic, key)
    return row


def _scan(groups: Groups, rows: Sequence[Slowest]) -> Iterator[int]:
    """Note every group in `rows`. `Groups.apply` notes what changes between two slices."""
    by_topic: dict[str, list[Slowest]] = {}
    for row in rows:
        by_topic.setdefault(row.topic, []).append(row)
    for group_id in groups if rows else ():
        if (group := groups.outline(group_id)) is not None:
            topics = by_topic.keys() & {*group.first_seen, *group.topics.values()}
            read = [row for topic in topics for row in by_topic[topic]]
            for row in read:
                row.note(group_id, groups.first_unfinished(group_id, row))
            yield len(read)
    for row in rows:
        row.is_complete = True
