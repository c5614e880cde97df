"""Partitions that are due, as requests to their leader.

Owns how many partitions share a request and what its answer may bring. Must not know why they are
due, or how the room is divided.

Invariants:
    FR1 Each partition of a request counts as being asked for; at most
        `MAX_PARTITIONS_PER_REQUEST` of them share one (`in_requests`).
    FR2 An answer never waits for `min_bytes` that only a share of the room keeps from coming.
    FR3 For one record one batch is asked for.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from ringlog.client.fetch_slot import Slot
from ringlog.client.messages import (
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
