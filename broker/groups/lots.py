"""How many records of a lost member are handed out together, with nothing beside them.

Owns the size of the next lot of each partition, and how often lots were done without. Must not know
ledgers or sessions. Nothing of it is kept: another coordinator begins with one record again.

Most members are lost for reasons of their own, and had thousands of records at hand; one by one
these would take minutes. A killer among them costs one loss more than alone: its lot is told.

Invariants:
    LZ1 The first lot is one record. Lots double while they take `QUICK_MS` at most, or little
        longer than the one before, as where the time goes into one write for all; else they halve:
        while one is out, its member does nothing else. The turns of other partitions do not count.
    LZ2 But no lot is too small to keep all handlers of a member at work.
    LZ3 A member that does not settle before it has more does without lots `MAX_WAIVERS` times at
        one committed offset: what it collects may be what kills it, and that has to end.
"""

from typing import NamedTuple

from ringlog.broker.groups.assignors import PartitionKey

MAX_LOT = 500
"""Records. Behind a loss they come one by one."""

QUICK_MS = 2_000
MAX_WAIVERS = 3


class _Given(NamedTuple):
    size: int
    member_id: str
    at_ms: int
    patience_ms: int
    """It may take so long, and the next is still larger."""
    over_ms: int | None = None
    """When its member went on to the next lot."""

    def took_ms(self, now_ms: int) -> int:
        return (now_ms if self.over_ms is None else self.over_ms) - self.at_ms


class Lots:
    """See the module. Times are of the monotonic clock."""

    def __init__(self) -> None:
        self._last: dict[PartitionKey, _Given] = {}
        self._waivers: dict[PartitionKey, tuple[int, int]] = {}
        """A committed offset, and how many there were at it."""

    def size(self, key: PartitionKey, now_ms: int, handlers: int = 1) -> int:
        """How many records the next lot of a partition may have, for so many at once."""
        last = self._last.get(key)
        grown = 1
        if last is not None:
            grown = 2 * last.size if last.took_ms(now_ms) <= last.patience_ms else last.size // 2
        # Nearly two for each: some wait for their key, or end sooner than others.
        return min(max(1, grown, 2 * handlers - 1), MAX_LOT)

    def given(self, key: PartitionKey, now_ms: int, member_id: str) -> None:
        """A lot of that size is out: the one before is settled, and so is that member's last."""
        for other, lot in self._last.items():
            if lot.over_ms is None and lot.member_id == member_id:
                self._last[other] = lot._replace(over_ms=now_ms)
        last = self._last.get(key)
        patience_ms = max(QUICK_MS, 0 if last is None else last.took_ms(now_ms) * 3 // 2)
        self._last[key] = _Given(self.size(key, now_ms), member_id, now_ms, patience_ms)

    def waive(self, key: PartitionKey, committed: int) -> bool:
        """Whether care may end once more, for a record of that partition; that is counted."""
        at, count = self._waivers.get(key, (committed, 0))
        count = count + 1 if at == committed else 1
        self._waivers[key] = committed, count
        return count <= MAX_WAIVERS
