"""One replica of one partition on a node: the shipped log, Raft core, driver and partition.

Owns how they are put together, as `broker.replicas.loader` does, and what becomes of the
replica when its disk is full, fails or is damaged. Must not know what is right.

Invariants:
    RE1 Everything between a client's call and the disk is the object that the broker runs.
    RE2 What a replica takes of the memory for unstored bytes it gives back.
"""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar
from uuid import UUID

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.replicas.disk_io import ShellDisk
from ringlog.broker.replicas.partition import Partition, Produced
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import J
from ringlog.client.errors import BrokerError, BrokerStopping, NotLeader, PartitionDamaged
from ringlog.replication.driver import Driver
from ringlog.replication.raft import Raft
from ringlog.replication.state import RaftSettings
from ringlog.storage.errors import DamagedLog, DamagedState, StorageError
from ringlog.storage.integrity.quarantine import open_without_end, quarantine_partition
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_state import RaftState, load_raft_state
from ringlog.storage.types import Offset, Position, TopicPartition
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.raft.flush_rounds import Entry

if TYPE_CHECKING:
    from ringlog.tools.simulator.raft.node import Node

T = TypeVar("T")
TOPIC_UUID = UUID(int=1)
RETRY_MS = 40


class Replica:
    """Opens a replica again and again, and is the `Listener` of its partition.

    Attributes:
        is_open: whether requests and messages get through to it.
        unstored_bytes: what it has taken of the memory for bytes that are not stored.
    """

    raft: Raft
    driver: Driver
    log: PartitionLog
    group: ReplicaGroup
    partition: Partition

    def __init__(
        self,
        node: "Node",
        number: int,
        voters: list[str] | None,
        *,
        topic: TopicSettings,
        settings: RaftSettings,
    ) -> None:
        """Make its files; `voters`, who is to lead first, is None for a blank replica."""
        self.node = node
        self.number = number
        self.name = node.name
        self.is_open = False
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
        """Name of its directory."""
        return str(self.identity.topic_partition)

    @property
    def is_up(self) -> bool:
        """Whether it takes part."""
        return self.is_open and self.node.is_up

    @property
    def believes_to_lead(self) -> bool:
        """Whether it leads as far as it knows."""
        return self.is_up and self.partition.is_leader

    @property
    def life(self) -> int:
        """Life of its process."""
        return self.node.life

    def durable_mark(self) -> Mark | None:
        """Its mark as it is on the disk."""
        return type(self.node.marks).open(self.node.disk.directory()).get(self.identity.mark_key)

    def flushed_state(self) -> RaftState:
        """Term and vote as a power cut at this moment would leave them."""
        image = self.node.disk.image(random.Random(0), CrashMode.LOSE_ALL)  # noqa: S311 unused
        directory = image.directory().subdirectory(self.directory_name)
        return load_raft_state(directory, seed=self.identity.checksum_seed)

    # -- begin and end

    def open(self, damage: StorageError | None = None) -> StorageError | None:
        """Recover; gives the damage that cost the log. `damage` was met while it ran."""
        node = self.node
        directory = node.disk.directory().subdirectory(self.directory_name)
        # Brokers know it only of damage that they met while they ran. Here every second process
        # knows it, so that votes are judged with and without it.
        knows_end = damage is not None or (self.life % 4 == 3 and not self._is_new)
        end = self.log.end if knows_end else None
        try:
            if damage is None:
                self.log = self._open_log()
        except (DamagedLog, DamagedState) as error:
            damage = error
        if damage is not None:
            log = None
            if end is None:
                log = open_without_end(directory, node.marks, self.identity, self._open_log)
            if log is None:
                quarantine_partition(directory, node.marks, self.identity, end)
                log = self._open_log()
            self.log = log
        state = load_raft_state(directory, seed=self.identity.checksum_seed)
        shell = ReplicaShell(self)
        is_new, self._is_new = self._is_new, False
        self.raft = Raft(
            self.log, state, me=self.name, rng=node.rng, settings=self._settings, is_new=is_new,
            has_room=lambda: node.has_room,
        )  # fmt: skip
        self.group = ReplicaGroup(self.identity, self.raft, links=node.links, shell=shell)
        disk = ShellDisk(shell, self.identity, directory)
        self.driver = Driver(self.log, self.raft, disk, flushed=True, group=self.group)
        self.partition = Partition(
            self.identity.topic_partition, TOPIC_UUID.bytes, log=self.log, driver=self.driver,
            group=self.group, settings=self.topic, listener=self,
        )  # fmt: skip
        self.group.attach(self.driver, CutWatch(self))
        self.unstored_bytes = 0
        self.is_open = True
        return damage

    def _open_log(self) -> PartitionLog:
        node = self.node
        directory = node.disk.directory().subdirectory(self.directory_name)
        now_ms = node.clock.wall_ms()
        return open_partition_log(
            directory, node.marks, self.identity, self.topic.log, now_ms=now_ms
        ).log

    def begin(self) -> None:
        """Take part, as `broker.cluster.topic_lifecycle` has it begin."""
        self.partition.start()
        self.group.begin_elections(is_first=self._is_preferred)

    def stop(self, on_done: Callable[[], None]) -> None:
        """Store everything and close with a clean mark, as far as there is space."""
        if not self.is_open:
            on_done()
            return
        partition, error = self.partition, BrokerStopping("this broker stops", hint="ask another")

        def closed(_job: LogJob, failure: Exception | None) -> None:
            if failure is not None and not isinstance(failure, StorageError):
                raise failure
            on_done()

        def idle() -> None:
            partition.close(error)
            if partition.is_abandoned:
                on_done()
                return
            job = partition.close_job()
            self.node.rounds.submit(Entry(self, job, closed, sync=True))

        if partition.waits_for_space:
            partition.abandon()
        partition.when_idle(idle)

    def damage(self, error: Exception) -> None:
        """Give the replica up, and open it blank once the disk is done with it (ND2)."""
        if not self.is_up:
            return
        if self.node.is_stopping:
            self.node.fatal(error)
            return
        self.is_open = False
        partition = self.partition
        partition.close(PartitionDamaged(str(error), hint="it is fetched anew"))
        partition.abandon()
        assert isinstance(error, StorageError)
        partition.when_idle(
            lambda: self.node.later(self.node.disk_ms(), "renew", lambda: self._renew(error))
        )

    def _renew(self, error: StorageError) -> None:
        self.node.watcher.on_opened(self, self.open(error))
        self.begin()

    # -- Listener

    def on_released(self, size_bytes: int) -> None:
        """See `Listener`."""
        self.unstored_bytes -= size_bytes

    def on_taken(self, partition: Partition, size_bytes: int) -> None:
        """See `Listener`."""
        del partition
        self.unstored_bytes += size_bytes

    def on_readable(self, partition: Partition, size_bytes: int) -> None:
        """Nobody sleeps: readers come again."""

    def on_log_start(self, partition: Partition, log_start: Offset, *, cause: str) -> None:
        """Nobody is told."""

    def on_disk_full(self, partition: Partition, error: Exception) -> None:
        """Try again in a while."""
        del error
        if self.node.is_stopping:
            partition.abandon()
            return
        self.node.later(RETRY_MS, "retry", partition.retry, self)

    def on_storage_failed(self, partition: Partition, error: Exception) -> None:
        """Damage costs the replica, anything else the process."""
        del partition
        if isinstance(error, DAMAGE):
            self.damage(error)
        else:
            self.node.fatal(error)

    def on_leader(self, partition: Partition) -> None:
        """The watcher sees it in the core."""

    def on_damaged(self, partition: Partition, error: Exception) -> BrokerError:
        """This replica is given up."""
        del partition
        self.damage(error)
        return broker_error(error)

    # -- what clients ask

    def produce(self, batch: bytes) -> Produced:
        """Append a batch. Raises BrokerError."""
        try:
            produced = self.partition.produce(batch, self.node.clock.wall_ms())
        except StorageError as error:
            raise broker_error(error) from error
        if not produced.is_duplicate:
            self.unstored_bytes += len(batch)
        return produced

    def check_leads(self) -> None:
        """Do as the look-up of the broker does. Raises BrokerError."""
        self.partition.check_open()
        if not self.partition.is_leader:
            raise NotLeader("another broker leads", hint="ask it")


class CutWatch:
    """`Member` in front of the partition: tells of cuts before the partition hears of them."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        partition = replica.partition
        self.on_leader = partition.on_leader
        self.on_confirmed = partition.on_confirmed
        self.on_damaged = partition.on_damaged
        self.on_storage_failed = partition.on_storage_failed

    def on_cut(self, end: Position) -> None:
        """Tell who remembers what was acked."""
        replica = self._replica
        replica.node.watcher.on_cut(replica, end)
        replica.partition.on_cut(end)


class ReplicaTimer:
    """`broker.runtime.interface.Timer`."""

    __slots__ = ("is_pending",)

    def __init__(self) -> None:
        self.is_pending = True

    def cancel(self) -> None:
        """See `Timer.cancel`."""
        self.is_pending = False


class ReplicaShell:
    """`broker.runtime.interface.Shell` of one life of a replica, in simulated time."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._node = replica.node

    def now_ms(self) -> int:
        """See `Shell`."""
        return self._node.clock.wall_ms()

    def monotonic_ms(self) -> int:
        """See `Shell`."""
        return self._node.clock.monotonic_ms()

    def flush(
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """See `Shell`."""
        del partition
        self._node.rounds.submit(Entry(self._replica, job, on_done, sync))

    def run(
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """See `Shell`."""

        def work() -> None:
            try:
                result = fn()
            except StorageError as error:
                on_done(None, error)
                return
            on_done(result, None)

        self._node.later(self._node.disk_ms(), "work", work, self._replica)

    def behind_ms(self) -> int:
        """No requests wait here."""
        return 0

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> ReplicaTimer:
        """See `Shell`."""
        node, replica, timer = self._node, self._replica, ReplicaTimer()
        life = node.life

        def call() -> None:
            if timer.is_pending:
                timer.is_pending = False
                callback()

        def due() -> None:
            if timer.is_pending and life == node.life:
                node.run("timer", call, replica=replica)

        node.schedule.after_ms(node.clock.delay_ms(monotonic_ms), due)
        return timer

    def post(self, callback: Callable[[], None]) -> None:
        """See `Shell`."""
        self._node.later(0, "post", callback, self._replica)

    def fatal(self, error: Exception) -> None:
        """See `Shell`."""
        self._node.fatal(error)
