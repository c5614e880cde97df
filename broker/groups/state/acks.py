"""What a member's verdicts lead to: settled, delivered again, or parked.

Owns attempts, backoff and the cap on what a ledger keeps. Must not know who may give a verdict on
a partition; for mode `shared` it says which records a member does not hold (`not_held`).

Invariants:
    VD1 A failure counts only when it names the delivery that is the latest: a verdict that comes
        twice, or after the record went on, changes nothing.
    VD2 An acknowledgement always settles, however late, unless the record is parking: its copy
        decides.
    VD3 A record is parked only after `max_attempts` deliveries that failed, or rejected.
        What its member did not get to comes again as the same delivery.
    VD4 A ledger keeps less than twice the cap of ranges, and whatever lets the committed offset
        advance is taken above that too.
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
from ringlog.client.group.offset_ranges import RangeSet, pairs
from ringlog.client.protocol.groups import GIVEN_BACK, REJECT, Failure

MAX_DELAY_MS = MAX_ATTEMPT = 2**31 - 1
GROUP_BACKOFF = -1
"""`Failure.delay_ms` that leaves the wait to the group's settings."""
AT_ONCE_MS = 0
"""A time that has come by the clock of any coordinator."""
_MAX_DOUBLINGS = 40
_JITTER = 0.2


class Judge(msgspec.Struct, frozen=True):
    """What a decision depends on besides the ledger. `now_ms` is the wall clock."""

    settings: Settings
    now_ms: int
    rng: random.Random
    max_unsettled: int = MAX_UNSETTLED


class Settlement(msgspec.Struct, frozen=True):
    """Commands, and whether some verdicts were not taken because the ledger is at its limit."""

    commands: list[AnyLedgerCommand]
    is_refused: bool = False


def verdicts_end(acked: Sequence[int], failed: Sequence[Failure]) -> int:
    """Exclusive end of all verdicts; 0: none. Above the high watermark: learn that anew first."""
    return max([*acked[-1:], *(failure.end for failure in failed)], default=0)


def settle(
    ledger: Ledger,
    acked: Sequence[int],
    failed: Sequence[Failure],
    *,
    member_id: str,
    high_watermark: int,
    judge: Judge,
) -> Settlement:
    """Judge verdicts of a member that may give them.

    What lies below the committed offset or at and above `high_watermark` (exclusive end) passes
    without effect. Raises InvalidRequest: ranges not sorted, or the ledger has not begun.
    """
    failed = _checked(ledger, acked, failed)
    taken, is_refused = _new_acks(ledger, acked, high_watermark), False
    failures = _new_failures(ledger, taken, failed, high_watermark)
    pieces = len(taken) // 2 + sum(len(ranges) // 2 for _, ranges in failures)
    if ledger.unsettled_ranges + pieces > 2 * judge.max_unsettled:
        kept = _within_limit(ledger, taken, failures)
        is_refused = kept != (taken, failures)
        taken, failures = kept
    commands: list[AnyLedgerCommand] = []
    if taken:
        commands.append(Settled(ledger.topic_uuid, ledger.partition, taken, 0, ledger.log_epoch))
    for failure, ranges in failures:
        commands.append(_failed(ledger, failure, ranges, member_id, judge))
    return Settlement(commands, is_refused)


def count_attempt(
    ledger: Ledger,
    start: int,
    end: int,
    reason: str,
    *,
    member_id: str,
    judge: Judge,
    may_park: bool,
) -> AnyLedgerCommand:
    """Count the delivery of records [start, end) that are out as failed.

    All are out for the same time. Without `may_park` they come again. And at once, so that a crash
    keeps the order; but for a killer that has had all its attempts and cannot be parked.
    """
    attempt = ledger.attempt_of(start)
    ranges = [start, end]
    is_last = attempt >= judge.settings.max_attempts
    if may_park and is_last:
        return _counted(ledger, ranges, attempt, reason, member_id, judge)
    following = attempt if is_last else attempt + 1
    return Retried(ledger.topic_uuid, ledger.partition, ranges, following, AT_ONCE_MS, reason)


def backoff_ms(attempt: int, judge: Judge) -> int:
    """Wait after delivery `attempt` failed: doubled each time, +-20 %, never above the cap."""
    settings = judge.settings
    doubled = settings.retry_backoff_ms << min(attempt - 1, _MAX_DOUBLINGS)
    capped = min(doubled, settings.retry_backoff_max_ms)
    most = min(1 + _JITTER, settings.retry_backoff_max_ms / max(1, capped))
    return round(capped * judge.rng.uniform(1 - _JITTER, most))


def not_held(
    ledger: Ledger, member_id: str, acked: Sequence[int], failed: Sequence[Failure]
) -> tuple[int, int] | None:
    """Mode `shared`: first records under a verdict that the member has no lease of.

    Verdicts that would change nothing need none: a repeated request is answered as the first was.
    Raises InvalidRequest: as `settle`.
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
    """Failures in order. Raises InvalidRequest."""
    if not ledger.has_begun:
        raise InvalidRequest(
            "a verdict on a partition that the group has not begun",
            hint="commit where it begins first (CommitOffsets with only_first)",
        )
    return _checked_shape(acked, failed)


def _checked_shape(acked: Sequence[int], failed: Sequence[Failure]) -> list[Failure]:
    """Failures in order. Raises InvalidRequest."""
    if len(acked) % 2 or any(low >= high for low, high in pairwise(acked)):
        raise InvalidRequest("acknowledged ranges are empty, unsorted, or touch")
    failed = sorted(failed, key=lambda failure: failure.start)
    if any(failure.start >= failure.end for failure in failed) or any(
        low.end > high.start for low, high in pairwise(failed)
    ):
        raise InvalidRequest("failed ranges are empty or overlap")
    if any(
        not (1 <= failure.attempt < MAX_ATTEMPT and failure.delay_ms >= GROUP_BACKOFF)
        or failure.delay_ms > MAX_DELAY_MS
        for failure in failed
    ):
        raise InvalidRequest(
            f"a failure's attempt is not 1 to {MAX_ATTEMPT - 1}, or its delay_ms not "
            f"{GROUP_BACKOFF} to {MAX_DELAY_MS}"
        )
    return failed


def _new_acks(ledger: Ledger, acked: Sequence[int], high_watermark: int) -> list[int]:
    """What of `acked` settles something. Settled parts within stay: they keep it in one piece."""
    taken: list[int] = []
    for lowest, highest in pairs(acked):
        start, end = max(lowest, ledger.committed), min(highest, high_watermark)
        if start < end:
            for first, last in ledger.parking.gaps(start, end):
                if not ledger.is_settled(first, last):
                    taken += (first, last)
    return taken


def _new_failures(
    ledger: Ledger, taken: list[int], failed: list[Failure], high_watermark: int
) -> list[tuple[Failure, list[int]]]:
    """For each failure that counts the records it counts for, flat."""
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
    """Parts of [start, end) whose latest delivery the failure is about (VD1)."""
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
    """What is taken at the limit: it moves the committed offset, joins ranges, or is the head.

    The failure of the oldest record is taken too, or nothing would ever come after it.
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
    ledger: Ledger, failure: Failure, ranges: list[int], member_id: str, judge: Judge
) -> AnyLedgerCommand:
    reason = failure.reason[:MAX_REASON_CHARACTERS]
    if failure.kind == GIVEN_BACK:
        key = (ledger.topic_uuid, ledger.partition)
        return Retried(*key, ranges, failure.attempt, judge.now_ms, reason)
    if failure.kind != REJECT:
        return _counted(
            ledger, ranges, failure.attempt, reason, member_id, judge, delay_ms=failure.delay_ms
        )
    if judge.settings.dead_letters:
        return _parking(ledger, ranges, failure.attempt, reason, member_id, judge)
    count = sum(end - start for start, end in pairs(ranges))
    return Settled(ledger.topic_uuid, ledger.partition, ranges, count, ledger.log_epoch)


def _counted(
    ledger: Ledger,
    ranges: list[int],
    attempt: int,
    reason: str,
    member_id: str,
    judge: Judge,
    *,
    delay_ms: int = GROUP_BACKOFF,
) -> AnyLedgerCommand:
    """Delivery `attempt` failed: another one, or the dead letters after the last."""
    is_last = attempt >= judge.settings.max_attempts
    if is_last and judge.settings.dead_letters:
        return _parking(ledger, ranges, attempt, reason, member_id, judge)
    if delay_ms == GROUP_BACKOFF:
        delay_ms = backoff_ms(_MAX_DOUBLINGS if is_last else attempt, judge)
    return Retried(
        ledger.topic_uuid, ledger.partition, ranges, attempt + 1, judge.now_ms + delay_ms, reason
    )


def _parking(
    ledger: Ledger, ranges: list[int], attempts: int, reason: str, member_id: str, judge: Judge
) -> ParkingStarted:
    return ParkingStarted(
        ledger.topic_uuid, ledger.partition, ranges, attempts, reason, member_id, judge.now_ms
    )
