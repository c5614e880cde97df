"""Which retrying records may be given out by now, and when the next ones may.

Owns an index of one ledger's retries by time: thousands may wait, and each event of a group in mode
`shared` asks for those that are due. Must not know who holds records, nor what became of them.

Invariants:
    DU1 A record is due when it is retrying, its time has come, and nobody holds it.
    DU2 It follows from retries and leases, and is no state. Where nobody asks nothing is kept.
"""

from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush

import msgspec

from ringlog.broker.groups.ranges import RangeSet
from ringlog.broker.groups.spans import Spans

_SPARE = 64


class Waiting(msgspec.Struct, frozen=True, gc=False):
    """State of a retrying record."""

    attempt: int
    """Number of the next delivery, or of the one that is out."""
    not_before_ms: int
    reason: str
    """Of the latest failure."""


class DueRetries:
    """See the module. Whoever changes retries or leases says so, after the change."""

    __slots__ = ("_due", "_free", "_later", "_retries", "_sweep")

    def __init__(
        self, retries: Spans[Waiting], free: Callable[[int, int], Iterator[tuple[int, int]]]
    ) -> None:
        """`free(start, end)`: the parts that nobody holds."""
        self._retries = retries
        self._free = free
        self._due = RangeSet()
        self._later: list[tuple[int, int, int]] | None = None
        """Heap of (not before, start, end). None: nobody has asked yet."""
        self._sweep = range(0)
        """What is left of the sweep under way: `by` keeps to that while any of it is due."""

    def put(self, start: int, end: int) -> None:
        """Records began to wait, or came back from who held them."""
        self.cut(start, end)
        if self._later is None:
            return
        for first, last, waiting in self._retries.within(start, end):
            heappush(self._later, (waiting.not_before_ms, first, last))
        if len(self._later) > 2 * len(self._retries) + _SPARE:
            self.clear()  # most of it is outdated, or nobody asks any more

    def cut(self, start: int, end: int) -> None:
        """Records were given out, or retry no more."""
        if self._due:
            self._due.subtract(start, end)

    def clear(self) -> None:
        """Begin anew when somebody asks."""
        self._due.clear()
        self._later = None

    def by(self, now_ms: int) -> Iterator[tuple[int, int]]:
        """What is due in this sweep, in order, in ranges of one attempt.

        The ledger must not change meanwhile.
        """
        self._look(now_ms)
        sweep = self._sweep.start, self._sweep.stop
        for start, end in self._due.parts(*sweep) if any(self._due.parts(*sweep)) else self._due:
            for first, last, _ in self._retries.within(start, end):
                yield first, last

    def sweep_past(self, start: int, end: int) -> None:
        """These are about to be given out. A sweep ends behind what was due when it began."""
        self._sweep = range(end, self._sweep.stop if start in self._sweep else self._due.end)

    def end_sweep(self) -> None:
        """Nothing more of it is due."""
        self._sweep = range(0)

    def next_ms(self, now_ms: int) -> int | None:
        """When to look again for more than is due now; None: nothing waits."""
        later = self._look(now_ms)
        return later[0][0] if later else None

    def _look(self, now_ms: int) -> list[tuple[int, int, int]]:
        if self._later is None:
            self._later = [(each.not_before_ms, start, end) for start, end, each in self._retries]
            heapify(self._later)
        while self._later and self._later[0][0] <= now_ms:
            _, start, end = heappop(self._later)
            for first, last, waiting in self._retries.within(start, end):
                if waiting.not_before_ms <= now_ms:  # else it was put again since
                    for free in self._free(first, last):
                        self._due.add(*free)
        return self._later
