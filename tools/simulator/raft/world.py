"""Builds a Raft simulation and runs it through a fault phase and a recovery phase.

The split into a safety phase and a liveness phase follows the simulators of FoundationDB and
TigerBeetle. A run depends only on its seed and its options. Every message, timer, disk completion
and client call is one event, and the invariants are checked before the next.

Besides the rules in the checker modules, a run can report:

- WO3: One event sent so many messages that it is probably in an endless loop.
- ND3: A node stopped with a storage error although no disk fault was injected.
- ERR: The code under test raised an unexpected exception.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.peers.heartbeats import HEARTBEAT_KEY
from ringlog.replication.messages import Heartbeat, Message, Payload
from ringlog.replication.state import RoleName
from ringlog.storage.errors import LogDiscarded, StorageError
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES
from ringlog.storage.log.config import LogConfig
from ringlog.storage.types import Buffer, Position
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.raft.clients import Clients
from ringlog.tools.simulator.raft.faults import FaultInjector
from ringlog.tools.simulator.raft.invariants import RaftChecker
from ringlog.tools.simulator.raft.liveness import LivenessChecker
from ringlog.tools.simulator.raft.network import Network
from ringlog.tools.simulator.raft.node import Node
from ringlog.tools.simulator.raft.options import LOAD_SETTINGS, SETTINGS, Plan, draw
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.trace import Trace
from ringlog.tools.simulator.scheduler import Scheduler
from ringlog.tools.simulator.violation import Violation

MAX_MESSAGES_PER_EVENT = 2_000
"""The maximum number of messages that one event may send."""


class Options(msgspec.Struct, kw_only=True, frozen=True):
    """Optional settings for a run."""

    profile: str | None = None
    """A key of `options.WEIGHTS`, or None to draw the profile from the seed."""
    line: Callable[[str], None] | None = None
    """A callback that receives one line of text for each event."""
    plan: Plan | None = None
    """A plan to use instead of the one drawn from the seed."""
    load_limits: bool = False
    """Whether nodes have budgets for their peers, space their probes, and wait for late peers."""
    full_disks: bool = False
    """Whether followers also run out of space for their leader's batches at random times."""
    journal: bool | None = None
    """Whether nodes have a journal and flush all at once after a crash. None follows the seed."""


class Report(msgspec.Struct, kw_only=True, frozen=True):
    """The statistics of a successful run."""

    seed: int
    profile: str
    events: int
    messages: int
    """The number of events that delivered a message."""
    crc: int
    counts: Counter[str]
    """Counters of faults, elections, truncations and client responses."""


@dataclass(slots=True)
class Group:
    """The checker and the clients of one partition's Raft group."""

    number: int
    checker: RaftChecker
    clients: Clients
    elections: int = 0
    rebuilt_count: int = 0


def stream(seed: int, name: str) -> random.Random:
    """Return the run's random generator called `name`, which is independent of the others."""
    # A string seed is hashed with a fixed function, so PYTHONHASHSEED has no effect.
    return random.Random(f"{seed}/{name}")  # noqa: S311 a simulation must be repeatable


def run(seed: int, ms: int = 10_000, options: Options | None = None) -> Report:
    """Simulate one seed: `ms` milliseconds of faults, followed by the recovery phase.

    Raises:
        Violation: An invariant does not hold, or the code raised an unexpected exception.
    """
    world = World(seed, options or Options())
    try:
        world.run(ms)
    except Violation:
        raise
    except Exception as error:
        raise Violation("ERR", f"{type(error).__name__}: {error}") from error
    trace = world.trace
    return Report(
        seed=seed, profile=world.plan.profile, events=trace.events, messages=trace.messages,
        crc=trace.crc, counts=world.counts,
    )  # fmt: skip


class World:
    """The nodes, network, clients and checkers of one run.

    Implements `NodeObserver` for the nodes and `ClientEnvironment` for the clients.
    """

    def __init__(self, seed: int, options: Options) -> None:
        self._seed = seed
        self._has_journal = seed % 4 != 3 if options.journal is None else options.journal
        self._has_load_limits = options.load_limits
        self.plan: Plan = options.plan or draw(self._stream("plan"), options.profile)
        self.counts: Counter[str] = Counter()
        self.scheduler = Scheduler(self._stream("schedule"))
        self.trace = Trace(options.line)
        network_faults = self.plan.network
        self.network = Network(
            self._stream("network"), self.scheduler, network_faults, self._deliver
        )
        self.faults_ended = False
        self._sending_event = self._sent_count = 0
        self._load_rng = self._stream("load")
        self._query_rng = self._stream("look")
        self._space_rng = self._stream("room") if options.full_disks else None
        self._restart_rng = self._stream("life")
        self._loss_rng = self._stream("client links")
        self.nodes = {
            name: self._node(name, rate)
            for name, rate in zip(self.plan.names, self.plan.rates, strict=True)
        }
        self.node_list = list(self.nodes.values())
        self.groups = [self._group(n, voters) for n, voters in enumerate(self.plan.groups)]
        self.faults = FaultInjector(self, self.plan, self._stream("faults"))
        self.liveness = LivenessChecker(self, self._stream("calm"))

    def _stream(self, name: str) -> random.Random:
        return stream(self._seed, name)

    def _node(self, name: str, rate: float) -> Node:
        rng = self._stream(f"node {name}")
        node = Node(
            name,
            rng=rng,
            scheduler=self.scheduler,
            trace=self.trace,
            clock=Clock(self.scheduler, rate * 1000, rng.randint(0, 100_000)),
            observer=self,
        )
        node.times.slow = self.plan.slow_disk
        node.sleeps, node.records_shutdown = self.plan.sleeps, self.plan.records_shutdown
        if self._has_load_limits:
            node.has_budgets = True
            node.settings = LOAD_SETTINGS
        if self._has_journal:
            node.journal_bytes = rng.choice((1, 1, 4)) * MIN_JOURNAL_BYTES
            node.syncs_all = rng.random() < 0.7
        return node

    def _group(self, number: int, voters: list[str]) -> Group:
        plan = self.plan
        log = LogConfig(
            segment_size_bytes=plan.segment_bytes, segment_age_ms=60_000, retention_ms=-1,
            retention_size_bytes=plan.retention_bytes, index_interval_bytes=150,
        )  # fmt: skip
        topic = TopicSettings({}, log, in_memory=False)
        for name, node in self.nodes.items():
            first = voters if name in voters else None
            node.replicas[number] = Replica(
                node, number, first, topic=topic, settings=node.settings
            )
        checker = RaftChecker(tuple(voters), self.counts, SETTINGS.election_min_ms)
        clients = Clients(
            number, self, checker, self._stream(f"clients {number}"), self.counts,
            producers=plan.producers,
        )  # fmt: skip
        return Group(number, checker, clients)

    # -- phases of a run

    def run(self, chaos_ms: int) -> None:
        """Inject faults for `chaos_ms`, then run the recovery phase."""
        self.begin()
        self.faults.begin()
        self.scheduler.run_until_ms(chaos_ms)
        self.recover()

    def begin(self) -> None:
        """Start the nodes and the workload, but not the random faults."""
        for node in self.node_list:
            node.start()
        self.reconnect_all()
        self._load()
        self._query()
        if self._space_rng is not None:
            self._fill_disks(self._space_rng, self._space_rng.choice((10, 300, 2_000, 5_000)))

    def recover(self) -> None:
        """End all faults, and check that every group recovers."""
        self.faults_ended = True
        for node in self.node_list:
            node.has_space = True
        self.faults.heal()
        self.liveness.run()

    def _load(self) -> None:
        if self.faults_ended:
            return
        self.scheduler.after_ms(self._load_rng.randint(1, 2 * self.plan.load_ms), self._load)
        for group in self.groups:
            group.clients.send()

    def _fill_disks(self, rng: random.Random, every_ms: int) -> None:
        if self.faults_ended:
            return
        self.scheduler.after_ms(
            rng.randint(1, 2 * every_ms), lambda: self._fill_disks(rng, every_ms)
        )
        for node in self.node_list:
            node.has_space = rng.random() > 0.3
            self.counts["no room"] += not node.has_space

    def _query(self) -> None:
        if self.faults_ended:
            return
        rng = self._query_rng
        self.scheduler.after_ms(rng.randint(1, 2 * self.plan.query_ms), self._query)
        clients = rng.choice(self.groups).clients
        clients.send_query()
        if self.plan.deletes_records and rng.random() < 0.2:
            clients.delete()

    def reconnect_all(self) -> None:
        """Notify all running nodes that they can reach each other."""
        for node in self.node_list:
            for other in self.node_list:
                if node is not other and other.is_up:
                    node.note_peer(other.name, is_up=True)

    # -- ClientEnvironment

    def replicas_of(self, number: int) -> list[Replica]:
        """Return all replicas of a partition, including those that are down."""
        return [node.replicas[number] for node in self.node_list]

    def leader_of(self, number: int) -> Replica | None:
        """Return the running leader with the highest term, or None."""
        leaders = [
            r for r in self.replicas_of(number) if r.is_up and r.raft.role is RoleName.LEADER
        ]
        return max(leaders, key=lambda replica: replica.raft.term, default=None)

    def maybe_crash_in_disk_call(self, replica: Replica) -> None:
        """Possibly crash the replica's node during one of its next disk calls."""
        self.faults.maybe_crash_in_disk_call(replica.node)

    def is_lost(self) -> bool:
        """Draw whether the next client request or response is lost."""
        return self._loss_rng.random() < self.network.faults.loss

    # -- NodeObserver

    def on_sent(self, replica: Replica, to: str, message: Message, payload: Payload) -> None:
        """Check a message and put it on the network."""
        if self.trace.events != self._sending_event:
            self._sending_event, self._sent_count = self.trace.events, 0
        self._sent_count += 1
        if self._sent_count > MAX_MESSAGES_PER_EVENT:
            raise Violation(
                "WO3",
                f"{replica.name} sent too many messages in one event, the last being {message}",
            )
        self.groups[replica.number].checker.on_sent(replica, to, message)
        if to in self.nodes:
            self.network.send(replica.name, to, replica.number, message, payload)

    def on_broker_heartbeat(self, node: Node, message: Heartbeat) -> None:
        """Send a broker heartbeat to the nodes that share a group with `node`."""
        replicas = node.replicas.values()
        peers = {name for replica in replicas for name in replica.raft.configuration.members}
        for name in sorted(peers - {node.name}):
            self.network.send(node.name, name, HEARTBEAT_KEY[1], message, ())

    def on_received(self, replica: Replica, sender: str, message: Message) -> None:
        """Show the checkers a message that is about to be delivered."""
        checker = self.groups[replica.number].checker
        checker.votes.on_received(replica, sender, message)
        checker.rebuilds.on_received(replica, sender, message)

    def on_event(self, replica: Replica) -> None:
        """Check a replica, and target it with faults if it was just elected or rebuilt."""
        group = self.groups[replica.number]
        group.checker.on_event(replica)
        self.counts["journaled"] += replica.log.tail is not None
        self.counts["resumed term"] += replica.has_resumed_term
        if not self.faults_ended and replica.raft.is_asleep:
            self.counts["asleep"] += 1
        if group.checker.elections > group.elections:
            group.elections = group.checker.elections
            self.faults.on_elected(replica)
            self.scheduler.after_ms(self._query_rng.randint(20, 400), group.clients.confirm_leaders)

        if group.checker.rebuilds.rebuilt_count > group.rebuilt_count:
            group.rebuilt_count = group.checker.rebuilds.rebuilt_count
            self.faults.on_rebuilt(replica)

    def on_opened(self, replica: Replica, damage: StorageError | None) -> None:
        """Check the state that a replica recovered from its disk."""
        self.groups[replica.number].checker.on_opened(replica, damage)

    def on_cut(self, replica: Replica, end: Position) -> None:
        """Check a truncation or reset, and possibly crash the replica soon after it."""
        self.groups[replica.number].checker.on_truncated(replica, end)
        self.faults.on_truncated(replica)

    def on_down(self, node: Node, error: Exception | None) -> None:
        """Schedule the node's restart. Each peer may or may not notice that it died."""
        rng = self._restart_rng
        if error is not None and not isinstance(error, LogDiscarded):  # an order during a stop
            self.counts["stopped by its disk"] += 1
            if not node.may_fail:
                raise Violation(
                    "ND3", f"{node.name} stopped without an injected disk fault: {error}"
                )
        for other in self.node_list:
            if other is not node and other.is_up and rng.random() < 0.7:
                other.later(rng.randint(1, 100), "death", self._death_of(node, other))
        self.scheduler.after_ms(rng.randint(20, 900), lambda: self.restart(node))

    def _death_of(self, node: Node, other: Node) -> Callable[[], None]:
        def noticed() -> None:
            for group in self.groups:
                group.checker.votes.on_peer_gone(other.replicas[group.number])
            other.links.note(node.name, is_up=False)

        return noticed

    def restart(self, node: Node) -> None:
        """Start a node if it is down, and connect it to its peers shortly afterwards."""
        if node.is_up:
            return
        node.start()
        self.scheduler.after_ms(self._restart_rng.randint(1, 60), self.reconnect_all)

    def _deliver(self, sender: str, to: str, frames: Sequence[Buffer]) -> None:
        self.nodes[to].receive(sender, frames)
