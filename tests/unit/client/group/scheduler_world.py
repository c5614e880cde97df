"""Prefetched records and a stub group core, for testing the handler scheduler."""

from types import SimpleNamespace
from typing import cast

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler, IdleSemaphore
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.held_acks import HeldAcks
from ringlog.client.group.config import WaitingConfig
from ringlog.client.group.dispatch.dispatcher import Dispatcher
from ringlog.client.group.failures.failure_log import FailureLog
from ringlog.client.group.failures.overlapped_records import OverlappedRecords
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.leases import LeaseBacklog
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import ProcessingLimits
from ringlog.client.network.operations import StateCondition
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record
from ringlog.client.runtime.signal_safe import Monitor

MAX_PROCESSING_MS = 77_000


def record(offset: int, key: object = None, *, partition: int = 0, attempt: int = 1) -> Record:
    return Record("t", partition, offset, -1, key, b"", (), attempt)


class PrefetchedRecords:
    """A prefetch queue of records that handlers can start on."""

    def __init__(
        self,
        *records: Record,
        changed: StateCondition | None = None,
        max_processing_ms: int = MAX_PROCESSING_MS,
        prefetched: PrefetchQueue | None = None,
    ) -> None:
        self.prefetched = PrefetchQueue() if prefetched is None else prefetched
        self.changed = Monitor() if changed is None else changed
        self.is_open = True
        self.over: set[int] = set()
        """The offsets that are no longer in flight."""
        self.given: list[tuple[int, int]] = []
        """The (offset, time limit in ms) of each record that was started."""
        self.back: list[Record] = []
        """The records that were taken back for redelivery."""
        self.core = SimpleNamespace(
            member=SimpleNamespace(
                group_settings=GroupSettings(max_processing_ms=max_processing_ms),
                hanging=None,
                set_hanging=lambda _hanging: None,
                is_in_sequence=False,
                is_shared=False,
                priority=(),
                handlers=1,
                topics=("t",),
            ),
            has_events=False,
            has_batch_handler=False,
            outputs=None,
            held_acks=HeldAcks(),
            failures=SimpleNamespace(
                log=FailureLog(),
                overlapped_records=OverlappedRecords(),
            ),
            policy=SimpleNamespace(is_waiting=lambda _partition, _offset: False),
            review_busy_keys=lambda: None,
            grants=SimpleNamespace(review_postponed=lambda _now_ms: None),
            backlog=LeaseBacklog(),
            take_backs=SimpleNamespace(take_back=self.back.extend),
            may_begin=lambda _now_ms: self.is_open,
            in_flight=SimpleNamespace(
                begin=self.begin,
                spans_of=self.spans_of,
                late_ms=lambda _record: None,
                is_over=False,
                waiting_delivered=0,
                request_step=lambda: None,
                keep_stored=lambda **_how: None,
                set_error_pending=lambda _record, **_how: None,
            ),
        )
        self._add_dispatcher()
        self.prefetched.extend(list(records))

    def _add_dispatcher(self) -> None:
        core, fetcher = self.core, SimpleNamespace(buffered_bytes=0)
        core.pacing = SimpleNamespace(
            is_active=False,
            is_delaying=False,
            opens_ms=0,
            has_handlers=False,
            may_start=lambda _now_ms, _calls: True,
            on_started=lambda _now_ms: None,
        )
        policy = FailurePolicy(WaitingConfig())
        core.dispatcher = Dispatcher(
            core.member,
            self.prefetched,
            core.in_flight,
            core.pacing,
            policy,
            fetcher=fetcher,
            ranges=fetcher,
        )

    def scheduler(self, idle_semaphore: IdleSemaphore, size: int = 1) -> HandlerScheduler:
        return HandlerScheduler(
            cast("GroupCore", self.core), self.prefetched, self.changed, idle_semaphore, size
        )

    def begin(self, record: Record, _now_ms: int, limits: ProcessingLimits) -> bool:
        self.given.append((record.offset, limits.late_ms))
        return record.offset not in self.over

    def spans_of(self, records):
        return [one for one in records if one.offset not in self.over], []

    def left(self) -> list[int]:
        """Remove and return the offsets that no handler has started."""
        return [one.offset for one in self.prefetched.take(1_000)]
