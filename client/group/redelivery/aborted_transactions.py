"""Redeliver the records of aborted transactions, and find the one that makes them fail.

A transaction fails as a whole, so an attempt is counted only against a record that failed alone.
The records of a larger one are delivered again in order, with the same attempt number. If they fail
again, `poll` returns half as many of them at a time, and so on until the bad record is alone.

`client.group.batches` uses the same limits to find the record that makes a batch fail.

An application that takes records from several polls, or from an iteration, cannot be given smaller
transactions. When halving has not helped, the record is blamed that it seems to have been at.

An abort takes effect when the application next asks for records. Until then it can still answer
the records itself, or ack them in another transaction. The caller holds the consumer's lock.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.abort_causes import Abort, Fault
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.in_flight_blocks import OPEN
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.redelivery.take_backs import Place, TakeBacks
from ringlog.client.protocol.groups import NACK
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition


class Suspects(NamedTuple):
    """The records that one consumer had delivered to an aborted transaction."""

    places: Sequence[Place]
    total: int
    """The number of records in the transaction, from all consumers."""
    likeliest: Place | None


class Deliveries(Protocol):
    """The part of `GroupCore` that aborts use."""

    in_flight: InFlightRecords
    partitions: dict[TopicPartition, AssignedPartition]
    take_backs: TakeBacks

    def note_abort(self) -> None:
        """Have the polling thread apply the pending aborts before another record starts."""

    def fail(self, record: Record, kind: int, delay_ms: int, reason: str, now_ms: int) -> bool:
        """Nack or reject a record."""


class Aborts:
    """The aborts that have yet to take effect in one member, and its records under suspicion."""

    def __init__(self, core: Deliveries) -> None:
        self.pending: list[tuple[Abort, Suspects]] = []
        self.limits: dict[TopicPartition, dict[int, int]] = {}
        """For each suspect's offset, the most records that a poll may return with it."""
        self._core = core

    def add(self, abort: Abort, suspects: Suspects) -> None:
        """Note an abort, which takes effect before the next record is delivered."""
        self.pending.append((abort, suspects))
        self._core.note_abort()

    def apply_pending(self, prefetched: PrefetchQueue, now_ms: int) -> None:
        """Let the noted aborts take effect."""
        while self.pending:
            self.apply(*self.pending.pop(0), prefetched, now_ms)

    def on_closing(self) -> None:
        """Leave unexplained failures to poison isolation, because `limits` ends with the member."""
        self.pending = [
            (abort, suspects)
            for abort, suspects in self.pending
            if abort.fault is not Fault.RECORD or _is_alone(suspects)
        ]

    def apply(
        self, abort: Abort, suspects: Suspects, prefetched: PrefetchQueue, now_ms: int
    ) -> None:
        """Nack the record that is to blame, if that is known, and redeliver the others."""
        core, places = self._core, self._still_open(suspects.places)
        self._forget_finished()
        culprit = None
        if abort.fault in {Fault.RECORD, Fault.SLOW}:
            culprit = self._culprit(abort.fault, suspects)
            for block, offset in places:
                limits = self.limits.setdefault(block.partition, {})
                is_first = abort.fault is Fault.RECORD and offset not in limits
                most = min(limits.get(offset, suspects.total), suspects.total)
                limits[offset] = most if is_first else max(1, most // 2)
        others = [one for one in places if one != culprit]
        if abort.is_in_doubt:
            core.take_backs.release(others, abort.reason, prefetched)
        else:
            core.take_backs.deliver_again(
                [one for one in others if one[0].take(one[1])], prefetched
            )
        if culprit is not None and len(others) < len(places):
            block, offset = culprit
            core.fail(block.record_at(offset), NACK, -1, abort.reason, now_ms)
            core.in_flight.request_step()

    def _culprit(self, fault: Fault, suspects: Suspects) -> Place | None:
        if (place := suspects.likeliest) is None:
            return None
        is_halved = self.limits.get(place[0].partition, {}).get(place[1]) == 1
        if fault is Fault.SLOW:
            return place if is_halved and _is_alone(suspects) else None
        return place if is_halved or _is_alone(suspects) else None

    def _still_open(self, places: Sequence[Place]) -> list[Place]:
        """Return the deliveries that are in flight and unacknowledged."""
        current = set(filter(self._core.in_flight.has, {block for block, _ in places}))
        return [
            (block, offset)
            for block, offset in places
            if block in current and block.marks[offset - block.base] == OPEN
        ]

    def cut(self, records: list[Record], prefetched: PrefetchQueue) -> list[Record]:
        """Return as many of a poll's records as their limits allow, and take back the rest."""
        core = self._core
        count = self.count_allowed(records)
        if count < len(records):
            core.take_backs.deliver_again(core.in_flight.take_back(records[count:]), prefetched)
        return records[:count]

    def count_allowed(self, records: list[Record]) -> int:
        """Return how many of the first records their limits allow to be delivered together."""
        self._forget_finished()
        most = len(records)
        for count, record in enumerate(records):
            limits = self.limits.get(TopicPartition(record.topic, record.partition), {})
            most = min(most, limits.get(record.offset, most))
            if count >= most:
                return count
        return most

    def halve(self, records: list[Record], total: int) -> None:
        """Limit the records of a failed batch of `total` to batches of half that size."""
        for record in records:
            limits = self.limits.setdefault(TopicPartition(record.topic, record.partition), {})
            limits[record.offset] = (total + 1) // 2

    def clear(self, records: list[Record]) -> None:
        """Forget the limits of records that have succeeded."""
        for record in records:
            self.limits.get(TopicPartition(record.topic, record.partition), {}).pop(
                record.offset, 0
            )

    def _forget_finished(self) -> None:
        for partition, limits in list(self.limits.items()):
            assigned = self._core.partitions.get(partition)
            if assigned and limits and min(limits) >= assigned.committed:
                continue
            kept = assigned and {
                at: most for at, most in limits.items() if at >= assigned.committed
            }
            if kept:
                self.limits[partition] = kept
            else:
                del self.limits[partition]


def _is_alone(suspects: Suspects) -> bool:
    """Return True if no other record can have caused the failure, not even an answered one."""
    if suspects.total != 1 or suspects.likeliest is None:
        return False
    poll_batch = suspects.likeliest[0].poll_batch
    return poll_batch is None or poll_batch.is_single
