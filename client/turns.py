"""Which partition hands out next: the one that has had the fewest records.

Owns the order of turns between partitions, and what each has had. Must not know requests, batches
or how many records a turn has. Guarded by the lock of the fetcher's owner.

Invariants:
    TU1 Partitions that have records get equal shares, counted in records, give or take one turn:
        however they were written, and however long a turn is.
    TU2 One that has nothing, or holds back, saves up nothing for later.
    TU3 Among equals it goes round.
    TU4 What is taken back does not count: else the last of each take would never get anywhere.

Source: start-time fair queueing (Goyal, Vin and Cheng, 1996).
"""

from collections.abc import Collection

from ringlog.client.fetch_slot import Slot


class Turns:
    """See the module. One per fetcher; whoever hands records out adds them to `Slot.had`."""

    def __init__(self, slots: Collection[Slot]) -> None:
        """Among `slots`, a view that follows the assignment."""
        self._slots = slots
        self._place = 0
        self._level = 0
        """What the last one had had when its turn began."""

    def in_turn(self) -> list[Slot]:
        """All slots, starting after the one that had the last turn."""
        slots = list(self._slots)
        start = self._place % len(slots) if slots else 0
        return slots[start:] + slots[:start]

    def next(self) -> Slot | None:
        """Whose turn begins now; None: nobody has anything to hand out."""
        found, steps = None, 0
        for step, slot in enumerate(self.in_turn(), 1):
            if slot.chunks and not slot.holds_back and (found is None or slot.had < found.had):
                found, steps = slot, step
                if slot.had <= self._level:
                    break
        if found is not None:
            self._place += steps
            self._level = found.had = max(found.had, self._level)
        return found

    def put_last(self, slot: Slot) -> None:
        """One that does not get on has had nothing, and would have every turn: others go first."""
        slot.had = max((one.had for one in self._slots), default=0) + 1

    def take_back(self, slot: Slot, count: int) -> None:
        """Nobody has seen so many of its records: it has not had them, nor lost its place (TU4)."""
        if count:
            slot.had -= count
            self._level = min(self._level, slot.had)
