"""Build fetch and list-offsets requests, and divide the fetch buffer between partitions.

Half of `buffer_bytes` is reserved for the partitions in equal shares. The other half is shared by
the partitions that have a backlog.

- Requested bytes always fit next to what is already buffered or requested.
- A partition uses another one's reserved share only if a single batch requires it. A partition with
  nothing buffered can therefore fetch at once, however slowly the others are consumed.
- When space is short, partitions with nothing buffered go first, starting with those that have
  delivered the fewest records. A second chunk is granted in full or not at all.
- Each broker gets an equal part of the shared half, so an unresponsive broker cannot tie it all up.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from ringlog.client.fetch.partition_state import Slot
from ringlog.client.protocol.messages import (
    LATEST,
    FetchPartition,
    FetchRequest,
    ListOffsetsPartition,
    ListOffsetsRequest,
)

MAX_PARTITIONS_PER_REQUEST = 1000
"""Keeps a response below the limit on the number of payload frames."""


class Outgoing(NamedTuple):
    """A request to a leader, with the fetch states that it covers and their versions.

    A fetch request has one entry per partition. A list-offsets request has two: `LATEST`, then the
    target. If no record matches the target timestamp, reading starts at the log end. Because that
    is read first, a record appended between the two lookups is not skipped.
    """

    broker_id: int
    body: FetchRequest | ListOffsetsRequest
    slots: list[Slot]
    versions: list[int]

    @property
    def max_bytes(self) -> int:
        """Buffer space reserved for the response."""
        return self.body.max_bytes if isinstance(self.body, FetchRequest) else 0

    @property
    def is_given_up(self) -> bool:
        """True if the result for some partition will be ignored, for example after a seek."""
        return [slot.version for slot in self.slots] != self.versions

    def note_arriving(self, *, is_arriving: bool) -> None:
        """Tell the partitions waiting for this request whether data is still arriving."""
        for slot, version in zip(self.slots, self.versions, strict=True):
            if slot.version == version:
                slot.is_arriving = is_arriving


class FetchLimits(NamedTuple):
    """The fetcher's size and wait settings."""

    min_bytes: int
    max_wait_ms: int
    max_bytes: int
    partition_bytes: int
    buffer_bytes: int


def in_requests(slots: Iterable[Slot]) -> Iterator[list[Slot]]:
    """Split one leader's partitions, in order, into groups that each fit into a request."""
    left = iter(slots)
    while part := list(islice(left, MAX_PARTITIONS_PER_REQUEST)):
        yield part


def look_request(leader: int, slots: list[Slot]) -> Outgoing:
    """Build a list-offsets request for the start positions of these partitions."""
    rows = [
        ListOffsetsPartition(topic, slot.topic_uuid, number, target_ms)
        for slot in slots
        for topic, number in (slot.partition,)
        for target_ms in (LATEST, slot.target_ms)
    ]
    return _outgoing(leader, ListOffsetsRequest(rows), slots)


def fetch_request(leader: int, sizes: Mapping[Slot, int], limits: FetchLimits) -> Outgoing:
    """Build a fetch request for the given number of bytes from each partition.

    The request does not wait for `min_bytes` if a partition with a backlog was granted less than
    the per-partition limit, or if only one record is needed.
    """
    slots = list(sizes)
    min_bytes = limits.min_bytes
    for slot in slots:
        slot.asked_bytes = sizes[slot]
        is_cut = slot.high_watermark > slot.fetch_from and sizes[slot] < limits.partition_bytes
        if is_cut or slot.wants_one:
            min_bytes = min(min_bytes, 1)
    rows = [
        FetchPartition(
            slot.partition.topic,
            slot.topic_uuid,
            slot.partition.partition,
            slot.fetch_from,
            1 if slot.wants_one else min(slot.asked_bytes, limits.partition_bytes) or 1,
            slot.epoch_before,
        )
        for slot in slots
    ]
    max_bytes = min(sum(slot.asked_bytes for slot in slots), limits.max_bytes)
    body = FetchRequest(limits.max_wait_ms, min_bytes, max(1, max_bytes), rows)
    return _outgoing(leader, body, slots)


def _outgoing(leader: int, body: FetchRequest | ListOffsetsRequest, slots: list[Slot]) -> Outgoing:
    for slot in slots:
        slot.fetching, slot.is_arriving = True, False
        slot.asked_of = leader
        slot.asked_epoch = slot.leader_epoch
    return Outgoing(leader, body, slots, [slot.version for slot in slots])


class Room:
    """Divides the free buffer space among the partitions that are due for a fetch. Single use."""

    def __init__(
        self,
        limits: FetchLimits,
        slots: Collection[Slot],
        due: Mapping[Slot, int],
        *,
        used_bytes: int,
        batch_bytes: int,
    ) -> None:
        """Compute the shares from the current state of the buffer.

        Args:
            limits: The fetcher's settings.
            slots: All assigned partitions.
            due: The leader of each partition to fetch, in round-robin order to break ties.
            used_bytes: Bytes buffered or requested, including for partitions since removed.
            batch_bytes: Estimated batch size for a partition that has returned no batch yet.
        """
        self._due = due
        self._batch_bytes = batch_bytes
        half = limits.buffer_bytes // 2
        own = self._own_bytes = half // len(slots)
        self._beyond: Counter[int] = Counter()
        """Bytes requested beyond the partitions' reserved shares, by broker ID."""
        brokers = set(due.values())
        busy = held_bytes = 0
        self._kept_bytes = own * len(slots)
        """Unused bytes of the reserved shares."""
        for slot in slots:
            brokers.add(slot.asked_of)
            if slot.chunks or slot.is_behind:
                busy += not slot.paused
            if slot.chunks or slot.fetching:
                held = slot.held_bytes
                held_bytes += held
                self._kept_bytes -= min(own, held)
                if slot.fetching and slot.asked_bytes > own:
                    self._beyond[slot.asked_of] += slot.asked_bytes - own
        self._free_bytes = limits.buffer_bytes - max(used_bytes, held_bytes)
        self._broker_bytes = max(1, half // len(brokers))
        self._quiet_bytes = min(limits.partition_bytes, own)
        # Halve the share to allow for two chunks: one being delivered and one prefetched.
        self._busy_bytes = min(limits.partition_bytes, (own + half // max(1, busy)) // 2)

    @property
    def is_short(self) -> bool:
        """True if a partition with nothing buffered would get less space than it wants."""
        wants = [self._wanted_bytes(slot) for slot in self._due if not slot.chunks]
        if not wants:
            return False
        beyond = sum(one - self._own_bytes for one in wants if one > self._own_bytes)
        return self._free_bytes < max(1, self._kept_bytes + beyond if beyond else sum(wants))

    def is_too_large(self, slot: Slot, size_bytes: int) -> bool:
        """Return True if a chunk of this size exceeds the partition's current share."""
        return size_bytes > max(self._busy_bytes, slot.batch_bytes)

    def grant(self) -> dict[int, dict[Slot, int]]:
        """Return the bytes to request, by broker and partition in priority order. Call once."""
        grants: dict[int, dict[Slot, int]] = defaultdict(dict)
        for slot in sorted(self._due, key=lambda one: (bool(one.chunks), one.had)):
            if self._free_bytes <= 0:
                break
            leader = self._due[slot]
            if slot.chunks or slot.is_behind:
                own_left = max(0, self._own_bytes - slot.held_bytes)
                size_bytes = self._size_of(slot, leader, own_left)
                if size_bytes is None:
                    continue
                self._kept_bytes -= min(own_left, size_bytes)
                self._beyond[leader] += max(0, size_bytes - self._own_bytes)
            else:  # a caught-up partition stays within its share; there may be thousands
                size_bytes = min(self._quiet_bytes, self._free_bytes)
                self._kept_bytes -= size_bytes
            self._free_bytes -= size_bytes
            grants[leader][slot] = size_bytes
        return grants

    def _size_of(self, slot: Slot, leader: int, own_left: int) -> int | None:
        """Return the bytes to request for a partition, or None if it has to wait."""
        wanted, least = self._wanted_bytes(slot), self._least_bytes(slot)
        of_broker = self._own_bytes + max(0, self._broker_bytes - self._beyond[leader])
        most = min(self._free_bytes, of_broker)
        fair = own_left + max(0, self._free_bytes - self._kept_bytes)
        if slot.chunks:
            return wanted if wanted <= min(fair, most) else None
        if least > of_broker and self._beyond[leader]:
            return None  # wait for this broker's in-flight fetch to complete
        return min(max(least, min(wanted, fair)), most)

    def _wanted_bytes(self, slot: Slot) -> int:
        """Return the preferred chunk size for a partition."""
        if not slot.is_behind:
            return self._quiet_bytes
        return max(self._busy_bytes, self._least_bytes(slot))

    def _least_bytes(self, slot: Slot) -> int:
        """Return the expected minimum response size: one batch, or 0 if caught up."""
        return (slot.batch_bytes or self._batch_bytes) if slot.is_behind else 0
