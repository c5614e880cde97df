"""The finished calls of a run with `output`, until a transaction has stored their results.

A worker queues a call instead of acking its record, and goes on. The writer takes the oldest calls,
and commits their outputs and their acks together. So no function ever runs inside a transaction,
and an abort repeats only the sending.

- A call belongs to one delivery of its record. If that is no longer in flight, the call is dropped.
- Calls commit in the order in which they ended, which keeps the order of each key.
- A record fails for its output only if a transaction with nothing else in it was refused.

This module does no I/O. Only `add` may be called without the consumer's lock.
"""

import enum
from collections.abc import Callable, Iterable
from itertools import chain, takewhile
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.group.acks.in_flight_blocks import OPEN, Block
from ringlog.client.group.acks.pending_outputs import Call, Row
from ringlog.client.group.failure_reasons import text_of
from ringlog.client.group.failures.causes import Cause
from ringlog.client.group.failures.failed_call import Source
from ringlog.client.group.member import GroupCore
from ringlog.client.group.redelivery.take_backs import Place
from ringlog.client.health import Health
from ringlog.client.protocol.groups import NACK
from ringlog.client.record import Record

MAX_QUEUED_BYTES = 8 * 1024 * 1024
"""With so much queued, no call starts. As much again can be with the writer."""
OVERHEAD_BYTES = 256
"""What each call and each of its outputs counts in addition."""
MAX_CALLS = 50_000
"""The most calls in one transaction."""
SLOW_MS = 5_000
"""The time without a commit from which `health` reports the wait."""
STALL_MS = 1_000
"""After so long without a commit, no call starts.

A transaction needs the GIL several times. If each call holds the GIL for seconds, the writer gets
one turn between two calls, and every transaction would time out.
"""
DEADLINE_CHECK_MS = 250


class Obstacle(enum.Enum):
    """Why a transaction did not commit, or is not known to have."""

    OUTAGE = enum.auto()
    """A broker or another producer was in the way."""
    TOO_SLOW = enum.auto()
    """It ran into its timeout, although the brokers responded."""
    ACKS_REFUSED = enum.auto()
    """The group may have finished its records, or given them to another member."""
    OUTPUT_REFUSED = enum.auto()


class Failure(NamedTuple):
    """A transaction that did not commit."""

    obstacle: Obstacle
    error: RinglogError
    first_refused: int = 0
    """The index of the first row that was refused."""


class Work(NamedTuple):
    """The contents of one transaction."""

    rows: list[Row]
    acks: dict[Block, set[int]]


class OutputQueue:
    """The calls of one run whose outputs are not stored yet, oldest first."""

    def __init__(
        self, core: GroupCore, wake_writer: Callable[[], object], clock_ms: Callable[[], int]
    ) -> None:
        self.queued_bytes = 0
        self.has_new_success = False
        """Whether a call has ended since the failure policy was last told."""
        self._reported: Call | None = None
        """The newest call of which the failure policy has been told."""
        self.is_writer_idle = True
        self.error: BaseException | None = None
        """What has ended the writer, and so ends the run."""
        self.is_refused = False
        """Whether an output has been refused since the last commit."""
        self._refusal: tuple[int, RinglogError] | None = None
        """When the first of those was refused, and why, until the writer has no more work."""
        self._core = core
        self._wake_writer = wake_writer
        self._clock_ms = clock_ms
        self._queued: list[Call] = []
        self._taken: list[Call] = []
        """The calls that the writer has seen. The first `_count` are in its transaction."""
        self._count = 0
        self._most = MAX_CALLS
        self._last_failure: Failure | None = None
        self._since_ms: int | None = None
        """Since when the writer has had work without a commit."""
        self._had_running_calls = False
        """Whether a call was running when the latest transaction began."""
        self._deadlines_due_ms = 0

    @property
    def is_full(self) -> bool:
        """Whether the workers must wait."""
        return self.queued_bytes >= MAX_QUEUED_BYTES or self.waited_ms(self._clock_ms()) >= STALL_MS

    @property
    def is_empty(self) -> bool:
        """Whether every call has been committed or dropped."""
        return not (self._queued or self._taken)

    def add(self, call: Call, size_bytes: int) -> None:
        """Queue a call that has succeeded."""
        self._queued.append(call)
        self.queued_bytes += size_bytes
        self.has_new_success = True
        # The writer sets this flag before it looks at the queue, so one of the two sees the other.
        if self.is_writer_idle:
            self.is_writer_idle = False
            self._wake_writer()

    # -- The writer --------------------------------------------------------------------------

    def take(self, now_ms: int) -> Work | None:
        """Return the next transaction's contents. After None, the writer waits to be woken."""
        self.is_writer_idle = True
        while self._taken or self._queued:
            if not self._taken:
                self._core.needs_wakeup |= self.is_full
                self.queued_bytes = 0
                self._taken = self._take_queued()
            if (work := self._select()) is not None:
                self.is_writer_idle = False
                if self._since_ms is None:
                    self._since_ms = now_ms
                self._had_running_calls = bool(self._core.prefetched.in_progress)
                return work
        self._refusal = None
        self._end_wait()
        return None

    def _end_wait(self) -> None:
        self._core.needs_wakeup |= self.is_full
        self._since_ms = None
        self._last_failure = None

    def _take_queued(self) -> list[Call]:
        calls = self._queued.copy()
        del self._queued[: len(calls)]  # workers only append
        return calls

    def _select(self) -> Work | None:
        """Drop the outdated calls among the oldest, and put the others into a transaction."""
        rows: list[Row] = []
        acks: dict[Block, set[int]] = {}
        kept = []
        candidates = self._taken[: self._most]
        current = set(filter(self._core.in_flight.has, {call[0] for call in candidates}))
        last = None
        offsets: set[int] = set()
        for call in candidates:
            block, offset, outputs, others = call
            if others and not self._are_open([(block, offset), *others]):
                # The outputs cannot be divided, so the batch's other records need a new call.
                self._deliver_again(self._remove_all())
                return None
            if block is not last:
                if block not in current:
                    continue
                last = block
                offsets = acks.setdefault(block, set())
            if block.marks[offset - block.base] == OPEN and offset not in offsets:
                offsets.add(offset)
                rows += outputs
                kept.append(call)
                for other, at in others:
                    acks.setdefault(other, set()).add(at)
        self._taken[: len(candidates)] = kept
        self._count = len(kept)
        return Work(rows, {one: own for one, own in acks.items() if own}) if kept else None

    def on_committed(self, work: Work, now_ms: int) -> None:
        """Finish the records of the transaction."""
        for block, offsets in work.acks.items():
            self._core.in_flight.commit_claimed(block, offsets, now_ms)
        self._core.in_flight.request_step(sends_acks=True)  # records may wait for these
        del self._taken[: self._count]
        self._most = min(MAX_CALLS, 2 * self._most)
        self.is_refused = False
        self._refusal = None
        self._end_wait()

    def on_failed(self, failure: Failure, now_ms: int) -> None:
        """Decide what the next transaction contains, or that a record has failed."""
        if failure.obstacle is Obstacle.TOO_SLOW and self._had_running_calls:
            failure = failure._replace(obstacle=Obstacle.OUTAGE)  # they may have held the GIL
        obstacle = failure.obstacle
        is_repeated = self._last_failure is not None and self._last_failure.obstacle is obstacle
        self._last_failure = failure
        if obstacle is Obstacle.OUTPUT_REFUSED:
            self.is_refused = True
            self._refusal = self._refusal or (now_ms, failure.error)
        if not self._taken or obstacle is Obstacle.OUTAGE:
            return
        if obstacle is Obstacle.ACKS_REFUSED:
            # The first refusal may come before this member has heard that it lost a partition.
            if is_repeated:
                self.give_up(failure.error.cause)
        elif self._count > 1 and obstacle is Obstacle.TOO_SLOW:
            self._most = self._count // 2
            self._last_failure = failure._replace(obstacle=Obstacle.OUTAGE)
        elif self._count > 1:
            self._most = max(1, self._calls_before(failure.first_refused))
        elif obstacle is Obstacle.OUTPUT_REFUSED or is_repeated:  # a freeze looks slow once
            self._fail_oldest(failure.error, now_ms)
            self._end_wait()

    def on_writer_ended(self, error: BaseException) -> None:
        """Have the polling thread end the run with this error."""
        self.error = error
        self._core.needs_wakeup = True

    def _calls_before(self, row: int) -> int:
        for count, call in enumerate(self._taken):
            row -= len(call[2])
            if row < 0:
                return count
        return 0

    def _fail_oldest(self, error: RinglogError, now_ms: int) -> None:
        core = self._core
        block, offset, _, others = self._taken[0]
        if others:
            records = _records_at(self._open([(block, offset), *others]))
            core.aborts.halve(records, 1 + len(others))
            self._deliver_again(self._remove_all())
            return
        del self._taken[0]
        if not self._are_open([(block, offset)]):
            return
        (record,) = _records_at([(block, offset)])
        reason = text_of(error)
        cause = Cause.BAD_DATA
        core.fail(record, NACK, -1, reason, now_ms, cause=cause, source=Source.SEND, error=error)
        if not core.is_shared:
            # Later calls have not waited for this record's retry, as its order may require.
            must_wait = core.partitions[block.partition].redeliveries.must_wait
            places = [*self._running(), *_places_of([*self._taken, *self._queued])]
            later = (one for one in places if one[0].partition == block.partition)
            overtaking = [one for one in self._open(later) if one[1] > offset and must_wait(*one)]
            core.take_backs.take_back(_records_at(overtaking))

    def give_up(self, reason: str) -> None:
        """Have the records of all calls delivered again, without counting an attempt."""
        in_doubt = self._open(_places_of(self._taken))
        others = set(self._remove_all()).difference(in_doubt)
        if in_doubt:
            self._core.take_backs.release(in_doubt, reason, self._core.prefetched)
        self._deliver_again(others)
        self._last_failure = None

    def _remove_all(self) -> list[Place]:
        """Empty the queue. Return its records, and those of the calls that would follow them."""
        # The running calls come first, because a call that ends meanwhile joins the queue.
        places = self._running()
        places += _places_of([*self._taken, *self._take_queued()])
        self._taken = []
        self._count = 0
        self.queued_bytes = 0
        return places

    def _deliver_again(self, places: Iterable[Place]) -> None:
        records = _records_at(self._open(places))
        self._core.take_backs.requeue(records)

    def _running(self) -> list[Place]:
        core = self._core
        records = (one for item in core.prefetched.in_progress for one in item.records)
        found = filter(None, map(core.in_flight.find_open, records))
        return [(block, block.base + index) for block, index in found]

    def _open(self, places: Iterable[Place]) -> list[Place]:
        unanswered = [(block, at) for block, at in places if block.marks[at - block.base] == OPEN]
        current = set(filter(self._core.in_flight.has, {block for block, _ in unanswered}))
        return [one for one in dict.fromkeys(unanswered) if one[0] in current]

    def _are_open(self, places: list[Place]) -> bool:
        return len(self._open(places)) == len(places)

    # -- The rest of the consumer ------------------------------------------------------------

    def stop_deadlines(self, now_ms: int) -> None:
        """Keep a call's time limit from failing its record while the output waits for a broker."""
        if self.waited_ms(now_ms) >= DEADLINE_CHECK_MS and now_ms >= self._deadlines_due_ms:
            self._deadlines_due_ms = now_ms + DEADLINE_CHECK_MS
            for block, offset in _places_of([*self._taken, *self._queued]):
                block.extended.pop(offset - block.base, None)

    def report_success(self, now_ms: int) -> None:
        """Call this before a failure is judged, or it would seem to be one of a series.

        The failure policy learns of a success by its ack, which here waits for the commit.
        """
        # After a refusal only a commit is a success, or each retry would renew the allowance.
        if self.has_new_success and not self.is_refused:
            watched = self._core.in_flight.is_watched
            places = _places_of(self._take_unreported())
            successes = (block.success_at(offset) for block, offset in places if watched(block))
            self._core.failures.on_success(0, successes, now_ms)  # their acks will count them
        self.has_new_success = False

    def _take_unreported(self) -> list[Call]:
        newest_first = chain(reversed(self._queued), reversed(self._taken))
        calls = list(takewhile(lambda call: call is not self._reported, newest_first))
        if calls:
            self._reported = calls[0]
        return calls

    def waited_ms(self, now_ms: int) -> int:
        """Return for how long the writer has had work without a commit."""
        return 0 if self._since_ms is None else now_ms - self._since_ms

    def health(self, now_ms: int) -> Health | None:
        """Report a wait that has lasted for `SLOW_MS`, with its monotonic start."""
        if self._since_ms is None or self.waited_ms(now_ms) < SLOW_MS:
            return self._refusal_health(now_ms)
        error = None if self._last_failure is None else self._last_failure.error
        why = "no response" if error is None else error.cause
        hint = (error and error.hint) or "see ringlog doctor"
        return Health(
            "waiting",
            self._since_ms,
            f"the outputs of {len(self._taken) + len(self._queued)} calls are not stored: {why}",
            f"the consumer keeps trying, and uses no attempts; {hint}",
        )

    def _refusal_health(self, now_ms: int) -> Health | None:
        """Each refusal takes a transaction, so the first dead letters of a backlog come late."""
        if self._refusal is None or now_ms < self._refusal[0] + SLOW_MS:
            return None
        since_ms, error = self._refusal
        why = f"the outputs are refused, and their records fail: {error.cause}"
        return Health("waiting", since_ms, why, error.hint)


def _places_of(calls: list[Call]) -> list[Place]:
    return [place for block, offset, _, others in calls for place in ((block, offset), *others)]


def _records_at(places: list[Place]) -> list[Record]:
    """Return records that identify these deliveries. A call keeps none, to free its value."""
    return [
        Record(*block.partition, offset, attempt=block.attempt, generation=block.generation)
        for block, offset in places
    ]
