"""Makes default retention wait for the groups that have not finished its records.

A limit that a topic does not set itself (`retention.ms`, or `delete.retention.ms` for tombstones)
only makes records *due*. After each retention pass, the leader asks every coordinator for the
slowest group of the partitions with due records, and deletes as far as all groups have finished.

- The chunks of pub/sub messages also wait for their messages, as `chunk_holds` describes.
- An answer is used once, when it arrives. Without an answer from every coordinator, nothing goes.
- Held records use only spare space. When a replica's broker has less than twice its reserve free,
  the oldest held segments go, until that much is free again. Tombstones go last, because a group
  cannot notice that it has missed one. The pause after a start does not delay this.
- Every leader sees the same shortage, and cannot tell what the others hold. So each frees an equal
  share, waits until that shows, and doubles its share if the shortage has not shrunk.
- Nothing about a loss is stored. A group has lost records while its offset is below the log start.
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
"""How long a deletion takes to show in the reports, once it has freed its files here."""
MAX_RELEASE_MEASUREMENTS = 30
"""A deletion that cannot commit holds up those of other partitions for no longer than this."""
MAX_NAMED_GROUPS = 10

_log = logging.getLogger(__name__)


class Hold(msgspec.Struct):
    """Why a partition keeps records that are due."""

    group_id: str
    """The slowest group, or empty if a coordinator has not answered."""
    offset: Offset
    """The first offset that it has not finished."""


class _Shortage(msgspec.Struct, frozen=True):
    """What a broker lacked at the last release, and into how many shares that was divided."""

    lacking_bytes: int
    shares: int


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
        self._answered_epochs: dict[Partition, int] = {}
        """The leader epoch in which each partition was last found to have no overtaken group."""
        self._is_asking = False
        self._is_stopped = False
        self._shortages: dict[int, _Shortage] = {}
        self._released: dict[Partition, Offset] = {}
        """The log starts that the last release proposed."""
        self._measurements = 0
        self._released_at = 0
        self._next_release_at = 0

    def stop(self) -> None:
        """Delete nothing more."""
        self._is_stopped = True

    def check(self, partition: Partition) -> None:
        """Note a partition for the next `ask` if it has due records."""
        end = max(self._due_segments_end(partition), self._cleaner.due_horizon(partition))
        is_answered = self._answered_epochs.get(partition) == partition.leader_epoch
        if not is_answered and partition.is_ready:
            end = max(end, self._expired_end(partition))  # to learn whether a group is below it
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
        for partition in [one for one in self._answered_epochs if one.closed_by is not None]:
            del self._answered_epochs[partition]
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

    def _expired_end(self, partition: Partition) -> Offset:
        """Return the log start if the default retention may have moved it there, or else 0."""
        log = partition.log
        expired_ms = self._partitions.retention_clock.now_ms() - log.config.retention_ms
        has_expired = partition.settings.holds_segments and 0 <= log.deleted_ms <= expired_ms
        return log.log_start if has_expired else Offset(0)

    def _is_overtaken(self, partition: Partition, hold: Hold) -> bool:
        return bool(hold.group_id) and hold.offset < self._expired_end(partition)

    def _due_segments_end(self, partition: Partition, *, may_pause: bool = False) -> Offset:
        """Return the end of the segments that only the default `retention.ms` would delete."""
        if not (partition.settings.holds_segments and partition.can_delete):
            return Offset(0)
        now_ms = self._partitions.retention_clock.now_ms()
        due = partition.log.proposed_log_start(now_ms, may_pause=may_pause)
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
                if hold or end > partition.log.log_start:
                    self.holds.setdefault(partition, hold or Hold("", Offset(0)))
            elif hold is None:
                self.holds.pop(partition, None)
                if end >= partition.next_log_start:  # otherwise a release came after the question
                    self._answered_epochs[partition] = partition.leader_epoch
                self._delete_below(partition, end)
            else:
                self._answered_epochs.pop(partition, None)
                self.holds[partition] = hold
                self._delete_below(partition, hold.offset)
        self.ask()

    def _delete_below(self, partition: Partition, offset: Offset) -> None:
        """Delete the due segments and tombstones that are wholly below `offset`."""
        if limit := min(offset, self._due_segments_end(partition, may_pause=True)):
            limit = self._chunks.unneeded_end(partition, limit)
            ends = (one.next_offset for one in partition.log.segments())
            partition.expire_below(max((one for one in ends if one <= limit), default=Offset(0)))
        if offset and self._cleaner.due_horizon(partition):
            self._cleaner.check(partition, finished_below=offset)

    # -- lack of space ---------------------------------------------------------------------

    def on_space_measured(self) -> None:
        """Give up held records on the brokers that are short of space."""
        self._measurements += 1
        is_recent = self._measurements < self._released_at + MAX_RELEASE_MEASUREMENTS
        if is_recent and any(_is_deleting(one, end) for one, end in self._released.items()):
            self._next_release_at = self._measurements + RELEASE_PAUSE_MEASUREMENTS + 1
        else:
            self._released = {}
        if self._measurements < self._next_release_at or self._is_stopped:
            return
        brokers = [one.broker_id for one in self._cluster.routing.brokers()]
        for broker_id in brokers:
            lacking_bytes = self._lacking_bytes(broker_id)
            before = self._shortages.pop(broker_id, None)
            if not lacking_bytes:
                continue
            shares = len(brokers) if before is None else before.shares
            if before is not None and lacking_bytes >= before.lacking_bytes:
                shares = max(1, shares // 2)
            self._next_release_at = self._measurements + RELEASE_PAUSE_MEASUREMENTS
            self._release(broker_id, lacking_bytes // shares)
            if self._released:
                self._shortages[broker_id] = _Shortage(lacking_bytes, shares)
                self._released_at = self._measurements
                return  # that may be enough for the other brokers too

    def _lacking_bytes(self, broker_id: int) -> int:
        """Return how much a broker must free to have twice the reserve, or 0."""
        if broker_id == self._context.broker_id:
            return self._partitions.space.lacking_bytes
        if not self._cluster.routing.is_connected(broker_id):
            return 0  # a deletion would free nothing there
        return self._cluster.space.lacking_bytes(broker_id)

    def _release(self, broker_id: int, share_bytes: int) -> None:
        # This does not rely on `holds`, which a new leader fills only in its next retention pass.
        # A replica that lags would learn of a deletion too late, or never if its disk is full.
        led = [
            slot.partition
            for slot in self._partitions.slots()
            if slot.partition is not None and slot.partition.can_delete
            if broker_id in slot.replicas and broker_id not in slot.lagging
        ]
        ends: dict[Partition, Offset] = {}
        queues = [self._held_segments(one) for one in led]
        for partition, segment in heapq.merge(*queues, key=lambda one: one[1].last_time_ms):
            ends[partition] = segment.next_offset
            share_bytes -= segment.size_bytes
            if share_bytes <= 0:
                break
        self._released = ends
        for partition, end in ends.items():
            self._warn_of_release(partition, "records", end, broker_id)
            self._answered_epochs.pop(partition, None)
            partition.expire_below(end)
        for partition in () if ends else led:
            if partition in self.holds and (horizon := self._cleaner.due_horizon(partition)):
                self._warn_of_release(partition, "tombstones", horizon, broker_id)
                self._cleaner.check(partition, finished_below=horizon)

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
                is_overtaken = self._is_overtaken(partition, hold)
                names.setdefault((is_overtaken, hold.group_id), []).append(str(partition.key))
        for is_overtaken, group_id in sorted(names, reverse=True)[:MAX_NAMED_GROUPS]:
            where = some_partitions(names[is_overtaken, group_id])
            yield _describe(group_id, where, is_overtaken=is_overtaken)


def _is_deleting(partition: Partition, end: Offset) -> bool:
    """Return True until a leader has removed the files below the log start that it proposed."""
    return partition.can_delete and (partition.log.log_start < end or bool(partition.log.deleted))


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
            f"group {group_id!r} has lost expired records of {where}, which happens when a disk is "
            f"nearly full; check the free space, and {advice}"
        )
        return problem("retention_overtook", text)
    text = (
        f"group {group_id!r} has not finished expired records of {where}, which are kept while "
        f"disk space lasts; {advice}"
    )
    return problem("retention_held", text)
