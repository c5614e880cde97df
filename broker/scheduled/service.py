"""Runs a scheduler for each companion topic that this broker leads and may write to.

There is none on a standby, or while the companion is being restored.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.replicas.cleaner import Cleaner
from ringlog.broker.replicas.manager import PartitionManager, unknown_topic
from ringlog.broker.replicas.partition import Partition, Produced
from ringlog.broker.replicas.retention_clock import RetentionClock
from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.topic_tasks import SerialQueue
from ringlog.broker.scheduled.companions import check_records
from ringlog.broker.scheduled.full_disk import compact_now, index_bytes_of
from ringlog.client.errors import DiskFull
from ringlog.client.protocol.scheduled import SUFFIX
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.records.codec import decode_records
from ringlog.storage.records.validation import CheckResult

if TYPE_CHECKING:
    from ringlog.broker.scheduled.scheduler import Scheduler

CHECK_MS = 1_000
SAME_TIME_MS = 60_000


class ScheduleService:
    """A broker's scheduled delivery. Reactor thread only."""

    def __init__(
        self,
        context: Context,
        partitions: PartitionManager,
        site: SiteGuard,
        clock: RetentionClock,
        *,
        append: Callable[[Partition, memoryview, BatchHeader, int], None],
        cleaner: Cleaner,
    ) -> None:
        self._cleaner = cleaner
        self.schedulers: dict[Partition, Scheduler | None] = {}
        """For each companion that this broker leads."""
        self._context, self._partitions, self._site = context, partitions, site
        self._clock, self._append = clock, append
        self._workers = SerialQueue(context.runtime)
        self._timer: Timer | None = None
        self._is_stopped = False
        self._confirmed_jump_ms = 0

    def on_term(self, partition: Partition) -> None:
        """Follow a change of a partition's leader, or its closing."""
        if partition.key.topic == partition.settings.scheduled_for + SUFFIX:
            self.schedulers.setdefault(partition, None)
            self._check()

    def stop(self) -> None:
        """Stop delivering."""
        self._is_stopped = True
        self._check()

    def produce(self, partition: Partition, checked: CheckResult, now_ms: int) -> Produced:
        """Like `Partition.produce`, for a batch that a client sends to a companion."""
        partition.check_leads()
        name = partition.settings.scheduled_for
        if (target := self._context.registry.view().topics.get(name)) is None:
            raise unknown_topic(name)
        records = decode_records(checked.batch) if checked.problem is None else []
        check_records(records, target, self._context.config.max_message_bytes)
        scheduler = self.schedulers.get(partition)
        if index_bytes := index_bytes_of(records):
            self._check_index_space(index_bytes, scheduler.unindexed_bytes if scheduler else 0)
        produced = partition.produce(checked.batch, now_ms, checked)
        if records and abs(records[-1].timestamp - now_ms) < SAME_TIME_MS:  # as after a suspend
            self._confirmed_jump_ms = max(0, now_ms - self._clock.now_ms())
        if not produced.is_duplicate and scheduler:
            ids = [record.key or b"" for record in records]
            scheduler.note(ids, produced.base_offset, index_bytes)
        return produced

    def _check_index_space(self, size_bytes: int, unindexed_bytes: int) -> None:
        """Raise DiskFull if the index would grow into the reserve, which deliveries need."""
        try:
            self._partitions.check_space(size_bytes + unindexed_bytes)
        except DiskFull:
            self._partitions.space.mark_full(size_bytes)
            raise

    def _may_deliver(self, partition: Partition) -> bool:
        names = (partition.key.topic, partition.settings.scheduled_for)
        return not (partition.settings.import_source or any(map(self._site.write_error, names)))

    def _now_ms(self) -> int:
        """Return the system's time, without a large jump that no client's clock has confirmed."""
        return min(self._clock.now_ms() + self._confirmed_jump_ms, self._context.runtime.now_ms())

    def _check(self) -> None:
        """Start and stop schedulers. This also restarts those that have failed."""
        for partition, scheduler in list(self.schedulers.items()):
            leads = partition.is_leader and partition.closed_by is None and not self._is_stopped
            is_wanted = leads and self._may_deliver(partition)
            is_current = scheduler and scheduler.term == partition.leader_epoch
            if scheduler and is_current and is_wanted and not scheduler.is_closed:
                if self._partitions.space.is_full or partition.group.majority_space_problem():
                    compact_now(partition, self._cleaner, self._context.runtime.now_ms())
                continue
            if scheduler:
                scheduler.close()
            self.schedulers[partition] = self._start(partition) if is_wanted else None
            if not leads:
                del self.schedulers[partition]
        runtime = self._context.runtime
        if self._timer is not None:
            self._timer.cancel()
        if self.schedulers:
            self._timer = runtime.call_at(runtime.monotonic_ms() + CHECK_MS, self._check)

    def _start(self, partition: Partition) -> Scheduler:
        # Imported here, so that a broker without scheduled records does not load SQLite.
        from ringlog.broker.scheduled.scheduler import Scheduler, Services

        services = Services(
            *(self._context, self._workers, self._now_ms, self._may_deliver),
            *(self._append, self._partitions.damage),
            space=self._partitions.space,
        )
        scheduler = Scheduler(services, partition, partition.settings.scheduled_for)
        self._context.runtime.post(scheduler.wake)
        return scheduler
