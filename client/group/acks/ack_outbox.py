"""What one partition tells the coordinator: acknowledgements, and how far it may deliver.

- An acknowledgement is kept until the coordinator has stored it or refused it permanently.
- A record is delivered only after an end offset that covers it has been sent to the coordinator
  (`reported_end`), so that the coordinator knows the suspects if this member crashes. While
  records keep arriving at the end of the log, that offset is `REPORT_AHEAD` further on, so that not
  every fetch needs a request. After a crash the group then also suspects records that were written
  just too late to be delivered, so the margin is withdrawn after `AHEAD_MS` without a record.

Acknowledgements are split into parts that fit in a request:

- The lowest offsets are sent first, whether they are acks or failures. A coordinator that has
  reached its limit for the partition accepts little except what advances the committed offset.
- Only one part is outstanding at a time, and its contents are kept until the coordinator has stored
  it.
- After an offset reset, a member can have two deliveries of the same record. If both fail, only the
  later failure is sent.
"""

from itertools import islice, pairwise
from operator import attrgetter
from typing import Protocol

from msgspec.structs import replace

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.partition_state import FetchState
from ringlog.client.group.acks.in_flight_blocks import ACKED, PartitionDeliveries
from ringlog.client.group.joining.membership import Key
from ringlog.client.group.offset_ranges import merged, pairs
from ringlog.client.protocol.chunking import CHUNK_BYTES, size_of
from ringlog.client.protocol.groups import NACK, NO_OFFSET, REJECT, Failure, SettlePartition
from ringlog.client.protocol.leader_epochs import EpochOffsets

PROGRESS_CHECK_MS = 500
"""How often to poll the coordinator while the partition is blocked on the group's progress, which
dead-lettering and retention can advance without notice. It is polled more often while they do.
"""

REPORT_AHEAD = 64
AHEAD_MS = 1_000

MAX_LOST_RANGES = 256
"""How many damaged ranges one settle request reports for the group's count of lost records."""

_ROW_BYTES = 128
"""Upper bound on the encoded size of a `SettlePartition` with no acknowledgements."""
_RANGE_BYTES = 18
"""Maximum encoded size of one acked range (two 64-bit offsets)."""


class PendingAcks:
    """One round of acknowledgements for a partition, sent in one or more requests."""

    __slots__ = ("acked", "failed", "may_report", "part")

    def __init__(self, acked: list[int], failed: list[Failure]) -> None:
        """Take the acks as sorted flat ranges, and the failures in the order they happened."""
        self.acked = acked
        self.failed = sorted(failed, key=attrgetter("start"))
        if any(low.end > high.start for low, high in pairwise(self.failed)):
            last = {at: failure for failure in failed for at in range(failure.start, failure.end)}
            self.failed = [replace(last[at], start=at, end=at + 1) for at in sorted(last)]
        self.part: SettlePartition | None = None
        """The part that has been sent and is awaiting a response."""
        self.may_report = True
        """False while a report that overtakes this round is outstanding, and after one failed."""

    def next_part(
        self, key: Key, handed_end: int, alone: int, *, most: int, read: EpochOffsets = ()
    ) -> SettlePartition:
        """Build the next part, with at most `most` acked or failed ranges.

        The other arguments are copied to the fields of `SettlePartition`.
        """
        edges, count = self._next_part_size(most)
        acked, failed = self.acked[:edges], self.failed[:count]
        self.part = SettlePartition(*key, acked, failed, handed_end, alone, read)
        return self.part

    @property
    def has_more(self) -> bool:
        """Whether more acknowledgements remain after the outstanding part."""
        part = self.part
        return part is not None and (
            len(part.acked) < len(self.acked) or len(part.failed) < len(self.failed)
        )

    def _next_part_size(self, most: int) -> tuple[int, int]:
        """Return how many items of `acked` and of `failed` fit in the next part."""
        acked, failed = self.acked, self.failed
        edges = count = 0
        left_bytes = CHUNK_BYTES - _ROW_BYTES
        while edges // 2 + count < min(most, len(acked) // 2 + len(failed)):
            is_ack = count == len(failed) or (
                edges < len(acked) and acked[edges] < failed[count].start
            )
            left_bytes -= _RANGE_BYTES if is_ack else size_of(failed[count])
            if left_bytes < 0:
                break
            if is_ack:
                edges += 2
            else:
                count += 1
        return edges, count

    def mark_part_stored(self) -> bool:
        """Drop the part that the coordinator has stored. Return True if it was the last."""
        if self.part is not None:
            del self.acked[: len(self.part.acked)], self.failed[: len(self.part.failed)]
            self.part = None
        return not (self.acked or self.failed)


class Position(Protocol):
    """The part of `AssignedPartition` that its outbox uses."""

    key: Key
    committed: int
    suspect_end: int
    fetch_state: FetchState | None

    def deliverable_end(self) -> int:
        """Return the offset up to which records may be delivered before the next request."""

    def close_gate(self) -> None:
        """Stop first deliveries until the next step."""


class AckOutbox:
    """Builds one partition's entries for settle requests.

    Only its own methods change its fields, and they need the consumer's lock.
    """

    sending: PendingAcks | None = None
    """The acknowledgements that are being sent to the coordinator."""
    reported_end = 0
    ack_rounds = 0
    """The number of acknowledgement rounds that have been stored or refused permanently."""
    awaited_rounds = 0
    """A flush waits for `ack_rounds` to reach this value, so those rounds are sent without delay.
    """
    max_ranges = CHUNK_BYTES
    """The maximum number of ranges per request. The default is so large that only size limits."""
    refusal: RinglogError | None = None
    """The error that the last settle response reported for this partition, if any."""
    next_check_ms: int | None = None
    """When to send a settle request, even an empty one, to refresh the committed offset."""
    withdraw_ms: int | None = None
    """When to lower `reported_end` to the fetched records, if it is ahead of them."""
    _last_reach = (0, -AHEAD_MS)
    """The end of the fetched records at the last request that found it changed, and the time."""

    def __init__(self, position: Position, deliveries: PartitionDeliveries) -> None:
        self._position, self._deliveries = position, deliveries

    @property
    def is_settled(self) -> bool:
        """Whether nothing is in flight and every acknowledgement is stored."""
        return self.sending is None and self._deliveries.is_settled

    @property
    def has_unstored_acks(self) -> bool:
        """Whether any ack, nack or reject made by the application is not stored yet."""
        is_acked = self._deliveries.acked or (self.sending is not None and self.sending.acked)
        return (
            bool(is_acked)
            or any(ACKED in block.marks for block in self._deliveries.blocks)
            or any(failure.kind in {NACK, REJECT} for failure in self.unstored_failures)
        )

    @property
    def unstored_failures(self) -> list[Failure]:
        """The failures that the coordinator has not stored yet."""
        return [
            *self._deliveries.failures,
            *(self.sending.failed if self.sending is not None else ()),
        ]

    @property
    def has_ack_backlog(self) -> bool:
        """Whether the pending acknowledgements exceed one request. Delivery stops if they do."""
        return self.sending is not None and self.sending.has_more

    @property
    def is_refused(self) -> bool:
        """Whether the coordinator refused the pending acknowledgements at the last attempt."""
        return self.max_ranges == 1 and not self.is_settled

    @property
    def needs_report(self) -> bool:
        """Whether the coordinator has to be told what was fetched."""
        is_behind = self._position.deliverable_end() > self.reported_end
        return is_behind or self._deliveries.epochs.may_have_diverged

    def request(
        self, *, send_all: bool, alone: int = NO_OFFSET, now_ms: int = 0
    ) -> SettlePartition | None:
        """Build this partition's entry for a settle request, or return None if none is due."""
        deliveries = self._deliveries
        if self.sending is None:
            is_due = (
                self.needs_report
                or (self.next_check_ms is not None and self.next_check_ms <= now_ms)
                or (self.withdraw_ms is not None and self.withdraw_ms <= now_ms)
            )
            if not (is_due or alone != NO_OFFSET or (send_all and deliveries.has_pending_acks)):
                return None
            self.sending = PendingAcks(merged(deliveries.acked), deliveries.failures)
            deliveries.on_answers_sent()
        elif self.sending.part is not None:
            return None
        self._raise_reported_end(now_ms)
        end = max(self.reported_end, deliveries.end)
        deliveries.epochs.may_have_diverged = False
        part = self.sending.next_part(
            self._position.key, end, alone, most=self.max_ranges, read=deliveries.epochs.ends
        )
        if (gap := deliveries.large_gap) and any(end in gap for _, end in pairs(part.acked)):
            part.empty = (gap.start, gap.stop)
        if deliveries.lost:
            deliveries.lost.drop_below(self._position.committed)
            lost = (
                lost_range
                for acked in pairs(part.acked)
                for lost_range in deliveries.lost.parts(*acked)
            )
            part.lost = tuple(islice(lost, MAX_LOST_RANGES))
        return part

    def _raise_reported_end(self, now_ms: int) -> None:
        """Set `reported_end` for a request that is being built."""
        reach, (before, before_ms) = self._position.deliverable_end(), self._last_reach
        if reach != before:
            self._last_reach = reach, now_ms
            fetch_state = self._position.fetch_state
            is_caught_up = fetch_state is not None and not fetch_state.has_backlog
            is_steady = reach > before and now_ms < before_ms + AHEAD_MS
            if is_caught_up and is_steady and not self._position.suspect_end:
                reach, self.withdraw_ms = reach + REPORT_AHEAD, now_ms + AHEAD_MS
        if self.withdraw_ms is not None and self.withdraw_ms <= now_ms:
            self.reported_end, self.withdraw_ms = self._deliveries.end, None
        self.reported_end = max(self.reported_end, reach)

    def report(self) -> SettlePartition | None:
        """Build an entry that only raises `reported_end`, if `request` must wait for a response.

        Acknowledgements can take long, because the coordinator first checks that their records
        exist. Records that arrive meanwhile must not wait for that.
        """
        sending, epochs = self.sending, self._deliveries.epochs
        if sending is None or sending.part is None or not sending.may_report:
            return None
        is_isolating = self._position.suspect_end or sending.part.alone != NO_OFFSET
        reach = self._position.deliverable_end()
        if reach <= self.reported_end or is_isolating or epochs.may_have_diverged:
            return None
        self.reported_end, sending.may_report = reach, False
        return SettlePartition(*self._position.key, [], [], reach, NO_OFFSET, epochs.ends)

    def on_reported(self, overtaken: PendingAcks, *, is_stored: bool) -> None:
        """Handle the response to a `report`. After a failure, the next `request` repeats it."""
        overtaken.may_report = is_stored
        if not is_stored:
            self._position.close_gate()
            self.reported_end = min(self.reported_end, self._deliveries.end)

    def on_outcome_unknown(self) -> None:
        """Requeue the outstanding acknowledgements, because their outcome is unknown."""
        if self.sending is not None:
            self._deliveries.requeue_answers(self.sending.acked, self.sending.failed)
            self.sending = None
            # The coordinator may not have received the delivery end offset either.
            self.reported_end = min(self.reported_end, self._deliveries.end)

    def on_response(self, refusal: RinglogError | None) -> None:
        """Note the error, if any, that a settle response has for this partition."""
        self.refusal = refusal

    def on_refused_for_now(self) -> None:
        """Send the acknowledgements again, one range at a time, so that the lowest gets through."""
        self.on_outcome_unknown()
        self.max_ranges = 1

    def schedule_check(self, at_ms: int | None) -> None:
        """Ask for the committed offset at `at_ms`, or with None, only with the next ack."""
        self.next_check_ms = at_ms

    def start_flush(self) -> int:
        """Send the pending acknowledgements without delay. Return the round that stores them."""
        self.awaited_rounds = self.ack_rounds + (1 if self.sending is None else 2)
        return self.awaited_rounds

    def on_refused(self) -> None:
        """Drop the outstanding acknowledgements, which the coordinator refused permanently."""
        self.sending = self.next_check_ms = self.withdraw_ms = None
        self.ack_rounds += 1

    def on_stored(self) -> SettlePartition | None:
        """Drop and return the outstanding part, which the coordinator has stored."""
        assert self.sending is not None, "acknowledgements are outstanding"
        part = self.sending.part
        self.max_ranges = min(2 * self.max_ranges, CHUNK_BYTES)
        if self.sending.mark_part_stored():
            self.sending = None
            self.ack_rounds += 1
        return part
