"""A Raft group with in-memory disks, which a test advances step by step.

Messages stay in `network` until the test delivers them. A replica's disk work can be paused with
`hold`. The `scenario` module runs text scripts on this harness.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from uuid import UUID

from ringlog.replication.driver import Driver
from ringlog.replication.entry_cache import CacheBudget
from ringlog.replication.messages import Message, Payload
from ringlog.replication.raft import Raft
from ringlog.replication.state import RaftSettings
from ringlog.storage.errors import DamagedLog
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState, load_raft_state, save_raft_state
from ringlog.storage.types import LeaderEpoch, Offset, Position

IDENTITY = PartitionIdentity(topic="t", topic_uuid=UUID(int=1), partition=0, created_ms=0)
SETTINGS = RaftSettings()


def at(offset: int, own: int) -> Position:
    return Position(Offset(offset), own)


@dataclass
class Sent:
    """A message in transit."""

    sender: str
    to: str
    message: Message
    payload: Payload


class Replica:
    """One replica and its disk.

    While `hold` is set, disk operations wait for `flush`. `hold_log` pauses only log jobs, and any
    state saves that are queued after them.
    """

    def __init__(self, bench: Bench, name: str, voters: list[str] | None) -> None:
        self.bench = bench
        self.name = name
        self.root = MemoryDirectory()
        self.root.create()
        self.directory = self.root.subdirectory("t-0")
        self.is_new = create_partition(
            self.directory, DurableMarks.open(self.root), IDENTITY, configuration=voters,
            first_vote=bench.first,
        )  # fmt: skip
        self.hold = False
        self.hold_log = False
        self.held: list[Callable[[], None]] = []
        self.truncations: list[Position] = []
        self.damage: list[Exception] = []
        self.confirmed: list[tuple[int, bool]] = []
        self.deadlines: list[int | None] = []
        self.open()

    def open(self) -> None:
        """Open the replica from its disk as after a crash, dropping pending disk operations."""
        self.held.clear()
        marks = DurableMarks.open(self.root)
        config = LogConfig(segment_size_bytes=self.bench.segment_bytes)
        self.log = open_partition_log(self.directory, marks, IDENTITY, config, now_ms=0).log
        state = load_raft_state(self.directory, seed=IDENTITY.checksum_seed)
        self.raft = Raft(
            self.log,
            state,
            me=self.name,
            rng=random.Random(self.name),
            settings=SETTINGS,
            budget=CacheBudget(self.bench.tail_bytes),
            is_new=self.is_new,
        )
        self.is_new = False
        self.driver = Driver(self.log, self.raft, self, flushed=True, group=self)
        self.driver.attach(self)
        self.driver.start(self.bench.now_ms)

    @property
    def role(self) -> str:
        """The name of the replica's current role."""
        return self.raft.role.value

    # -- commands

    def append(self, count: int = 1) -> None:
        """Append one batch of `count` records."""
        self.bench.values += 1
        batch = encode_batch([b"%d" % self.bench.values] * count)
        self.driver.append(batch, read_header(batch), 0)
        self.driver.pump()

    def append_control_entry(self) -> None:
        """Append a control entry directly to the log, even if this replica is not the leader."""
        self.raft.view.append_control(EntryKind.TERM_OPENING, LeaderEpoch(1), b"")
        self.driver.pump()

    def receive(self, sent: Sent) -> None:
        effects = self.raft.on_message(sent.sender, sent.message, sent.payload, self.bench.now_ms)
        self.driver.perform(effects)

    def time_out(self) -> None:
        """Advance the clock to this replica's deadline and fire only its timer."""
        due_ms = self.raft.next_deadline_ms()
        assert due_ms is not None
        self.bench.now_ms = max(self.bench.now_ms, due_ms)
        self.driver.perform(self.raft.on_deadline(self.bench.now_ms))

    def peer(self, name: str, *, is_up: bool) -> None:
        self.driver.perform(self.raft.on_peer(name, self.bench.now_ms, is_up=is_up))

    def flush(self, count: int = 1_000) -> None:
        """Run up to `count` pending disk operations."""
        while self.held and count:
            self.held.pop(0)()
            count -= 1

    def _do(self, what: Callable[[], None], *, hold: bool = False) -> None:
        self.held.append(what)
        if not (self.hold or hold):
            self.bench.disk_work.append(self)

    # -- Disk

    def store(
        self, job: LogJob, on_done: Callable[[LogJob, Exception | None], None], *, sync: bool
    ) -> None:
        def done() -> None:
            job.write()
            job.sync()
            job.mark()
            on_done(job, None)

        self._do(done, hold=self.hold_log)

    def save_state(self, state: RaftState, on_done: Callable[[Exception | None], None]) -> None:
        def done() -> None:
            save_raft_state(self.directory, state, seed=IDENTITY.checksum_seed)
            on_done(None)

        self._do(done)

    def read(
        self,
        plan: ReadPlan,
        on_done: Callable[[ReadResult | None, Exception | None], None],
        *,
        is_filling: bool,
    ) -> None:
        def done() -> None:
            try:
                result = plan.run(cached_only=False)
            except DamagedLog as error:
                on_done(None, error)
            else:
                on_done(result, None)

        self.bench.reads += 1
        self.bench.fills += is_filling
        self._do(done)

    # -- Group and Owner

    def send(self, to: str, message: Message, payload: Payload) -> None:
        self.bench.network.append(Sent(self.name, to, message, payload))

    def on_leader(self, leader: str | None, term: LeaderEpoch) -> None:
        self.bench.leader_changes.append((self.name, leader, term))

    def on_truncated(self, end: Position) -> None:
        self.truncations.append(end)

    def on_damaged(self, error: Exception) -> None:
        self.damage.append(error)

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        self.confirmed.append((ticket, ok))

    def on_deadline(self, deadline_ms: int | None) -> None:
        self.deadlines.append(deadline_ms)

    def on_released(self, size_bytes: int) -> None:
        pass

    def on_batch_received(self, size_bytes: int) -> None:
        pass

    def on_stored(self, position: Position) -> None:
        pass

    def on_committed(self, position: Position) -> None:
        pass

    def on_log_start(self, log_start: Offset, *, by_reset: bool) -> None:
        pass

    def on_disk_full(self, error: Exception) -> None:
        raise error

    def on_storage_failed(self, error: Exception) -> None:
        raise error


class Bench:
    """A group of replicas and the network between them.

    If `first` is given, every replica is created with its term 1 vote cast for that replica.
    """

    def __init__(
        self,
        voters: str = "abc",
        blank: str = "",
        *,
        first: str | None = None,
        segment_bytes: int = 1 << 20,
        tail_bytes: int = 1 << 20,
    ) -> None:
        self.now_ms = 10_000
        self.first = first
        self.values = 0
        self.reads = self.fills = 0
        self.segment_bytes = segment_bytes
        self.tail_bytes = tail_bytes
        self.network: list[Sent] = []
        self.leader_changes: list[tuple[str, str | None, int]] = []
        self.disk_work: list[Replica] = []
        self.cut_off: set[str] = set()
        self.cut_links: set[frozenset[str]] = set()
        self.all: dict[str, Replica] = {}
        for name in voters + blank:
            self.all[name] = Replica(self, name, list(voters) if name in voters else None)
        self.settle()

    def __getitem__(self, name: str) -> Replica:
        return self.all[name]

    def settle(self) -> None:
        """Run disk operations and deliver messages until none are left."""
        for _ in range(10_000):
            if self.disk_work:
                self.disk_work.pop(0).flush(1)
            elif self.network:
                self.deliver(self.network[0])
            else:
                return
        raise AssertionError("the group never became idle")

    def work_disks(self) -> None:
        """Run disk operations without delivering the resulting messages."""
        while self.disk_work:
            self.disk_work.pop(0).flush(1)

    def deliver(self, sent: Sent) -> None:
        """Deliver one message, or drop it if its sender and recipient are disconnected."""
        self.network.remove(sent)
        ends = frozenset((sent.sender, sent.to))
        if sent.to in self.all and not ends & self.cut_off and ends not in self.cut_links:
            self.all[sent.to].receive(sent)

    def round(self) -> None:
        """Deliver the messages now in transit, then run the resulting disk operations."""
        for sent in list(self.network):
            self.deliver(sent)
        self.work_disks()

    def sent(self, kind: type[Message], to: str | None = None) -> list[Sent]:
        """Return the messages of the given type that are in transit."""
        return [s for s in self.network if isinstance(s.message, kind) and to in {None, s.to}]

    def pass_time(self, ms: int) -> None:
        """Advance the clock by `ms`, firing timers in order and settling after each one."""
        end_ms = self.now_ms + ms
        while True:
            due = [
                (deadline, name)
                for name, replica in self.all.items()
                if name not in self.cut_off
                and (deadline := replica.raft.next_deadline_ms()) is not None
                and deadline <= end_ms
            ]
            if not due:
                break
            deadline, name = min(due)
            self.now_ms = max(self.now_ms, deadline)
            self.all[name].driver.perform(self.all[name].raft.on_deadline(self.now_ms))
            self.settle()
        self.now_ms = end_ms

    def elect(self, name: str) -> Replica:
        """Make `name` the leader by firing only its election timer."""
        replica = self.all[name]
        for _ in range(10):
            self.now_ms += SETTINGS.election_max_ms
            replica.driver.perform(replica.raft.on_deadline(self.now_ms))
            self.settle()
            if replica.role == "leader":
                return replica
        raise AssertionError(f"{name} is not elected")

    def ends(self) -> dict[str, tuple[int, ...]]:
        """Return the log end of each replica."""
        return {name: tuple(replica.log.end) for name, replica in self.all.items()}

    def commits(self) -> dict[str, tuple[int, ...]]:
        """Return the commit position of each replica."""
        return {name: tuple(replica.raft.committed) for name, replica in self.all.items()}


def led(voters: str = "abc", blank: str = "", *, segment_bytes: int = 1 << 20) -> Bench:
    """Return a group in which `a` leads term 1 and all voters know its first commit."""
    bench = Bench(voters, blank, segment_bytes=segment_bytes)
    bench.elect("a")
    bench.pass_time(SETTINGS.heartbeat_ms)
    return bench


def change(bench: Bench, step: str, member: str) -> None:
    """Ask leader `a` to add, promote or remove a member."""
    steps = {
        "add": lambda c: c.with_learner(member),
        "promote": lambda c: c.promoted(member),
        "remove": lambda c: c.without(member),
    }
    bench["a"].driver.perform(bench["a"].raft.change(steps[step], bench.now_ms))
