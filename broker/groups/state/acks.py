"""Turns acks, nacks and rejects into commands that finish, retry or dead-letter records.

The caller checks that the member may acknowledge the records, using `first_unleased` in shared
mode.

- A failure counts only if it refers to the record's latest delivery, so a duplicate or outdated one
  changes nothing.
- An ack finishes a record however late it arrives, unless the record is already being
  dead-lettered.
- A record is dead-lettered only after `max_attempts` failed deliveries or a reject. A record that
  is returned unprocessed is redelivered with the same attempt number.
- A ledger holds at most about twice `max_unsettled` waiting ranges. Acknowledgements that help the
  committed offset advance are accepted even at that limit.
"""

import random
from collections.abc import Iterator, Sequence
from itertools import pairwise

import msgspec

from ringlog.broker.groups.state.commands import AnyLedgerCommand, ParkingStarted, Retried, Settled
from ringlog.broker.groups.state.ledger import MAX_UNSETTLED, Ledger
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.errors import InvalidRequest
from ringlog.client.group.failure_reasons import MAX_REASON_CHARACTERS
from ringlog.client.group.offset_ranges import RangeSet, merged, pairs
from ringlog.client.protocol.groups import REJECT, RELEASED, Failure

MAX_DELAY_MS = MAX_ATTEMPT = 2**31 - 1
GROUP_BACKOFF = -1
"""The `Failure.delay_ms` value that selects the group's backoff settings."""
IMMEDIATELY_MS = 0
"""A retry time that is in the past on every coordinator's clock."""
_MAX_DOUBLINGS = 40
_JITTER = 0.2


class AckContext(msgspec.Struct, frozen=True):
    """The inputs to a decision other than the ledger. `now_ms` is wall-clock time."""

    settings: Settings
    now_ms: int
    rng: random.Random
    max_unsettled: int = MAX_UNSETTLED


class AckResult(msgspec.Struct, frozen=True):
    """The commands to apply, and whether a full ledger rejected some acknowledgements."""

    commands: list[AnyLedgerCommand]
    is_refused: bool = False


def acknowledged_end(acked: Sequence[int], failed: Sequence[Failure]) -> int:
    """Return the exclusive end of all acked and failed ranges, or 0 if there are none."""
    return max([*acked[-1:], *(failure.end for failure in failed)], default=0)


def settle(
    ledger: Ledger,
    acked: Sequence[int],
    failed: Sequence[Failure],
    *,
    member_id: str,
    high_watermark: int,
    ack_context: AckContext,
    lost: Sequence[tuple[int, int]] = (),
) -> AckResult:
    """Return the commands for a member's acks and failures.

    Offsets below the committed offset, or at or above `high_watermark`, are ignored. `lost` holds
    the acked ranges whose records were lost to damage.

    Raises:
        InvalidRequest: The ranges are malformed, or the partition has no committed offset.
    """
    failed = _checked(ledger, acked, failed)
    taken, is_refused = _new_acks(ledger, acked, high_watermark), False
    failures = _new_failures(ledger, taken, failed, high_watermark)
    pieces = max(len(taken) // 2, sum(len(ranges) // 2 for _, ranges in failures))
    if ledger.waiting_ranges + pieces > 2 * ack_context.max_unsettled:
        kept = _within_limit(ledger, taken, failures)
        is_refused = kept != (taken, failures)
        taken, failures = kept
    commands: list[AnyLedgerCommand] = []
    if taken:
        key, count = (ledger.topic_uuid, ledger.partition), _count_lost(ledger, taken, lost)
        commands.append(Settled(*key, taken, 0, ledger.log_epoch, count))
    for failure, ranges in failures:
        commands.append(_failed(ledger, failure, ranges, member_id, ack_context))
    return AckResult(commands, is_refused)


def with_empty(ledger: Ledger, acked: list[int], empty: tuple[int, int] | None) -> list[int]:
    """Add the unleased parts of a range without records to these flat ranges."""
    if empty is None or empty[0] >= empty[1]:
        return acked
    _checked(ledger, acked, ())
    return merged([*acked, *(edge for part in ledger.leases.gaps(*empty) for edge in part)])


def count_attempt(
    ledger: Ledger,
    start: int,
    end: int,
    reason: str,
    *,
    member_id: str,
    ack_context: AckContext,
    may_dead_letter: bool,
) -> AnyLedgerCommand:
    """Return the command that charges an attempt to the in-flight records [start, end).

    All of the records must have the same attempt number. They are retried without backoff, so that
    a crash preserves their order. The exception is the last attempt with `may_dead_letter` set: the
    records are then dead-lettered, or retried after the maximum backoff if dead letters are
    disabled.
    """
    attempt = ledger.attempt_of(start)
    ranges = [start, end]
    is_last = attempt >= ack_context.settings.max_attempts
    if may_dead_letter and is_last:
        return _retry_or_dead_letter(ledger, ranges, attempt, reason, member_id, ack_context)
    following = attempt if is_last else attempt + 1
    return Retried(ledger.topic_uuid, ledger.partition, ranges, following, IMMEDIATELY_MS, reason)


def backoff_ms(attempt: int, ack_context: AckContext) -> int:
    """Return the delay after a failed attempt: exponential, with 20 % jitter, and capped."""
    settings = ack_context.settings
    doubled = settings.retry_backoff_ms << min(attempt - 1, _MAX_DOUBLINGS)
    capped = min(doubled, settings.retry_backoff_max_ms)
    most = min(1 + _JITTER, settings.retry_backoff_max_ms / max(1, capped))
    return round(capped * ack_context.rng.uniform(1 - _JITTER, most))


def first_unleased(
    ledger: Ledger, member_id: str, acked: Sequence[int], failed: Sequence[Failure]
) -> tuple[int, int] | None:
    """Return the first acknowledged range that a shared-mode member has not leased, or None.

    Acknowledgements that would change nothing need no lease, so a retried request succeeds again.

    Raises:
        InvalidRequest: The ranges are malformed.
    """
    _checked_shape(acked, failed)
    for start, end in pairs(acked):
        for first, last in ledger.unsettled(start, end):
            missing = _unleased(ledger, member_id, first, last)
            if missing is not None:
                return missing
    for failure in failed:
        for first, last in _latest(ledger, failure, failure.start, failure.end):
            missing = _unleased(ledger, member_id, first, last)
            if missing is not None:
                return missing
    return None


def _unleased(ledger: Ledger, member_id: str, start: int, end: int) -> tuple[int, int] | None:
    place = start
    for first, last, lease in ledger.leases.within(start, end):
        if first > place or lease.member_id != member_id:
            break
        place = last
    return (place, end) if place < end else None


def _checked(ledger: Ledger, acked: Sequence[int], failed: Sequence[Failure]) -> list[Failure]:
    """Validate a request against the ledger and return its failures sorted by offset."""
    if not ledger.has_offset:
        raise InvalidRequest(
            "cannot acknowledge records of a partition that has no committed offset",
            hint="set the initial offset first (CommitOffsets with only_first)",
        )
    return _checked_shape(acked, failed)


def _checked_shape(acked: Sequence[int], failed: Sequence[Failure]) -> list[Failure]:
    """Validate the ranges, attempts and delays, and return the failures sorted by offset."""
    if len(acked) % 2 or any(low >= high for low, high in pairwise(acked)):
        raise InvalidRequest("acknowledged ranges must be sorted, non-empty and non-adjacent")
    failed = sorted(failed, key=lambda failure: failure.start)
    if any(failure.start >= failure.end for failure in failed) or any(
        low.end > high.start for low, high in pairwise(failed)
    ):
        raise InvalidRequest("failed ranges must be non-empty and must not overlap")
    if any(
        not (1 <= failure.attempt < MAX_ATTEMPT and failure.delay_ms >= GROUP_BACKOFF)
        or failure.delay_ms > MAX_DELAY_MS
        for failure in failed
    ):
        raise InvalidRequest(
            f"a failure's attempt must be 1 to {MAX_ATTEMPT - 1}, and its delay_ms must "
            f"be {GROUP_BACKOFF} to {MAX_DELAY_MS}"
        )
    return failed


def _new_acks(ledger: Ledger, acked: Sequence[int], high_watermark: int) -> list[int]:
    """Return the acked ranges that finish new records, without splitting at finished ones."""
    taken: list[int] = []
    for lowest, highest in pairs(acked):
        start, end = max(lowest, ledger.committed), min(highest, high_watermark)
        if start < end:
            for first, last in ledger.parking.gaps(start, end):
                if not ledger.is_settled(first, last):
                    taken += (first, last)
    return taken


def _count_lost(ledger: Ledger, taken: list[int], lost: Sequence[tuple[int, int]]) -> int:
    """Return how many of the `lost` offsets are finished for the first time by `taken`."""
    if not lost:
        return 0
    damaged = RangeSet(merged([edge for one in lost if one[0] < one[1] for edge in one]))
    parts = (part for acked in pairs(taken) for part in damaged.parts(*acked))
    return sum(end - start for part in parts for start, end in ledger.unsettled(*part))


def _new_failures(
    ledger: Ledger, taken: list[int], failed: list[Failure], high_watermark: int
) -> list[tuple[Failure, list[int]]]:
    """Return each effective failure with the flat ranges that it applies to."""
    if not failed:
        return []
    acked = RangeSet(taken)
    found = []
    for failure in failed:
        ranges: list[int] = []
        for start, end in acked.gaps(failure.start, min(failure.end, high_watermark)):
            for first, last in _latest(ledger, failure, start, end):
                if ranges and ranges[-1] == first:
                    ranges[-1] = last
                else:
                    ranges += (first, last)
        if ranges:
            found.append((failure, ranges))
    return found


def _latest(ledger: Ledger, failure: Failure, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the parts of [start, end) for which `failure` refers to the latest delivery."""
    for first, last in ledger.unsettled(start, end):
        at = first
        for begin, stop, waiting in ledger.retries.within(first, last):
            if at < begin:
                yield at, begin
            if failure.attempt >= waiting.attempt:
                yield begin, stop
            at = stop
        if at < last:
            yield at, last


def _within_limit(
    ledger: Ledger, taken: list[int], failures: list[tuple[Failure, list[int]]]
) -> tuple[list[int], list[tuple[Failure, list[int]]]]:
    """Return the acknowledgements that a full ledger still accepts.

    These are acks that advance the committed offset or add no range, and a failure of the oldest
    record, which could otherwise never be retried.
    """
    head = ledger.committed
    kept: list[int] = []
    for start, end in pairs(taken):
        if start <= head or ledger.settled.growth(start, end) <= 0:
            kept += (start, end)
        if start <= head:
            head = ledger.settled.first_gap(end)
    first = [(failure, ranges[:2]) for failure, ranges in failures if ranges[0] <= head < ranges[1]]
    return kept, first


def _failed(
    ledger: Ledger, failure: Failure, ranges: list[int], member_id: str, ack_context: AckContext
) -> AnyLedgerCommand:
    reason = failure.reason[:MAX_REASON_CHARACTERS]
    if failure.kind == RELEASED:
        key = (ledger.topic_uuid, ledger.partition)
        due_ms = ack_context.now_ms + max(0, failure.delay_ms)
        return Retried(*key, ranges, failure.attempt, due_ms, reason)
    if failure.kind != REJECT:
        return _retry_or_dead_letter(
            ledger,
            ranges,
            failure.attempt,
            reason,
            member_id,
            ack_context,
            delay_ms=failure.delay_ms,
        )
    if ack_context.settings.dead_letters:
        return _dead_letter(ledger, ranges, failure.attempt, reason, member_id, ack_context)
    count = sum(end - start for start, end in pairs(ranges))
    return Settled(ledger.topic_uuid, ledger.partition, ranges, count, ledger.log_epoch)


def _retry_or_dead_letter(
    ledger: Ledger,
    ranges: list[int],
    attempt: int,
    reason: str,
    member_id: str,
    ack_context: AckContext,
    *,
    delay_ms: int = GROUP_BACKOFF,
) -> AnyLedgerCommand:
    """Return the command that retries a failed delivery, or dead-letters the last attempt."""
    is_last = attempt >= ack_context.settings.max_attempts
    if is_last and ack_context.settings.dead_letters:
        return _dead_letter(ledger, ranges, attempt, reason, member_id, ack_context)
    if delay_ms == GROUP_BACKOFF:
        delay_ms = backoff_ms(_MAX_DOUBLINGS if is_last else attempt, ack_context)
    return Retried(
        ledger.topic_uuid,
        ledger.partition,
        ranges,
        attempt + 1,
        ack_context.now_ms + delay_ms,
        reason,
    )


def _dead_letter(
    ledger: Ledger,
    ranges: list[int],
    attempts: int,
    reason: str,
    member_id: str,
    ack_context: AckContext,
) -> ParkingStarted:
    return ParkingStarted(
        ledger.topic_uuid, ledger.partition, ranges, attempts, reason, member_id, ack_context.now_ms
    )
