"""Fail in-flight records that are not acknowledged within the ack timeout.

With `ack_policy="commit"` there is no such timeout, except for records that could not be
deserialized, which `commit` does not ack. `client.consumer.poll_liveness` watches the polls.

The default timeout has two exceptions, for the loops of programs that know nothing of it:

- The record that the application is working on has `max_processing_ms`. Its ack timeout starts only
  when the application asks for the next record.
- If the application has never answered a record, an overdue one is returned without an attempt, and
  the next poll raises.

An application is *starved* when it waits for more records before it acknowledges, while
poison-record isolation withholds more records until it has acknowledged. This deadlock is handled
specially:

- No record times out while the application is starved, or within one ack timeout afterwards.
  Instead, all timeouts restart and the member asks the coordinator to end isolation.
- If the coordinator refuses, the next overdue record fails together with the rest of its poll
  batch. Otherwise each record would stall the group for two more timeouts.

With `ack_policy="commit"`, no timeout ends such a wait. After `GIVE_WAY_MS`, `gives_way` is set
instead, and whatever withholds records stops doing so until the application next answers.
"""

import logging
from collections.abc import Callable, Iterable, Sequence

from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.group.acks.in_flight_blocks import (
    ACKED,
    OPEN,
    Block,
    PartitionDeliveries,
    Span,
)
from ringlog.client.group.acks.poll_timeout import Overdue, PollBatch
from ringlog.client.protocol.groups import ACK_TIMEOUT, NOT_SEEN, RELEASED
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

ACK_TIMEOUT_MS = 30_000
GIVE_WAY_MS = 5_000

_NEVER_ACKS = (
    "%s: record %d was not acknowledged within %d ms, and this consumer has "
    "acknowledged nothing so far"
)
_HOW_TO_ACK = (
    "call ack(record) for each record, or set ack_policy='after'; if you collect records over "
    "several polls, set ack_policy='commit', which has no timeout for each record"
)
_CLOSED_WITHOUT_ACKS = (
    "this consumer acknowledged none of its records, so group %r will get them all again. Unlike "
    "Kafka's, it does not commit when it closes: call commit(records), or use run(handler)"
)
_STARVED = (
    "%s: record %d was not acknowledged within %d ms, and after a consumer crash no "
    "more records are delivered until it is. %s; a program that collects records "
    "should also acknowledge them when poll() returns nothing"
)
_ENDING_ISOLATION = "Asking the group to stop searching for a poison record"
_ISOLATION_KEPT = "The record fails because the group has had too many crashes without progress"

type _Blocks = list[tuple[PartitionDeliveries, Block]]


class AckTimeouts:
    """The ack timeout state of one consumer. Guarded by the consumer's lock."""

    def __init__(self) -> None:
        self.fail_overdue: Callable[[PartitionDeliveries, Span, str, int], None] = _use_attempts
        """Gets the records that have timed out, the reason and the time."""
        self._now_ms = 0
        self.waits_for_commit = False
        """Whether `ack_policy` is "commit"."""
        self.is_applications = True
        """False if a library polls ahead of its application, which may have seen no record."""
        self.last_ack_ms = 0
        """The time at which an acknowledgement from the application was last noticed."""
        self.has_late_ack = False
        """Whether an acknowledgement arrived too late, which shows that the slow work has finished.
        """
        self.is_isolating = False
        """Whether isolation is withholding records until those in flight are acknowledged."""
        self.starved: TopicPartition | None = None
        """The partition for which the end of isolation is requested, until the response arrives."""
        self.gives_way = False
        """Whether records must not be withheld until the application answers those that it has."""
        self._withheld_ms: int | None = None
        self.is_refused = False
        """Whether the coordinator refused to end isolation."""
        self.never_acks: RinglogError | None = None
        """The error that the next poll raises."""
        self._working: tuple[tuple[Block, int] | None, int] = None, 0
        """The last record that the application has received, and since when it has had it."""
        self._grace_until_ms = 0
        """A record that times out before this time was in flight while the application starved."""
        self._has_new_ack = self._skip_warning = False

    def note_late_ack(self) -> None:
        """Note an answer for a record that is no longer in flight."""
        self.has_late_ack = True

    def end_starvation(self, *, is_refused: bool | None = None) -> None:
        """Clear `starved`. `is_refused` is the coordinator's answer, if it gave one."""
        self.starved = None
        if is_refused is not None:
            self.is_refused = is_refused

    def note_ack(self) -> None:
        """Note that the application has acknowledged a record."""
        self._has_new_ack = self._skip_warning = True
        self._withheld_ms, self.gives_way = None, False

    def note_withholding(self, now_ms: int, *, is_waiting: bool, is_withheld: bool) -> None:
        """Update `gives_way`. `is_waiting` says that the application polls with records in hand."""
        if not (is_withheld or self.gives_way):
            self._withheld_ms = None
        elif is_waiting and self._withheld_ms is None:
            self._withheld_ms = now_ms
        elif is_waiting and self._withheld_ms is not None:
            self.gives_way = now_ms >= self._withheld_ms + GIVE_WAY_MS

    def skip_warning(self) -> None:
        """Note that the application answers in another way, such as with a transaction."""
        self._skip_warning = True

    def warn_unless_answered(self, group_id: str) -> None:
        """Call this when a consumer that has delivered records closes normally."""
        if self.is_applications and not self._skip_warning:
            log.warning(_CLOSED_WITHOUT_ACKS, group_id)

    def spare_current(
        self, current: tuple[Block, int] | None, now_ms: int, timeout_ms: int, longest_ms: int
    ) -> None:
        """Restart the default timeout of the record that the application is working on.

        `current` is the last record that it has received, unless it has asked for more since.
        """
        if current != self._working[0]:
            self._working = current, now_ms
        if current is None or not self._has_exceptions(timeout_ms):
            return
        block, place = current
        if block.poll_batch is not None:
            since_ms = max(self._working[1], self.last_ack_ms)  # it has moved on with each ack
            if now_ms < since_ms + longest_ms - timeout_ms:
                block.poll_batch.restart(now_ms)
        elif now_ms < self._working[1] + longest_ms - timeout_ms:
            block.restart_timeout_of_last(place, now_ms)

    def _has_exceptions(self, timeout_ms: int) -> bool:
        return self.is_applications and timeout_ms == ACK_TIMEOUT_MS and not self.waits_for_commit

    def check(
        self,
        busy: Sequence[PartitionDeliveries],
        now_ms: int,
        timeout_ms: int,
        longest_ms: int,
        *,
        is_requested: bool,
    ) -> None:
        """Fail the records whose time has run out.

        Args:
            busy: The partitions that have records in flight.
            now_ms: The current time.
            timeout_ms: The ack timeout. It starts when the application receives the record or, in a
                poll batch, when the previous record is acknowledged.
            longest_ms: The time allowed for the rest of a poll batch after one record times out.
            is_requested: Whether the application is waiting for more records.
        """
        self._now_ms = now_ms
        # No clock runs for the other blocks, of which thousands may wait behind a busy key.
        blocks = [
            (deliveries, block)
            for deliveries in busy
            for block in deliveries.blocks
            if block.extended or block.seen or block.poll_batch is not None
        ]
        self._check_starvation(blocks, now_ms, timeout_ms, is_requested=is_requested)
        lists: dict[PollBatch, _Blocks] = {}
        for deliveries, block in blocks:
            for place, deadline in block.overrun(now_ms):
                reason = _timeout_reason(deadline.time_ms)
                if deadline.kind == ACK_TIMEOUT:
                    self.fail_overdue(deliveries, Span(block, place, place + 1), reason, now_ms)
                else:
                    deliveries.fail(block, place, place + 1, deadline.kind, reason)
            if self.waits_for_commit and not block.is_undecodable:
                continue
            for start, end in block.expired(now_ms, timeout_ms):
                self._expire(deliveries, block, start, end, timeout_ms)
            if block.poll_batch is not None:
                lists.setdefault(block.poll_batch, []).append((deliveries, block))
        if self._has_new_ack or self.has_late_ack:
            self.last_ack_ms, self._has_new_ack = now_ms, False
        for poll_batch, listed in lists.items():
            self._check_poll_batch(poll_batch, listed, now_ms, timeout_ms, longest_ms)
        self.has_late_ack = False

    def _check_starvation(
        self, blocks: _Blocks, now_ms: int, timeout_ms: int, *, is_requested: bool
    ) -> None:
        """Relieve an application that has been starved for too long."""
        is_starved = self.is_isolating and is_requested
        overdue = []
        if self.waits_for_commit:
            timeout_ms = GIVE_WAY_MS
            if is_starved and self.gives_way and self.starved is None:
                overdue = [pair for pair in blocks if OPEN in pair[1].marks]
        else:
            if is_starved and self.starved is None:
                self._grace_until_ms = now_ms + timeout_ms
            # This also applies after isolation has ended, for example at another member's request,
            # because the wait has already used up the timeout.
            if is_starved or now_ms < self._grace_until_ms:
                overdue = [pair for pair in blocks if pair[1].is_late(now_ms, timeout_ms)]
        if overdue:
            self._end_wait(blocks, overdue, now_ms, timeout_ms)

    def _end_wait(self, blocks: _Blocks, overdue: _Blocks, now_ms: int, timeout_ms: int) -> None:
        """Ask to end isolation, and restart the timeouts. After a refusal, fail the `overdue`."""
        _, late = overdue[0]
        offset, then = (
            late.base + late.marks.find(OPEN),
            _ISOLATION_KEPT if self.is_refused else _ENDING_ISOLATION,
        )
        log.warning(_STARVED, late.partition, offset, timeout_ms, then)
        self._skip_warning = True  # suppress the less specific "never acks" warning
        if self.is_refused:
            self.is_refused = self.gives_way = False
            self._withheld_ms = None
            for deliveries, block in overdue:
                if block.poll_batch is not None or self.waits_for_commit:  # others expire anyway
                    seen = block.seen[-1][0] if block.seen else block.size
                    for start, end in block.skipped_before(block.serial, seen):
                        self._expire(deliveries, block, start, end, timeout_ms)
            return
        self.starved = late.partition
        for _, block in blocks:
            block.restart_timeout(now_ms)

    def _check_poll_batch(
        self,
        poll_batch: PollBatch,
        blocks: _Blocks,
        now_ms: int,
        timeout_ms: int,
        longest_ms: int,
    ) -> None:
        deliveries, block = min(blocks, key=lambda one: one[1].serial)
        place = block.marks.find(OPEN)
        if self.has_late_ack or ACKED in block.marks:
            # An ack came too late, or after the acks were collected. Do not charge the next record
            # with the time that the previous one took.
            poll_batch.note_progress()
        own = block.extended.get(place)
        time_ms, until_ms = (timeout_ms, 0) if own is None else (own.time_ms, own.late_ms)
        overdue = poll_batch.overdue(now_ms, time_ms, longest_ms, until_ms)
        if overdue is Overdue.BATCH:
            for deliveries, block in blocks:
                deliveries.return_block(block)
        elif overdue is Overdue.RECORD and place >= 0:  # negative if just acked
            if poll_batch.has_gaps:
                # The application may be busy with a taken-back record, so count no attempt.
                deliveries.fail(block, place, place + 1, RELEASED, NOT_SEEN)
            else:
                self._expire(deliveries, block, place, place + 1, time_ms)
            poll_batch.note_timed_out(block.serial, place)
            # Skipped records get the full timeout even if `extend` gave this one less.
            for deliveries, block in blocks if time_ms >= timeout_ms else ():
                for start, end in block.skipped_before(*poll_batch.reached):
                    self._expire(deliveries, block, start, end, timeout_ms)

    def _is_working_on(self, block: Block, place: int) -> bool:
        if (current := self._working[0]) is None:
            return False
        if block.poll_batch is not None:
            return block.poll_batch is current[0].poll_batch
        return (block, place) == current

    def _expire(
        self, deliveries: PartitionDeliveries, block: Block, start: int, end: int, timeout_ms: int
    ) -> None:
        if not self._skip_warning:
            text = _NEVER_ACKS % (deliveries.partition, block.base + start, timeout_ms)
            if self._has_exceptions(timeout_ms) and not self._is_working_on(block, start):
                self.never_acks = InvalidArgument(text, hint=_HOW_TO_ACK)
                deliveries.fail(block, start, end, RELEASED, NOT_SEEN)
                return
            self._skip_warning = True
            log.warning("%s: %s", text, _HOW_TO_ACK)
        span = Span(block, start, end)
        self.fail_overdue(deliveries, span, _timeout_reason(timeout_ms), self._now_ms)


def _use_attempts(deliveries: PartitionDeliveries, span: Span, reason: str, _now_ms: int) -> None:
    deliveries.fail(*span, ACK_TIMEOUT, reason)


def postpone_timeouts(partitions: Iterable[PartitionDeliveries], time_ms: int) -> None:
    """Postpone all ack timeouts by `time_ms`, except deadlines set for individual records."""
    blocks = [block for deliveries in partitions for block in deliveries.blocks]
    for block in blocks:
        block.postpone_timeout(time_ms)
    for poll_batch in {block.poll_batch for block in blocks if block.poll_batch is not None}:
        poll_batch.postpone(time_ms)


def latest_deadline_ms(partitions: Iterable[PartitionDeliveries], timeout_ms: int) -> int:
    """Return the latest deadline set by `extend` or by a poll batch, or 0 if there is none."""
    until_ms = 0
    for deliveries in partitions:
        for block in deliveries.blocks:
            given = [deadline.late_ms for deadline in block.extended.values()]
            if block.poll_batch is not None and not block.poll_batch.is_stuck:
                given.append(block.poll_batch.since_ms + timeout_ms)
            until_ms = max(until_ms, *given, 0)
    return until_ms


def _timeout_reason(time_ms: int) -> str:
    return f"not acknowledged within {time_ms} ms"
