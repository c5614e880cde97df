"""Deliver suspect records in isolation batches to find a poison record.

When members have crashed twice on the same records, those records are suspects. For each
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
  end: a record that fails without a crash is isolated only once per owner. Retries of
  records after the suspects are not isolated.
- An unavailable partition does not block the others. Its batch ends, it gets no new one until it is
  readable, and acknowledgements that the coordinator refuses are not waited for.
- Batches run for a slice of time. Ordinary records then get a break, and the next partition with
  suspects goes first. A slice lasts `SLICE_MS`, or as long as the break before it took.
"""

from collections.abc import Collection, Iterable, Mapping

from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.protocol.groups import END_ISOLATION, END_ISOLATION_BATCH, NO_OFFSET
from ringlog.storage.types import TopicPartition

SLICE_MS = 2_000
BREAK_MS = 200
"""The time for ordinary deliveries between slices. The next batch waits for their acks."""


class PoisonIsolation:
    """Selects, announces and ends the isolation batches of one member."""

    def __init__(self, held: InFlightRecords) -> None:
        self._in_flight = held
        self.active: AssignedPartition | None = None
        """The partition that has the active isolation batch."""
        self._is_retry = False
        """Whether the batch is a single redelivered record."""
        self._chosen_ms = 0
        self._offset = NO_OFFSET
        """The batch's first offset, or END_ISOLATION_BATCH if its end has yet to be reported."""
        self._is_announced = False
        """Whether the batch may have been announced to the coordinator."""
        self._known_end: int | None = None
        """The batch's end offset according to the coordinator."""
        self._slice_until_ms: int | None = None
        self.break_until_ms: int | None = None
        """The end of the break. It stays set until the next batch is announced."""
        self._breaks = 0

    @property
    def is_active(self) -> bool:
        """Whether an isolation batch is active."""
        return self.active is not None

    def is_held_up(self, now_ms: int) -> bool:
        """Return True if the next batch has waited a whole slice for other records to finish."""
        return self.is_active and not self._is_announced and now_ms >= self._chosen_ms + SLICE_MS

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
            partitions: The marked partitions. The others are settled and have no suspects.
            paused: The partitions from which the application wants no records now.
            now_ms: The current time.
            is_open: Whether the consumer may deliver records at all.
        """
        if (starved := self._in_flight.timeouts.starved) is not None and starved in partitions:
            return {starved: END_ISOLATION}
        self._in_flight.timeouts.end_starvation()
        one = self.active
        if one is not None and partitions.get(one.partition) is not one:
            self.active = None
        elif one is not None and self._offset != END_ISOLATION_BATCH:
            is_suspended = (
                one.is_revoked or one.partition in paused or self._is_stalled(one, now_ms)
            )
            if (
                (one.outbox.is_settled or not self._is_announced)
                if is_suspended
                else self._is_finished(one)
            ):
                self._end(one)
        if self.active is None and is_open:
            wanted = (one for one in partitions.values() if one.has_suspects)
            self._choose([one for one in wanted if one.partition not in paused], now_ms)
        one = self.active
        if (
            one is None
            or one.isolation_batch
            or (self._in_flight.waits_for_request and self._offset != END_ISOLATION_BATCH)
        ):
            return {}
        # An outstanding announcement also makes the partition unsettled, so it is sent again only
        # if it was lost.
        if not (one.outbox.is_settled and all(map(_is_drained, partitions.values()))):
            return {}
        if self._slice_until_ms is None:
            took_ms = 0 if self.break_until_ms is None else now_ms - self.break_until_ms
            self._slice_until_ms, self.break_until_ms = now_ms + max(SLICE_MS, took_ms), None
        self._is_announced = True
        return {one.partition: self._offset}

    def on_isolation_response(
        self, partitions: Iterable[AssignedPartition], *, is_kept: bool
    ) -> None:
        """Handle the coordinator's response to a request to end isolation."""
        self._in_flight.timeouts.end_starvation(is_refused=is_kept)
        if not is_kept:
            self.active = None
            for one in partitions:
                one.end_isolation()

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
            assigned.begin_isolation_batch(isolation_batch)
        else:
            # The coordinator sees a record from a key queue as new and may allow a longer batch.
            assigned.begin_isolation_batch(isolation_batch[:1])
            assigned.redeliveries.read_isolated(isolation_batch.start, self._chosen_ms)

    def _choose(self, partitions: list[AssignedPartition], now_ms: int) -> None:
        """Start a batch in one of these partitions with suspects, except during a break."""
        if not partitions:
            self._slice_until_ms = self.break_until_ms = None
            return
        if self._slice_until_ms is not None and now_ms >= self._slice_until_ms:
            self._slice_until_ms, self.break_until_ms = None, now_ms + BREAK_MS
            self._breaks += 1
        if self.break_until_ms is not None and now_ms < self.break_until_ms:
            return
        first = self._breaks % len(partitions)
        for one in partitions[first:] + partitions[:first]:
            if (found := _next_suspect(one, now_ms)) is not None:
                self._offset, self._is_retry = found
                one.redeliveries.withdraw_reads(
                    lambda _: True
                )  # they would be in flight with the batch
                self.active, self._is_announced, self._known_end = one, False, None
                self._chosen_ms = now_ms
                return

    def _is_stalled(self, one: AssignedPartition, now_ms: int) -> bool:
        """Return True if the partition cannot be read or its acknowledgements are refused."""
        if one.outbox.is_refused:
            return True
        if self._is_retry:
            return one.range_reader.is_unreadable
        return one.fetch_state is not None and one.fetch_state.is_unreadable(now_ms)

    def _is_finished(self, one: AssignedPartition) -> bool:
        if self._is_retry:
            # Wait for the read even if retention deleted the record, so that the loss is reported.
            return (
                bool(one.isolation_batch) and one.outbox.is_settled and not one.range_reader.pending
            )
        end = one.isolation_batch.stop if one.isolation_batch else self._offset + 1
        at = NO_OFFSET if one.fetch_state is None else one.next_offset(one.fetch_state.position)
        # After a seek, records below the committed offset are delivered too.
        if one.committed >= end and not self._offset <= at < end:
            # Retention may have deleted the batch before it was acknowledged.
            return one.outbox.is_settled
        if not (one.isolation_batch and one.outbox.is_settled):
            return False
        # The application may have made a seek, or a failed record may be blocking the rest.
        return at not in one.isolation_batch or one.redeliveries.is_blocked

    def _end(self, one: AssignedPartition) -> None:
        one.end_isolation_batch()
        if not self._is_announced or (
            self._known_end is not None and one.committed >= self._known_end
        ):
            self.active = None
        self._offset = END_ISOLATION_BATCH


def _is_drained(assigned: AssignedPartition) -> bool:
    """Return True if nothing is in flight and all acknowledgements are stored or refused."""
    return assigned.outbox.is_settled or (
        assigned.outbox.is_refused and not assigned.deliveries.blocks
    )


def _next_suspect(one: AssignedPartition, now_ms: int) -> tuple[int, bool] | None:
    """Return the offset at which a batch can start now, and whether that record is a retry."""
    state = one.fetch_state
    if (
        state is None
        or not one.is_initialized
        or one.is_revoked
        or one.is_seeking
        or one.outbox.is_refused
    ):
        return None
    due = [
        retry.start
        for retry in one.redeliveries.due(now_ms)
        if one.redeliveries.needs_isolation(retry.start)
    ]
    if due and not one.range_reader.is_unreadable:
        return due[0], True
    offset = one.next_offset(state.position)
    is_ready = state.chunks and not one.redeliveries.is_blocked and offset < one.suspect_end
    return (offset, False) if is_ready else None
