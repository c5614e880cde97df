"""How much of the buffer each partition that is due may ask for.

Owns the division of `buffer_bytes`. One half is the partitions' own, in equal parts; the other is
for those that have a backlog. Must not know why a partition is due, or what a request looks like.

Invariants:
    FRM1 What is granted fits beside what is buffered and asked for; without room nothing is.
    FRM2 Nobody takes of another's own part, unless one batch needs it: a partition that has nothing
         buffered is asked for at once, however slowly the others are handed out.
    FRM3 Where room is short, those with nothing buffered go first, and of them who has had the
         fewest records. A second chunk is granted whole or not at all.
    FRM4 Beyond their own parts, the partitions of one broker ask for its part of the other half at
         most: one that is silent leaves room for the others.

Partitions that are due, as requests to their leader.

Owns how many partitions share a request and what its answer may bring. Must not know why they are
due, or how the room is divided.

Invariants:
    FR1 Each partition of a request counts as being asked for; at most
        `MAX_PARTITIONS_PER_REQUEST` of them share one (`in_requests`).
    FR2 An answer never waits for `min_bytes` that only a share of the room keeps from coming.
    FR3 For one record one batch is asked for.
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
"""Below the limit on payload frames of one answer."""


class Outgoing(NamedTuple):
    """A request that is due, with the slots it is for and their versions.

    A fetch has a row per slot; a look has two, first LATEST, then what is looked for: where no
    record is that young, the end was asked for before the answer, and nothing is passed over.
    """

    broker_id: int
    body: FetchRequest | ListOffsetsRequest
    slots: list[Slot]
    versions: list[int]

    @property
    def max_bytes(self) -> int:
        """What its answer may bring."""
        return self.body.max_bytes if isinstance(self.body, FetchRequest) else 0

    @property
    def is_given_up(self) -> bool:
        """Whether what it brings for one of its slots will be dropped, as behind a seek."""
        return [slot.version for slot in self.slots] != self.versions

    def note_arriving(self, *, is_arriving: bool) -> None:
        """Tell the slots that still wait for it whether a slow link is why its answer is late."""
        for slot, version in zip(self.slots, self.versions, strict=True):
            if slot.version == version:
                slot.is_arriving = is_arriving


class FetchLimits(NamedTuple):
    """The settings a fetcher needs. Sizes in bytes."""

    min_bytes: int
    max_wait_ms: int
    max_bytes: int
    partition_bytes: int
    buffer_bytes: int


def in_requests(slots: Iterable[Slot]) -> Iterator[list[Slot]]:
    """Those of one leader, in their order: as many at a time as share a request."""
    left = iter(slots)
    while part := list(islice(left, MAX_PARTITIONS_PER_REQUEST)):
        yield part


def look_request(leader: int, slots: list[Slot]) -> Outgoing:
    """Ask where each of `slots`, which are LOOKING, begins."""
    rows = [
        ListOffsetsPartition(topic, slot.topic_uuid, number, target_ms)
        for slot in slots
        for topic, number in (slot.partition,)
        for target_ms in (LATEST, slot.target_ms)
    ]
    return _outgoing(leader, ListOffsetsRequest(rows), slots)


def fetch_request(leader: int, sizes: Mapping[Slot, int], limits: FetchLimits) -> Outgoing:
    """Ask for what follows in each slot, so many bytes of each, in that order."""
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
    """The buffer at one moment. Made anew whenever something is due."""

    def __init__(
        self,
        limits: FetchLimits,
        slots: Collection[Slot],
        due: Mapping[Slot, int],
        *,
        used_bytes: int,
        batch_bytes: int,
    ) -> None:
        """Among `slots`, of which `due` are to be fetched, each from its leader.

        Args:
            limits: of the fetcher.
            slots: all that are assigned.
            due: among equals in the order of their turns.
            used_bytes: buffered and asked for, also for partitions that are gone.
            batch_bytes: what to expect of a partition whose batches nobody has seen.
        """
        self._due = due
        self._batch_bytes = batch_bytes
        half = limits.buffer_bytes // 2
        own = self._own_bytes = half // len(slots)
        self._beyond: Counter[int] = Counter()
        """FRM4: by broker."""
        brokers = set(due.values())
        busy = held_bytes = 0
        self._kept_bytes = own * len(slots)
        """What is not used of the own parts."""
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
        # Two chunks: one being handed out, one ready behind it.
        self._busy_bytes = min(limits.partition_bytes, (own + half // max(1, busy)) // 2)

    @property
    def is_short(self) -> bool:
        """Whether somebody that has nothing buffered would get less than it wants."""
        wants = [self._wanted_bytes(slot) for slot in self._due if not slot.chunks]
        if not wants:
            return False
        beyond = sum(one - self._own_bytes for one in wants if one > self._own_bytes)
        return self._free_bytes < max(1, self._kept_bytes + beyond if beyond else sum(wants))

    def is_too_large(self, slot: Slot, size_bytes: int) -> bool:
        """Whether a chunk of that size stems from a time when shares were larger."""
        return size_bytes > max(self._busy_bytes, slot.batch_bytes)

    def grant(self) -> dict[int, dict[Slot, int]]:
        """By broker, the most needy first: how many bytes to ask for. To be called once."""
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
            else:  # within its own part; there may be a thousand of these
                size_bytes = min(self._quiet_bytes, self._free_bytes)
                self._kept_bytes -= size_bytes
            self._free_bytes -= size_bytes
            grants[leader][slot] = size_bytes
        return grants

    def _size_of(self, slot: Slot, leader: int, own_left: int) -> int | None:
        """None: not now."""
        wanted, least = self._wanted_bytes(slot), self._least_bytes(slot)
        of_broker = self._own_bytes + max(0, self._broker_bytes - self._beyond[leader])
        most = min(self._free_bytes, of_broker)
        fair = own_left + max(0, self._free_bytes - self._kept_bytes)
        if slot.chunks:
            return wanted if wanted <= min(fair, most) else None
        if least > of_broker and self._beyond[leader]:
            return None  # an answer of that broker is still to come
        return min(max(least, min(wanted, fair)), most)

    def _wanted_bytes(self, slot: Slot) -> int:
        """How large a chunk of it should be."""
        if not slot.is_behind:
            return self._quiet_bytes
        return max(self._busy_bytes, self._least_bytes(slot))

    def _least_bytes(self, slot: Slot) -> int:
        """What comes however little is asked for: one batch."""
        return (slot.batch_bytes or self._batch_bytes) if slot.is_behind else 0
