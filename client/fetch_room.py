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
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping

from ringlog.client.fetch_requests import FetchLimits
from ringlog.client.fetch_slot import Slot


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
