"""Deliver suspect records in isolation batches to find a poison record.

After a member crashes, the records that it may have been processing are suspects. For each
isolation batch, the new owner waits until everything else is acknowledged, announces the first
offset to the coordinator, learns the batch size from the response, delivers the records and waits
until their acknowledgements are stored.

- At most one batch is in flight across all partitions, and nothing else is in flight with it.
- The coordinator knows a batch before it is delivered, so a crash is blamed only on that batch.
- A record that an earlier owner left for retry forms a batch of its own.
- The coordinator learns that a batch has ended before anything else is delivered. Otherwise an
  undelivered remainder, paused or waiting for its key, would be blamed for the next crash.
- If the application is starved (see `ack_timeout`) and the coordinator agrees, isolation ends in
  all partitions at once. No batch is announced until the coordinator has responded.
- A partition has suspects for as long as one stays unfinished, possibly forever, but the batches
  end: a record that fails without a crash is isolated only once per owner. Records that keep
  failing go last. Retries of records after the suspects are not isolated.
- An unavailable partition does not block the others. Its batch ends, it gets no new one until it is
  readable, and acknowledgements that the coordinator refuses are not waited for.

Time is shared in slices of `SLICE_MS`:

- After each slice, ordinary records get a break between two batches. If the break takes longer than
  a slice, the next slice is equally long.
- Ordinary records also get a break while a batch waits for a long job, unless that job started in
  such a break. Otherwise the batch could wait forever.
- Partitions with suspects take turns, one slice each.
- After records that keep failing have used a slice, they rest for as long as they took, so they get
  at most half of the time.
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
"""The time for ordinary deliveries between slices. The next batch waits for their acks."""


class Slices:
    """Divides time between isolation batches and ordinary deliveries, and between partitions."""

    def __init__(self) -> None:
        self.break_until_ms: int | None = None
        """The end of the current break. It stays set until the next batch is announced."""
        self.rest_until_ms = self._spent_ms = 0
        """When repeatedly failing records may resume, and the time they have used since resting."""
        self._slice_until_ms: int | None = None
        """The end of the current slice, when the next break starts."""
        self._place = self._stays_until_ms = 0
        """The index of the partition whose batches go first, and the end of its slice."""
        self._old_serial = sys.maxsize
        """Blocks up to this serial were already in flight before the last break."""

    @property
    def has_begun(self) -> bool:
        """Whether a slice or break has started since the last time there were no suspects."""
        return self._slice_until_ms is not None or self.break_until_ms is not None

    def is_break(self, now_ms: int, *, has_care: bool) -> bool:
        """Return True during a break. `has_care` says whether any partition has suspects."""
        if not has_care:
            self._slice_until_ms = self.break_until_ms = None
        elif self._slice_until_ms is not None and now_ms >= self._slice_until_ms:
            self._begin_break(now_ms)
        return self.break_until_ms is not None and now_ms < self.break_until_ms

    def spend(self, took_ms: int, now_ms: int) -> None:
        """Charge the time of a batch whose record keeps failing, and start a rest if due."""
        self._spent_ms += took_ms
        if self._spent_ms >= SLICE_MS:
            self.rest_until_ms, self._spent_ms = now_ms + self._spent_ms, 0

    def order(self, count: int, now_ms: int) -> list[int]:
        """Return the indexes of `count` partitions in the order to try them for a batch."""
        first = self._place + (0 < self._stays_until_ms <= now_ms)
        return [(first + step) % count for step in range(count)]

    def chosen(self, place: int, now_ms: int, *, is_first: bool) -> None:
        """Note that the partition at index `place` got a batch.

        `is_first` is True if it was the first partition tried.
        """
        if not is_first or now_ms >= self._stays_until_ms:
            self._place, self._stays_until_ms = place, now_ms + SLICE_MS

    def gives_way(self, newest_serial: int, now_ms: int) -> bool:
        """Start a break for a batch that has waited a whole slice. Return True if one started.

        `newest_serial` is the newest in-flight block. If it began in the last break, none starts.
        """
        is_old = 0 < newest_serial <= self._old_serial
        if is_old:
            self._old_serial = newest_serial
            self._begin_break(now_ms)
        return is_old

    def named(self, now_ms: int) -> None:
        """Note that a batch is being announced, and start a slice if none is running."""
        self._old_serial = sys.maxsize
        if self._slice_until_ms is None:
            took_ms = 0 if self.break_until_ms is None else now_ms - self.break_until_ms
            self._slice_until_ms, self.break_until_ms = now_ms + max(SLICE_MS, took_ms), None

    def _begin_break(self, now_ms: int) -> None:
        self._slice_until_ms, self.break_until_ms = None, now_ms + BREAK_MS


class Solo:
    """Selects, announces and ends the isolation batches of one member."""

    def __init__(self, held: Held) -> None:
        self._held = held
        self.holding: Holding | None = None
        """The partition that has the active isolation batch."""
        self._is_retry = False
        """Whether the batch is a single redelivered record."""
        self._is_stubborn = False
        """Whether that record has failed more often than the default `max_attempts`."""
        self._chosen_ms = 0
        self._offset = NO_OFFSET
        """The batch's first offset, or NO_LOT if its end has yet to be reported."""
        self._is_told = False
        """Whether the batch may have been announced to the coordinator."""
        self._known_end: int | None = None
        """The batch's end offset according to the coordinator."""
        self.slices = Slices()

    @property
    def is_active(self) -> bool:
        """Whether an isolation batch is active."""
        return self.holding is not None

    def turn(
        self,
        holdings: Mapping[TopicPartition, Holding],
        paused: Collection[TopicPartition],
        now_ms: int,
        *,
        is_open: bool,
    ) -> dict[TopicPartition, int]:
        """Advance isolation and return any update for the coordinator, keyed by partition.

        The value is a batch's first offset, or the marker for ending the batch or all isolation.

        Args:
            holdings: All assigned partitions.
            paused: The partitions from which the application wants no records now.
            now_ms: The current time.
            is_open: Whether the consumer may deliver records at all.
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
            # Include the wait for other acknowledgements, when most handlers were idle.
            self.slices.spend(now_ms - self._chosen_ms, now_ms)
            self._is_stubborn = False
        if self.holding is None and is_open:
            wanted = [one for one in holdings.values() if one.partition not in paused]
            if not self._has_break(wanted, now_ms):
                self._choose(wanted, now_ms)
        one = self.holding
        if one is None or one.lot or (self._held.waits and self._offset != NO_LOT):
            return {}
        # An outstanding announcement also makes the partition unsettled, so it is sent again only
        # if it was lost.
        if not (one.is_settled and all(map(_is_out_of_the_way, holdings.values()))):
            self._give_way(holdings.values(), now_ms)
            return {}
        self.slices.named(now_ms)
        self._is_told = True
        return {one.partition: self._offset}

    def on_care(self, holdings: Iterable[Holding], *, is_kept: bool) -> None:
        """Handle the coordinator's response to a request to end isolation."""
        self._held.timing.starved, self._held.timing.is_refused = None, is_kept
        if not is_kept:
            self.holding = None
            for one in holdings:
                one.end_care()

    def _give_way(self, holdings: Iterable[Holding], now_ms: int) -> None:
        """Drop a batch that has waited a whole slice, so that ordinary records get a break."""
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
        """Allow delivery of the batch that the coordinator has confirmed."""
        if not lot or holding is not self.holding or lot.start != self._offset:
            return
        self._known_end = lot.stop
        if self._offset == NO_LOT:
            self.holding = None
        elif not self._is_retry:
            holding.lot = lot
        else:
            # The coordinator sees a record from a key queue as new and may allow a longer batch.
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
            one.unread(lambda _: True)  # they would be in flight together with the batch
            self.holding, self._is_told, self._known_end = one, False, None
            self._chosen_ms = now_ms
            self.slices.chosen(place, now_ms, is_first=not step)
            return

    def _is_stalled(self, one: Holding, now_ms: int) -> bool:
        """Return True if the partition cannot be read or its acknowledgements are refused."""
        if one.is_refused:
            return True
        if self._is_retry:
            return one.reading is not None and one.reading.is_unreadable
        return one.slot is not None and one.slot.is_unreadable(now_ms)

    def _is_through(self, one: Holding) -> bool:
        if self._is_retry:
            # Wait for the read even if retention deleted the record, so that the loss is reported.
            return bool(one.lot) and one.is_settled and not (one.reading and one.reading.wanted)
        end = one.lot.stop if one.lot else self._offset + 1
        at = NO_OFFSET if one.slot is None else one.next_offset(one.slot.position)
        # After a seek, records below the committed offset are delivered too.
        if one.committed >= end and not self._offset <= at < end:
            # Retention may have deleted the batch before it was acknowledged.
            return one.is_settled
        if not (one.lot and one.is_settled):
            return False
        # The application may have made a seek, or a failed record may be blocking the rest.
        return at not in one.lot or one.is_blocked

    def _end(self, one: Holding) -> None:
        one.unread(lambda offset: offset in one.lot)
        if not self._is_told or (self._known_end is not None and one.committed >= self._known_end):
            self.holding = None
        one.lot, self._offset = range(0), NO_LOT


def _is_out_of_the_way(holding: Holding) -> bool:
    """Return True if nothing is in flight and all acknowledgements are stored or refused."""
    return holding.is_settled or (holding.is_refused and not holding.handed.blocks)


def _first_due(holding: Holding, now_ms: int) -> Due | None:
    """Return the retry to isolate next, or None.

    The lowest offset goes first. Records that keep failing go last, ordered by due time.
    """
    due = holding.due(now_ms)
    if holding.reading is not None and holding.reading.is_unreadable:
        return None
    due = [one for one in due if holding.is_lot(one.start)]
    if holding.is_blocked:
        due = due[:1]
    usual = next((one for one in due if one.attempt <= USUAL_ATTEMPTS), None)
    return usual or min(due, key=lambda one: one.due_ms, default=None)
