"""Repair damaged closed segments with batches fetched from other replicas.

A repair scans the segment for the first missing batch, requests it from a replica, writes it in
place and continues (`storage.integrity.replica_repair`). If that replica does not have the batch or
does not respond, the next one is tried. This module also serves the repair requests of other
replicas.

- Only fully committed segments are repaired, because their batches are identical on all replicas. A
  damaged active segment is rolled first and repaired on the next attempt.
- A replica that times out is not asked again during the same attempt. A batch is reported as lost
  only if every replica has responded, except those whose data directory was replaced.
- A segment of a compacted log is rewritten instead (`storage.integrity.replica_rewrite`). A replica
  whose compaction is too far ahead or behind does not respond, so the repair is tried again later.
- Each partition repairs one segment at a time.
- A file that cannot be opened, for example because a directory has taken its name, stays damaged
  until it can. A failed write or flush stops the broker.
"""

import contextlib
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.replication.messages import BadMessage, Held, Payload, RepairMessage, Wanted
from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    DiskFull,
    FileMissing,
    OffsetOutOfRange,
    StorageError,
)
from ringlog.storage.integrity.replica_repair import PIECE_BYTES, SegmentRepair
from ringlog.storage.integrity.replica_rewrite import SegmentRewrite
from ringlog.storage.log.read import ReadResult
from ringlog.storage.types import Buffer, Offset, TopicPartition

REQUEST_TIMEOUT_MS = 3_000
"""Timeout of a repair request. The replica may have to verify a whole segment first."""

OnRepaired = Callable[[int | None, Offset | None], None]
"""Receives the number of repaired bytes (None if the repair failed), and the first offset that no
replica has (None unless every replica responded without it).
"""

_log = logging.getLogger(__name__)


class _Task:
    """The repair of one segment."""

    def __init__(
        self,
        repair: SegmentRepair | SegmentRewrite,
        peers: list[str],
        on_done: OnRepaired,
        *,
        has_all_peers: bool,
    ) -> None:
        self.repair = repair
        self.peers = deque(peers)
        """Directory UUIDs of the replicas to ask. Requests go to the first."""
        self.misses = 0
        """Number of peers that did not have the current batch."""
        self.has_all_peers = has_all_peers
        """Whether `peers` includes every other replica."""
        self.on_done = on_done
        self.timer: Timer | None = None


class SegmentRepairer:
    """Sends and serves the repair requests of one broker. Runs on the reactor thread."""

    def __init__(self, shell: Runtime, on_damage: Callable[[Partition, Exception], object]) -> None:
        """`on_damage` receives any local damage found while serving another replica's request."""
        self._runtime = shell
        self._on_damage = on_damage
        self.is_replaced: Callable[[TopicPartition, str], bool] = lambda _key, _directory: False
        """Returns True if a replica's data directory was replaced. Set by `Cluster`."""
        self._limited = LimitedLog(_log, burst=1, interval_ms=60_000)
        self._tasks: dict[Partition, _Task] = {}
        self._verified: dict[TopicPartition, tuple[str, Offset]] = {}
        """Per partition, the last replica served from a verified segment and the next offset."""

    def register(self, partition: Partition) -> None:
        """Handle the repair messages of a partition. Call before the partition starts."""
        partition.group.on_repair_message = partial(self._on_message, partition)

    def repair(self, partition: Partition, error: Exception, on_done: OnRepaired) -> None:
        """Try to repair the segment that `error` names. Calls `on_done` once, asynchronously."""
        closed, group = None, partition.group
        if isinstance(error, DamagedLog) and partition not in self._tasks:
            closed = partition.log.closed_segment(error.first_offset)
            if closed is None:
                partition.close_segment(self._runtime.now_ms())
        # A replica whose data directory was replaced can never respond.
        others = [
            one
            for one in group.configuration.members
            if one != group.me and not self.is_replaced(partition.key, one)
        ]
        peers = [one for one in others if group.is_up(one)]
        is_committed = closed and closed.segment.next_offset <= partition.high_watermark
        if not (isinstance(error, DamagedLog) and closed and peers and is_committed):
            self._runtime.post(partial(on_done, None, None))
            return
        # Ask the leader first, because it has every committed batch.
        peers.sort(key=lambda one: one != group.leader)
        is_stale = closed.is_stale
        # If the log is discarded during the repair, its file names may belong to the new log.
        closed = closed._replace(is_stale=lambda: partition.closed_by is not None or is_stale())
        repair = (
            SegmentRewrite(closed)
            if partition.log.has_gaps or partition.settings.is_compacted
            else SegmentRepair(closed, error.first_offset, error.position)
        )
        has_all_peers = len(peers) == len(others)
        self._tasks[partition] = _Task(repair, peers, on_done, has_all_peers=has_all_peers)
        self._write_and_continue(partition, None)

    # -- repairing a local segment

    def _write_and_continue(self, partition: Partition, batches: Buffer | None) -> None:
        """Write the received batches (None at the start), then request the next missing one."""
        task = self._tasks[partition]

        def done(_none: None, error: Exception | None) -> None:
            repair = task.repair
            if isinstance(error, DiskFull | FileMissing) or partition.closed_by is not None:
                self._end(partition, None)
            elif isinstance(error, AccessRefused):
                text, now_ms = "cannot repair partition %s: %s; %s", self._runtime.monotonic_ms()
                details = partition.key, error, error.hint
                self._limited.log("inaccessible files", logging.ERROR, now_ms, text, *details)
                self._end(partition, None)
            elif isinstance(error, StorageError):
                self._runtime.fatal(error)
            elif error is not None:
                raise error  # a bug: let the event loop log it
            elif repair.next_missing is None:
                self._end(partition, repair.repaired_bytes if repair.is_intact else None)
            else:
                if repair.made_progress:
                    task.misses = 0
                elif batches is not None:
                    task.misses += 1
                    task.peers.rotate(-1)
                self._request_batches(partition)

        self._runtime.run(partial(task.repair.run, batches or b""), done)

    def _request_batches(self, partition: Partition) -> None:
        task = self._tasks[partition]
        if task.misses == len(task.peers) or task.repair.next_missing is None:
            self._end(partition, None, task.repair.next_missing if task.has_all_peers else None)
            return

        def silent() -> None:
            task.timer = None
            task.peers.popleft()
            task.has_all_peers = False
            self._request_batches(partition)

        task.timer = self._runtime.call_at(
            self._runtime.monotonic_ms() + REQUEST_TIMEOUT_MS, silent
        )
        epoch, end = partition.leader_epoch, task.repair.end
        is_proven, clean = task.repair.needs_verified_source, partition.log.compaction.clean
        wanted = Wanted(epoch, task.repair.next_missing, end, is_proven, clean)
        partition.group.send(task.peers[0], wanted, ())

    def _end(
        self, partition: Partition, repaired_bytes: int | None, missing: Offset | None = None
    ) -> None:
        repair = self._tasks[partition].repair
        if not isinstance(repair, SegmentRewrite) or self._install(partition, repair):
            self._tasks.pop(partition).on_done(repaired_bytes, missing)
            return
        self._runtime.run(
            repair.close, lambda _none, _error: self._tasks.pop(partition).on_done(None, missing)
        )

    def _install(self, partition: Partition, repair: SegmentRewrite) -> bool:
        """Replace the damaged segment with the rewritten one. Return False if that is not done."""
        if repair.result is None or repair.closed.is_stale():
            return False
        is_replaced = partition.log.replace_segments([repair.closed.segment], repair.result)
        partition.pump()
        return is_replaced

    # -- messages from other replicas

    def _on_message(
        self, partition: Partition, sender: str, message: RepairMessage, payload: Payload
    ) -> None:
        """Handle a repair request or response. Raises BadMessage."""
        if isinstance(message, Wanted):
            self._serve_request(partition, sender, message)
            return
        if len(payload) != 1:
            raise BadMessage(f"a repair response has {len(payload)} payload frames, expected 1")
        task = self._tasks.get(partition)
        if task is None or task.timer is None or sender != task.peers[0]:
            return
        if message.offset == task.repair.next_missing:
            task.timer.cancel()
            task.timer = None
            self._write_and_continue(partition, payload[0])

    def _serve_request(self, partition: Partition, sender: str, wanted: Wanted) -> None:
        log, offset, plan = partition.log, Offset(wanted.offset), None
        if not log.compaction.can_repair(wanted.clean, offset):
            return
        with contextlib.suppress(OffsetOutOfRange):
            if not log.is_blank:
                plan = log.plan_read(offset, PIECE_BYTES, end=Offset(wanted.end), from_base=True)
        if plan is not None and not wanted.is_proven:
            plan.skip_segment_check()
        # A request that continues the previous response needs no second verification.
        is_continuation = self._verified.get(partition.key) == (sender, offset)
        closed = (
            log.closed_segment(offset)
            if plan and wanted.is_proven and not is_continuation
            else None
        )

        def run() -> ReadResult | None:
            assert plan is not None
            if closed is not None:
                closed.segment.recheck(closed.files, closed.epoch_at)
            return plan.run(cached_only=False)

        def read(result: ReadResult | None, error: Exception | None) -> None:
            if isinstance(error, DAMAGE):
                self._on_damage(partition, error)
            data = b"" if result is None else result.data
            if result is not None and wanted.is_proven:
                self._verified[partition.key] = sender, result.next_offset
            partition.group.send(sender, Held(partition.leader_epoch, offset), (data,))

        if plan is None:
            read(None, None)
        else:
            self._runtime.run(run, read)
