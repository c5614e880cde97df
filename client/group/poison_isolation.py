"""Handing out a lot with nothing beside it, below the offset where a member was lost.

Owns whose turn it is, and the steps: everything else is settled, the coordinator is told and says
how many records the lot has, they are handed out, their verdicts are stored. Must not know requests
or threads; how long a turn lasts, `client.group.poison_isolation` says.

Invariants:
    AL1 At most one lot of all partitions is out, and nothing else is out with it.
    AL2 The coordinator knows it before it is handed out: whoever dies with it is not held against
        its neighbours.
    AL3 A record that an earlier owner left to come again is a lot of its own.
    AL4 The coordinator hears that a lot is over before anything else is handed out: what is left of
        it, paused or waiting for its key, would be blamed for whatever kills next.
    AL5 For an application that is starved (`client.group.ack_timeout`) care ends in all partitions
    at
        once, if the coordinator agrees; until it has answered no lot is named.
    AL6 Care lasts as long as one record below stays unsettled, which may be for ever; lots do not.
        A record is in one lot of each owner; one that keeps failing behind all others, and in half
        of the time at most. Retries of later records are no lots.
    AL7 A partition whose leader is away holds up no other: its lot ends, it gets none until it can
        be read, and nobody waits for verdicts of it that the coordinator refuses.

How lots share a member's time, with each other and with records that need no care.

Owns the clocks. Must not know partitions but by their number and place, nor what a lot is.

Invariants:
    SLC1 Records that need no care get a break between two lots, each `SLICE_MS`; where that
        takes longer, lots have as much time then. So they do while a lot waits for a long job,
        but for one that began in such a break: else the lot might wait for ever.
    SLC2 Partitions that need care take turns too, each `SLICE_MS`.
    SLC3 Lots of records that keep failing rest after `SLICE_MS`, for as long as they have taken.
"""

import sys
from collections.abc import Collection, Iterable, Mapping

from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.in_flight import Held
from ringlog.client.group.key_order import Due
from ringlog.client.protocol.groups import NO_CARE, NO_LOT, NO_OFFSET, USUAL_ATTEMPTS
from ringlog.storage.types import TopicPartition

SLICE_MS = 2_000
BREAK_MS = 200
"""For the others to be fetched and handed out. The next lot waits until that is settled."""


class Slices:
    """See the module."""

    def __init__(self) -> None:
        self.break_until_ms: int | None = None
        """End of the break; set until the lot behind it is named."""
        self.rest_until_ms = self._spent_ms = 0
        """End of the last rest (SLC3), and what such lots have taken since."""
        self._slice_until_ms: int | None = None
        """When there is the next."""
        self._place = self._stays_until_ms = 0
        """Among the partitions, of the one whose lots come first; and for how long."""
        self._old_serial = sys.maxsize
        """Blocks up to this one were out before the last break."""

    @property
    def has_begun(self) -> bool:
        """Whether a lot was named, or has given way, since no partition needed care."""
        return self._slice_until_ms is not None or self.break_until_ms is not None

    def is_break(self, now_ms: int, *, has_care: bool) -> bool:
        """Whether no lot is chosen now; `has_care`: some partition needs care."""
        if not has_care:
            self._slice_until_ms = self.break_until_ms = None
        elif self._slice_until_ms is not None and now_ms >= self._slice_until_ms:
            self._begin_break(now_ms)
        return self.break_until_ms is not None and now_ms < self.break_until_ms

    def spend(self, took_ms: int, now_ms: int) -> None:
        """The lot of a record that keeps failing is over (SLC3)."""
        self._spent_ms += took_ms
        if self._spent_ms >= SLICE_MS:
            self.rest_until_ms, self._spent_ms = now_ms + self._spent_ms, 0

    def order(self, count: int, now_ms: int) -> list[int]:
        """Places of so many partitions, as they are asked for a lot."""
        first = self._place + (0 < self._stays_until_ms <= now_ms)
        return [(first + step) % count for step in range(count)]

    def chosen(self, place: int, now_ms: int, *, is_first: bool) -> None:
        """The partition there has one; `is_first`: none was asked before it."""
        if not is_first or now_ms >= self._stays_until_ms:
            self._place, self._stays_until_ms = place, now_ms + SLICE_MS

    def gives_way(self, newest_serial: int, now_ms: int) -> bool:
        """A lot has waited for `SLICE_MS`, for blocks up to that one: whether a break begins."""
        is_old = 0 < newest_serial <= self._old_serial
        if is_old:
            self._old_serial = newest_serial
            self._begin_break(now_ms)
        return is_old

    def named(self, now_ms: int) -> None:
        """All else is settled, and a lot goes out."""
        self._old_serial = sys.maxsize
        if self._slice_until_ms is None:
            took_ms = 0 if self.break_until_ms is None else now_ms - self.break_until_ms
            self._slice_until_ms, self.break_until_ms = now_ms + max(SLICE_MS, took_ms), None

    def _begin_break(self, now_ms: int) -> None:
        self._slice_until_ms, self.break_until_ms = None, now_ms + BREAK_MS


class Solo:
    """See the module. One per member."""

    def __init__(self, held: Held) -> None:
        self._held = held
        self.holding: Holding | None = None
        """The partition whose lot has its turn."""
        self._is_retry = False
        """Whether it is a record that comes again."""
        self._is_stubborn = False
        """Whether that keeps failing (AL6)."""
        self._chosen_ms = 0
        self._offset = NO_OFFSET
        """Where the lot begins; NO_LOT: it is over, and that is to be told."""
        self._is_told = False
        """Whether the coordinator may know of it."""
        self._known_end: int | None = None
        """Where the coordinator says that it ends."""
        self.slices = Slices()

    @property
    def is_active(self) -> bool:
        """Whether a lot has its turn."""
        return self.holding is not None

    def turn(
        self,
        holdings: Mapping[TopicPartition, Holding],
        paused: Collection[TopicPartition],
        now_ms: int,
        *,
        is_open: bool,
    ) -> dict[TopicPartition, int]:
        """The beginning of a lot to be named to the coordinator now, if any, by its partition.

        Args:
            holdings: all partitions.
            paused: those of which the application wants nothing now.
            now_ms: the time.
            is_open: whether anything may be handed out at all.
        """
        if (starved := self._held.timing.starved) is not None and starved in holdings:
            return {starved: NO_CARE}
        self._held.timing.starved = None
        one = self.holding
        if one is not None and holdings.get(one.partition) is not one:
            self.holding = None
        elif one is not None and self._offset != NO_LOT:
            stands = one.is_revoked or one.partition in paused or self._is_stalled(one, now_ms)
            if (one.is_settled or not self._is_told) if stands else self._is_through(one):
                self._end(one)
        if self.holding is None and self._is_stubborn:
            # With the wait for all else to be settled: most handlers stood idle then.
            self.slices.spend(now_ms - self._chosen_ms, now_ms)
            self._is_stubborn = False
        if self.holding is None and is_open:
            wanted = [one for one in holdings.values() if one.partition not in paused]
            if not self._has_break(wanted, now_ms):
                self._choose(wanted, now_ms)
        one = self.holding
        if one is None or one.lot or (self._held.waits and self._offset != NO_LOT):
            return {}
        # What names it counts as not settled while it is under way; lost, it is named again.
        if not (one.is_settled and all(map(_is_out_of_the_way, holdings.values()))):
            self._give_way(holdings.values(), now_ms)
            return {}
        self.slices.named(now_ms)
        self._is_told = True
        return {one.partition: self._offset}

    def on_care(self, holdings: Iterable[Holding], *, is_kept: bool) -> None:
        """AL5: the coordinator has answered."""
        self._held.timing.starved, self._held.timing.is_refused = None, is_kept
        if not is_kept:
            self.holding = None
            for one in holdings:
                one.end_care()

    def _give_way(self, holdings: Iterable[Holding], now_ms: int) -> None:
        """SLC1: the lot has waited for long, and is chosen anew behind a turn of the others."""
        if self._is_told or now_ms < self._chosen_ms + SLICE_MS:
            return
        newest = max((block.serial for one in holdings for block in one.handed.blocks), default=0)
        if self.slices.gives_way(newest, now_ms):
            self.holding = None

    def _has_break(self, holdings: list[Holding], now_ms: int) -> bool:
        if not self.slices.has_begun:
            return False
        return self.slices.is_break(now_ms, has_care=any(one.is_careful for one in holdings))

    def on_named(self, holding: Holding, lot: range) -> None:
        """The coordinator knows of a lot: it may be handed out."""
        if not lot or holding is not self.holding or lot.start != self._offset:
            return
        self._known_end = lot.stop
        if self._offset == NO_LOT:
            self.holding = None
        elif not self._is_retry:
            holding.lot = lot
        else:
            # Records that waited for their key are new to the coordinator: its lot may be longer.
            holding.lot = lot[:1]
            holding.read_alone(lot.start, self._chosen_ms)

    def _choose(self, holdings: list[Holding], now_ms: int) -> None:
        if not any(one.careful_until for one in holdings):
            return
        for step, place in enumerate(self.slices.order(len(holdings), now_ms)):
            one = holdings[place]
            slot = one.slot
            if (
                slot is None
                or one.is_revoked
                or not one.is_careful
                or not one.begun
                or one.is_sought
                or one.is_refused
            ):
                continue
            offset = one.next_offset(slot.position)
            is_blocked = one.is_blocked
            has_fresh = bool(slot.chunks) and not is_blocked and offset < one.careful_until
            due = _first_due(one, now_ms)
            is_stubborn = due is not None and due.attempt > USUAL_ATTEMPTS and not is_blocked
            gives_way = is_stubborn and (has_fresh or now_ms < self.slices.rest_until_ms)
            if due is not None and not gives_way:
                self._is_retry, self._offset, self._is_stubborn = True, due.start, is_stubborn
            elif has_fresh:
                self._is_retry, self._offset = False, offset
            else:
                continue
            one.unread(lambda _: True)  # they would be out beside the lot
            self.holding, self._is_told, self._known_end = one, False, None
            self._chosen_ms = now_ms
            self.slices.chosen(place, now_ms, is_first=not step)
            return

    def _is_stalled(self, one: Holding, now_ms: int) -> bool:
        """AL7."""
        if one.is_refused:
            return True
        if self._is_retry:
            return one.reading is not None and one.reading.is_unreadable
        return one.slot is not None and one.slot.is_unreadable(now_ms)

    def _is_through(self, one: Holding) -> bool:
        if self._is_retry:
            # Also one that retention has taken is looked for: so its loss is told.
            return bool(one.lot) and one.is_settled and not (one.reading and one.reading.wanted)
        end = one.lot.stop if one.lot else self._offset + 1
        at = NO_OFFSET if one.slot is None else one.next_offset(one.slot.position)
        # After a seek the main path brings what is committed, too.
        if one.committed >= end and not self._offset <= at < end:
            # Retention may have taken it before its verdicts came.
            return one.is_settled
        if not (one.lot and one.is_settled):
            return False
        # The application may have gone elsewhere, or what failed has to come through first.
        return at not in one.lot or one.is_blocked

    def _end(self, one: Holding) -> None:
        one.unread(lambda offset: offset in one.lot)
        if not self._is_told or (self._known_end is not None and one.committed >= self._known_end):
            self.holding = None
        one.lot, self._offset = range(0), NO_LOT


def _is_out_of_the_way(holding: Holding) -> bool:
    """Whether the application has nothing of it, and what it has said is stored or cannot be."""
    return holding.is_settled or (holding.is_refused and not holding.handed.blocks)


def _first_due(holding: Holding, now_ms: int) -> Due | None:
    """The retry that is the next lot: the oldest; those that keep failing last, by their time."""
    due = holding.due(now_ms)
    if holding.reading is not None and holding.reading.is_unreadable:
        return None
    due = [one for one in due if holding.is_lot(one.start)]
    if holding.is_blocked:
        due = due[:1]
    usual = next((one for one in due if one.attempt <= USUAL_ATTEMPTS), None)
    return usual or min(due, key=lambda one: one.due_ms, default=None)
