"""Moves the due records of one companion topic to its outbox, during one leadership term.

Each step reads the next committed batches into the index and looks for due records, on a worker.
The index lags behind the log, so a due record may have been cancelled or replaced since. The ids
that were appended beyond the index are therefore kept in memory, and are checked in the same
reactor turn in which the records are taken.
"""

import logging
import sqlite3
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from ringlog.broker.cluster.context import Context
from ringlog.broker.config.topic import max_batch_bytes_of
from ringlog.broker.replicas.disk_space import DiskSpace
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.topic_tasks import SerialQueue
from ringlog.broker.scheduled.index import Due, Index
from ringlog.broker.scheduled.outbox import Outbox
from ringlog.client.errors import BrokerError
from ringlog.registry.model import TopicInfo
from ringlog.storage.errors import StorageError
from ringlog.storage.log.read import ReadPlan
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Buffer, Offset

READ_BYTES = 256 << 10
TAKEN_BYTES = 512 << 10
MAX_RECENT_IDS = 50_000
CHECK_MS = 1_000
"""The longest wait for a due time, so that a change of the clock is noticed."""
NOT_READY_MS = 50

_log = logging.getLogger(__name__)


class Services(NamedTuple):
    """What all schedulers of a broker use."""

    context: Context
    workers: SerialQueue
    now_ms: Callable[[], int]
    may_deliver: Callable[[Partition], bool]
    append: Callable[[Partition, memoryview, BatchHeader, int], None]
    on_damage: Callable[[Partition, StorageError], object]
    space: DiskSpace


class _Step(NamedTuple):
    position: int
    pending: int = 0
    due: Collection[Due] = ()
    first_due_ms: int | None = None
    next_due_ms: int | None = None
    recovered: dict[int, bytes] | None = None
    index_bytes: int = 0


class _Then(NamedTuple):
    call: Callable[[], None]

    def on_complete(self, error: BrokerError | None) -> None:
        if error is None:  # otherwise the term is over
            self.call()


def _count_partitions(topic: TopicInfo) -> int:
    return sum(not row.creating for row in topic.partitions)


class Scheduler:
    """Reactor thread only. Once it is closed, a new one must start from the log."""

    def __init__(self, services: Services, partition: Partition, topic: str) -> None:
        self.partition, self.term, self.topic = partition, partition.leader_epoch, topic
        self._services, self._runtime = services, services.context.runtime
        self._outbox = Outbox(services.context, topic, self.wake)
        self._index: Index | None = None
        self._partition_count = 0
        """The number of the topic's partitions over which the index has placed the keys."""
        self._last = _Step(0)
        self._recent: deque[tuple[int, Collection[bytes]]] = deque()
        """The end offset and the ids of each batch from `_known_from` on that the index lacks."""
        self._recent_ids = 0
        self._unindexed: deque[tuple[int, int]] = deque()
        """The end offset of each new batch that the index lacks, and the space it will take."""
        self.unindexed_bytes = 0
        self._known_from = self._known_end = partition.log.end.offset
        self._timer: Timer | None = None
        self._is_stepping = self._is_woken = False

    @property
    def is_closed(self) -> bool:
        """True if it has been closed, or has failed."""
        return self._outbox.is_closed

    @property
    def pending(self) -> int:
        """The number of records in the index."""
        return self._last.pending

    @property
    def waits_for_index(self) -> bool:
        """True if nothing can be delivered until the index has caught up with the log.

        `lateness_ms` does not show that while the due records are in the part that is still unread.
        """
        return not self.is_closed and self._last.position < self._known_from

    def lateness_ms(self) -> int:
        """Return for how long the oldest undelivered record has been due."""
        now_ms, first_ms = self._services.now_ms(), self._last.first_due_ms
        return now_ms - min([now_ms, first_ms or now_ms, *self._outbox.busy.values()])

    def close(self) -> None:
        """Stop. A batch that is being produced may still arrive."""
        if not self.is_closed:
            self._outbox.is_closed = True
            self._services.workers.run(lambda: self._index and self._index.close(), lambda *_: None)

    def note(self, ids: Collection[bytes], begin: int, index_bytes: int = 0) -> None:
        """Remember the ids of the batch that has just been appended at the offset `begin`."""
        end = self.partition.log.end
        if begin != self._known_end:
            self.close()  # a mirror or an import has appended records
        self._known_end, self._recent_ids = end.offset, self._recent_ids + len(ids)
        self._recent.append((end.offset, ids))
        self._unindexed.append((end.offset, index_bytes))
        self.unindexed_bytes += index_bytes
        if self._recent_ids > MAX_RECENT_IDS:  # deliveries then wait for the index to catch up
            self._known_from, self._recent, self._recent_ids = end.offset, deque(), 0
        self.partition.await_commit(end, _Then(self.wake))

    def wake(self) -> None:
        """Run a step, now or after the current one."""
        self._is_woken = self._is_stepping
        if self._is_stepping or self.is_closed:
            return
        partition, services = self.partition, self._services
        target = services.context.registry.view().topics.get(self.topic)
        if target is None or partition.closed_by is not None or not partition.is_ready:
            self._wake_after(CHECK_MS if target is None else NOT_READY_MS)
            return
        log, end = partition.log, partition.high_watermark
        offset = Offset(max(self._last.position, log.log_start))
        plan = (
            log.plan_read(offset, READ_BYTES, end=end)
            if offset < min(end, log.written.offset)
            else None
        )
        count = self._partition_count = self._partition_count or _count_partitions(target)
        state = (log.log_start, self._known_from, services.now_ms(), list(self._outbox.busy))
        self._is_stepping = True
        services.workers.run(partial(self._step, plan, count, *state), partial(self._done, target))

    def _wake_after(self, delay_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._runtime.call_at(self._runtime.monotonic_ms() + delay_ms, self.wake)

    def _step(
        self,
        plan: ReadPlan | None,
        count: int,
        start: int,
        known: int,
        now_ms: int,
        busy: list[int],
    ) -> _Step:
        """Run on a worker."""
        context = self._services.context
        name = f"scheduled-{self.partition.topic_uuid.hex()}.tmp"
        index = self._index = self._index or Index(context.directory, name)
        index.trim(start)
        if plan is not None and (read := plan.run(cached_only=False)) is not None:
            index.apply(read.data, count)
        step = _Step(
            index.position,
            index.count,
            first_due_ms=index.first_due_ms(),
            index_bytes=index.size_bytes(),
        )
        if index.position < known:
            return step
        recovered, index.outbox = index.outbox, None
        max_bytes = min(TAKEN_BYTES, context.config.max_message_bytes // 2)
        due = index.due(now_ms, [*busy, *(recovered or ())], max_bytes)
        return step._replace(due=due, next_due_ms=index.first_due_ms(now_ms), recovered=recovered)

    def _done(self, target: TopicInfo, step: _Step | None, error: Exception | None) -> None:
        self._is_stepping, partition = False, self.partition
        if self.is_closed:
            return
        if step is None:
            self._fail(error)
            return
        self._count_space(step)
        has_read, self._last = (
            step.position > self._last.position,
            step._replace(due=(), recovered=None),
        )
        while self._recent and self._recent[0][0] <= step.position:
            self._recent_ids -= len(self._recent.popleft()[1])
        if partition.log.end.offset != self._known_end or not self._services.may_deliver(partition):
            self.close()
            return
        latest = self._services.context.registry.view().topics.get(self.topic, target)
        if _count_partitions(latest) != self._partition_count:
            self.close()  # keys now belong to other partitions, so the index must be built again
            return
        for number, batch in (step.recovered or {}).items():
            self._outbox.send(number, batch)
        try:
            if step.position >= self._known_from:
                self._take(step.due, max_batch_bytes_of(target.config))
        except (BrokerError, StorageError) as refusal:  # a full disk, or a leader that hands over
            _log.debug("scheduled records of topic %s wait: %s", self.topic, refusal)
            self._wake_after(CHECK_MS)
            return
        self._plan_next(step, has_read=has_read)

    def _count_space(self, step: _Step) -> None:
        """Move what a step has indexed from `unindexed_bytes` to the estimate of the used space."""
        while self._unindexed and self._unindexed[0][0] <= step.position:
            self.unindexed_bytes -= self._unindexed.popleft()[1]
        self._services.space.claim_bytes(max(0, step.index_bytes - self._last.index_bytes))
        self.partition.schedule_index_bytes = step.index_bytes

    def _plan_next(self, step: _Step, *, has_read: bool) -> None:
        is_behind = step.position < max(self.partition.high_watermark, self._known_from)
        if self._is_woken or (is_behind and has_read):
            self.wake()
        elif is_behind:
            self._wake_after(NOT_READY_MS)
        elif step.next_due_ms is not None:
            self._wake_after(min(CHECK_MS, max(0, step.next_due_ms - self._services.now_ms())))

    def _take(self, due: Collection[Due], max_batch_bytes: int) -> None:
        """Append the tombstones of due records together with their outbox records."""
        changed = {record_id for _, ids in self._recent for record_id in ids} if due else set()
        current = [one for one in due if one.id not in changed]
        outbox, partition = self._outbox, self.partition
        taken, batches = outbox.encode(current, max_batch_bytes) if current else ([], {})
        rows = {**dict.fromkeys(one.id for one in taken), **outbox.entries(batches)}
        if not rows:
            return
        now_ms, begin = self._runtime.now_ms(), partition.log.end.offset
        batch: Buffer = encode_batch(list(rows.values()), keys=list(rows), timestamps=now_ms)
        self._services.append(partition, memoryview(batch), read_header(batch), now_ms)
        outbox.delivered.clear()
        for one in taken:
            outbox.busy.setdefault(one.partition, one.due_ms)
        for number, data in batches.items():
            partition.await_commit(partition.log.end, _Then(partial(outbox.send, number, data)))
        self.note(rows.keys(), begin)
        partition.pump()

    def _fail(self, error: Exception | None) -> None:
        self.close()
        if isinstance(error, DAMAGE):
            self._services.on_damage(self.partition, error)
        elif self.partition.closed_by is None:
            is_known = isinstance(error, sqlite3.Error | StorageError)
            text = "the index of the scheduled records of topic %s is built again: %s"
            _log.warning(text, self.topic, error, exc_info=None if is_known else error)
