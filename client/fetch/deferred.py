"""The prefetched records that wait for a running handler with the same order key.

This module keeps them in order and counts them by partition. `client.group.busy_keys` limits them.
Guarded by the consumer's lock.
"""

from collections import deque
from collections.abc import Collection, Iterator

import msgspec

from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

RECORD_BYTES = 500
"""The memory of a deferred record, apart from its key, value and headers."""
DESERIALIZED_GROWTH = 7
"""How many times its stored size a small JSON document adds when it becomes Python objects."""
MAX_GROWTH_BYTES = 16 << 10
"""Large values count at little more than their stored size, or too few could wait."""


class _Entry(msgspec.Struct, eq=False, gc=False):
    record: Record
    size_bytes: int
    starts_range: bool


class PartitionLoad:
    """The deferred records of one partition."""

    __slots__ = ("entries", "ranges", "review_at", "size_bytes")

    def __init__(self) -> None:
        self.entries: set[_Entry] = set()
        self.size_bytes = 0
        """Their estimated memory."""
        self.ranges = 0
        """The ranges of consecutive offsets with one key. Each can become a gap between acks."""
        self.review_at = -1
        """`needs_review` is set when the number of records falls to this."""


class DeferredRecords:
    """A queue for each busy order key."""

    __slots__ = ("loads", "needs_review", "queues")

    def __init__(self) -> None:
        self.queues: dict[object, deque[_Entry]] = {}
        """By order key. No queue is empty."""
        self.loads: dict[tuple[str, int], PartitionLoad] = {}
        """By topic and partition. No load is empty."""
        self.needs_review = False
        """Whether a partition may have reached its limit, or have room again."""

    def __iter__(self) -> Iterator[Record]:
        """Iterate over all records, one order key after the other."""
        return (entry.record for queue in self.queues.values() for entry in queue)

    def of_partition(self, partition: TopicPartition) -> list[Record]:
        """Return the records of a partition, in no particular order."""
        load = self.loads.get(partition)
        return [] if load is None else [entry.record for entry in load.entries]

    def add(self, order: object, record: Record, size_bytes: int, *, is_deserialized: bool) -> None:
        """Defer a record whose stored size is `size_bytes`."""
        if is_deserialized:
            size_bytes += min(DESERIALIZED_GROWTH * size_bytes, MAX_GROWTH_BYTES)
        if (queue := self.queues.get(order)) is None:
            queue = self.queues[order] = deque()
        starts_range = not (queue and _is_next(queue[-1].record, record))
        entry = _Entry(record, size_bytes + RECORD_BYTES, starts_range)
        if record.attempt == 1:
            queue.append(entry)
        else:
            queue.insert(_place_of_retry(queue, record), entry)
        if (load := self.loads.get((record.topic, record.partition))) is None:
            load = self.loads[record.topic, record.partition] = PartitionLoad()
        load.entries.add(entry)
        load.size_bytes += entry.size_bytes
        load.ranges += starts_range
        self.needs_review = True

    def pop(self, order: object) -> Record:
        """Remove and return the first record of an order key that has a queue."""
        queue = self.queues[order]
        entry = queue.popleft()
        if not queue:
            del self.queues[order]
        record = entry.record
        load = self.loads[record.topic, record.partition]
        load.entries.remove(entry)
        load.size_bytes -= entry.size_bytes
        load.ranges -= entry.starts_range
        if len(load.entries) == load.review_at:
            self.needs_review = True
        if not load.entries:
            del self.loads[record.topic, record.partition]
        return record

    def take_queue(self, order: object) -> list[Record]:
        """Remove and return the records of an order key that has a queue."""
        return [self.pop(order) for _ in range(len(self.queues[order]))]

    def take_all(self) -> list[Record]:
        """Remove and return all records."""
        records = list(self)
        self.queues.clear()
        self.loads.clear()
        return records

    def take_partitions(self, partitions: Collection[TopicPartition]) -> list[Record]:
        """Remove and return the records of these partitions, one order key after the other."""
        gone: set[_Entry] = set()
        for partition in self.loads.keys() & partitions:
            gone |= self.loads.pop(partition).entries
        records: list[Record] = []
        for order, queue in list(self.queues.items()) if gone else ():
            if gone.isdisjoint(queue):
                continue
            records += (entry.record for entry in queue if entry in gone)
            if kept := deque(entry for entry in queue if entry not in gone):
                self.queues[order] = kept
            else:
                del self.queues[order]
        return records


def _is_next(before: Record, record: Record) -> bool:
    return (
        record.offset == before.offset + 1
        and record.partition == before.partition
        and record.topic == before.topic
    )


def _place_of_retry(queue: deque[_Entry], retry: Record) -> int:
    """A retry has already waited, so it follows only the lower offsets of its own partition."""
    place = 0
    for count, entry in enumerate(queue, 1):
        record = entry.record
        if record.partition == retry.partition and record.topic == retry.topic:
            if record.offset >= retry.offset:
                break
            place = count
    return place
