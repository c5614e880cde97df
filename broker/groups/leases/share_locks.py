"""Does for Kafka's share consumers what a native client does for its own leases.

A native client times out its records and names the attempt that failed. A share consumer does
neither. Deadlines are not stored, so a new coordinator gives every lease a full `ack_timeout_ms`.
"""

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from ringlog.broker.groups.state.acks import (
    GROUP_BACKOFF,
    AckContext,
    backoff_ms,
    count_attempt,
    settle,
)
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import AnyLedgerCommand, LetGo, Retried
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.lease_policy import FINAL_CHECK_REASON, needs_final_check
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.settings import Settings
from ringlog.broker.groups.state.spans import Spans
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.client.errors import BrokerError, FencedMember
from ringlog.client.group.offset_ranges import pairs
from ringlog.client.protocol.groups import ACK_TIMEOUT, RELEASED, Failure, SettlePartition

CHECK_INTERVAL_MS = 100
EXPIRED = "its lock expired before it was acknowledged"
CLOSED = "its share consumer closed without acknowledging it"
EXTRA_CLOSES = 2
"""How many deliveries beyond `max_attempts` a record gets while its consumers keep closing."""
CLOSING_MS = 1_000
"""For this long after an ack, a consumer may be about to close.

A close can queue behind a waiting fetch, which by default takes up to 500 ms.
"""


class ShareLocks:
    """Expires the leases of one group's share consumers."""

    def __init__(
        self, runtime: Runtime, group: Group, fail: Callable[[Ledger, str, Failure], None]
    ) -> None:
        """`fail` applies a failure in the name of a member."""
        self._runtime = runtime
        self._group = group
        self._fail = fail
        self._deadlines: dict[PartitionKey, Spans[int]] = {}
        self._acked_ms: dict[str, int] = {}
        """The time of each member's latest ack, if that was recent."""
        self._timer: Timer | None = None
        if any(map(group.membership.is_share_consumer, group.membership.members)):
            self._check_later()

    def restart(self, key: PartitionKey, start: int, end: int) -> None:
        """Note a new or renewed lease, which gets its deadline at the next check."""
        if key in self._deadlines:
            self._deadlines[key].cut(start, end)
        self._check_later()

    def note_ack(self, member_id: str) -> None:
        """Note that a share consumer has finished with some of its records."""
        self._acked_ms[member_id] = self._runtime.monotonic_ms()

    def may_be_closing(self, member_id: str) -> bool:
        """Return True for a share consumer whose latest ack is less than `CLOSING_MS` old."""
        acked_ms = self._acked_ms.get(member_id)
        return acked_ms is not None and self._runtime.monotonic_ms() < acked_ms + CLOSING_MS

    def drop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _check_later(self) -> None:
        if self._timer is None:
            due_ms = self._runtime.monotonic_ms() + CHECK_INTERVAL_MS
            self._timer = self._runtime.call_at(due_ms, self._check)

    def _check(self) -> None:
        self._timer = None
        now_ms = self._runtime.monotonic_ms()
        self._acked_ms = {one: at for one, at in self._acked_ms.items() if now_ms < at + CLOSING_MS}
        before = self._deadlines
        self._deadlines = {}
        expired = []
        for key, ledger in self._group.active.items():
            for start, end, lease in ledger.leases:
                if not self._group.membership.is_share_consumer(lease.member_id):
                    continue
                deadlines = self._deadlines.setdefault(key, Spans())
                deadlines.put(start, end, now_ms + self._group.settings.ack_timeout_ms)
                for first, last, due_ms in before[key].within(start, end) if key in before else ():
                    deadlines.put(first, last, due_ms)
                    if due_ms <= now_ms:
                        failure = Failure(
                            first, last, ACK_TIMEOUT, GROUP_BACKOFF, EXPIRED, lease.attempt
                        )
                        expired.append((ledger, lease.member_id, failure))
        if self._deadlines:
            self._check_later()
        with suppress(BrokerError):  # if the append fails, the next check tries again
            for ledger, member_id, failure in expired:
                self._fail(ledger, member_id, failure)


def expire(
    ledger: Ledger, member_id: str, failure: Failure, ack_context: AckContext
) -> list[AnyLedgerCommand]:
    """Return the commands for an expired lock.

    As in Kafka, each of its records is charged an attempt. But one record that crashes or hangs its
    consumer expires the locks of hundreds. So their last attempt is a final check (see
    `poison_isolation`), and only a lock that expires in that check can dead-letter a record.
    """
    start = failure.start
    end = failure.end
    if _is_in_final_check(ledger, start) or failure.attempt + 1 < ack_context.settings.max_attempts:
        return settle(
            ledger, [], [failure], member_id=member_id, high_watermark=end, ack_context=ack_context
        ).commands
    retry = count_attempt(
        ledger,
        start,
        end,
        FINAL_CHECK_REASON,
        member_id=member_id,
        ack_context=ack_context,
        may_dead_letter=False,
    )
    return [retry, _suspect_below(ledger, end)]


def close(
    ledger: Ledger, member_id: str, held: Failure, ack_context: AckContext
) -> list[AnyLedgerCommand]:
    """Return the commands for records that a share consumer still holds when it closes.

    Its application may have failed on one of them, or its client may only have prefetched them.
    The protocol does not say which. So they are charged as if their lock had expired, and return
    without backoff.

    Even the single record of a final check may only have been prefetched. The next consumer then
    accepts it, whereas a poison record ends that consumer too. So the check is repeated
    `EXTRA_CLOSES` times before it dead-letters the record. The repeats do wait for the backoff.
    Otherwise, when a whole pool stops, the record would pass at once through the waiting fetches
    of consumers that are already closing. The last repeat has a further guard (`is_last_check`).
    """
    last_attempt = ack_context.settings.max_attempts + EXTRA_CLOSES
    if _is_in_final_check(ledger, held.start) and held.attempt < last_attempt:
        retry = Retried(
            ledger.topic_uuid,
            ledger.partition,
            [held.start, held.end],
            held.attempt + 1,
            ack_context.now_ms + backoff_ms(held.attempt, ack_context),
            FINAL_CHECK_REASON,
        )
        return [retry, _suspect_below(ledger, held.end)]
    # With dead letters off, a poison record stays, and must not end consumers without a pause.
    delay_ms = GROUP_BACKOFF if held.attempt >= last_attempt else 0
    failure = replace(held, kind=ACK_TIMEOUT, delay_ms=delay_ms, reason=CLOSED)
    return expire(ledger, member_id, failure, ack_context)


def is_last_check(ledger: Ledger, offset: int, settings: Settings) -> bool:
    """Return True for a record that is dead-lettered if its next consumer closes.

    It must not go to a consumer that `may_be_closing`. In a rolling deployment, such a consumer is
    the most likely to get it each time:

    1. A worker is told to stop, finishes its job, and acknowledges it.
    2. It is now the only idle member, so its prefetch acquires the suspect.
    3. It closes, without its application having seen that record.
    """
    return (
        settings.dead_letters
        and needs_final_check(ledger, offset)
        and ledger.attempt_of(offset) >= settings.max_attempts + EXTRA_CLOSES
    )


def _is_in_final_check(ledger: Ledger, offset: int) -> bool:
    lease = ledger.leases.get(offset)
    return lease is not None and lease.is_alone and needs_final_check(ledger, offset)


def _suspect_below(ledger: Ledger, end: int) -> LetGo:
    """Return the command that makes suspects. It names no member, so all locks stay valid."""
    return LetGo(ledger.topic_uuid, ledger.partition, "", end)


def holds_locks(group: Group, member_id: str) -> bool:
    """Return True if a member has any lease."""
    leases = (lease for ledger in group.active.values() for _, _, lease in ledger.leases)
    return any(lease.member_id == member_id for lease in leases)


def has_finished_leaving(group: Group, member_id: str) -> bool:
    """Return True for a share consumer that only stayed for its locks, and has none left."""
    return (
        group.membership.is_share_consumer(member_id)
        and not group.membership.members[member_id].topics
        and not holds_locks(group, member_id)
    )


def with_attempts(
    ledger: Ledger, member_id: str, row: SettlePartition, log_start: int
) -> SettlePartition:
    """Return a share consumer's row with the attempt numbers of its leases.

    Raises FencedMember unless it holds every record, except those returned unprocessed and those
    below `log_start`, whose leases ended when they were deleted.
    """

    def held(start: int, end: int) -> list[tuple[int, int, int]]:
        leases = ledger.leases.within(start, end)
        return [(low, high, one.attempt) for low, high, one in leases if one.member_id == member_id]

    processed = [(one.start, one.end) for one in row.failed if one.kind != RELEASED]
    for lowest, end in (*pairs(row.acked), *processed, *row.renewed):
        start = max(lowest, log_start)
        if start < end and sum(last - first for first, last, _ in held(start, end)) != end - start:
            raise FencedMember(
                f"member {member_id} does not hold the lock on offsets {start} to {end - 1}",
                hint="acknowledge each record once, before its lock expires",
            )
    failed = [
        replace(one, start=first, end=last, attempt=attempt)
        for one in row.failed
        for first, last, attempt in held(one.start, one.end)
    ]
    return replace(row, failed=failed)
