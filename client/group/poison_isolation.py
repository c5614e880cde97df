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

from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.in_flight import InFlightRecords
from ringlog.client.group.key_order import Redelivery
from ringlog.client.protocol.groups import (
    DEFAULT_MAX_ATTEMPTS,
    END_ISOLATION,
    END_ISOLATION_BATCH,
    NO_OFFSET,
)
from ringlog.storage.types import TopicPartition

SLICE_MS = 2_000
BREAK_MS = 200
"""The time for ordinary deliveries between slices. The next batch waits for their acks."""


class TimeSlices:
    """Divides time between isolation batches and ordinary deliveries, and between partitions."""

    def __init__(self) -> None:
        self.break_until_ms: int | None = None
        """The end of the current break. It stays set until the next batch is announced."""
        self.rest_until_ms = self._spent_ms = 0
        """When repeatedly failing records may resume, and the time they have used since resting."""
        self._slice_until_ms: int | None = None
        """The end of the current slice, when the next break starts."""
        self._first_index = self._first_until_ms = 0
        """The index of the partition whose batches go first, and the end of its slice."""
        self._old_serial = sys.maxsize
        """Blocks up to this serial were already in flight before the last break."""

    @property
    def has_begun(self) -> bool:
        """Whether a slice or break has started since the last time there were no suspects."""
        return self._slice_until_ms is not None or self.break_until_ms is not None

    def is_break(self, now_ms: int, *, has_suspects: bool) -> bool:
        """Return True during a break. `has_suspects` says whether any partition has suspects."""
        if not has_suspects:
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
        first = self._first_index + (0 < self._first_until_ms <= now_ms)
        return [(first + step) % count for step in range(count)]

    def chosen(self, place: int, now_ms: int, *, is_first: bool) -> None:
        """Note that the partition at index `place` got a batch.

        `is_first` is True if it was the first partition tried.
        """
        if not is_first or now_ms >= self._first_until_ms:
            self._first_index, self._first_until_ms = place, now_ms + SLICE_MS

    def yield_to_others(self, newest_serial: int, now_ms: int) -> bool:
        """Start a break for a batch that has waited a whole slice. Return True if one started.

        `newest_serial` is the newest in-flight block. If it began in the last break, none starts.
        """
        is_old = 0 < newest_serial <= self._old_serial
        if is_old:
            self._old_serial = newest_serial
            self._begin_break(now_ms)
        return is_old

    def on_announced(self, now_ms: int) -> None:
        """Note that a batch is being announced, and start a slice if none is running."""
        self._old_serial = sys.maxsize
        if self._slice_until_ms is None:
            took_ms = 0 if self.break_until_ms is None else now_ms - self.break_until_ms
            self._slice_until_ms, self.break_until_ms = now_ms + max(SLICE_MS, took_ms), None

    def _begin_break(self, now_ms: int) -> None:
        self._slice_until_ms, self.break_until_ms = None, now_ms + BREAK_MS


class PoisonIsolation:
    """Selects, announces and ends the isolation batches of one member."""

    def __init__(self, held: InFlightRecords) -> None:
        self._in_flight = held
        self.active: AssignedPartition | None = None
        """The partition that has the active isolation batch."""
        self._is_retry = False
        """Whether the batch is a single redelivered record."""
        self._keeps_failing = False
        """Whether that record has failed more often than the default `max_attempts`."""
        self._chosen_ms = 0
        self._offset = NO_OFFSET
        """The batch's first offset, or NO_LOT if its end has yet to be reported."""
        self._is_announced = False
        """Whether the batch may have been announced to the coordinator."""
        self._known_end: int | None = None
        """The batch's end offset according to the coordinator."""
        self.slices = TimeSlices()

    @property
    def is_active(self) -> bool:
        """Whether an isolation batch is active."""
        return self.active is not None

    def step(
        self,
        partitions: Mapping[TopicPartition, AssignedPartition],
        paused: Collection[TopicPartition],
        now_ms: int,
        *,
        is_open: bool,
    ) -> dict[TopicPartition, int]:
        """Advance isolation and return any update for the coordinator, keyed by partition.

        The value is a batch's first offset, or the marker for ending the batch or all isolation.

        Args:
            partitions: All assigned partitions.
            paused: The partitions from which the application wants no records now.
            now_ms: The current time.
            is_open: Whether the consumer may deliver records at all.
        """
        if (starved := self._in_flight.timeouts.starved) is not None and starved in partitions:
            return {starved: END_ISOLATION}
        self._in_flight.timeouts.starved = None
        one = self.active
        if one is not None and partitions.get(one.partition) is not one:
            self.active = None
        elif one is not None and self._offset != END_ISOLATION_BATCH:
            is_suspended = (
                one.is_revoked or one.partition in paused or self._is_stalled(one, now_ms)
            )
            if (
                (one.is_settled or not self._is_announced)
                if is_suspended
                else self._is_finished(one)
            ):
                self._end(one)
        if self.active is None and self._keeps_failing:
            # Include the wait for other acknowledgements, when most handlers were idle.
            self.slices.spend(now_ms - self._chosen_ms, now_ms)
            self._keeps_failing = False
        if self.active is None and is_open:
            wanted = [one for one in partitions.values() if one.partition not in paused]
            if not self._has_break(wanted, now_ms):
                self._choose(wanted, now_ms)
        one = self.active
        if (
            one is None
            or one.isolation_batch
            or (self._in_flight.waits_for_request and self._offset != END_ISOLATION_BATCH)
        ):
            return {}
        # An outstanding announcement also makes the partition unsettled, so it is sent again only
        # if it was lost.
        if not (one.is_settled and all(map(_is_drained, partitions.values()))):
            self._yield_to_others(partitions.values(), now_ms)
            return {}
        self.slices.on_announced(now_ms)
        self._is_announced = True
        return {one.partition: self._offset}

    def on_isolation_response(
        self, partitions: Iterable[AssignedPartition], *, is_kept: bool
    ) -> None:
        """Handle the coordinator's response to a request to end isolation."""
        self._in_flight.timeouts.starved, self._in_flight.timeouts.is_refused = None, is_kept
        if not is_kept:
            self.active = None
            for one in partitions:
                one.end_isolation()

    def _yield_to_others(self, partitions: Iterable[AssignedPartition], now_ms: int) -> None:
        """Drop a batch that has waited a whole slice, so that ordinary records get a break."""
        if self._is_announced or now_ms < self._chosen_ms + SLICE_MS:
            return
        newest = max(
            (block.serial for one in partitions for block in one.deliveries.blocks), default=0
        )
        if self.slices.yield_to_others(newest, now_ms):
            self.active = None

    def _has_break(self, partitions: list[AssignedPartition], now_ms: int) -> bool:
        if not self.slices.has_begun:
            return False
        return self.slices.is_break(
            now_ms, has_suspects=any(one.has_suspects for one in partitions)
        )

    def on_confirmed(self, assigned: AssignedPartition, isolation_batch: range) -> None:
        """Allow delivery of the batch that the coordinator has confirmed."""
        if (
            not isolation_batch
            or assigned is not self.active
            or isolation_batch.start != self._offset
        ):
            return
        self._known_end = isolation_batch.stop
        if self._offset == END_ISOLATION_BATCH:
            self.active = None
        elif not self._is_retry:
            assigned.isolation_batch = isolation_batch
        else:
            # The coordinator sees a record from a key queue as new and may allow a longer batch.
            assigned.isolation_batch = isolation_batch[:1]
            assigned.read_isolated(isolation_batch.start, self._chosen_ms)

    def _choose(self, partitions: list[AssignedPartition], now_ms: int) -> None:
        if not any(one.suspect_end for one in partitions):
            return
        for step, place in enumerate(self.slices.order(len(partitions), now_ms)):
            one = partitions[place]
            fetch_state = one.fetch_state
            if (
                fetch_state is None
                or one.is_revoked
                or not one.has_suspects
                or not one.is_initialized
                or one.is_seeking
                or one.is_refused
            ):
                continue
            offset = one.next_offset(fetch_state.position)
            is_blocked = one.is_blocked
            has_fresh = bool(fetch_state.chunks) and not is_blocked and offset < one.suspect_end
            due = _first_due(one, now_ms)
            keeps_failing = (
                due is not None and due.attempt > DEFAULT_MAX_ATTEMPTS and not is_blocked
            )
            gives_way = keeps_failing and (has_fresh or now_ms < self.slices.rest_until_ms)
            if due is not None and not gives_way:
                self._is_retry, self._offset, self._keeps_failing = True, due.start, keeps_failing
            elif has_fresh:
                self._is_retry, self._offset = False, offset
            else:
                continue
            one.withdraw_reads(lambda _: True)  # they would be in flight together with the batch
            self.active, self._is_announced, self._known_end = one, False, None
            self._chosen_ms = now_ms
            self.slices.chosen(place, now_ms, is_first=not step)
            return

    def _is_stalled(self, one: AssignedPartition, now_ms: int) -> bool:
        """Return True if the partition cannot be read or its acknowledgements are refused."""
        if one.is_refused:
            return True
        if self._is_retry:
            return one.range_reader is not None and one.range_reader.is_unreadable
        return one.fetch_state is not None and one.fetch_state.is_unreadable(now_ms)

    def _is_finished(self, one: AssignedPartition) -> bool:
        if self._is_retry:
            # Wait for the read even if retention deleted the record, so that the loss is reported.
            return (
                bool(one.isolation_batch)
                and one.is_settled
                and not (one.range_reader and one.range_reader.pending)
            )
        end = one.isolation_batch.stop if one.isolation_batch else self._offset + 1
        at = NO_OFFSET if one.fetch_state is None else one.next_offset(one.fetch_state.position)
        # After a seek, records below the committed offset are delivered too.
        if one.committed >= end and not self._offset <= at < end:
            # Retention may have deleted the batch before it was acknowledged.
            return one.is_settled
        if not (one.isolation_batch and one.is_settled):
            return False
        # The application may have made a seek, or a failed record may be blocking the rest.
        return at not in one.isolation_batch or one.is_blocked

    def _end(self, one: AssignedPartition) -> None:
        one.withdraw_reads(lambda offset: offset in one.isolation_batch)
        if not self._is_announced or (
            self._known_end is not None and one.committed >= self._known_end
        ):
            self.active = None
        one.isolation_batch, self._offset = range(0), END_ISOLATION_BATCH


def _is_drained(assigned: AssignedPartition) -> bool:
    """Return True if nothing is in flight and all acknowledgements are stored or refused."""
    return assigned.is_settled or (assigned.is_refused and not assigned.deliveries.blocks)


def _first_due(assigned: AssignedPartition, now_ms: int) -> Redelivery | None:
    """Return the retry to isolate next, or None.

    The lowest offset goes first. Records that keep failing go last, ordered by due time.
    """
    due = assigned.due(now_ms)
    if assigned.range_reader is not None and assigned.range_reader.is_unreadable:
        return None
    due = [one for one in due if assigned.needs_isolation(one.start)]
    if assigned.is_blocked:
        due = due[:1]
    usual = next((one for one in due if one.attempt <= DEFAULT_MAX_ATTEMPTS), None)
    return usual or min(due, key=lambda one: one.due_ms, default=None)
