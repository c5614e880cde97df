"""A replica in the Raft simulator, built from the production classes.

The log, Raft state machine, driver and partition are assembled as in `broker.replicas.loader`, so
everything between a client's call and the disk is the code that a broker runs. This module also
reacts to full, failed and corrupted disks.
"""

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING
from uuid import UUID

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.replicas.disk_io import RuntimeDisk
from ringlog.broker.replicas.partition import Partition, Produced
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.broker.replicas.segment_remover import SegmentRemover
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import FlushJob
from ringlog.client.errors import BrokerError, BrokerStopping, NotLeader, PartitionDamaged
from ringlog.replication.driver import Driver
from ringlog.replication.raft import Raft
from ringlog.replication.state import RaftSettings
from ringlog.storage.errors import DamagedLog, DamagedState, StorageError
from ringlog.storage.fs.interface import SyncedFile
from ringlog.storage.integrity.quarantine import open_without_tail, quarantine_partition
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.recovery import OpenedLog, create_partition, open_partition_log
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.state.last_run import LastRun
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_state import RaftState, load_raft_state
from ringlog.storage.types import Offset, Position, TopicPartition
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.raft.flusher import Entry

if TYPE_CHECKING:
    from ringlog.tools.simulator.raft.node import Node

TOPIC_UUID = UUID(int=1)
RETRY_MS = 40


class Replica:
    """One replica across all of its restarts. It is also the `Listener` of its partition.

    Attributes:
        is_open: Whether the replica receives requests and messages.
        unstored_bytes: The memory reserved for batches that have not been stored yet.
    """

    raft: Raft
    driver: Driver
    log: PartitionLog
    group: RaftGroup
    partition: Partition

    def __init__(
        self,
        node: Node,
        number: int,
        voters: list[str] | None,
        *,
        topic: TopicSettings,
        settings: RaftSettings,
    ) -> None:
        """Create the replica's files.

        `voters` lists the initial voters, starting with the first leader. None creates a blank
        replica.
        """
        self.node = node
        self.number = number
        self.name = node.name
        self.is_open = self.is_closed_cleanly = self.has_resumed_term = False
        self._last_run = LastRun.UNKNOWN
        self.unstored_bytes = 0
        self.identity = PartitionIdentity(
            topic="t", topic_uuid=TOPIC_UUID, partition=number, created_ms=0
        )
        self.topic = topic
        self._settings = settings
        directory = node.disk.directory().subdirectory(self.directory_name)
        first = voters[0] if voters else None
        self._is_preferred = first == node.name
        self._is_new = create_partition(
            directory, node.marks, self.identity, configuration=voters, first_vote=first
        )

    @property
    def directory_name(self) -> str:
        """The name of the partition directory."""
        return str(self.identity.topic_partition)

    @property
    def is_up(self) -> bool:
        """Whether the replica is open and its node is running."""
        return self.is_open and self.node.is_up

    @property
    def claims_leadership(self) -> bool:
        """Whether the replica considers itself the leader. It may have been deposed."""
        return self.is_up and self.partition.is_leader

    @property
    def generation(self) -> int:
        """The process generation of the replica's node."""
        return self.node.generation

    def durable_mark(self) -> Mark | None:
        """Read the replica's durable mark from the disk."""
        return type(self.node.marks).open(self.node.disk.directory()).get(self.identity.mark_key)

    def flushed_state(self) -> RaftState:
        """Return the Raft term and vote that would survive a power cut now."""
        image = self.node.disk.image(random.Random(0), CrashMode.LOSE_ALL)  # noqa: S311 unused
        directory = image.directory().subdirectory(self.directory_name)
        return load_raft_state(directory, seed=self.identity.checksum_seed)

    # -- opening and closing

    def open(self, damage: StorageError | None = None) -> StorageError | None:
        """Recover the replica, and return the error that made it discard its log, if any.

        Pass `damage` to discard the log because of corruption that was found at run time.
        """
        node = self.node
        directory = node.disk.directory().subdirectory(self.directory_name)
        # A real broker knows where a discarded log ended only if it found the corruption at run
        # time. Here, every second restart knows it too, so that voting is tested in both cases.
        knows_end = damage is not None or (self.generation % 4 == 3 and not self._is_new)
        end = self.log.end if knows_end else None
        self.is_closed_cleanly = False
        node.replay.apply(self.identity.mark_key)
        try:
            if damage is None:
                opened = self._recover(is_flushed=node.run_start.is_flushed)
                self.log = opened.log
                self._last_run = node.run_start.for_log(
                    is_first_open=True,
                    is_clean=opened.report.clean,
                    is_intact=opened.report.clean or opened.report.is_intact,
                )
        except (DamagedLog, DamagedState) as error:
            damage = error
        if damage is not None:
            log, self._last_run = None, LastRun.UNKNOWN
            if end is None:
                log = open_without_tail(directory, node.marks, self.identity, self._open_log)
            if log is None:
                quarantine_partition(directory, node.marks, self.identity, end)
                log = self._open_log()
            self.log = log
        state = load_raft_state(directory, seed=self.identity.checksum_seed)
        runtime = ReplicaRuntime(self)
        is_new, self._is_new = self._is_new, False
        self.raft = Raft(
            self.log, state, me=self.name, rng=node.rng, settings=self._settings, is_new=is_new,
            has_space=lambda: node.has_space, liveness=node.heartbeats, last_run=self._last_run,
            earlier_crashes=node.run_start.earlier_crashes,
        )  # fmt: skip
        self.group = RaftGroup(self.identity, self.raft, links=node.links, shell=runtime)
        if node.has_budgets:
            self.raft.share_budgets(node.budgets, self.group.replicate)
        disk = RuntimeDisk(runtime, self.identity, directory)
        self.driver = Driver(
            self.log, self.raft, disk, flushed=True, group=self.group, journal=node.journal,
            remover=SegmentRemover(runtime),
        )  # fmt: skip
        self.partition = Partition(
            self.identity.topic_partition, TOPIC_UUID.bytes, log=self.log, driver=self.driver,
            group=self.group, settings=self.topic, listener=self,
        )  # fmt: skip
        self.group.attach(self.driver, TruncationObserver(self))
        self.unstored_bytes = 0
        self.is_open = True
        return damage

    def _open_log(self) -> PartitionLog:
        return self._recover(is_flushed=False).log

    def _recover(self, *, is_flushed: bool) -> OpenedLog:
        node = self.node
        directory = node.disk.directory().subdirectory(self.directory_name)
        now_ms = node.clock.wall_ms()
        return open_partition_log(
            directory, node.marks, self.identity, self.topic.log,
            now_ms=now_ms, is_flushed=is_flushed,
        )  # fmt: skip

    def begin(self) -> None:
        """Start the partition and its elections, as `broker.cluster.topic_lifecycle` does."""
        self.partition.start()
        may_resume = self._last_run in {LastRun.CLEAN, LastRun.INTACT}
        self.has_resumed_term = may_resume and self.partition.is_leader
        self.group.begin_elections(is_first=self._is_preferred)

    def stop(self, on_done: Callable[[], None]) -> None:
        """Flush the log and close it cleanly. If the disk is full, drop the pending writes."""
        if not self.is_open:
            on_done()
            return
        partition, error = (
            self.partition,
            BrokerStopping("the broker is stopping", hint="try another broker"),
        )

        def closed(_job: LogJob, failure: Exception | None) -> None:
            if failure is not None and not isinstance(failure, StorageError):
                raise failure
            self.is_closed_cleanly = failure is None
            on_done()

        def idle() -> None:
            partition.close(error)
            if partition.is_abandoned:
                on_done()
                return
            job = partition.close_job()
            self.node.flusher.submit(Entry(self, job, closed, sync=True))

        if partition.waits_for_space:
            partition.abandon()
        partition.when_idle(idle)

    def damage(self, error: Exception) -> None:
        """Close a corrupted replica, and reopen it with a blank log once its I/O has finished."""
        if not self.is_up:
            return
        if self.node.is_stopping:
            self.node.fatal(error)
            return
        self.is_open = False
        partition = self.partition
        partition.close(PartitionDamaged(str(error), hint="it is being re-replicated"))
        partition.abandon()
        assert isinstance(error, StorageError)
        partition.when_idle(
            lambda: self.node.later(self.node.disk_ms(), "renew", lambda: self._reopen_blank(error))
        )

    def _reopen_blank(self, error: StorageError) -> None:
        self.node.observer.on_opened(self, self.open(error))
        self.begin()

    # -- Listener

    def on_released(self, size_bytes: int) -> None:
        """Release the memory that was reserved for batches."""
        self.unstored_bytes -= size_bytes

    def on_batch_received(self, partition: Partition, size_bytes: int) -> None:
        """Reserve memory for batches that were received from the leader."""
        del partition
        self.unstored_bytes += size_bytes

    def on_readable(self, partition: Partition, size_bytes: int) -> None:
        """Do nothing, because simulated readers poll instead of waiting."""

    def on_log_start(self, partition: Partition, log_start: Offset, *, cause: str) -> None:
        """Ignore a change of the log start offset."""

    def on_disk_full(self, partition: Partition, error: Exception) -> None:
        """Retry the write later, or abandon it if the node is shutting down."""
        del error
        if self.node.is_stopping:
            partition.abandon()
            return
        self.node.later(RETRY_MS, "retry", partition.retry, self)

    def on_storage_failed(self, partition: Partition, error: Exception) -> None:
        """Discard the log if it is corrupted. Any other storage error ends the process."""
        del partition
        if isinstance(error, DAMAGE):
            self.damage(error)
        else:
            self.node.fatal(error)

    def on_leader(self, partition: Partition) -> None:
        """Do nothing, because the checker reads the role from the Raft state machine."""

    def on_damaged(self, partition: Partition, error: Exception) -> BrokerError:
        """Discard the corrupted log and return the error for the client."""
        del partition
        self.damage(error)
        return broker_error(error)

    # -- client requests

    def produce(self, batch: bytes) -> Produced:
        """Append a batch. Raise `BrokerError` if it is rejected."""
        try:
            produced = self.partition.produce(batch, self.node.clock.wall_ms())
        except StorageError as error:
            raise broker_error(error) from error
        if not produced.is_duplicate:
            self.unstored_bytes += len(batch)
        return produced

    def check_is_leader(self) -> None:
        """Raise `BrokerError` unless the partition is open and this replica is its leader."""
        self.partition.check_open()
        if not self.partition.is_leader:
            raise NotLeader("this broker is not the leader", hint="send the request to the leader")


class TruncationObserver:
    """Wraps a partition's `Member` callbacks, so that the checker sees each truncation first."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        partition = replica.partition
        self.on_leader = partition.on_leader
        self.on_confirmed = partition.on_confirmed
        self.on_damaged = partition.on_damaged
        self.on_storage_failed = partition.on_storage_failed

    def on_truncated(self, end: Position) -> None:
        """Report a truncation to the node's observer and then to the partition."""
        replica = self._replica
        replica.node.observer.on_cut(replica, end)
        replica.partition.on_truncated(end)


class ReplicaTimer:
    """A cancellable timer. Implements `broker.runtime.interface.Timer`."""

    __slots__ = ("is_pending",)

    def __init__(self) -> None:
        self.is_pending = True

    def cancel(self) -> None:
        """Prevent the callback from running."""
        self.is_pending = False


class ReplicaRuntime:
    """The broker's `Runtime` interface for one open replica, implemented on simulated time."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._node = replica.node

    def now_ms(self) -> int:
        """Return the node's wall-clock time."""
        return self._node.clock.wall_ms()

    def monotonic_ms(self) -> int:
        """Return the node's monotonic time."""
        return self._node.clock.monotonic_ms()

    def flush[J: FlushJob](
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """Add a job to the node's next flush round."""
        del partition
        self._node.flusher.submit(Entry(self._replica, job, on_done, sync))

    def write_synced(
        self,
        file: SyncedFile,
        data: bytes,
        position: int,
        on_done: Callable[[Exception | None], None],
    ) -> None:
        """Write durably after a disk delay, then call `on_done`."""
        self.run(partial(file.write, data, position), lambda _none, error: on_done(error))

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Run `fn` after a disk delay, as a worker would, and pass its outcome to `on_done`."""

        def work() -> None:
            try:
                result = fn()
            except StorageError as error:
                on_done(None, error)
                return
            on_done(result, None)

        self._node.later(self._node.disk_ms(), "work", work, self._replica)

    def backlog_age_ms(self) -> int:
        """Return 0, because a simulated node never lags."""
        return 0

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> ReplicaTimer:
        """Schedule a callback for a time on the node's monotonic clock."""
        node, replica, timer = self._node, self._replica, ReplicaTimer()
        generation = node.generation

        def call() -> None:
            if timer.is_pending:
                timer.is_pending = False
                callback()

        def due() -> None:
            if timer.is_pending and generation == node.generation:
                node.run("timer", call, replica=replica)

        node.scheduler.after_ms(node.clock.delay_ms(monotonic_ms), due)
        return timer

    def post(self, callback: Callable[[], None]) -> None:
        """Run a callback as a separate event, without delay."""
        self._node.later(0, "post", callback, self._replica)

    def fatal(self, error: Exception) -> None:
        """End the node's process because of an error."""
        self._node.fatal(error)
