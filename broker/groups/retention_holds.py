"""Makes default retention wait for the groups that have not finished its records.

A limit that a topic does not set itself (`retention.ms`, or `delete.retention.ms` for tombstones)
only makes records *due*. After each retention pass, the leader asks every coordinator for the
slowest group of the partitions with due records, and deletes as far as all groups have finished.

- The chunks of pub/sub messages also wait for their messages, as `chunk_holds` describes.
- An answer is used once, when it arrives. Without an answer from every coordinator, nothing goes.
- Held records use only spare space. When a replica's broker has less than twice its reserve free,
  the oldest held segments go, until that much is free again. Tombstones go last, because a group
  cannot notice that it has missed one.
"""

import heapq
import logging
from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.groups.chunk_holds import ChunkHolds
from ringlog.broker.replicas.cleaner import Cleaner
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.wording import some_partitions
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC
from ringlog.client.protocol.health import Problem, problem
from ringlog.client.protocol.retention import (
    DuePartition,
    SlowestGroupsRequest,
    SlowestGroupsResponse,
)
from ringlog.storage.segments.segment import Segment
from ringlog.storage.shell import shell_command
from ringlog.storage.types import Offset

TIMEOUT_MS = 10_000
MAX_ASKED = 2_000
"""The most partitions in one request."""
RELEASE_PAUSE_MEASUREMENTS = 2
"""A deletion must commit and free its files before a measurement can show it."""
MAX_NAMED_GROUPS = 10

_log = logging.getLogger(__name__)


class Hold(msgspec.Struct):
    """Why a partition keeps records that are due."""

    group_id: str
    """The slowest group, or empty if a coordinator has not answered."""
    offset: Offset
    """The first offset that it has not finished."""
    is_overtaken: bool = False
    """Whether records that the group needs were deleted for lack of space."""


class RetentionHolds:
    """The holds on the partitions that this broker leads. Reactor thread only."""

    def __init__(
        self,
        context: Context,
        cluster: Cluster,
        partitions: PartitionManager,
        cleaner: Cleaner,
        may_delete: Callable[[Partition], bool],
    ) -> None:
        """`may_delete` says whether a partition's own retention may delete segments now."""
        self.holds: dict[Partition, Hold] = {}
        self._context = context
        self._cluster = cluster
        self._partitions = partitions
        self._cleaner = cleaner
        self._may_delete = may_delete
        self._chunks = ChunkHolds(context, partitions.retention_clock)
        self._due: dict[Partition, Offset] = {}
        """The partitions to ask about, each with the end of its due records."""
        self._is_asking = False
        self._is_stopped = False
        self._paused_measurements = 0

    def stop(self) -> None:
        """Delete nothing more."""
        self._is_stopped = True

    def check(self, partition: Partition) -> None:
        """Note a partition for the next `ask` if it has due records."""
        end = max(self._due_segments_end(partition), self._cleaner.due_horizon(partition))
        hold = self.holds.get(partition)
        if hold is not None and hold.is_overtaken and partition.is_ready:
            end = max(end, partition.next_log_start)  # to learn when the group has moved on
        if not end:
            self.holds.pop(partition, None)
            self._chunks.needed_from_ms.pop(partition, None)
        elif self._may_have_groups():
            self._due[partition] = end
        else:
            self._delete_below(partition, end)

    def ask(self) -> None:
        """Ask the coordinators about the noted partitions, unless a round is still running."""
        self._chunks.forget_former_leaders()
        if self._is_asking or self._is_stopped or not self._due:
            return
        self._is_asking = True
        asked = [(one, self._due.pop(one)) for one in list(self._due)[:MAX_ASKED]]
        rows = [
            DuePartition(one.key.topic, one.topic_uuid, one.key.partition, end)
            for one, end in asked
        ]
        responses: list[Response] = []
        for number in range(GROUP_PARTITIONS):
            self._context.internal_client.request(
                AtLeader(GROUPS_TOPIC, number),
                SlowestGroupsRequest(number, rows),
                timeout_ms=TIMEOUT_MS,
                on_done=partial(self._on_response, asked, responses),
            )

    def _may_have_groups(self) -> bool:
        registry = self._context.registry
        return GROUPS_TOPIC in registry.view().topics or not registry.membership().connected

    def _due_segments_end(self, partition: Partition) -> Offset:
        """Return the end of the segments that only the default `retention.ms` would delete."""
        if not (partition.settings.holds_segments and partition.can_delete):
            return Offset(0)
        due = partition.log.proposed_log_start(self._partitions.retention_clock.now_ms())
        end = min(due or Offset(0), partition.stable_end)
        return end if end > partition.next_log_start and self._may_delete(partition) else Offset(0)

    def _on_response(
        self, asked: list[tuple[Partition, Offset]], responses: list[Response], response: Response
    ) -> None:
        responses.append(response)
        if len(responses) < GROUP_PARTITIONS or self._is_stopped:
            return
        self._is_asking = False
        bodies = [one.body for one in responses if isinstance(one.body, SlowestGroupsResponse)]
        slowest: dict[int, Hold] = {}
        for row in (row for body in bodies for row in body.groups):
            if row.index not in slowest or row.offset < slowest[row.index].offset:
                slowest[row.index] = Hold(row.group_id, Offset(row.offset))
        for index, (partition, end) in enumerate(asked):
            hold = slowest.get(index)
            if len(bodies) < GROUP_PARTITIONS:
                self.holds.setdefault(partition, hold or Hold("", Offset(0)))
            elif hold is None:
                self.holds.pop(partition, None)
                self._delete_below(partition, end)
            else:
                before = self.holds.get(partition)
                is_behind = hold.offset < partition.next_log_start
                hold.is_overtaken = is_behind and before is not None and before.is_overtaken
                self.holds[partition] = hold
                self._delete_below(partition, hold.offset)
        self.ask()

    def _delete_below(self, partition: Partition, offset: Offset) -> None:
        """Delete the due segments and tombstones that are wholly below `offset`."""
        if limit := min(offset, self._due_segments_end(partition)):
            limit = self._chunks.unneeded_end(partition, limit)
            ends = (one.next_offset for one in partition.log.segments())
            partition.expire_below(max((one for one in ends if one <= limit), default=Offset(0)))
        if offset and self._cleaner.due_horizon(partition):
            self._cleaner.check(partition, finished_below=offset)

    # -- lack of space ---------------------------------------------------------------------

    def on_space_measured(self) -> None:
        """Give up held records on the brokers that are short of space."""
        self._paused_measurements = max(0, self._paused_measurements - 1)
        has_holds = self.holds or self._chunks.needed_from_ms
        if not has_holds or self._paused_measurements or self._is_stopped:
            return
        for broker in self._cluster.routing.brokers():
            if lacking_bytes := self._lacking_bytes(broker.broker_id):
                self._paused_measurements = RELEASE_PAUSE_MEASUREMENTS
                self._release(broker.broker_id, lacking_bytes)
                return  # that may be enough for the other brokers too

    def _lacking_bytes(self, broker_id: int) -> int:
        """Return how much a broker must free to have twice the reserve, or 0."""
        space, reports = self._partitions.space, self._cluster.space
        if broker_id == self._context.broker_id:
            if space.is_full and space.available_bytes >= space.reserve_bytes:
                return 1  # it lacks inodes, or has no reserve
            return max(0, space.reserve_bytes - space.available_bytes)
        available_bytes = reports.available_bytes(broker_id)
        if available_bytes is None or not self._cluster.routing.is_connected(broker_id):
            return 0  # a deletion would free nothing there
        # A report can be a fifth below the true value.
        lacking_bytes = space.reserve_bytes * 4 // 5 - available_bytes
        return max(int(reports.is_full(broker_id)), lacking_bytes)

    def _release(self, broker_id: int, lacking_bytes: int) -> None:
        holding = dict.fromkeys([*self.holds, *self._chunks.needed_from_ms])
        held = [one for one in holding if broker_id in self._replicas(one)]
        ends: dict[Partition, Offset] = {}
        queues = [self._held_segments(one) for one in held]
        for partition, segment in heapq.merge(*queues, key=lambda one: one[1].last_time_ms):
            ends[partition] = segment.next_offset
            lacking_bytes -= segment.size_bytes
            if lacking_bytes <= 0:
                break
        for partition, end in ends.items():
            self._warn_of_release(partition, "records", end, broker_id)
            if hold := self.holds.get(partition):
                hold.is_overtaken |= hold.offset < end
            partition.expire_below(end)
        for partition in () if ends else held:
            if horizon := self._cleaner.due_horizon(partition):
                self._warn_of_release(partition, "tombstones", horizon, broker_id)
                self._cleaner.check(partition, finished_below=horizon)

    def _replicas(self, partition: Partition) -> tuple[int, ...]:
        hosted = self._partitions.topics.get(partition.key.topic)
        slot = hosted.slots.get(partition.key.partition) if hosted else None
        return tuple(slot.replicas) if slot and slot.partition is partition else ()

    def _held_segments(self, partition: Partition) -> Iterator[tuple[Partition, Segment]]:
        begin, end = partition.next_log_start, self._due_segments_end(partition)
        for segment in partition.log.segments() if end else ():
            if begin < segment.next_offset <= end and segment.size_bytes:
                yield partition, segment

    def _warn_of_release(self, partition: Partition, what: str, end: int, broker_id: int) -> None:
        group_id = self.holds[partition].group_id if partition in self.holds else ""
        _log.warning(
            "partition %s deletes its expired %s below offset %d, which %s may not have finished, "
            "because broker %d is short of disk space",
            partition.key, what, end, f"group {group_id!r}" if group_id else "a group", broker_id,
        )  # fmt: skip

    # -- reports ---------------------------------------------------------------------------

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each of the first groups that hold records."""
        names: dict[tuple[bool, str], list[str]] = {}
        for partition, hold in list(self.holds.items()):
            if partition.closed_by is not None or not partition.is_leader:
                del self.holds[partition]
            else:
                names.setdefault((hold.is_overtaken, hold.group_id), []).append(str(partition.key))
        for is_overtaken, group_id in sorted(names, reverse=True)[:MAX_NAMED_GROUPS]:
            where = some_partitions(names[is_overtaken, group_id])
            yield _describe(group_id, where, is_overtaken=is_overtaken)


def _describe(group_id: str, where: str, *, is_overtaken: bool) -> Problem:
    if not group_id:
        text = (
            f"expired records of {where}, are kept while disk space lasts, because a group "
            "coordinator is unavailable"
        )
        return problem("retention_held", text)
    advice = f"run its consumers, or {shell_command('ringlog group delete', group_id)}"
    if is_overtaken:
        text = (
            f"group {group_id!r} has lost expired records of {where}, because a disk was nearly "
            f"full; free some space, and {advice}"
        )
        return problem("retention_overtook", text)
    text = (
        f"group {group_id!r} has not finished expired records of {where}, which are kept while "
        f"disk space lasts; {advice}"
    )
    return problem("retention_held", text)
