"""Finds poison records: decides which records are charged an attempt when a member crashes.

A record that crashes its consumer must be found without dead-lettering a healthy one. The outcome
depends on what the member had in flight, across all of its partitions:

- One isolated record. That record is the cause and is charged an attempt. Only in this case can a
  crash dead-letter a record.
- An isolation batch. Each of its unfinished records is charged an attempt and is then redelivered
  alone, so that the next crash identifies the cause.
- Anything else. The first record of each partition (of each lease in shared mode) is charged an
  attempt. All records that may have been in flight become suspects (`careful_until`), and are
  delivered in isolation batches from then on.

Retries that are not yet due cannot have been in flight and are not charged. Neither are suspects
outside the current batch.

A batch of several records contains only first attempts. Between explicit commits, a record is
therefore charged at most once for a crash that another record caused. If isolation was abandoned,
it can be charged once more, but only after a failure of its own.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from ringlog.broker.groups.state.acks import AckContext, count_attempt
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import AnyLedgerCommand, LetGo
from ringlog.broker.groups.state.lease_policy import isolation_batch
from ringlog.broker.groups.state.ledger import Ledger

CRASH_REASON = "its consumer was lost while it had this record"
"""The failure reason for a crash. Do not reword it: it is compared with reasons in stored logs."""


class HeldPartition(msgspec.Struct, frozen=True):
    """A partition that the crashed member owned or had leases in."""

    ledger: Ledger
    handed_end: int | None
    """Exclusive end of the records that may have been delivered.

    None in shared mode, where the leases show this.
    """


def handle_crash(
    held: Sequence[HeldPartition], member_id: str, ack_context: AckContext
) -> list[AnyLedgerCommand]:
    """Return the commands that charge attempts and end leases after a member crashed.

    Call this once per crash, with every partition that the member owned or had leases in.
    """
    batches = [isolation_batch(each.ledger, member_id) for each in held]
    alone = sum(end - start for batch in batches for start, end in batch)
    commands: list[AnyLedgerCommand] = []
    for each, batch in zip(held, batches, strict=True):
        ledger = each.ledger
        if batch:
            charged, until = batch, batch[-1][1]
        elif alone:
            commands += ledger.release_leases(member_id)
            continue
        else:
            firsts, until = _suspects(each, member_id, ack_context.now_ms)
            charged = [
                (first, first + 1) for first in firsts if not _is_charged_for_crash(ledger, first)
            ]
        # Retention may have deleted the poison record and left one healthy record of its batch.
        is_identified = alone == 1 and (batch[0][0] in ledger.retries or not ledger.lost)
        commands += (
            count_attempt(
                ledger,
                start,
                end,
                CRASH_REASON,
                member_id=member_id,
                ack_context=ack_context,
                may_dead_letter=is_identified,
            )
            for start, end in charged
        )
        if until:
            commands.append(LetGo(ledger.topic_uuid, ledger.partition, member_id, until))
    return commands


def _is_charged_for_crash(ledger: Ledger, offset: int) -> bool:
    """Return True if the record's latest attempt was charged for a crash."""
    waiting = ledger.retries.get(offset)
    return waiting is not None and waiting.reason == CRASH_REASON


def _suspects(each: HeldPartition, member_id: str, now_ms: int) -> tuple[list[int], int]:
    """Return the offsets to charge, and the exclusive end of all possibly in-flight records."""
    ledger = each.ledger
    if each.handed_end is not None:
        first = next(_in_flight_starts(ledger, each.handed_end, now_ms), None)
        return ([], 0) if first is None else ([first], each.handed_end)
    leased = [(start, end) for start, end, lease in ledger.leases if lease.member_id == member_id]
    firsts = [start for start, _ in leased if start >= ledger.careful_until]
    return firsts, max((end for _, end in leased), default=0)


def _in_flight_starts(ledger: Ledger, handed_end: int, now_ms: int) -> Iterator[int]:
    """Yield the first offset of each range that the partition's owner may have had in flight."""
    lowest = max(ledger.committed, ledger.careful_until)
    for first, last in ledger.unsettled(lowest, handed_end):
        at = first
        for start, end, waiting in ledger.retries.within(first, last):
            if at < start or waiting.not_before_ms <= now_ms:
                break
            at = end
        if at < last:
            yield at


MAX_BATCH_RECORDS = 500
"""Maximum records in an isolation batch. After a crash they are delivered one by one."""

FAST_BATCH_MS = 2_000
MAX_WAIVERS = 3


class _Batch(NamedTuple):
    size: int
    member_id: str
    at_ms: int
    grow_within_ms: int
    """The next batch is larger if this one finishes within this time."""
    finished_ms: int | None = None
    """The time at which the member started its next batch."""

    def took_ms(self, now_ms: int) -> int:
        return (now_ms if self.finished_ms is None else self.finished_ms) - self.at_ms


class IsolationBatchSizer:
    """Sizes the isolation batches of each partition. Times are monotonic milliseconds.

    Most crashes are unrelated to any record, and delivering thousands of suspects one by one would
    take minutes. Using batches costs one extra crash if there really is a poison record.

    The first batch has one record. The size doubles while a batch takes at most `FAST_BATCH_MS`, or
    not much longer than the previous one, as with a bulk write. Otherwise it halves, because the
    member can do nothing else during a batch. Time spent on other partitions is not counted, and a
    batch is always large enough to keep all of the member's handlers busy.

    A member that needs more records before it acknowledges may abandon isolation `MAX_WAIVERS`
    times per committed offset. The limit stops a real poison record from crashing consumers
    forever.

    The state is not persisted, so a new coordinator starts again with one record.
    """

    def __init__(self) -> None:
        self._last: dict[PartitionKey, _Batch] = {}
        self._waivers: dict[PartitionKey, tuple[int, int]] = {}
        """Per partition, a committed offset and how often isolation was abandoned at it."""

    def size(self, key: PartitionKey, now_ms: int, handlers: int = 1) -> int:
        """Return the size of a partition's next batch, for a member with `handlers` handlers."""
        last = self._last.get(key)
        grown = 1
        if last is not None:
            grown = 2 * last.size if last.took_ms(now_ms) <= last.grow_within_ms else last.size // 2
        # Allow almost two records per handler, since some wait for their key or finish early.
        return min(max(1, grown, 2 * handlers - 1), MAX_BATCH_RECORDS)

    def note_delivered(self, key: PartitionKey, now_ms: int, member_id: str) -> None:
        """Record that a batch was delivered, which also ends the member's previous batch."""
        for other, batch in self._last.items():
            if batch.finished_ms is None and batch.member_id == member_id:
                self._last[other] = batch._replace(finished_ms=now_ms)
        last = self._last.get(key)
        grow_within_ms = max(FAST_BATCH_MS, 0 if last is None else last.took_ms(now_ms) * 3 // 2)
        self._last[key] = _Batch(self.size(key, now_ms), member_id, now_ms, grow_within_ms)

    def waive(self, key: PartitionKey, committed: int) -> bool:
        """Count a request to abandon isolation, and return True if it is within the limit."""
        at, count = self._waivers.get(key, (committed, 0))
        count = count + 1 if at == committed else 1
        self._waivers[key] = committed, count
        return count <= MAX_WAIVERS
