"""Compact the logs on this broker in the background (`storage.compaction`).

The leader of a partition decides when and how far to compact, and its heartbeats tell the
followers. Every replica then rewrites its own segments.

- One pass runs at a time, so `memory_bytes` limits the whole broker. Partitions take turns.
- A pass runs on a worker in short slices, with pauses that keep its reads within
  `bytes_per_second`. The reactor only swaps finished segments into the log.
- Damage is handled as if a fetch had found it. A pass that fails is retried at the next check.
- A log that has compacted one-group copies gets one pass when it is opened, in case a compaction
  at feature level 2 has removed their originals.
- If a topic is no longer compacted, a partition with one replica stops at once. Other partitions
  finish what the leader has decided, because their replicas must remove the same records.
"""

import logging
from collections.abc import Callable
from functools import partial

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import BrokerError
from ringlog.storage.compaction.compaction_pass import CompactionPass, has_compacted_copies
from ringlog.storage.compaction.policy import next_state
from ringlog.storage.errors import AccessRefused, DamagedLog, LogDirFailed, StorageError
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.types import Offset, TopicPartition

SWAP_POLL_MS = 5
"""Interval at which a pass checks whether its last segment has been installed."""

_NO_OFFSETS = Offset(0)

_log = logging.getLogger(__name__)


class Cleaner:
    """The compaction scheduler of one broker. Runs on the reactor thread.

    Attributes:
        failures: The error of each partition whose last pass failed.
    """

    def __init__(
        self,
        shell: Runtime,
        *,
        now_ms: Callable[[], int],
        bytes_per_second: int,
        memory_bytes: int,
        on_damage: Callable[[Partition, Exception], BrokerError],
    ) -> None:
        """`now_ms` is the clock by which tombstones expire."""
        self._runtime = shell
        self._now_ms = now_ms
        self._bytes_per_second = bytes_per_second
        self._memory_bytes = memory_bytes
        self._on_damage = on_damage
        self._waiting: dict[Partition, None] = {}
        self._forced: set[Partition] = set()
        self._running: tuple[Partition, CompactionPass] | None = None
        self._goals: dict[tuple[bytes, int], int] = {}
        """For each partition above its size limit, how far it is compacted before retention."""
        self._pause_ms = 0.0
        self._stopped = False
        self.failures: dict[TopicPartition, BrokerError] = {}

    def register(self, partition: Partition) -> None:
        """Compact an opened partition whenever its leader asks for it."""
        # The callback runs while the log completes a job, so it must not change the log itself.
        schedule = partial(self._schedule, partition)
        partition.log.on_compaction_stored = partial(self._runtime.post, schedule)
        if has_compacted_copies(partition.log):
            self._forced.add(partition)
            self._runtime.post(schedule)

    def stop(self) -> None:
        """Abandon the running pass after its current slice, and start no other."""
        self._stopped = True

    def check(
        self, partition: Partition, *, force: bool = False, finished_below: Offset = _NO_OFFSETS
    ) -> None:
        """Start any compaction that is due. `force` ignores `min.cleanable.dirty.ratio`.

        Under the default `delete.retention.ms`, tombstones go only below `finished_below`.
        """
        log = partition.log
        if log.config.compaction and partition.closed_by is None and partition.is_ready:
            keeps_from = finished_below if partition.settings.holds_tombstones else None
            log.set_compaction(self._next_state(partition, force=force, keeps_from=keeps_from))
            partition.pump()
        self._schedule(partition)

    def due_horizon(self, partition: Partition) -> Offset:
        """Return the offset below which expired tombstones wait only for groups, or 0."""
        state = partition.log.compaction
        if not (partition.settings.holds_tombstones and partition.can_delete):
            return _NO_OFFSETS
        horizon = self._next_state(partition).horizon if state.tombstone_times else state.horizon
        return horizon if horizon > state.horizon else _NO_OFFSETS

    def _next_state(
        self, partition: Partition, *, force: bool = False, keeps_from: Offset | None = None
    ) -> CompactionState:
        followers = list(partition.group.followers_clean().values())
        return next_state(
            partition.log,
            partition.stable_end,
            followers,
            self._now_ms(),
            force=force,
            keeps_from=keeps_from,
        )

    def goes_before_retention(self, partition: Partition) -> bool:
        """Compact a log that has outgrown `retention.bytes`, and return True until that is done.

        A restore, an import or a mirror can write overwritten values that the source has long
        removed. They must not push out the only record of another key.

        If the log is still too large afterwards, retention works as usual until it is below the
        limit again. So a full topic is not rewritten at each check, and a slow or failing
        compaction cannot turn the limit off.
        """
        log, settings = partition.log, partition.settings
        key = (partition.topic_uuid, partition.key.partition)
        is_limited = settings.is_compacted and not settings.in_memory
        if not is_limited or not 0 <= log.config.retention_size_bytes < log.size_bytes:
            self._goals.pop(key, None)
            return False
        if partition.closed_by is not None or not partition.is_ready:
            return False
        if settings.import_source:  # more is coming, and the import deletes what its source has
            self._goals.pop(key, None)
            return True
        if key not in self._goals:
            partition.close_segment(self._runtime.now_ms())
            self._goals[key] = log.end.offset
        if log.compaction.target < self._goals[key]:
            self.check(partition, force=True)
            if partition.stable_end >= self._goals[key]:
                # `min.compaction.lag.ms` can keep the target below the goal. More of the log would
                # then come of age for each check, and retention would wait for that whole lag.
                self._goals[key] = min(self._goals[key], log.compaction.target)
        if partition.key in self.failures or partition.waits_for_space:
            return False
        return log.compaction.clean < self._goals[key]

    def progress(self, partition: Partition) -> float:
        """Return the share of the partition's running pass that is done, or 0 if none runs."""
        if self._running is None or self._running[0] is not partition:
            return 0.0
        return self._running[1].read_bytes / max(1, self._running[1].total_bytes)

    def _schedule(self, partition: Partition) -> None:
        if partition.log.compaction.is_due or partition in self._forced:
            self._waiting[partition] = None
            self._start_next()

    def _start_next(self) -> None:
        while self._waiting and self._running is None and not self._stopped:
            partition = next(iter(self._waiting))
            del self._waiting[partition]
            _cancel_if_unwanted(partition)
            log, state = partition.log, partition.log.compaction
            is_due = state.is_due or partition in self._forced
            self._forced.discard(partition)
            if partition.closed_by is not None or not is_due:
                continue
            if log.active_base < state.target <= log.end.offset:
                partition.close_segment(self._runtime.now_ms())
            is_decided = log.markers is None or partition.stable_end >= state.target
            if is_decided and (planned := CompactionPass.plan(log, self._memory_bytes)):
                self._running = partition, planned
                self._continue(partition, planned)
            elif state.target <= log.end.offset:  # the roll or a marker is still to come
                due_ms = self._runtime.monotonic_ms() + 4 * SWAP_POLL_MS
                self._runtime.call_at(due_ms, partial(self._schedule, partition))

    def _continue(self, partition: Partition, running: CompactionPass) -> None:
        """Run the next slice, once the previous segment has been installed."""
        is_closed = self._stopped or partition.closed_by is not None
        if is_closed or running.is_done or partition.waits_for_space:
            self._runtime.run(running.close, partial(self._on_closed, partition))
        elif partition.log.is_replacing:
            due_ms = self._runtime.monotonic_ms() + SWAP_POLL_MS
            self._runtime.call_at(due_ms, partial(self._continue, partition, running))
        else:
            on_done = partial(self._on_slice, partition, running, running.read_bytes)
            self._runtime.run(running.run, on_done)

    def _on_slice(
        self,
        partition: Partition,
        running: CompactionPass,
        read_before: int,
        _none: None,
        error: Exception | None,
    ) -> None:
        if self._stopped or partition.closed_by is not None:
            running.is_done = True
        elif error is None or running.is_stale:
            self.failures.pop(partition.key, None)
            self._apply(partition, running)
        else:
            running.is_done = True
            self._on_error(partition, error)
        self._pause_ms += 1000 * (running.read_bytes - read_before) / self._bytes_per_second
        pause_ms, self._pause_ms = divmod(self._pause_ms, 1)
        if pause_ms:
            due_ms = self._runtime.monotonic_ms() + int(pause_ms)
            self._runtime.call_at(due_ms, partial(self._continue, partition, running))
        else:
            self._continue(partition, running)

    def _apply(self, partition: Partition, running: CompactionPass) -> None:
        _cancel_if_unwanted(partition)
        known = partition.log.compaction.undecodable
        running.apply(self._now_ms())
        found = partition.log.compaction.undecodable
        if found is not None and found != known:
            _log.warning(
                "partition %s has batches from offset %d to %d that cannot be decoded, because "
                "they are invalid or too large when decompressed; compaction keeps them and all "
                "later tombstones; to remove them, produce their live keys again and run "
                "ringlog topic delete-records",
                partition.key, found[0], found[1] - 1,
            )  # fmt: skip
        partition.pump()

    def _on_closed(self, partition: Partition, _none: None, error: Exception | None) -> None:
        self._running = None
        if error is not None and not self._stopped and partition.closed_by is None:
            self._on_error(partition, error)
        if partition.key in self.failures or partition.waits_for_space:
            self._waiting.pop(partition, None)
        else:
            self._schedule(partition)
        self._start_next()

    def _on_error(self, partition: Partition, error: Exception) -> None:
        if isinstance(error, DamagedLog):
            self.failures[partition.key] = self._on_damage(partition, error)
            return
        self.failures[partition.key] = broker_error(error)
        if isinstance(error, LogDirFailed) and not isinstance(error, AccessRefused):
            self._runtime.fatal(error)
        else:
            bug = None if isinstance(error, StorageError) else error
            _log.warning("partition %s cannot be compacted: %s", partition.key, error, exc_info=bug)


def _cancel_if_unwanted(partition: Partition) -> None:
    """Cancel the compaction of a topic that is no longer compacted, if no other replica exists."""
    log, group = partition.log, partition.group
    if partition.settings.is_compacted or partition.closed_by is not None:
        return
    if group.is_sole_voter and not group.configuration.learners:
        log.set_compaction(log.compaction.cancelled())
        partition.pump()
