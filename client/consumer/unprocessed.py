"""Keep a plain commit from finishing records that the application has received but not processed.

    the latest loop over a list   `commit()` finishes                   the next poll
    has ended, or there is none   the whole list
    is running                    up to its current record
    was left early                the records before its current one    gives the others back

While an exception is active, a running loop's current record is not finished either. Without such
a loop, nothing tells how far the application has come. `commit()` then finishes nothing, and the
next poll gives all records back and raises.

A `for` loop over the consumer has no list. If an exception has ended it, its current record is not
finished, and is given back in the same way.

Records are given back by the next poll and not by the commit. Until then the application can still
answer them, and a consumer that closes because of an error can blame them.

A loop that was left early may have processed all records, as `zip(results, records)` has. A wrong
guess therefore repeats records, and never loses any. Two rules bound the repeats:

- A record at which loops stop twice in a row is nacked, and so ends as a dead letter.
- If second loops over two lists in a row stop at the last record, the next poll raises.

The caller holds the consumer's lock.
"""

import logging
from typing import Any

from ringlog.client.consumer.iterations import LOOP_EXITED, Iteration, has_ended
from ringlog.client.errors import InvalidArgument
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.polled_records import ListLoop
from ringlog.client.group.member import GroupCore
from ringlog.client.protocol.groups import NACK
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

_LOOP_HINT = (
    "if the records were processed, ack them, or let the loop run to the end of the list; in "
    "zip(), put the list first or pass strict=True"
)
_FAILED_HINT = "an exception has ended the loop; to retry with a backoff, nack the record"
_EXCEPTION_HINT = (
    "if the records were processed, call commit() after the except block, or pass their offsets; "
    "if they failed, nack them"
)


class Unprocessed:
    """What one consumer knows of the application's progress through its records."""

    def __init__(self, core: GroupCore, prefetched: PrefetchQueue, *, acks_after: bool) -> None:
        self.loops: dict[ListLoop, None] = {}
        """The loops over polled lists that have not reached their end, oldest first."""
        self.failed: list[Iteration[Any]] = []
        """The loops over the consumer that an exception has ended. They append without the lock."""
        self.blocked_by = ""
        """The name of the exception that has kept the last `commit()` from finishing anything."""
        self.has_new_list = False
        """Whether a poll has returned records since the last `give_back`."""
        self._acks_after = acks_after
        self._core = core
        self._prefetched = prefetched
        self._stopped_at: dict[TopicPartition, int] = {}
        """The offset at which a loop was last left, for each partition."""
        self._was_paired = False
        """Whether a second loop over the last list has stopped at its last record."""

    def spare(self, error: BaseException | None) -> list[Record] | None:
        """Return the records that a plain commit must not finish. None stands for all."""
        core = self._core
        loops = list(self.loops)
        self.blocked_by = ""
        spared = []
        is_explained = error is None
        for loop in loops:
            is_interrupted = loop.was_left or error is not None
            rest = list(filter(core.in_flight.is_open, loop.rest(with_current=is_interrupted)))
            spared += rest
            is_explained |= bool(rest)
            if is_interrupted:
                core.uncommitted.update(map(_partition_of, rest))
        if is_explained:
            failed = [record for _, record in self._open_failures()]
            core.uncommitted.update(map(_partition_of, failed))
            return spared + failed
        if in_use := self._partitions_in_use():
            core.uncommitted.update(in_use)
            self.blocked_by = type(error).__name__
        return None

    def _open_failures(self) -> list[tuple[Iteration[Any], Record]]:
        """Return the failed loops with their records, and forget those that have been answered."""
        found = []
        for loop in self.failed.copy():
            record = loop.last_record
            if record is not None and self._core.in_flight.is_open_outside_batch(record):
                found.append((loop, record))
            else:
                self.failed.remove(loop)
        return found

    def unreached_repeats(self) -> dict[TopicPartition, set[int]]:
        """Return the offsets that an explicit commit must not finish.

        An offset says which first deliveries are done. But it can be older than a retry before it.
        """
        offsets: dict[TopicPartition, set[int]] = {}
        for loop in list(self.loops):
            for record in loop.rest(with_current=loop.was_left):
                found = self._core.in_flight.find_open(record)
                if found is not None and found[0].is_behind:
                    offsets.setdefault(found[0].partition, set()).add(record.offset)
        return offsets

    def take_error(self) -> InvalidArgument | None:
        """Return the error for a blocked commit once, if records are still unfinished."""
        name, self.blocked_by = self.blocked_by, ""
        if not name or not (in_use := self._partitions_in_use()):
            return None
        return InvalidArgument(
            f"commit() finished no record of {', '.join(map(str, sorted(in_use)))}, because "
            f"{name} was being handled, so the group delivers them again",
            hint=_EXCEPTION_HINT,
        )

    def give_back(self, runner: object, now_ms: int) -> None:
        """Have the unprocessed records of a thread or task delivered again, before later ones."""
        core = self._core
        if (error := self.take_error()) is not None:
            self.failed.clear()
            core.deliver_again(core.in_flight.take_back_seen(), self._prefetched)
            raise error
        for failed, record in self._open_failures():
            if failed.is_abandoned_for(runner):
                self.failed.remove(failed)
                self._give_back([record], now_ms, _FAILED_HINT)
        in_flight = core.in_flight
        is_paired = False
        for loop in list(self.loops):
            if not loop.was_left:
                continue
            rest = loop.rest(with_current=True)
            # Another thread may be between two loops over its list.
            poller = loop.poll_batch.runner()
            is_own = poller is runner or has_ended(poller)
            if not any(map(in_flight.is_open, rest)):
                self.loops.pop(loop, None)
            elif is_own or self._acks_after:
                self.loops.pop(loop, None)
                is_paired |= loop.poll_batch.was_passed and len(rest) == 1
                self._give_back(rest, now_ms, _LOOP_HINT)
        if is_paired and self._was_paired:
            raise InvalidArgument(
                "a second loop over the list from poll() keeps stopping at the last record, which "
                "the group therefore delivers again",
                hint=_LOOP_HINT,
            )
        if self.has_new_list:
            self._was_paired = is_paired
            self.has_new_list = False

    def _give_back(self, rest: list[Record], now_ms: int, hint: str) -> None:
        core = self._core
        current = rest[0]
        partition = _partition_of(current)
        if not self._stopped_at:
            text = "%s: a loop stopped at offset %d, so what it has left is delivered again; %s"
            log.warning(text, partition, current.offset, hint)
        is_repeated = self._stopped_at.get(partition) == current.offset
        self._stopped_at[partition] = current.offset
        others = rest[1:] if is_repeated else rest
        core.deliver_again(core.in_flight.take_back(others), self._prefetched)
        if is_repeated:
            core.collect(now_ms)  # an ack since the last stop ends the row
            delay_ms = core.failures.policy.on_left_loop(current, core.member.group_settings)
            core.fail(current, NACK, delay_ms, LOOP_EXITED, now_ms)

    @property
    def needs_review(self) -> bool:
        """Whether `give_back` has anything to do. This needs no lock."""
        return bool(self.loops or self.failed or self.blocked_by or self._was_paired)

    def _partitions_in_use(self) -> set[TopicPartition]:
        return {name for name, one in self._core.partitions.items() if one.is_in_use}


def _partition_of(record: Record) -> TopicPartition:
    return TopicPartition(record.topic, record.partition)
