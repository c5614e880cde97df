"""Apply the gap and the rate to a consumer's calls.

This decides when the next call starts, and `client.group.dispatch.dispatcher` decides which record
it gets. The caller holds the consumer's lock.
"""

from typing import Protocol

from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.pending_outputs import PendingOutputs
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.permits import Permits
from ringlog.client.group.redelivery.take_backs import TakeBacks


class Paced(Protocol):
    """The part of `GroupCore` that pacing uses."""

    member: Member
    in_flight: InFlightRecords
    prefetched: PrefetchQueue
    permits: Permits
    take_backs: TakeBacks
    has_batch_handler: bool
    needs_wakeup: bool
    outputs: PendingOutputs | None

    def collect(self, now_ms: int) -> None:
        """Collect the new acks, and fail the records that are overdue."""


class Pacing:
    """Decides when one member's next call starts, while `is_active`."""

    def __init__(self, core: Paced, policy: FailurePolicy) -> None:
        self.is_active = False
        """Whether there is a gap. It needs no lock."""
        self.has_handlers = False
        """Whether `run` or `run_batches` is running."""
        self.version = 0
        """Changes whenever the polling thread must look again."""
        self._core = core
        self._policy = policy
        self._gap = policy.gap

    def start_handlers(self) -> None:
        """Note that `run` or `run_batches` has begun."""
        self.has_handlers = True

    def stop_handlers(self, *, has_left_order: bool) -> None:
        """Note the end of a run. A loop that follows must find the queue in its usual order."""
        if self.is_delaying or has_left_order:
            self._core.take_backs.take_back_prefetched()
        self.has_handlers = False

    def follow(self) -> None:
        """Take note of the policy's latest decisions."""
        was_active = self.is_active
        self.is_active = bool(self._gap.ms)
        if not (self.is_active or was_active):
            return
        self.version += 1
        core = self._core
        core.needs_wakeup = True
        if self.is_active and self.has_handlers:
            # A waiting polling thread takes records before it asks the scheduler again.
            # Without sizes, they would not count towards the limit of the read-ahead.
            core.in_flight.keep_sizes(is_kept=True)
        elif self.is_active and core.prefetched:
            core.take_backs.take_back_prefetched()  # an iteration would deliver them without asking

    def refresh(self, now_ms: int) -> None:
        """Learn of the last call's success now, instead of at the next tick."""
        if self._core.outputs is not None:
            self._core.outputs.report_success(now_ms)
        if self._core.in_flight.has_new_acks:
            self._core.collect(now_ms)
        if not self._gap.ms:
            self.follow()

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
        if self.has_handlers or not self.is_delaying:
            return False
        return self.opens_ms > 0 or bool(self._core.member.group_settings.rate)

    # -- Handlers ----------------------------------------------------------------------------

    @property
    def calls_single_records(self) -> bool:
        """Whether each call tries one record. A batch that waits whole stays the next instead."""
        if not (self.is_active and self.has_handlers):
            return False
        last = self._policy.last_wait
        return not self._core.has_batch_handler or (last is not None and last.is_alone)

    @property
    def reads_ahead(self) -> bool:
        """Whether the dispatcher needs a long queue. One lost connection does not pay for that."""
        return self._gap.is_wide and self.calls_single_records
