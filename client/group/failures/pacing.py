"""Apply the gap and the rate to a consumer's calls, and choose the record for each of them.

A loop of the application gets one record at a time, in the usual order, because it may commit
offsets. Handlers get theirs from three sources in turn, so that a run of failing records does not
hold up the others. The caller holds the consumer's lock.
"""

from typing import Protocol

from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.pending_outputs import PendingOutputs
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.leases import LeaseBacklog
from ringlog.client.group.permits import Permits
from ringlog.client.group.topic_turns import TopicTurns
from ringlog.client.record import Record

READ_AHEAD_RECORDS = 10_000
READ_AHEAD_BYTES = 10 << 20
REFILL_RECORDS = 500
"""The room beyond the read-ahead. Each take makes a block, so takes must not be small."""
WAITING_SHARE = 4
"""While other records are ready, waiting ones get one part in so many of the handlers' time."""
STRIDE = 7_919
"""A prime, so that "any record" soon leaves a run of failing ones."""
RETRY, NEWEST, ANY = SOURCES = range(3)


class Paced(Protocol):
    """The part of `GroupCore` that pacing uses."""

    member: Member
    in_flight: InFlightRecords
    backlog: LeaseBacklog
    permits: Permits
    turns: TopicTurns
    has_batch_handler: bool
    needs_wakeup: bool
    outputs: PendingOutputs | None

    @property
    def has_fetched_retries(self) -> bool:
        """Whether the next take would get a retry or a lease."""

    def collect(self, now_ms: int) -> None:
        """Collect the new acks, and fail the records that are overdue."""

    def take_back_prefetched(self) -> None:
        """Have the polling thread take back all prefetched records before another one starts."""


class Pacing:
    """Decides when one member's next call starts, while `is_active`."""

    def __init__(self, core: Paced, policy: FailurePolicy) -> None:
        self.is_active = False
        """Whether there is a gap, or waiting records have had their share. It needs no lock."""
        self.version = 0
        """Changes whenever the polling thread must look again."""
        self._core = core
        self._policy = policy
        self._gap = policy.gap
        self._has_handlers = False
        self._has_reordered = False
        self._share_until_ms = 0
        self._picks = 0

    def start_handlers(self) -> None:
        """Note that `run` or `run_batches` has begun."""
        self._has_handlers = True

    def stop_handlers(self) -> None:
        """Note the end of a run. A loop that follows must find the queue in its usual order."""
        if self.is_delaying or self._has_reordered:
            self._core.take_back_prefetched()
        self._has_handlers = self._has_reordered = False
        self._share_until_ms = 0

    def on_waited_in_vain(self, took_ms: int, now_ms: int) -> None:
        """Note the failed call of a record that had waited."""
        if not self._core.has_batch_handler:
            free_ms = min(max(self._share_until_ms, now_ms), now_ms + took_ms)
            rest_ms = WAITING_SHARE * took_ms // self._core.member.handlers
            self._share_until_ms = free_ms + rest_ms

    def on_idle(self, now_ms: int) -> None:
        """Note that a handler has found no record. If all keys are busy, end the share.

        A handler is then free for the waiting records, and would search the queue at each call.
        """
        if self._core.backlog.prefetched and not self._gap.ms:
            self._share_until_ms = 0
            self.follow(now_ms)

    def follow(self, now_ms: int) -> None:
        """Take note of the policy's latest decisions."""
        was_active = self.is_active
        self.is_active = bool(self._gap.ms) or now_ms < self._share_until_ms
        if not (self.is_active or was_active):
            return
        self.version += 1
        core = self._core
        core.needs_wakeup = True
        if self.is_active and self._has_handlers:
            # A waiting polling thread takes records before it asks the scheduler again.
            # Without sizes, they would not count towards the limit of the read-ahead.
            core.in_flight.keep_sizes(is_kept=True)
        elif self.is_active and core.backlog.prefetched:
            core.take_back_prefetched()  # an iteration would deliver them without asking

    def refresh(self, now_ms: int) -> None:
        """Learn of the last call's success now, instead of at the next tick."""
        if self._core.outputs is not None:
            self._core.outputs.report_success(now_ms)
        self._core.collect(now_ms)
        if not self._gap.ms and now_ms >= self._share_until_ms:
            self.follow(now_ms)

    @property
    def opens_ms(self) -> int:
        """The earliest start of the next call, or 0 if nothing delays it."""
        return 0 if self._core.in_flight.timeouts.gives_way else self._gap.opens_ms

    @property
    def is_delaying(self) -> bool:
        """Whether each call must ask before it starts, after failures or under a rate."""
        return self.is_active or bool(self._core.member.group_settings.rate)

    def note_change(self) -> None:
        """Make the polling thread look again."""
        self.version += 1
        self._core.needs_wakeup = True

    def may_start(self, now_ms: int, calls: int = 1) -> bool:
        """Return True if a ready call may start. See `Permits.ask` for the arguments."""
        return now_ms >= self.opens_ms and self._core.permits.ask(now_ms, calls)

    def on_started(self, now_ms: int) -> None:
        """Note that a call starts."""
        self._core.permits.on_started()
        if self.is_active:
            self._gap.on_started(now_ms)
            self.version += 1

    # -- Loops of the application ------------------------------------------------------------

    @property
    def delays_loop(self) -> bool:
        """Whether the gap or the rate applies to the takes of a poll or an iteration."""
        if self._has_handlers or not self.is_delaying:
            return False
        return self.opens_ms > 0 or bool(self._core.member.group_settings.rate)

    def limit_take(self, most: int, now_ms: int, *, has_records: bool) -> int:
        """Return how many of `most` records a loop may take now."""
        self.refresh(now_ms)
        if not self.delays_loop:
            return most
        return int(has_records and self.may_start(now_ms))

    # -- Handlers ----------------------------------------------------------------------------

    @property
    def chooses(self) -> bool:
        """Whether the next call gets the record of `take`. A batch that waits whole stays first."""
        if not (self.is_active and self._has_handlers):
            return False
        last = self._policy.last_wait
        return not self._core.has_batch_handler or (last is not None and last.is_alone)

    @property
    def reads_ahead(self) -> bool:
        """Whether `take` needs a long queue. One lost connection does not pay for that."""
        return self.chooses and (self._gap.is_wide or not self._gap.ms)

    def wanted_records(self) -> int:
        """Return how many records the polling thread must keep queued for the handlers."""
        prefetched = self._core.backlog.prefetched
        most_bytes = min(READ_AHEAD_BYTES, prefetched.max_deferred_bytes)
        if self.reads_ahead and prefetched.estimated_bytes < most_bytes:
            return READ_AHEAD_RECORDS + (REFILL_RECORDS if self._core.has_fetched_retries else 0)
        return 1

    def take_size(self, usual: int) -> int:
        """Return how many records the polling thread may prefetch at once."""
        room = READ_AHEAD_RECORDS + REFILL_RECORDS - len(self._core.backlog.prefetched)
        # In a full queue, each call then makes room for the next retry.
        return min(usual, room) if self.reads_ahead and room > 0 else usual

    def on_taken(self, now_ms: int, *, has_retries: bool) -> None:
        """Note a take, which is a loop's next call. Retries must not wait behind a long queue."""
        if not self._has_handlers:
            self.on_started(now_ms)
        elif has_retries and self.reads_ahead:
            self._has_reordered = True
            self._core.backlog.prefetched.move_forward(self._is_retry)

    def take(self) -> Record | None:
        """Remove the record for the next call from the queue. It is the oldest of its key."""
        prefetched = self._core.backlog.prefetched
        heads = prefetched.idle_heads(in_sequence=self._core.member.is_in_sequence)
        source = SOURCES[self._gap.turn % len(SOURCES)] if self._gap.ms else None
        waiting: list[Record] = []
        fresh: list[Record] = []
        for record in self._core.turns.in_order(heads):
            if self._is_waiting(record):
                waiting.append(record)
            elif self._is_retry(record) or source is None or (source == RETRY and not waiting):
                fresh = [record]
                waiting = []
                break
            else:
                fresh.append(record)
                if source == RETRY:
                    break
        if not (waiting or fresh):
            return None
        if waiting and (source == RETRY or not fresh):
            chosen = waiting[0]
        elif source == ANY:
            self._picks += 1
            chosen = fresh[self._picks * STRIDE % len(fresh)]
        else:
            # The partitions' records are queued one after the other, so each has its own newest.
            newest = list({(one.topic, one.partition): one for one in fresh}.values())
            chosen = newest[self._gap.turn // len(SOURCES) % len(newest)]
        self._core.turns.on_started(chosen.topic)
        self._has_reordered = True
        prefetched.remove(chosen)
        return chosen

    def _is_retry(self, record: Record) -> bool:
        return record.attempt > 1 or self._is_waiting(record)

    def _is_waiting(self, record: Record) -> bool:
        return self._policy.is_waiting((record.topic, record.partition), record.offset)
