"""Finds poison records: decides which records are charged an attempt when a member crashes.

A record that crashes its consumer must be found without dead-lettering a healthy one. The outcome
depends on what the member had in flight, across all of its partitions:

- One isolated record. That record is the cause and is charged an attempt. Only in this case can a
  crash dead-letter a record.
- An isolation batch. Each of its unfinished records is charged an attempt and is then redelivered
  alone, so that the next crash identifies the cause.
- Anything else. The first record of each partition (of its oldest leases in shared mode) is
  charged an attempt. Most crashes have nothing to do with a record, so the records are redelivered
  at full speed, and the ledger only remembers them (`crashed`). If a member crashes again before
  the group has got past them, all that it had in flight in that partition become suspects
  (`careful_until`), and are delivered in isolation batches. So they do if the charged record has
  only its last attempt left.

In shared mode, a member may hold overdue leases beside these (see `isolation_limit`). An overdue
batch is charged only if the member had no newer batch. A record that was not all that its member
held is never dead-lettered. If it is out of attempts, it gets a *final check*: it waits for a
member that holds nothing at all, and never becomes overdue.

Retries that are not yet due cannot have been in flight and are not charged. Neither are suspects
outside the current batch.

A batch of several records contains only first attempts. Between explicit commits, a record is
therefore charged at most once for a crash that another record caused. If isolation was abandoned,
it can be charged once more, and at each crash if it shares its member with overdue leases.
"""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from ringlog.broker.groups.state.acks import AckContext, count_attempt
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import AnyLedgerCommand, LetGo
from ringlog.broker.groups.state.lease_policy import FINAL_CHECK_REASON, isolation_batch
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.group.offset_ranges import merged

MAX_BATCH_RECORDS = 500
"""Maximum records in an isolation batch. Finishing this many after a crash counts as progress.

Finishing fewer does not, or a consumer that acks a little before it meets the poison record would
crash once for each record on the way.
"""

MAX_CHARGED_LEASES = 4
"""For each partition. Behind a busy key, the acks of other keys cut a lease into thousands, and no
handler has seen their records.
"""

FAST_BATCH_MS = 2_000
MAX_WAIVERS = 3

CRASH_REASON = "its consumer was lost while it had this record"


class HeldPartition(msgspec.Struct, frozen=True):
    """A partition that the crashed member owned or had leases in."""

    ledger: Ledger
    handed_end: int | None
    """Exclusive end of the records that may have been delivered.

    None in shared mode, where the leases show this.
    """


def handle_crash(
    held: Sequence[HeldPartition], member_id: str, ack_context: AckContext, *, at_once: bool = False
) -> list[AnyLedgerCommand]:
    """Return the commands that charge attempts and end leases after a member crashed.

    Call this once per crash, with every partition that the member owned or had leases in.
    With `at_once`, the first crash already makes suspects.
    """
    ledgers = [each.ledger for each in held]
    batches = [_current_batch(ledger, member_id) for ledger in ledgers]
    has_current_batch = any(batches)
    if not has_current_batch:
        batches = [isolation_batch(ledger, member_id) for ledger in ledgers]
    isolated = _count(batches)
    leased = sum(
        end - start
        for ledger in ledgers
        for start, end, lease in ledger.leases
        if lease.member_id == member_id
    )
    ordinary = [
        [] if has_current_batch else _in_flight(each, member_id, ack_context.now_ms)
        for each in held
    ]
    is_only_record = not isolated and _count(ordinary) == 1
    max_attempts = ack_context.settings.max_attempts
    commands: list[AnyLedgerCommand] = []
    for ledger, batch, ranges in zip(ledgers, batches, ordinary, strict=True):
        charge = partial(count_attempt, ledger, member_id=member_id, ack_context=ack_context)
        for start, end in batch:
            # Retention may have deleted the poison record and left one healthy record of its batch.
            is_identified = leased == 1 and (start in ledger.retries or not ledger.lost)
            is_final = leased > 1 and ledger.attempt_of(start) >= max_attempts
            had_company = leased > isolated or start in ledger.overdue
            reason = FINAL_CHECK_REASON if is_final and had_company else CRASH_REASON
            may_dead_letter = is_identified and not ledger.holds
            commands.append(charge(start, end, reason, may_dead_letter=may_dead_letter))
        oldest = ranges[:MAX_CHARGED_LEASES]
        firsts = [at for at, _ in oldest if _may_charge(ledger, at, is_only_record=is_only_record)]
        commands += (charge(at, at + 1, CRASH_REASON, may_dead_letter=False) for at in firsts)
        if batch:
            commands.append(LetGo(ledger.topic_uuid, ledger.partition, member_id, batch[-1][1]))
        if ranges:
            # Only a crash in isolation can dead-letter a record, so isolate its last attempt.
            is_last = any(ledger.attempt_of(at) + 1 >= max_attempts for at in firsts)
            commands.append(_remember_crash(ledger, member_id, ranges, at_once=at_once or is_last))
        if not (batch or ranges):
            commands += ledger.release_leases(member_id)
    return commands


def _current_batch(ledger: Ledger, member_id: str) -> list[tuple[int, int]]:
    """Return the suspects that a member holds and that are not overdue."""
    batch = isolation_batch(ledger, member_id)
    return [part for start, end in batch for part in ledger.overdue.gaps(start, end)]


def _count(partitions: list[list[tuple[int, int]]]) -> int:
    return sum(end - start for ranges in partitions for start, end in ranges)


def _remember_crash(
    ledger: Ledger, member_id: str, ranges: list[tuple[int, int]], *, at_once: bool
) -> LetGo:
    """Return the command that notes a crash on `ranges`, and isolates them if it is the second."""
    is_repeated = at_once or any(start in ledger.crashed for start, _ in ranges)
    heads = [at for start, end in ranges for at in (start, min(end, start + MAX_BATCH_RECORDS))]
    until = ranges[-1][1] if is_repeated else 0
    return LetGo(ledger.topic_uuid, ledger.partition, member_id, until, tuple(merged(heads)))


def _may_charge(ledger: Ledger, offset: int, *, is_only_record: bool) -> bool:
    """Return False for a suspect, and for one of several records if a crash has charged it."""
    is_charged = offset in ledger.crashed and ledger.attempt_of(offset) > 1
    return offset >= ledger.careful_until and (is_only_record or not is_charged)


def _in_flight(each: HeldPartition, member_id: str, now_ms: int) -> list[tuple[int, int]]:
    """Return the member's ordinary leases, or one range from an owner's first record in flight."""
    ledger = each.ledger
    if each.handed_end is None:
        return [
            (start, end)
            for start, end, one in ledger.leases
            if one.member_id == member_id and not one.is_alone
        ]
    for first, last in ledger.unsettled(ledger.careful_until, each.handed_end):
        at = first
        for start, end, waiting in ledger.retries.within(first, last):
            if at < start or waiting.not_before_ms <= now_ms:
                break
            at = end
        if at < last:
            return [(at, each.handed_end)]
    return []


class _Batch(NamedTuple):
    size: int
    at_ms: int
    grow_within_ms: int
    """The next batch is larger if it starts within this time."""


class IsolationBatchSizer:
    """Sizes each member's isolation batches. Times are monotonic ms, and nothing is persisted.

    Delivering thousands of suspects one by one would take minutes, and batches cost only one more
    crash. A member's first batch has one record. The size doubles while a batch takes at most
    `FAST_BATCH_MS`, or not much longer than the previous one, as with a bulk write. Otherwise it
    halves, because the member can do nothing else during a batch.

    A member that needs more records before it acknowledges may abandon isolation `MAX_WAIVERS`
    times per committed offset. The limit stops a poison record from crashing consumers forever.
    """

    def __init__(self) -> None:
        self._last: dict[str, _Batch] = {}
        self._waivers: dict[PartitionKey, tuple[int, int]] = {}
        """Per partition, a committed offset and how often isolation was abandoned at it."""

    def size(self, member_id: str, now_ms: int, handlers: int = 1) -> int:
        """Return the size of the next batch of a member that has `handlers` handlers."""
        grown = 1
        if (last := self._last.get(member_id)) is not None:
            grown = 2 * last.size if now_ms - last.at_ms <= last.grow_within_ms else last.size // 2
        # Allow almost two records per handler, since some wait for their key or finish early.
        return min(max(1, grown, 2 * handlers - 1), MAX_BATCH_RECORDS)

    def note_delivered(self, member_id: str, now_ms: int) -> None:
        """Record that a member got a batch."""
        took_ms = now_ms - self._last[member_id].at_ms if member_id in self._last else 0
        grow_within_ms = max(FAST_BATCH_MS, took_ms * 3 // 2)
        self._last[member_id] = _Batch(self.size(member_id, now_ms), now_ms, grow_within_ms)

    def forget(self, member_id: str) -> None:
        """Forget a member that has left."""
        self._last.pop(member_id, None)

    def waive(self, key: PartitionKey, committed: int) -> bool:
        """Count a request to abandon isolation, and return True if it is within the limit."""
        at, count = self._waivers.get(key, (committed, 0))
        count = count + 1 if at == committed else 1
        self._waivers[key] = committed, count
        return count <= MAX_WAIVERS
