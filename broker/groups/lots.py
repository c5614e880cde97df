"""How many records of a lost member are handed out together, with nothing beside them.

Owns the size of the next lot of each partition. Must not know ledgers or members. Nothing of it is
kept: another coordinator begins with one record again.

Most members are lost for reasons of their own, and had thousands of records at hand; one by one
these would take minutes. A killer among them costs one loss more than alone: its lot is told.

Invariants:
    LZ1 The first lot is one record, and so is the one behind a lot that took longer than
        `QUICK_MS`: while it is out, its member does nothing else.
    LZ2 But no lot is too small to keep all handlers of a member at work.
"""

from typing import NamedTuple

from ringlog.broker.groups.assignors import PartitionKey

MAX_LOT = 500
"""Records. Behind a loss they come one by one."""

QUICK_MS = 2_000


class _Given(NamedTuple):
    size: int
    at_ms: int


class Lots:
    """See the module. Times are of the monotonic clock."""

    def __init__(self) -> None:
        self._last: dict[PartitionKey, _Given] = {}

    def size(self, key: PartitionKey, now_ms: int, handlers: int = 1) -> int:
        """How many records the next lot of a partition may have, for so many at once."""
        last = self._last.get(key)
        grown = 1 if last is None or now_ms - last.at_ms > QUICK_MS else 2 * last.size
        # Nearly two for each: some wait for their key, or end sooner than others.
        return min(max(grown, 2 * handlers - 1), MAX_LOT)

    def given(self, key: PartitionKey, now_ms: int) -> None:
        """A lot of that size is out: the one before is settled."""
        self._last[key] = _Given(self.size(key, now_ms), now_ms)
