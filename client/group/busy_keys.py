"""Limit the records that wait for a busy key, so that they delay only their own partition.

`run` reads past a busy key, and keeps its records in `client.fetch.deferred`. A partition that
reaches a limit is *crowded*: it is neither fetched nor leased until a tenth of the limit is free.
A partition without deferred records is never crowded.

Some limits apply to the whole consumer. A partition may then use half of what the others have left,
so room remains for the next one (the dynamic threshold of Choudhury and Hahne, 1998). Its retries
and the leases that it already has may use the other half. After that it is *overfull*.

Guarded by the consumer's lock.
"""

import sys
from collections.abc import Iterable, Mapping

from ringlog.client.fetch.deferred import PartitionLoad
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.changed_partitions import ChangedPartitions
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.leases import LeaseBacklog
from ringlog.client.group.redelivery.schedule import MAX_DEFERRED
from ringlog.storage.types import TopicPartition

MAX_RANGES = 5_000
"""For each partition. At twice as many gaps between acks, the coordinator calls the group stuck."""
MAX_LEASED_RANGES = 4_000
"""For a consumer in `shared` mode, because each request for leases must list all that it holds."""
MAX_BLOCKS = 5_000
"""For a consumer, because each tick visits every block. Records that arrive alone have one each."""
MIN_ROOM = 128
"""The ranges and blocks that are left to a partition, whatever the others use."""
SHORT_READ_AHEAD = 2_000
"""The records for each partition, where reading further gains nothing or takes work from others."""
RESUME_BELOW = 0.9
NAMED_PARTITIONS = 3


class BusyKeyLimits:
    """Decides which partitions of one member are crowded."""

    def __init__(
        self,
        member: Member,
        partitions: Mapping[TopicPartition, AssignedPartition],
        changes: ChangedPartitions,
        in_flight: InFlightRecords,
        backlog: LeaseBacklog,
    ) -> None:
        """`partitions` is a live view of the assigned partitions."""
        self.crowded: set[TopicPartition] = set()
        self.overfull: set[TopicPartition] = set()
        """The crowded partitions whose range readers must wait too."""
        self._member = member
        self._partitions = partitions
        self._changes = changes
        self._in_flight = in_flight
        self._backlog = backlog
        self._was_alone = False

    def review(self) -> bool:
        """Apply the limits, and return True if a full prefetch queue has room again."""
        prefetched = self._backlog.prefetched
        self._share_leases()
        loads = {
            assigned: load
            for partition, load in prefetched.deferred.loads.items()
            if (assigned := self._partitions.get(TopicPartition(*partition))) is not None
        }
        sizes = [load.size_bytes for load in loads.values()]
        free_bytes = prefetched.max_deferred_bytes - sum(sizes)
        free_blocks = MAX_BLOCKS - sum(len(one.deliveries.blocks) for one in loads)
        free_ranges = MAX_LEASED_RANGES - sum(load.ranges for load in loads.values())
        share = 1.0 if len(self._partitions) == 1 else 0.5
        crowded: set[TopicPartition] = set()
        overfull: set[TopicPartition] = set()
        for assigned, load in loads.items():
            used = max(
                _part_of_room(load.size_bytes, free_bytes),
                _part_of_room(len(assigned.deliveries.blocks), free_blocks),
                _part_of_room(load.ranges, free_ranges) if self._member.is_shared else 0,
            )
            limit = RESUME_BELOW if assigned.partition in self.crowded else 1
            if max(used / share, self._part_of_own_limits(assigned, load)) >= limit:
                crowded.add(assigned.partition)
                # Quick handlers would run out of records before the next tick.
                load.review_at = len(load.entries) * 3 // 4
            if used >= 1:
                overfull.add(assigned.partition)
        self._apply(crowded, overfull)
        # Each partition can exceed its share by one prefetch, so their sum needs a limit too. The
        # largest is left out, or one batch of large values could stop all partitions.
        was_full = prefetched.is_full
        prefetched.on_reviewed(is_full=free_bytes + max(sizes, default=0) <= 0)
        return was_full and not prefetched.is_full

    def _part_of_own_limits(self, assigned: AssignedPartition, load: PartitionLoad) -> float:
        if self._member.is_shared:
            most = sys.maxsize if self._member.is_alone else SHORT_READ_AHEAD
        elif self._member.is_in_sequence:
            most = SHORT_READ_AHEAD
        elif assigned.redeliveries.retry_order == "key":
            most = MAX_DEFERRED  # a failure takes them all back, and only this many can wait for it
        else:
            most = sys.maxsize
        return max(len(load.entries) / most, load.ranges / MAX_RANGES)

    def _apply(self, crowded: set[TopicPartition], overfull: set[TopicPartition]) -> None:
        """Stop deliveries at once, and leave the rest to the next step."""
        for partition in (crowded ^ self.crowded) | (overfull ^ self.overfull):
            self._changes.touch(partition)
            self._in_flight.request_step()
            if partition in crowded:
                self._partitions[partition].close_gate()
            if partition in overfull:
                self._partitions[partition].range_reader.close_gate()
        self.crowded = crowded
        self.overfull = overfull

    def _share_leases(self) -> None:
        """In `shared` mode, give up a long read-ahead when a second member joins."""
        if self._was_alone and not self._member.is_alone and self._member.is_shared:
            loads = self._backlog.prefetched.deferred.loads.values()
            if any(len(one.entries) > SHORT_READ_AHEAD for one in loads):
                self._backlog.give_up_read_ahead()
        self._was_alone = self._member.is_alone

    @property
    def why(self) -> str:
        """Names the partitions whose other keys cannot pass. Empty if there are none."""
        behind_retry = [
            partition
            for partition, assigned in self._changes.partitions.items()
            if assigned.redeliveries.key_queues.waiting >= MAX_DEFERRED
        ]
        if not (self.crowded or behind_retry):
            return ""
        names = _names(self.crowded.union(behind_retry))
        if self._member.is_in_sequence:
            return f"{names}: retry_order is 'block', so records wait although handlers are free"
        return f"{names}: so many records wait for a busy key that other keys cannot pass them"


def _part_of_room(used: int, free: int) -> float:
    """Return the fraction that a partition uses of what the others have left."""
    return used / max(used + free, MIN_ROOM)


def _names(partitions: Iterable[TopicPartition]) -> str:
    ordered = sorted(partitions)
    names = ", ".join(map(str, ordered[:NAMED_PARTITIONS]))
    others = len(ordered) - NAMED_PARTITIONS
    return f"{names} and {others} more" if others > 0 else names
