"""What `Admin` and `AsyncAdmin` ask about consumer groups, and what the answers mean.

Owns those calls, as `client.admin.operations` owns the others. Must not know who waits.

Invariants:
    GD1 A group's coordinator alone is asked; one that moved is followed.
    GD2 A reset names offsets that the leaders have told, or the user: the coordinator is never
        asked to look for one.
"""

import logging
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TypeAlias

from ringlog.client.errors import (
    InvalidArgument,
    OffsetOutOfRange,
    OutcomeUnknown,
    PartitionDamaged,
    UnknownGroup,
    UnknownTopic,
    error_from,
)
from ringlog.client.group.config import group_settings
from ringlog.client.group_info import NO_END_HINT, GroupInfo, GroupListing, behind_end
from ringlog.client.network.operations import Ask, Steps, ask
from ringlog.client.network.requests import ANY_BROKER, ATTEMPTS_IN_TIME, Answer, AtLeader
from ringlog.client.protocol.group_admin import (
    AlterGroupRequest,
    DeleteGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    GroupPartition,
    ListGroupsRequest,
    ListGroupsResponse,
    ResetGroupRequest,
    ResetPartition,
)
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC, coordinator_partition
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    Done,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    Message,
    MetadataRequest,
    MetadataResponse,
    TopicMetadata,
)
from ringlog.client.runtime.arguments import is_too_early, topic_name
from ringlog.client.runtime.config import check_number, check_text

log = logging.getLogger("ringlog.client")

ResetTarget: TypeAlias = str | int | datetime | Mapping[int, int]
"""`earliest`, `latest`, a time (a number: milliseconds since 1970), or an offset by partition."""

WHOLE = {"earliest": EARLIEST, "latest": LATEST}


class GroupAdminCalls:
    """A base class of `client.admin.operations.AdminCalls`."""

    _timeout_ms: int

    def list_groups(self) -> Steps[list[GroupListing]]:
        """See `Admin.list_groups`."""
        try:
            yield from self._known(GROUPS_TOPIC)
        except UnknownTopic:
            return []  # nobody has ever joined one
        answers = yield Ask(
            [
                (AtLeader(GROUPS_TOPIC, number), ListGroupsRequest(number))
                for number in range(GROUP_PARTITIONS)
            ],
            self._timeout_ms,
        )
        rows = [row for answer in answers for row in answer.expect(ListGroupsResponse).groups]
        return sorted(map(GroupListing.of, rows), key=lambda row: row.group_id)

    def describe_group(self, group_id: str) -> Steps[GroupInfo]:
        """See `Admin.describe_group`."""
        answer = yield from self._ask_coordinator(group_id, DescribeGroupRequest(group_id))
        found = answer.expect(DescribeGroupResponse)
        # A coordinator follows the ends of what members read. Of the rest the leaders know.
        # An end below the committed offset may be old: asked after that offset, it is not.
        # Nobody waits for a leader that the coordinator has asked in vain.
        unknown = [
            row
            for row in found.partitions
            if (not row.trouble if row.high_watermark < 0 else row.high_watermark < row.committed)
        ]
        if unknown:
            for row, answer in zip(unknown, (yield from self._ends(unknown)), strict=True):
                row.log_start, row.high_watermark = _, end = _ends_of(answer)
                words = _damage_in(answer)
                if 0 <= end < row.committed:
                    words = behind_end(group_id, row.topic, row.partition, row.committed, end)
                if words is not None:
                    row.trouble, row.hint = words
                    found.health, (found.why, found.hint) = "stuck", words
        # The coordinator judges what members subscribe to, to tell them. Here the rest is
        # judged: what nobody reads now, and leaders that only this client has asked.
        for row in found.partitions:
            if (row.high_watermark < 0 or row.trouble) and found.health == "ok":
                why = row.trouble or "its leader does not answer"
                found.health, found.hint = "waiting", row.hint or NO_END_HINT
                found.why = f"{row.topic}-{row.partition}: {why}"
        _count_unnoticed_losses(found)
        return GroupInfo.of(found)

    def alter_group(self, group_id: str, **settings: object) -> Steps[None]:
        """See `Admin.alter_group`."""
        body = AlterGroupRequest(group_id, group_settings(settings))
        (yield from self._ask_coordinator(group_id, body)).expect(Done)

    def delete_group(self, group_id: str) -> Steps[None]:
        """See `Admin.delete_group`."""
        answer = yield from self._ask_coordinator(group_id, DeleteGroupRequest(group_id))
        if isinstance(answer.error, UnknownGroup) and answer.lost:
            # An attempt went unanswered: that one deleted it, or it was never there.
            return
        answer.expect(Done)

    def reset_group(
        self,
        group_id: str,
        topic: str,
        to: ResetTarget,
        *,
        force: bool = False,
        dry_run: bool = False,
    ) -> Steps[dict[int, int]]:
        """See `Admin.reset_group`."""
        _check_target(to)
        check_text("group_id", group_id)
        try:
            found = yield from self._known(topic_name(topic))
        except UnknownTopic as error:
            raise (yield from self._mistaken(error, group_id, first="group")) from None
        offsets = yield from self._targets(found, to)
        try:
            answer = yield from self._ask_coordinator(group_id, DescribeGroupRequest(group_id))
            read = {row.topic for row in answer.expect(DescribeGroupResponse).partitions}
        except UnknownGroup as error:
            raise UnknownGroup(error.cause, hint=_how_to_begin(group_id, topic, to)) from None
        if dry_run:
            _refuse_behind(topic, offsets, (yield from self._offsets(found, [LATEST])))
            return offsets
        body = ResetGroupRequest(
            group_id,
            topic,
            found.topic_uuid,
            [ResetPartition(number, offset) for number, offset in sorted(offsets.items())],
            force,
        )
        answer = yield from self._ask_coordinator(group_id, body)
        if answer.error is not None and answer.lost:
            raise OutcomeUnknown(
                f"{answer.error.cause}; it may have been carried out",
                hint=f"look with ringlog group describe {group_id} before you repeat it",
            )
        answer.expect(Done)
        if topic not in read:
            # Not refused: this is how a group is told where to begin a topic that it will read.
            log.warning(
                "group %s had never read %s (its topics: %s): now it has offsets there, at which "
                "it begins once it subscribes, and the topic counts in its lag",
                group_id,
                topic,
                ", ".join(sorted(read)) or "none",
            )
        return offsets

    # -- steps ------------------------------------------------------------------------------

    def _ask_coordinator(self, group_id: str, body: Message) -> Steps[Answer]:
        check_text("group_id", group_id)
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(group_id))
        answer = yield from ask(route, body, timeout_ms=self._timeout_ms)
        if isinstance(answer.error, UnknownTopic):
            raise UnknownGroup(
                f"group {group_id!r} does not exist: nobody has ever joined a group here",
                hint="ringlog group list shows all",
            )
        return answer

    def _known(self, name: str) -> Steps[TopicMetadata]:
        body = MetadataRequest([name], for_use=True)
        answer = yield from ask(ANY_BROKER, body, timeout_ms=self._timeout_ms)
        topic = answer.expect(MetadataResponse).topics[0]
        if topic.error is not None:
            raise error_from(topic.error)
        return topic

    def _mistaken(self, error: UnknownTopic, group_id: str, *, first: str) -> Steps[UnknownTopic]:
        """The error with a hint that fits a call on a group, where to make the topic is no help."""
        answer = yield from ask(ANY_BROKER, MetadataRequest(None), timeout_ms=self._timeout_ms)
        hint = "ringlog topic list shows all"
        if any(row.name == group_id for row in answer.expect(MetadataResponse).topics):
            hint = f"but {group_id!r} is one: name the {first} first"
        return UnknownTopic(error.cause, hint=hint)

    def _ends(self, rows: Sequence[GroupPartition]) -> Steps[list[Answer]]:
        """What leaders say of the log starts and ends of partitions, asked once."""
        answers = yield Ask(
            [
                (
                    AtLeader(row.topic, row.partition),
                    ListOffsetsRequest(
                        [
                            ListOffsetsPartition(row.topic, row.topic_uuid, row.partition, at)
                            for at in (EARLIEST, LATEST)
                        ]
                    ),
                )
                for row in rows
            ],
            max(1, self._timeout_ms // ATTEMPTS_IN_TIME),
            retry=False,
        )
        return list(answers)

    def _targets(self, topic: TopicMetadata, to: ResetTarget) -> Steps[dict[int, int]]:
        """The offset that each partition goes on at. Raises what a leader answers."""
        if isinstance(to, Mapping):
            for number, offset in to.items():
                check_number("partition", number, 0, len(topic.partitions) - 1)
                check_number(f"offset of partition {number}", offset, 0, 2**63 - 1)
            return dict(to)
        if isinstance(to, datetime):
            to = max(0, round(to.timestamp() * 1000))
        target = WHOLE[to] if isinstance(to, str) else check_number("to", to, 0, 2**48 - 1)
        # Where no record is that young it goes on at the end. One request names both as of one
        # moment, and the end only where a leader is sure to be one.
        return (yield from self._offsets(topic, [target] if target < 0 else [target, LATEST]))

    def _offsets(self, topic: TopicMetadata, targets: Sequence[int]) -> Steps[dict[int, int]]:
        """Of each partition: that of the first of `targets` that it has."""
        name, topic_uuid = topic.name, topic.topic_uuid
        answers = yield Ask(
            [
                (
                    AtLeader(name, number),
                    ListOffsetsRequest(
                        [ListOffsetsPartition(name, topic_uuid, number, one) for one in targets]
                    ),
                )
                for number in range(len(topic.partitions))
            ],
            self._timeout_ms,
        )
        found = {}
        for number, answer in enumerate(answers):
            rows = answer.expect(ListOffsetsResponse).results
            for row in rows:
                if row.error is not None:
                    raise error_from(row.error)
            found[number] = rows[0].offset if rows[0].offset >= 0 else rows[-1].offset
        return found


def _check_target(to: object) -> None:
    if to not in WHOLE if isinstance(to, str) else not isinstance(to, int | datetime | Mapping):
        raise InvalidArgument(
            f"to is {to!r}",
            hint=f"give {' or '.join(WHOLE)}, a timestamp in ms, or offsets by partition",
        )
    if isinstance(to, int) and is_too_early(to):
        raise InvalidArgument(
            f"to is {to}, which as milliseconds is a time before 1974",
            hint="give milliseconds since 1970, a datetime, or offsets as {partition: offset}",
        )


def _how_to_begin(group_id: str, topic: str, to: ResetTarget) -> str:
    """A reset makes no group: its first member does, and with that decides its settings."""
    member = f"its first member makes it: Consumer({topic!r}, group_id={group_id!r}"
    if isinstance(to, str):
        way = f"{member}, auto_offset_reset={to!r}) begins there"
    else:
        way = f"{member}, auto_offset_reset='latest').close(), then reset it"
    return f"{way}; ringlog group list shows all"


def _refuse_behind(topic: str, offsets: Mapping[int, int], ends: Mapping[int, int]) -> None:
    """What the coordinator would refuse, for a dry run."""
    for number, offset in offsets.items():
        if offset > ends[number]:
            raise OffsetOutOfRange(
                f"offset {offset} of {topic}-{number} lies behind its end, {ends[number]}",
                hint="records to come would be passed over",
            )


def _damage_in(answer: Answer) -> tuple[str, str] | None:
    """Why, and what to do, if the one partition of an answer is damaged."""
    error = answer.error
    if isinstance(answer.body, ListOffsetsResponse) and (info := answer.body.results[0].error):
        error = error_from(info)
    return (error.cause, error.hint) if isinstance(error, PartitionDamaged) else None


def _ends_of(answer: Answer) -> tuple[int, int]:
    """Log start and end, of an answer about one partition; -1: it is not known."""
    if not isinstance(answer.body, ListOffsetsResponse):
        return -1, -1
    start, end = answer.body.results
    return start.offset, end.offset


def _count_unnoticed_losses(found: DescribeGroupResponse) -> None:
    """A coordinator counts them when a member comes; until then lag would just melt away."""
    read = {topic for member in found.members for topic in member.topics}
    for row in found.partitions:
        if row.topic not in read and 0 <= row.committed < row.log_start:
            row.lost += row.log_start - row.committed
