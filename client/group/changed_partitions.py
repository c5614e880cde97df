"""The partitions that a member's step has to visit.

An event marks its partition. The mark stays for as long as the partition has work in progress, and
a partition that only waits for a time is marked again from a heap.
"""

import heapq
from collections.abc import Mapping

from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.storage.types import TopicPartition


class ChangedPartitions:
    """The marked partitions of one member. Guarded by the consumer's lock."""

    def __init__(self, assigned: Mapping[TopicPartition, AssignedPartition]) -> None:
        """`assigned` is a live view of all assigned partitions."""
        self.partitions: dict[TopicPartition, AssignedPartition] = {}
        self.is_touched = False
        """Set by every event. `take_touched` resets it."""
        self._assigned = assigned
        self._heap: list[tuple[int, TopicPartition]] = []
        self._due_ms: dict[TopicPartition, int] = {}
        """The time of each partition's current entry in the heap. Its other entries are stale."""

    @property
    def next_due_ms(self) -> int | None:
        """The time at which `touch_due` must next be called, or None."""
        return self._heap[0][0] if self._heap else None

    def touch(self, partition: TopicPartition) -> None:
        """Mark a partition, if it is assigned."""
        if (assigned := self._assigned.get(partition)) is not None:
            self.partitions[partition], self.is_touched = assigned, True

    def take_touched(self) -> bool:
        """Return True if an event has marked a partition since the last call."""
        is_touched = self.is_touched
        self.is_touched = False
        return is_touched

    def touch_all(self) -> None:
        """Mark every partition."""
        self.partitions.update(self._assigned)

    def touch_due(self, now_ms: int) -> None:
        """Mark the partitions whose time has come."""
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, partition = heapq.heappop(self._heap)
            if self._due_ms.get(partition) == due_ms:
                del self._due_ms[partition]
                self.touch(partition)

    def clear_quiet(self, now_ms: int, isolating: AssignedPartition | None) -> None:
        """After a step, unmark the partitions that need none until an event or a later time."""
        for one in [one for one in self.partitions.values() if is_quiet(one)]:
            retries = one.redeliveries.scheduled
            retry_ms = now_ms if retries.has_due(now_ms) else retries.next_due_ms(now_ms)
            times = retry_ms, one.outbox.next_check_ms, one.outbox.withdraw_ms
            due_ms = min((at_ms for at_ms in times if at_ms is not None), default=None)
            if one is isolating or (due_ms is not None and due_ms <= now_ms):
                continue
            del self.partitions[one.partition]
            if due_ms is not None and due_ms != self._due_ms.get(one.partition):
                self._due_ms[one.partition] = due_ms
                heapq.heappush(self._heap, (due_ms, one.partition))
        # Each record postpones its partition's time, and a stale entry would cause an idle step.
        while self._heap and self._heap[0][0] != self._due_ms.get(self._heap[0][1]):
            heapq.heappop(self._heap)


def is_quiet(one: AssignedPartition) -> bool:
    """Return True if a partition has no work in progress, apart from waiting for a time."""
    state, reader = one.fetch_state, one.range_reader
    if not one.outbox.is_settled or (state is not None and state.chunks):
        return False
    if not one.is_initialized or one.is_revoked or one.is_seeking or one.has_suspects:
        return False
    if one.redeliveries.key_queues or one.outbox.needs_report:
        return False
    # Each request for leases has to list the deleted range.
    return reader.is_idle and not (reader.deleted_below and one.redeliveries.is_shared)
