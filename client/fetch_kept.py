"""Stored batches that a partition has passed, kept so that going back costs no download.

Owns which are kept, and which of them follow each other. Must not know requests, or why anybody
goes back. Guarded by the lock of the fetcher's owner.

Invariants:
    FK1 Nothing is kept of a partition before it has gone back once.
    FK2 What is kept takes only room that nobody needs, and `MAX_BYTES` in `MAX_ANSWERS` at most;
        what was passed first goes first.
    FK3 Two answers are joined only if one was fetched as what follows the other: no gap is passed
        in silence, and no two logs are mixed.
"""

from collections import deque

from ringlog.client.fetch_slot import Fetched, Slot

MAX_BYTES = 16 << 20
MAX_ANSWERS = 256
"""They may have a few bytes each."""


class Kept:
    """See the module. One per fetcher."""

    def __init__(self) -> None:
        self._answers: deque[tuple[Slot, Fetched]] = deque(maxlen=MAX_ANSWERS)

    @property
    def size_bytes(self) -> int:
        """Of all partitions."""
        return sum(len(one.data) for _, one in self._answers)

    def add(self, slot: Slot, fetched: Fetched) -> None:
        """A partition has passed these batches."""
        if slot.has_gone_back:
            self._answers.append((slot, fetched))

    def take(self, slot: Slot, offset: int) -> list[Fetched]:
        """What a partition has buffered or passed, from the answer that holds `offset` on.

        The rest of what it has buffered is passed.
        """
        buffered = [chunk.fetched for chunk in slot.chunks]
        every = [one for owner, one in self._answers if owner is slot] + buffered
        by_start = {one.read_from: one for one in every}
        holding = [one for one in every if one.base_offset <= offset < one.read_to[0]]
        run = holding[-1:] if offset >= slot.log_start else []
        while run and run[-1].read_to in by_start:
            run.append(by_start[run[-1].read_to])
        for one in buffered:
            self.add(slot, one)
        taken = set(map(id, run))
        left = (row for row in self._answers if id(row[1]) not in taken)
        self._answers = deque(left, MAX_ANSWERS)
        return run

    def forget(self, slot: Slot) -> None:
        """Keep nothing that a partition has passed so far."""
        if slot.has_gone_back:
            self._answers = deque((row for row in self._answers if row[0] is not slot), MAX_ANSWERS)

    def fit(self, free_bytes: int) -> None:
        """So much of the buffer is neither used nor asked for."""
        over_bytes = self.size_bytes - min(free_bytes, MAX_BYTES)
        while over_bytes > 0 and self._answers:
            over_bytes -= len(self._answers.popleft()[1].data)
