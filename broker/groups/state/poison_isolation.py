"""Who is to blame when a member is lost: its session ended without a goodbye.

Owns crash isolation, over all partitions that the member had. Must not know sessions.

A record that kills its process must be found, and no neighbour may be parked in its place. So:

* Held the member one record and nothing else, that was the cause. It counts an attempt, and nothing
  else does.
* Held it a lot and nothing else, the cause is in there: each of its records counts an attempt, but
  is never parked for it. What comes again is careful and a lot of its own: the next loss tells.
* Else any record that may have been in its hands can be the cause. The first of each partition (of
  each lease in mode `shared`) counts an attempt, but is never parked for it; everything below the
  end of what was out becomes careful: from now on handed out in lots, with nothing beside them.

Lots are of records that count no attempt yet. So the other two rules come to a record at most once:
until it is settled it can be blamed for its own deeds only.

Invariants:
    LO1 Only a record that was held alone is parked for a loss.
    LO2 Whatever may have been in the hands of a lost member is handed out in lots afterwards.
    LO3 What still waits for its next delivery was in nobody's hands, and what is careful and in no
        lot will be in one: they are not blamed.
    LO4 Between two explicit commits a record counts at most one attempt for another's fault; where
        care was given up, one more only behind a failure of its own.

How many records of a lost member are handed out together, with nothing beside them.

Owns the size of the next lot of each partition, and how often lots were done without. Must not know
ledgers or sessions. Nothing of it is kept: another coordinator begins with one record again.

Most members are lost for reasons of their own, and had thousands of records at hand; one by one
these would take minutes. A killer among them costs one loss more than alone: its lot is told.

Invariants:
    LZ1 The first lot is one record. Lots double while they take `QUICK_MS` at most, or little
        longer than the one before, as where the time goes into one write for all; else they halve:
        while one is out, its member does nothing else. The turns of other partitions do not count.
    LZ2 But no lot is too small to keep all handlers of a member at work.
    LZ3 A member that does not settle before it has more does without lots `MAX_WAIVERS` times at
        one committed offset: what it collects may be what kills it, and that has to end.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from ringlog.broker.groups.state.acks import Judge, count_attempt
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import AnyLedgerCommand, LetGo
from ringlog.broker.groups.state.lease_policy import held_alone
from ringlog.broker.groups.state.ledger import Ledger

REASON = "its consumer was lost while it had this record"


class Held(msgspec.Struct, frozen=True):
    """A partition that the lost member had."""

    ledger: Ledger
    handed_end: int | None
    """It may have handed out records below. Not known: the high watermark. None: mode `shared`,
    the leases tell."""


def lose(held: Sequence[Held], member_id: str, judge: Judge) -> list[AnyLedgerCommand]:
    """Count attempts and end leases after a member was lost.

    To be called once for a loss, with every partition that the member owned or had leases of.
    """
    lots = [held_alone(each.ledger, member_id) for each in held]
    alone = sum(end - start for lot in lots for start, end in lot)
    commands: list[AnyLedgerCommand] = []
    for each, lot in zip(held, lots, strict=True):
        ledger = each.ledger
        if lot:
            blamed, until = lot, lot[-1][1]
        elif alone:
            commands += ledger.let_go(member_id)
            continue
        else:
            firsts, until = _suspects(each, member_id, judge.now_ms)
            blamed = [(first, first + 1) for first in firsts if not _is_blamed(ledger, first)]
        # Retention may have left one first delivery of a larger lot, and taken the killer.
        is_sure = alone == 1 and (lot[0][0] in ledger.retries or not ledger.lost)
        commands += (
            count_attempt(
                ledger, start, end, REASON, member_id=member_id, judge=judge, may_park=is_sure
            )
            for start, end in blamed
        )
        if until:
            commands.append(LetGo(ledger.topic_uuid, ledger.partition, member_id, until))
    return commands


def _is_blamed(ledger: Ledger, offset: int) -> bool:
    """Whether the last attempt that a record counts is a loss's (LO4)."""
    waiting = ledger.retries.get(offset)
    return waiting is not None and waiting.reason == REASON


def _suspects(each: Held, member_id: str, now_ms: int) -> tuple[list[int], int]:
    """The records to blame, and the end of all that may have been in the member's hands."""
    ledger = each.ledger
    if each.handed_end is not None:
        first = next(_in_hand(ledger, each.handed_end, now_ms), None)
        return ([], 0) if first is None else ([first], each.handed_end)
    leased = [(start, end) for start, end, lease in ledger.leases if lease.member_id == member_id]
    firsts = [start for start, _ in leased if start >= ledger.careful_until]
    return firsts, max((end for _, end in leased), default=0)


def _in_hand(ledger: Ledger, handed_end: int, now_ms: int) -> Iterator[int]:
    """First records of the ranges that the owner of a partition may have handed out, in order."""
    lowest = max(ledger.committed, ledger.careful_until)
    for first, last in ledger.unsettled(lowest, handed_end):
        at = first
        for start, end, waiting in ledger.retries.within(first, last):
            if at < start or waiting.not_before_ms <= now_ms:
                break
            at = end
        if at < last:
            yield at


MAX_LOT = 500
"""Records. Behind a loss they come one by one."""

QUICK_MS = 2_000
MAX_WAIVERS = 3


class _Given(NamedTuple):
    size: int
    member_id: str
    at_ms: int
    patience_ms: int
    """It may take so long, and the next is still larger."""
    over_ms: int | None = None
    """When its member went on to the next lot."""

    def took_ms(self, now_ms: int) -> int:
        return (now_ms if self.over_ms is None else self.over_ms) - self.at_ms


class Lots:
    """See the module. Times are of the monotonic clock."""

    def __init__(self) -> None:
        self._last: dict[PartitionKey, _Given] = {}
        self._waivers: dict[PartitionKey, tuple[int, int]] = {}
        """A committed offset, and how many there were at it."""

    def size(self, key: PartitionKey, now_ms: int, handlers: int = 1) -> int:
        """How many records the next lot of a partition may have, for so many at once."""
        last = self._last.get(key)
        grown = 1
        if last is not None:
            grown = 2 * last.size if last.took_ms(now_ms) <= last.patience_ms else last.size // 2
        # Nearly two for each: some wait for their key, or end sooner than others.
        return min(max(1, grown, 2 * handlers - 1), MAX_LOT)

    def given(self, key: PartitionKey, now_ms: int, member_id: str) -> None:
        """A lot of that size is out: the one before is settled, and so is that member's last."""
        for other, lot in self._last.items():
            if lot.over_ms is None and lot.member_id == member_id:
                self._last[other] = lot._replace(over_ms=now_ms)
        last = self._last.get(key)
        patience_ms = max(QUICK_MS, 0 if last is None else last.took_ms(now_ms) * 3 // 2)
        self._last[key] = _Given(self.size(key, now_ms), member_id, now_ms, patience_ms)

    def waive(self, key: PartitionKey, committed: int) -> bool:
        """Whether care may end once more, for a record of that partition; that is counted."""
        at, count = self._waivers.get(key, (committed, 0))
        count = count + 1 if at == committed else 1
        self._waivers[key] = committed, count
        return count <= MAX_WAIVERS
