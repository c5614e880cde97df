"""Prefetched records, sorted so that the next call is chosen without a search.

Each order key (see `client.fetch.prefetch`) has a queue in each partition, in offset order. Only
the oldest record of such a queue can be *ready*. The ready records stand in *lines*, one for each
partition and `Kind`. New records stand in offset order. Failed records stand in the order in which
they became due, or the lowest offsets would get all the retries. A record whose key turns out to be
in a running call leaves its line, and returns when that call ends.

`client.group.dispatch.dispatcher` chooses among the lines. Guarded by the consumer's lock.
"""

import enum
from bisect import bisect_left, insort
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from operator import attrgetter

import msgspec

from ringlog.client.fetch.deferred import DeferredRecords
from ringlog.client.record import Record

Partition = tuple[str, int]

_offset = attrgetter("record.offset")
_rank = attrgetter("rank")


class Kind(enum.IntEnum):
    """What has happened to a record before."""

    NEW = 0
    RETRY = 1
    """Its last failure has used an attempt."""
    WAITING = 2
    """Its last failure has used none, as in an outage."""


class Entry(msgspec.Struct, eq=False, gc=False):
    """One sorted record."""

    record: Record
    kind: Kind
    order: object
    """Its order key."""
    queue_id: object
    """Names its queue within the partition. This is usually the order key."""
    size_bytes: int
    serial: int = 0
    """Its place in the order of delivery."""
    rank: int = 0
    """Its place in its line."""
    is_ready: bool = False


Line = deque[Entry]


class Turns:
    """The lines of one kind of record. Their topics take turns, and so do a topic's partitions."""

    __slots__ = ("_last_topic", "topics")

    def __init__(self) -> None:
        self.topics: OrderedDict[str, OrderedDict[int, Line]] = OrderedDict()
        """No topic or line is empty."""
        self._last_topic = ""

    def next_line(self, without: Container[str]) -> Line | None:
        """Return the line whose turn it is, apart from those of some topics."""
        found = None
        for topic, lines in self.topics.items():
            if topic not in without:
                found = lines
                if topic != self._last_topic:  # a topic that has just arrived stands behind it
                    break
        return None if found is None else next(iter(found.values()))

    def pass_turn(self, record: Record) -> None:
        """Note that the record's topic and partition have had their turn."""
        self._last_topic = record.topic
        if (lines := self.topics.get(record.topic)) is not None:
            self.topics.move_to_end(record.topic)
            if record.partition in lines:
                lines.move_to_end(record.partition)

    def add(self, entry: Entry) -> None:
        """Put an entry into its line."""
        record = entry.record
        if (lines := self.topics.get(record.topic)) is None:
            lines = self.topics[record.topic] = OrderedDict()
        if (line := lines.get(record.partition)) is None:
            line = lines[record.partition] = deque()
        _insert(line, entry, _rank)
        entry.is_ready = True

    def remove(self, entry: Entry) -> None:
        """Take an entry out of its line."""
        record = entry.record
        lines = self.topics[record.topic]
        _delete(lines[record.partition], entry, _rank)
        entry.is_ready = False
        if not lines[record.partition]:
            del lines[record.partition]
            if not lines:
                del self.topics[record.topic]


class SortedRecords:
    """The sorted records of one consumer. Adding or removing a record visits no other."""

    def __init__(self, running: Container[object]) -> None:
        """`running` is a live view of the order keys that are in a call."""
        self.entries: dict[int, Entry] = {}
        """All entries, by the `id` of their record."""
        self.queued: OrderedDict[int, Entry] = OrderedDict()
        """Those that are not deferred, in the order of delivery."""
        self.queued_bytes = 0
        self.deferred = DeferredRecords()
        self.waiting_counts: Counter[Partition] = Counter()
        """Each partition's number of records of the kind WAITING, also if they are deferred."""
        self.other_counts: Counter[Partition] = Counter()
        """Each partition's number of `queued` records of other kinds. Neither has a count of 0."""
        self.has_new_counts = False
        """Set when a partition enters or leaves either of the two. Its reader clears it."""
        self.priority: Collection[str] = ()
        """The urgent topics. Change it only while there are no entries."""
        self.urgent = [Turns() for _ in Kind]
        """The ready records of the urgent topics, by kind."""
        self.ordinary = [Turns() for _ in Kind]
        self._running = running
        self._queues: dict[Partition, dict[object, Line]] = {}
        self._behind_call: dict[object, dict[Entry, None]] = {}
        """By order key, the entries that will be ready when its running call ends."""
        self._first_serial = self._last_serial = 0

    def turns_of(self, entry: Entry) -> Turns:
        """Return the lines to which an entry belongs."""
        return (self.urgent if entry.record.topic in self.priority else self.ordinary)[entry.kind]

    @property
    def has_ready(self) -> bool:
        """Whether any record stands in a line."""
        return bool(self.entries) and any(turns.topics for turns in (*self.urgent, *self.ordinary))

    def has_queue(self, record: Record, queue_id: object) -> bool:
        """Return True if the record's partition has this queue."""
        return queue_id in self._queues.get((record.topic, record.partition), ())

    def in_partition(
        self, partition: Partition, queue_ids: Iterable[object] | None = None
    ) -> Iterator[Record]:
        """Iterate over the records of a partition, or of some of its queues."""
        queues = self._queues.get(partition, {})
        for queue_id in queues if queue_ids is None else queue_ids:
            for entry in queues.get(queue_id, ()):
                yield entry.record

    def add(self, entry: Entry, *, at_front: bool = False) -> None:
        """Add an entry. With `at_front`, it precedes all others in the order of delivery."""
        record = entry.record
        self.entries[id(record)] = self.queued[id(record)] = entry
        if at_front:
            self.queued.move_to_end(id(record), last=False)
            entry.serial = self._first_serial = self._first_serial - 1
        else:
            entry.serial = self._last_serial = self._last_serial + 1
        entry.rank = record.offset if entry.kind is Kind.NEW else entry.serial
        self.queued_bytes += entry.size_bytes
        self._count(entry, 1)
        queues = self._queues.setdefault((record.topic, record.partition), {})
        if (queue := queues.get(entry.queue_id)) is None:
            queue = queues[entry.queue_id] = deque()
        _insert(queue, entry, _offset)
        if queue[0] is entry:
            if len(queue) > 1:
                self._withdraw(queue[1])
            self.turns_of(entry).add(entry)

    def remove(self, entry: Entry) -> None:
        """Remove an entry. The next one of its queue takes its place."""
        record = entry.record
        del self.entries[id(record)]
        was_queued = self.queued.pop(id(record), None) is not None
        if was_queued:
            self.queued_bytes -= entry.size_bytes
        else:
            self.deferred.remove(record)
        if was_queued or entry.kind is Kind.WAITING:
            self._count(entry, -1)
        queues = self._queues[record.topic, record.partition]
        queue = queues[entry.queue_id]
        was_oldest = queue[0] is entry
        _delete(queue, entry, _offset)
        if was_oldest:
            self._withdraw(entry)
        if not queue:
            del queues[entry.queue_id]
            if not queues:
                del self._queues[record.topic, record.partition]
        elif was_oldest and entry.order in self._running:
            self._behind_call.setdefault(entry.order, {})[queue[0]] = None
        elif was_oldest:
            self.turns_of(queue[0]).add(queue[0])

    def put_behind_call(self, entry: Entry) -> None:
        """Take a ready entry out of its line, because its order key is in a call."""
        self.turns_of(entry).remove(entry)
        self._behind_call.setdefault(entry.order, {})[entry] = None

    def on_call_ended(self, order: object) -> None:
        """Make the entries ready that have waited for the call with this order key."""
        for entry in self._behind_call.pop(order, ()):
            self.turns_of(entry).add(entry)

    def defer(self, entry: Entry, *, is_deserialized: bool) -> None:
        """Count a queued entry as deferred from now on."""
        record = entry.record
        del self.queued[id(record)]
        self.queued_bytes -= entry.size_bytes
        if entry.kind is not Kind.WAITING:
            self._count(entry, -1)
        self.deferred.add(record, entry.order, entry.size_bytes, is_deserialized=is_deserialized)

    def in_order_of_delivery(self) -> list[Record]:
        """Return all records."""
        return [entry.record for entry in sorted(self.entries.values(), key=attrgetter("serial"))]

    def clear(self) -> None:
        """Remove all records."""
        for table in (self.entries, self.queued, self._queues, self._behind_call):
            table.clear()
        for turns in (*self.urgent, *self.ordinary):
            turns.topics.clear()
        self.waiting_counts.clear()
        self.other_counts.clear()
        self.queued_bytes = 0
        self.deferred.clear()

    def _withdraw(self, entry: Entry) -> None:
        """Note that an entry is no longer the oldest of its queue."""
        if entry.is_ready:
            self.turns_of(entry).remove(entry)
        else:
            del self._behind_call[entry.order][entry]

    def _count(self, entry: Entry, change: int) -> None:
        partition = entry.record.topic, entry.record.partition
        counts = self.waiting_counts if entry.kind is Kind.WAITING else self.other_counts
        before = counts.get(partition, 0)
        if before + change:
            counts[partition] = before + change
        else:
            counts.pop(partition)
        if not (before and before + change):
            self.has_new_counts = True


def _insert(line: Line, entry: Entry, key: Callable[[Entry], int]) -> None:
    if not line or key(line[-1]) <= key(entry):
        line.append(entry)
    elif key(entry) < key(line[0]):
        line.appendleft(entry)
    else:
        insort(line, entry, key=key)


def _delete(line: Line, entry: Entry, key: Callable[[Entry], int]) -> None:
    if line[0] is entry:
        line.popleft()
        return
    # A record that is no longer in flight can share its offset with its own redelivery.
    place = bisect_left(line, key(entry), key=key)
    while line[place] is not entry:
        place += 1
    del line[place]
