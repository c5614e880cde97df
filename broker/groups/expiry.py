"""Packs and deletes the idle groups of one coordinator.

A group is *idle* once it has had no members for `BrokerConfig.group_idle_ms`. If an operator has
set that time, an idle group is deleted. Otherwise it stays while one of its topics exists. The
broker does not know a consumer's `auto_offset_reset`, so even if a topic is empty today, a group
that started afresh could skip the records that arrive before it returns.

Two limits bound the groups that never return. In both, those that have been idle longest go first.

- A new group replaces an idle one at `MAX_GROUPS`.
- Only `MAX_OVERTAKEN` idle groups are kept whose positions retention has passed. They can neither
  continue where they stopped nor repeat a record, but backups and mirrors copy them in every round.
  This spares groups with settings of their own. A pub/sub subscription is one, and by default it
  would start afresh at the end of its topic.

A group never expires while it is paused, or has pending dead letters or a transaction. A redrive
group does not expire while its dead-letter topic exists, or the same dead letters would be redriven
again.
"""

import logging
from collections.abc import Callable, Iterator, Mapping

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.log_ends import Ends
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import GroupEmptied, TopicForgotten
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.packed import Finished
from ringlog.broker.groups.state.settings import Settings
from ringlog.broker.runtime.interface import Timer
from ringlog.client.admin.dead_letter_topic import REDRIVE_SUFFIX
from ringlog.client.errors import BrokerError, LimitExceeded

MAX_GROUPS = 10_000
"""Maximum number of groups in one partition of `__groups`."""
MAX_OVERTAKEN = 500

EXPIRY_INTERVAL_MS = 600_000

_log = logging.getLogger(__name__)


class GroupExpiry:
    """Visits all groups every `EXPIRY_INTERVAL_MS`, in slices. Reactor thread only."""

    def __init__(
        self,
        context: CoordinatorContext,
        *,
        delete: Callable[[str, str], None],
        release: Callable[[str], bool],
    ) -> None:
        """Schedule the first pass.

        Args:
            context: The coordinator's state.
            delete: Deletes a group, and logs the given reason.
            release: Drops a group's handlers. Returns False if a request may still be using them.
        """
        self._context = context
        self._groups = context.groups
        self._delete = delete
        self._release = release
        self._timer = self._schedule()

    def stop(self) -> None:
        """Start no further pass."""
        self._timer.cancel()

    def make_room(self) -> None:
        """Make sure that one more group fits, or raise LimitExceeded."""
        if len(self._groups) < MAX_GROUPS:
            return
        oldest = next(filter(self._may_expire, self._groups.idle()), None)
        if oldest is None:
            raise LimitExceeded(
                f"this coordinator has reached the limit of {MAX_GROUPS} groups",
                hint="delete unused groups with ringlog group list and ringlog group delete",
            )
        self._delete(oldest, f"it was idle longest, and its coordinator has {MAX_GROUPS} groups")

    def _schedule(self) -> Timer:
        runtime = self._context.runtime
        return runtime.call_at(runtime.monotonic_ms() + EXPIRY_INTERVAL_MS, self._begin_pass)

    def _begin_pass(self) -> None:
        self._timer = self._schedule()
        for key in [key for key in self._groups.slowest if self._context.is_deleted(key[0])]:
            del self._groups.slowest[key]
        self._context.run_in_slices(self._visit_all(), _log_failure)

    def _visit_all(self) -> Iterator[int]:
        topics: set[str] = set()
        for group_id in self._groups:
            if (group := self._groups.outline(group_id)) is not None:
                topics.update(group.topics.values())
                self._visit(group_id, group)
                yield len(group.ledgers) + len(group.topics)
        if len(self._groups.idle()) > MAX_OVERTAKEN:
            self._look_up_ends(topics)

    def _visit(self, group_id: str, group: Group) -> None:
        context = self._context
        if gone := group.deleted_topics(context.is_deleted):
            context.change(group_id, [TopicForgotten(topic_uuid) for topic_uuid in gone])
            group = self._groups.get(group_id) or group  # the change has unpacked it
        if group.empty_since_ms is None and not group.membership:  # its first join was refused
            context.change(group_id, [GroupEmptied(context.log.now_ms())])
        if not self._groups.is_idle(group_id):
            return
        reason = self._reason_to_delete(group)
        if reason and self._may_expire(group_id):
            self._delete(group_id, reason)
        elif not group.has_pending_work and self._release(group_id):
            self._groups.pack(group_id)

    def _reason_to_delete(self, group: Group) -> str:
        """Return why an idle group is not kept, or an empty string."""
        if self._context.deletes_idle_groups:
            return "it had no members for group_offsets_retention_ms"
        # A topic that was created again has no offsets yet, but the group reads it from its start.
        if group.topics or group.first_seen.keys() & self._context.topics().keys():
            return ""
        if not group.first_seen and group.settings != Settings():
            return ""  # it was configured for consumers that have not started yet
        return "it was idle, and had no offsets in an existing topic"

    def _may_expire(self, group_id: str) -> bool:
        group = self._groups.outline(group_id)
        if group is None or group.has_pending_work or group.pause:
            return False
        return self._groups.is_idle(group_id) and not (
            group_id.endswith(REDRIVE_SUFFIX) and group.topics
        )

    # -- groups that retention has overtaken -----------------------------------------------

    def _look_up_ends(self, names: set[str]) -> None:
        context = self._context
        topics = context.topics()
        asked = {
            (topics[name].topic_uuid, number): name
            for name in sorted(names & topics.keys())
            for number in range(topics[name].partitions)
        }

        def on_known() -> None:
            ends = {key: known for key in asked if (known := context.ends.known(key))}
            context.run_in_slices(self._limit_overtaken(ends), _log_failure)

        context.ends.when_known(asked, on_known)

    def _limit_overtaken(self, ends: Mapping[PartitionKey, Ends]) -> Iterator[int]:
        count = 0
        for group_id in reversed(self._groups.idle()):
            finished = self._groups.finished(group_id)
            group = self._groups.outline(group_id)
            has_defaults = group is not None and group.settings == Settings()
            if has_defaults and self._may_expire(group_id) and _is_overtaken(finished, ends):
                count += 1
                if count > MAX_OVERTAKEN:
                    reason = (
                        "it was idle, retention had passed its offsets, and its coordinator has "
                        f"{MAX_OVERTAKEN} newer such groups"
                    )
                    self._delete(group_id, reason)
            yield len(finished)


def _is_overtaken(
    finished: Mapping[PartitionKey, Finished], ends: Mapping[PartitionKey, Ends]
) -> bool:
    """Return True if a group has lost unread records, and no offset of it is still of use."""
    for key, row in finished.items():
        if key not in ends:
            return False
        log_start, high_watermark = ends[key]
        would_repeat = max([row.committed, *row.settled[-1:]]) > log_start
        can_continue = log_start <= row.committed < high_watermark
        if would_repeat or can_continue:
            return False
    return any(row.committed < ends[key].log_start for key, row in finished.items())


def _log_failure(error: BrokerError | None) -> None:
    if error is not None:
        # Leadership was lost or the log is busy. The next pass tries again.
        _log.debug("postponing group expiry: %s", error)
