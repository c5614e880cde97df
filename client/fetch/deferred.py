"""Count the prefetched records that a free handler has had to pass, because their key was busy.

`client.fetch.sorted_records` keeps them in order, and `client.group.busy_keys` limits them. Guarded
by the consumer's lock.
"""

from ringlog.client.record import Record

RECORD_BYTES = 500
"""The memory of a deferred record, apart from its key, value and headers."""
DESERIALIZED_GROWTH = 7
"""How many times its stored size a small JSON document adds when it becomes Python objects."""
MAX_GROWTH_BYTES = 16 << 10
"""Large values count at little more than their stored size, or too few could wait."""


class PartitionLoad:
    """The deferred records of one partition."""

    __slots__ = ("entries", "next_in_range", "ranges", "review_at", "size_bytes")

    def __init__(self) -> None:
        self.entries: dict[int, tuple[int, bool]] = {}
        """By a record's `id`, its estimated memory, and whether it starts a range."""
        self.size_bytes = 0
        self.ranges = 0
        """The ranges of consecutive offsets with one key. Each can become a gap between acks."""
        self.next_in_range: tuple[object, int] | None = None
        """The order key and the offset that would continue the latest range."""
        self.review_at = -1
        """`needs_review` is set when the number of records falls to this."""


class DeferredRecords:
    """The load of each partition."""

    __slots__ = ("loads", "needs_review")

    def __init__(self) -> None:
        self.loads: dict[tuple[str, int], PartitionLoad] = {}
        """By topic and partition. No load is empty."""
        self.needs_review = False
        """Whether a partition may have reached its limit, or have room again."""

    def add(self, record: Record, order: object, size_bytes: int, *, is_deserialized: bool) -> None:
        """Count a record with this order key, whose stored size is `size_bytes`."""
        if is_deserialized:
            size_bytes += min(DESERIALIZED_GROWTH * size_bytes, MAX_GROWTH_BYTES)
        if (load := self.loads.get((record.topic, record.partition))) is None:
            load = self.loads[record.topic, record.partition] = PartitionLoad()
        starts_range = load.next_in_range != (order, record.offset)
        load.next_in_range = order, record.offset + 1
        load.entries[id(record)] = size_bytes + RECORD_BYTES, starts_range
        load.size_bytes += size_bytes + RECORD_BYTES
        load.ranges += starts_range
        self.needs_review = True

    def remove(self, record: Record) -> None:
        """Stop counting a record."""
        load = self.loads[record.topic, record.partition]
        size_bytes, starts_range = load.entries.pop(id(record))
        load.size_bytes -= size_bytes
        load.ranges -= starts_range
        if len(load.entries) == load.review_at:
            self.needs_review = True
        if not load.entries:
            del self.loads[record.topic, record.partition]

    def clear(self) -> None:
        """Stop counting all records."""
        self.needs_review |= bool(self.loads)
        self.loads.clear()
