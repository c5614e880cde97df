"""The Compact handler: close a partition's active segment and compact the log now.

The handler keeps no state between requests, so a client can continue with a new leader.
"""

from ringlog.broker.groups.internal_topics import reject_internal_name
from ringlog.broker.replicas.cleaner import Cleaner
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.interface import Reply, Runtime
from ringlog.client.errors import BrokerError, InvalidConfig, LeaderNotAvailable
from ringlog.client.protocol.compaction import CompactRequest, CompactResponse
from ringlog.storage.shell import shell_command
from ringlog.storage.types import Offset, Position

MAX_WAIT_MS = 1000
POLL_MS = 20


class CompactHandler:
    """Handles Compact requests."""

    def __init__(self, shell: Runtime, partitions: PartitionManager, cleaner: Cleaner) -> None:
        self._runtime = shell
        self._partitions = partitions
        self._cleaner = cleaner

    def handle(
        self, request: CompactRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Roll the log, start compacting once its records are committed, and report progress."""
        del frames
        reject_internal_name(request.topic)
        partition = self._partitions.find(request.topic, request.topic_uuid, request.partition)
        if not partition.settings.is_compacted:
            raise _not_compacted(request.topic)
        if not partition.is_ready:
            raise partition.group.not_available()
        log, end = partition.log, partition.log.end.offset
        if request.end_offset < 0:
            self._cleaner.failures.pop(partition.key, None)
        else:
            end = Offset(min(end, request.end_offset))
        if max(log.active_base, log.compaction.target) < end:
            partition.close_segment(now_ms)
        due_ms = self._runtime.monotonic_ms() + min(request.max_wait_ms, MAX_WAIT_MS)
        wait = _CompactWait(self._partitions, self._cleaner, partition, reply, end, due_ms)
        partition.await_commit(Position(end, 0), wait)


def _not_compacted(topic: str) -> InvalidConfig:
    return InvalidConfig(
        f"topic {topic} has cleanup.policy=delete, so it is not compacted",
        hint="run " + shell_command("ringlog topic alter", topic, config="cleanup.policy=compact"),
    )


class _CompactWait:
    """A request that waits for its records to be committed, and then for the compaction."""

    def __init__(
        self,
        partitions: PartitionManager,
        cleaner: Cleaner,
        partition: Partition,
        reply: Reply,
        end: Offset,
        due_ms: int,
    ) -> None:
        self._runtime = partitions.runtime
        self._partitions = partitions
        self._cleaner = cleaner
        self._partition = partition
        self._reply = reply
        self._end = end
        self._due_ms = due_ms

    def on_complete(self, _error: BrokerError | None) -> None:
        """Continue outside the commit. Any error also shows in the state of the partition."""
        self._runtime.post(self._poll)

    def _poll(self) -> None:
        partition, log, group = self._partition, self._partition.log, self._partition.group
        error = partition.closed_by or self._cleaner.failures.pop(partition.key, None)
        if error is None and not partition.settings.is_compacted:
            error = _not_compacted(partition.key.topic)
        if error is None and not (partition.is_ready and partition.high_watermark >= self._end):
            error = LeaderNotAvailable(
                f"partition {partition.key} cannot commit records now", hint="try again in a moment"
            )
        if error is not None:
            self._reply.fail(error)
            return
        self._cleaner.check(partition, force=log.compaction.target < self._end)
        state = log.compaction
        is_done = state.clean >= min(state.target, self._end) and state.purged == state.horizon
        is_done = is_done and not log.is_replacing
        behind = sum(
            clean < min(state.clean, self._end)
            for member, clean in group.followers_clean().items()
            if member in group.configuration.voters and group.is_up(member)
        )
        now_ms = self._runtime.monotonic_ms()
        if (behind or not is_done) and now_ms < self._due_ms:
            self._runtime.call_at(now_ms + POLL_MS, self._poll)
            return
        permille = 1000 if is_done else min(1000, int(1000 * self._cleaner.progress(partition)))
        response = CompactResponse(
            self._end, state.clean, log.size_bytes, permille, is_done, behind
        )
        if partition.stable_end < self._end:
            response.blocked_by = self._partitions.first_transaction(partition)
        self._reply.send(response)
