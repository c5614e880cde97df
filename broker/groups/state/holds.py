"""Holds: the acks and offsets of transactions that have not ended.

An ordinary ack is accepted however late it is. A hold is not, because the transaction's output
would be written twice. So a record is held by one transaction at most, and only if it is
unfinished and on the attempt that the member has processed.

A hold outlives its member. Until it ends, its records are not leased, failed or dead-lettered, and
its partition is not granted, reset or deleted.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from ringlog.broker.groups.state.commands import (
    AnyLedgerCommand,
    Held,
    HoldEnded,
    OffsetCommitted,
    Settled,
)
from ringlog.broker.groups.state.ledger import MAX_UNSETTLED, Ledger
from ringlog.client.errors import Busy, InvalidRequest, TransactionAborted
from ringlog.client.group.offset_ranges import RangeSet, merged, pairs
from ringlog.client.protocol.groups import CommitPartition, Failure
from ringlog.client.protocol.leader_epochs import NO_EPOCH


def hold_records(
    ledger: Ledger,
    producer_id: int,
    number: int,
    records: Sequence[tuple[int, int, int]],
    name: str,
) -> Held:
    """Return the command that adds (start, end, attempt) ranges to a transaction's hold.

    Raises:
        TransactionAborted: A record may have been processed by someone else.
        InvalidRequest: The ranges are malformed or too many.
    """
    own = ledger.holds.get(producer_id)
    before = own.ranges if own is not None and own.number == number else []
    ranges = merged([*before, *(edge for start, end, _ in records for edge in (start, end))])
    if not ledger.has_offset or not records or any(start >= end for start, end, _ in records):
        raise InvalidRequest(f"the acked ranges of {name} are empty, or it has no committed offset")
    if len(ranges) > 2 * MAX_UNSETTLED:
        raise InvalidRequest(
            f"a transaction acks more than {MAX_UNSETTLED} separate offset ranges of {name}",
            hint="use smaller transactions",
        )
    others = _held(one for one in ledger.holds.values() if one is not own)
    for start, end, attempt in records:
        if sum(last - first for first, last in ledger.unsettled(start, end)) < end - start:
            problem = "is already finished"
        elif any(others.parts(start, end)):
            problem = "has been acked in another transaction"
        elif any(retry.attempt > attempt for *_, retry in ledger.retries.within(start, end)):
            problem = "has failed or timed out since it was delivered"
        else:
            continue
        raise TransactionAborted(
            f"a record of {name} between offsets {start} and {end - 1} {problem}",
            hint="poll again; records that are still unfinished are redelivered",
        )
    return Held(ledger.topic_uuid, ledger.partition, producer_id, number, ranges)


def hold_offset(producer_id: int, number: int, row: CommitPartition, log_epoch: int) -> Held:
    """Return the command that holds a Kafka client's offset. Raises InvalidRequest."""
    key = (row.topic_uuid, row.partition)
    (commit,) = Ledger(*key).commit(row.offset, row.leader_epoch, row.metadata, log_epoch=log_epoch)
    assert isinstance(commit, OffsetCommitted)
    return Held(*key, producer_id, number, [], commit)


def end_hold(
    ledger: Ledger, producer_id: int, number: int, *, commits: bool
) -> list[AnyLedgerCommand]:
    """Return the commands that apply or drop a transaction's hold, if it has one."""
    hold, key = ledger.holds.get(producer_id), (ledger.topic_uuid, ledger.partition)
    if hold is None or hold.number != number:
        return []
    commands: list[AnyLedgerCommand] = [HoldEnded(*key, producer_id)]
    if commits and hold.ranges:
        commands.append(Settled(*key, hold.ranges, 0, ledger.log_epoch))
    if commits and (commit := hold.commit) is not None:
        # Since the hold, the ledger may have been checked against a later leader.
        epoch = (
            NO_EPOCH if commit.log_epoch == NO_EPOCH else max(commit.log_epoch, ledger.log_epoch)
        )
        keeps = ledger.has_offset and commit.offset >= ledger.committed
        commands.append(replace(commit, keeps=keeps, log_epoch=epoch))
    return commands


def check_failures(ledger: Ledger, failed: Iterable[Failure]) -> None:
    """Raise Busy if a failure concerns a held record, which may yet be finished."""
    held = _held(ledger.holds.values())
    if any(any(held.parts(one.start, one.end)) for one in failed):
        raise Busy(
            "a transaction has acked these records and has not ended",
            hint="the client retries automatically",
        )


def has_unleased_hold(ledger: Ledger) -> bool:
    """Return True if a shared-mode partition must wait, because it could lease held records."""
    return any(
        hold.commit is not None
        or any(
            any(ledger.leases.gaps(*part))
            for start, end in pairs(hold.ranges)
            for part in ledger.unsettled(start, end)
        )
        for hold in ledger.holds.values()
    )


def _held(holds: Iterable[Held]) -> RangeSet:
    return RangeSet(merged([edge for hold in holds for edge in hold.ranges]))
