"""Closed segments that lost bytes, mended with what other replicas of the partition hold.

Owns whom to ask for which batches, and the answers to others that ask. Must not know what is
written (`storage.integrity.replica_repair`), nor what follows where it does not help
(`broker.replicas.damage`).

    walk ──▶ first batch that is missing ──▶ ask a replica ──▶ write what it holds ──▶ walk on
                                              next one, when it is silent or damaged there too

Invariants:
    MN1 Only segments are mended of which all records are committed: every replica has the same. One
        that is still written to is closed first, and mended when it is asked for again.
    MN2 A replica that is silent is asked no more for this segment. It ends when none of the others
        has what is missing; that nobody has it is said only when every replica has answered, but
        for one in a data directory that its broker has no more.
    MN3 One segment of a partition at a time. Each call of `mend` is answered once, later.
    MN4 A file that cannot be opened, as with a directory in its place, stays lost until it can. A
        write or flush that has failed stops the broker.
"""

import contextlib
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.broker.runtime.interface import Shell, Timer
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.replication.messages import AboutBatches, BadMessage, Held, Payload, Wanted
from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    DiskFull,
    FileMissing,
    OffsetOutOfRange,
    StorageError,
)
from ringlog.storage.integrity.replica_repair import PIECE_BYTES, SegmentMending
from ringlog.storage.log.read import ReadResult
from ringlog.storage.types import Buffer, Offset, TopicPartition

PATIENCE_MS = 3_000
"""So long a replica has to answer: it may have to compare a segment with its seal first."""

OnMended = Callable[[int | None, Offset | None], None]
"""Gets how many bytes were lost; None: they still are. Then the first offset that no replica has;
None: one that did not answer may have it."""

_log = logging.getLogger(__name__)


class _Task:
    """One segment under way."""

    def __init__(
        self, mending: SegmentMending, peers: list[str], on_done: OnMended, *, is_everybody: bool
    ) -> None:
        self.mending = mending
        self.peers = deque(peers)
        """Directories that may be asked; the first one is."""
        self.lacking = 0
        """How many of them do not have what is wanted now."""
        self.is_everybody = is_everybody
        """Whether `peers` are all other replicas."""
        self.on_done = on_done
        self.timer: Timer | None = None


class Mender:
    """One per broker, on the reactor thread."""

    def __init__(self, shell: Shell, on_damage: Callable[[Partition, Exception], object]) -> None:
        """`on_damage` is told of damage that others' questions have met."""
        self._shell = shell
        self._on_damage = on_damage
        self.is_replaced: Callable[[TopicPartition, str], bool] = lambda _key, _directory: False
        """Whether who had a replica in a directory has another one (`cluster.member` sets it)."""
        self._limited = LimitedLog(_log, burst=1, interval_ms=60_000)
        self._tasks: dict[Partition, _Task] = {}
        self._proven: dict[TopicPartition, tuple[str, Offset]] = {}
        """Who was given batches of a segment that had been compared, and where they ended."""

    def adopt(self, partition: Partition) -> None:
        """Answer other replicas of a partition that is about to start."""
        partition.group.on_batches = partial(self._on_batches, partition)

    def mend(self, partition: Partition, error: Exception, on_done: OnMended) -> None:
        """Make good what `error` says was lost, as far as that can be; `on_done` follows."""
        closed, group = None, partition.group
        if isinstance(error, DamagedLog) and partition not in self._tasks:
            closed = partition.log.closed_segment(error.first_offset)
            if closed is None:
                partition.close_segment(self._shell.now_ms())
        # What was on a disk that its broker has no more comes from nobody.
        others = [
            one
            for one in group.configuration.members
            if one != group.me and not self.is_replaced(partition.key, one)
        ]
        peers = [one for one in others if group.is_up(one)]
        is_committed = closed and closed.segment.next_offset <= partition.high_watermark
        if not (isinstance(error, DamagedLog) and closed and peers and is_committed):
            self._shell.post(partial(on_done, None, None))
            return
        # The leader is asked first: it surely has everything.
        peers.sort(key=lambda one: one != group.leader)
        is_stale = closed.is_stale
        # Of a log that was given up meanwhile the names may be those of the next one.
        closed = closed._replace(is_stale=lambda: partition.closed_by is not None or is_stale())
        mending = SegmentMending(closed, error.first_offset, error.position)
        is_everybody = len(peers) == len(others)
        self._tasks[partition] = _Task(mending, peers, on_done, is_everybody=is_everybody)
        self._go_on(partition, None)

    # -- the one that is damaged ---------------------------------------------------------------

    def _go_on(self, partition: Partition, batches: Buffer | None) -> None:
        """Write what a replica has brought; None: nobody was asked yet."""
        task = self._tasks[partition]

        def done(_none: None, error: Exception | None) -> None:
            mending = task.mending
            if isinstance(error, DiskFull | FileMissing) or partition.closed_by is not None:
                self._end(partition, None)
            elif isinstance(error, AccessRefused):
                text, now_ms = "partition %s is not mended: %s; %s", self._shell.monotonic_ms()
                told = partition.key, error, error.hint
                self._limited.log("files in the way", logging.ERROR, now_ms, text, *told)
                self._end(partition, None)
            elif isinstance(error, StorageError):
                self._shell.fatal(error)
            elif error is not None:
                raise error  # our bug: it belongs into the log
            elif mending.wanted is None:
                self._end(partition, mending.mended_bytes if mending.is_whole else None)
            else:
                if mending.has_taken:
                    task.lacking = 0
                elif batches is not None:
                    task.lacking += 1
                    task.peers.rotate(-1)
                self._ask(partition)

        self._shell.run(partial(task.mending.run, batches or b""), done)

    def _ask(self, partition: Partition) -> None:
        task = self._tasks[partition]
        if task.lacking == len(task.peers) or task.mending.wanted is None:
            self._end(partition, None, task.mending.wanted if task.is_everybody else None)
            return

        def silent() -> None:
            task.timer = None
            task.peers.popleft()
            task.is_everybody = False
            self._ask(partition)

        task.timer = self._shell.call_at(self._shell.monotonic_ms() + PATIENCE_MS, silent)
        epoch, end = partition.leader_epoch, task.mending.end
        wanted = Wanted(epoch, task.mending.wanted, end, is_proven=task.mending.needs_proof)
        partition.group.send(task.peers[0], wanted, ())

    def _end(
        self, partition: Partition, mended_bytes: int | None, missing: Offset | None = None
    ) -> None:
        self._tasks.pop(partition).on_done(mended_bytes, missing)

    # -- what others say -----------------------------------------------------------------------

    def _on_batches(
        self, partition: Partition, sender: str, message: AboutBatches, payload: Payload
    ) -> None:
        """Raises BadMessage."""
        if isinstance(message, Wanted):
            self._give(partition, sender, message)
            return
        if len(payload) != 1:
            raise BadMessage(f"batches have {len(payload)} payload frames")
        task = self._tasks.get(partition)
        if task is None or task.timer is None or sender != task.peers[0]:
            return
        if message.offset == task.mending.wanted:
            task.timer.cancel()
            task.timer = None
            self._go_on(partition, payload[0])

    def _give(self, partition: Partition, sender: str, wanted: Wanted) -> None:
        log, offset, plan = partition.log, Offset(wanted.offset), None
        with contextlib.suppress(OffsetOutOfRange):
            if not log.is_blank:
                plan = log.plan_read(offset, PIECE_BYTES, end=Offset(wanted.end), from_base=True)
        if plan is not None and not wanted.is_proven:
            plan.leave_doubts()
        # What goes on where the last answer ended has been compared.
        goes_on = self._proven.get(partition.key) == (sender, offset)
        closed = log.closed_segment(offset) if plan and wanted.is_proven and not goes_on else None

        def run() -> ReadResult | None:
            assert plan is not None
            if closed is not None:
                closed.segment.check_anew(closed.place, closed.epoch_at)
            return plan.run(cached_only=False)

        def read(result: ReadResult | None, error: Exception | None) -> None:
            if isinstance(error, DAMAGE):
                self._on_damage(partition, error)
            data = b"" if result is None else result.data
            if result is not None and wanted.is_proven:
                self._proven[partition.key] = sender, result.next_offset
            partition.group.send(sender, Held(partition.leader_epoch, offset), (data,))

        if plan is None:
            read(None, None)
        else:
            self._shell.run(run, read)
