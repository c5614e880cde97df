"""Count what a deletion or a change of settings would remove, and what each group would lose.

The controller says which rules of retention and compaction a change tightens. Brokers delete whole
segments, and clients see neither those nor the times of their last appends, so the counts are upper
bounds. A count that a failure hides is -1, and never 0.
"""

from collections.abc import Mapping

from ringlog.client.admin.groups import GroupAdminCalls
from ringlog.client.admin.reset_preview import count_unfinished
from ringlog.client.errors import InvalidConfig, RinglogError, some_of
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    FetchCommittedRequest,
    FetchCommittedResponse,
    coordinator_partition,
)
from ringlog.client.protocol.messages import LATEST
from ringlog.client.protocol.retention import CheckAlterationRequest, CheckAlterationResponse
from ringlog.client.runtime.arguments import check_mapping
from ringlog.client.topic_info import AlterPreview, PartitionInfo, TopicInfo

ACCEPT_HINT = "pass accept_loss=True (--accept-loss) to make the change anyway"
HIDDEN_GROUPS = "<hidden by ACLs>"
"""Stands for the groups that read a topic, and that the user may not see."""
_DEFAULT_BATCH_BYTES = 10 << 20


class DeletionCalls(GroupAdminCalls):
    """The previews of `client.admin.operations.AdminCalls`."""

    def count_losses(self, topic: TopicInfo, cuts: Mapping[int, int]) -> Steps[dict[str, int]]:
        """Implement `Admin.count_losses`."""
        check_mapping("cuts", cuts, example="{0: 100}")
        readers = yield from self._readers_of(topic.name)
        names = [name for name in readers if name != HIDDEN_GROUPS]
        requests = [
            (
                AtLeader(GROUPS_TOPIC, coordinator_partition(name)),
                FetchCommittedRequest(name, [topic.name], with_settled=True),
            )
            for name in names
        ]
        responses = (yield SendRequests(requests, self._timeout_ms)) if names else []
        losses = dict.fromkeys(readers, -1)
        if HIDDEN_GROUPS in losses and not (yield from count_unfinished("", topic, {}, cuts)):
            losses[HIDDEN_GROUPS] = 0  # not even a group at the start would lose a record
        for name, response in zip(names, responses, strict=True):
            if isinstance(response.body, FetchCommittedResponse):
                progress = {row.partition: row for row in response.body.partitions}
                losses[name] = yield from count_unfinished(name, topic, progress, cuts)
        return losses

    def _readers_of(self, topic: str) -> Steps[list[str]]:
        listings = yield from self._listings()
        names = sorted(
            row.group_id for one in listings for row in one.groups if topic in row.topics
        )
        is_hidden = any(topic in one.hidden_topics for one in listings)
        return [*names, HIDDEN_GROUPS] if is_hidden else names

    def _check_alteration(
        self, name: str, changes: dict[str, str | None]
    ) -> Steps[CheckAlterationResponse]:
        response = yield from self._ask(AT_CONTROLLER, CheckAlterationRequest(name, changes))
        return response.expect(CheckAlterationResponse)

    def _preview(self, topic: TopicInfo, effect: CheckAlterationResponse) -> Steps[AlterPreview]:
        """Apply the rules that a change tightens to the topic's present records."""
        if not effect.rules:
            return AlterPreview(effect.config, (), {}, 0, 0, {})
        for row in topic.partitions:
            if row.error is not None:
                raise row.error
        expired = {row.partition: row.log_start for row in topic.partitions}
        if effect.expired_ms >= 0:
            expired = yield from self._list_offsets(topic, [effect.expired_ms, LATEST])
        forced = {row.partition: _forced_cut(topic, row, effect) for row in topic.partitions}
        cuts = {number: max(cut, expired[number]) for number, cut in forced.items()}
        losses = yield from self.count_losses(topic, forced if effect.waits_for_groups else cuts)
        later_losses = {}
        if effect.size_bytes >= 0 or (effect.expired_ms >= 0 and not effect.waits_for_groups):
            ends = {row.partition: row.high_watermark + row.held_back for row in topic.partitions}
            backlogs = yield from self.count_losses(topic, ends)
            later_losses = {
                name: backlog - losses[name]
                for name, backlog in backlogs.items()
                if 0 <= losses.get(name, -1) < backlog
            }
        return AlterPreview(
            config=effect.config,
            rules=tuple(effect.rules),
            cuts=cuts,
            records=sum(row.records_before(cuts[row.partition]) for row in topic.partitions),
            size_bytes=sum(
                _deleted_bytes(row, effect, expired[row.partition]) for row in topic.partitions
            ),
            losses=losses,
            later_losses=later_losses,
        )


def check_no_loss(name: str, preview: AlterPreview) -> None:
    """Raise InvalidConfig if a change may delete what a group has not finished."""
    losses = [
        f"{group_id} ({'an unknown number' if count < 0 else f'up to {count}'})"
        for group_id, count in preview.losses.items()
        if count
    ]
    if losses:
        raise InvalidConfig(
            f"topic {name!r} was not changed, because these groups would lose records that they "
            f"have not finished: {some_of(losses)}; {'; '.join(preview.rules)}",
            hint=f"ask a user who may describe all groups, or {ACCEPT_HINT}"
            if preview.losses.get(HIDDEN_GROUPS)
            else f"let the groups catch up, or {ACCEPT_HINT}",
        )


def unknown_loss(name: str, error: RinglogError) -> InvalidConfig:
    """Return the refusal of a change whose losses `error` hides."""
    return InvalidConfig(
        f"topic {name!r} was not changed, because it is unknown whether groups would lose "
        f"records: {error.cause}",
        hint=f"try again later, or {ACCEPT_HINT}",
    )


def _forced_cut(topic: TopicInfo, row: PartitionInfo, effect: CheckAlterationResponse) -> int:
    """Return the offset from which all rules but the age limit keep every record for certain."""
    # If each place has only a part of the records, it is unknown how far the parts overlap.
    is_all_local = (row.local_start or 0) <= row.log_start
    stored_bytes = row.size_bytes if is_all_local else row.size_bytes + row.remote_bytes
    end = row.high_watermark + row.held_back
    if effect.compacts:
        return end
    cut = max(row.log_start, row.local_start or 0) if effect.ends_tiering else row.log_start
    if 0 <= effect.size_bytes < stored_bytes:
        # Records differ in size, so a share of the bytes says nothing about a share of the records.
        # But the limit has room for this many of the largest, so a small lag is safe.
        largest_bytes = max(_DEFAULT_BATCH_BYTES, int(topic.config["max.message.bytes"]))
        cut = max(cut, end - effect.size_bytes // largest_bytes)
    return cut


def _deleted_bytes(row: PartitionInfo, effect: CheckAlterationResponse, expired: int) -> int:
    """Return about how many bytes retention frees. For an age, records count as of one size."""
    size_bytes = max(row.size_bytes, row.remote_bytes)
    records = row.records_before(row.high_watermark + row.held_back)
    by_age = round(min(1, row.records_before(expired) / max(1, records)) * size_bytes)
    return max(by_age, size_bytes - effect.size_bytes) if effect.size_bytes >= 0 else by_age
