"""The main path through a partition that is held: first deliveries, in the order of the log.

Owns what it passes over, and where it goes back to; it is the base of `Holding` and nothing of its
own. Must not know verdicts, keys, or what comes again beside it.

Invariants:
    MPA1 Going back brings what was asked for, and nothing else that the path had passed.
    MPA2 While a seek is under way nothing else moves the path.
"""

from bisect import bisect_right
from collections.abc import Callable

from ringlog.client.fetch_slot import Slot, SlotState
from ringlog.client.fetcher import Lost
from ringlog.client.group.flat import merged, pairs, without
from ringlog.client.group.handed import Handed
from ringlog.client.group_messages import NO_OFFSET


class MainPath:
    """See the module."""

    is_reported = False
    """Whether the application knows of the revocation."""
    commits_to = 0
    """What a commit under way names: the application itself passes what lies below."""
    _left = range(0)
    """What the last seek forward, or commit backward, has left behind the main path."""

    def __init__(self, handed: Handed) -> None:
        self.handed = handed
        self.partition = handed.partition
        self.stamp = 0
        self.slot: Slot | None = None
        """In the main fetcher; None in mode `shared`."""
        self.committed = NO_OFFSET
        self.lost: list[Lost] = []
        """Fetched, and passed for being deleted; who tells of it empties it."""
        self.begun = False
        """Whether its ledger is known."""
        self.begin_asked = False
        self.careful_until = 0
        self.told_end = 0
        self.lot = range(0)
        """What may be handed out below `careful_until`."""
        self.is_full = False
        self.is_revoked = False
        self.is_sought = False
        """Whether the application went elsewhere, and nobody has looked yet what that means."""
        self._skip: list[int] = []
        """Flat ranges above `committed` that the main path passes over."""
        self._has_sought = False
        """Whether the application went elsewhere, perhaps below the committed offset."""
        self._ledger_end = 0
        """Behind all that earlier owners have left in the ledger."""

    @property
    def is_careful(self) -> bool:
        """Whether the next record may be one that kills its process."""
        return self.committed < self.careful_until

    @property
    def is_moving(self) -> bool:
        """Whether a seek may yet move the committed offset."""
        is_placed = self.slot is not None and self.slot.state is SlotState.READY
        return self.is_sought and is_placed and not self.is_revoked

    def _is_before(self, offset: int) -> bool:
        return self.slot is not None and self.next_offset(self.slot.position) < offset

    def next_offset(self, offset: int) -> int:
        """The first offset from there on that the main path does not pass over."""
        if offset < self.committed and not self._has_sought:
            offset = self.committed
        if not self._skip:
            return offset
        place = bisect_right(self._skip, offset)
        return self._skip[place] if place % 2 else offset

    def brings(self, offset: int) -> bool:
        """Whether the path has yet to come to an offset, and will not pass over it."""
        is_ahead = self.slot is not None and NO_OFFSET != self.slot.position <= offset
        return is_ahead and self.next_offset(offset) == offset

    def is_at_limit(self, offset: int) -> bool:
        """Whether a full ledger stops the path there: not in a hole, which it waits for."""
        return self.is_full and offset >= max(self.careful_until, self._ledger_end, self.handed.end)

    def checkpoint(self) -> Callable[[], None]:
        """See `fetch_slot.Gate`."""
        return self.handed.checkpoint()

    def shut(self) -> None:
        """Hand out nothing until a turn finds that there is something again."""
        if self.slot is not None:
            self.slot.is_shut = True

    def _bring_back(self, fresh: list[int]) -> int | None:
        """Offsets are to come this way once more; returns where to go back to, if it has to."""
        if not fresh or self.slot is None:
            return None
        fresh.sort()
        # What was taken back before was passed over since, or the path has not come there yet.
        self._skip = without(self._skip, fresh)
        behind = [offset for offset in fresh if offset < self.slot.position]
        if not behind:
            self.stamp += 1
            return None
        self.rewound(behind, self.slot.position)
        return behind[0]

    def rewound(self, back: list[int], end: int) -> None:
        """The main path goes back from `end` to the first of `back`, ascending offsets.

        They come again there; the others in between were begun, or wait for one of their key.
        """
        edges = [back[0], *(edge for at in back for edge in (at, at + 1)), end]
        begun = [edge for pair in pairs(edges) if pair[0] < pair[1] for edge in pair]
        self._skip = merged([*self._skip, *begun])
        self.stamp += 1

    def _reach(self) -> int:
        """How far records may be handed out before the next verdicts are sent."""
        if self.slot is None:
            return 0
        if self.careful_until and self._is_before(self.careful_until):
            return min(self.slot.fetch_from, self.careful_until)
        return self.slot.fetch_from

    def _note_lost(self, committed: int) -> None:
        """The group has gone on to there: past what nobody got only if that was deleted."""
        if self.slot is None or self._has_sought:
            return
        # Of what was not fetched the fetcher tells.
        at, end = max(self.slot.position, self.commits_to), min(committed, self.slot.fetch_from)
        while (start := self.next_offset(at)) < end:
            place = bisect_right(self._skip, start)
            at = min([end, *self._skip[place : place + 1]])
            self.lost.append(Lost(self.partition, start, at))
