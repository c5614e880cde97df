"""Groups of replicas on a few machines, in a world that is against them.

Owns the phases of a run: faults and load, then calm, in which everything has to settle. Must not
know how anything is done right: judges look on.

Invariants:
    WO1 A run is a function of its seed and its options.
    WO2 Every message, timer, answer of a disk and call of a client is an event of the trace, and
        is judged before the next one.
    WO3 An event says no more than a bounded number of things.

Source: the shape of FoundationDB's and TigerBeetle's simulators; phases of safety and liveness.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec

from ringlog.broker.config.topic import TopicSettings
from ringlog.replication.messages import Message, Payload
from ringlog.replication.state import RoleName
from ringlog.storage.errors import StorageError
from ringlog.storage.log.config import LogConfig
from ringlog.storage.types import Buffer, Position
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.raft.clients import Clients
from ringlog.tools.simulator.raft.faults import Faults
from ringlog.tools.simulator.raft.invariants import Judge
from ringlog.tools.simulator.raft.liveness import Calm
from ringlog.tools.simulator.raft.network import Network
from ringlog.tools.simulator.raft.node import Node
from ringlog.tools.simulator.raft.options import SETTINGS, Plan, draw
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.trace import Trace
from ringlog.tools.simulator.raft.violation import Broken
from ringlog.tools.simulator.scheduler import Scheduler

MOST_SAID = 2_000
"""Messages that one event may send."""


class Options(msgspec.Struct, kw_only=True, frozen=True):
    """How to run a seed."""

    profile: str | None = None
    """One of `plan.WEIGHTS`; None: drawn from the seed."""
    line: Callable[[str], None] | None = None
    """Called with the text of every event."""
    plan: Plan | None = None
    """What to do instead of what is drawn from the seed."""
    full_disks: bool = False
    """Whether nodes have no room for their leaders' batches now and then, besides."""


class Report(msgspec.Struct, kw_only=True, frozen=True):
    """What a run was."""

    seed: int
    profile: str
    events: int
    messages: int
    """Events that were messages which arrived."""
    crc: int
    counts: Counter[str]
    """What happened: faults, elections, cuts, answers."""


class Group(msgspec.Struct):
    """The replicas of one partition, and who looks at them."""

    number: int
    judge: Judge
    clients: Clients
    elections: int = 0
    lifted: int = 0


def stream(seed: int, name: str) -> random.Random:
    """Return the run's random generator called `name`, which is independent of the others."""
    # A string seed is hashed with a fixed function, so PYTHONHASHSEED has no effect.
    return random.Random(f"{seed}/{name}")  # noqa: S311 a simulation must be repeatable


def run(seed: int, ms: int = 10_000, options: Options | None = None) -> Report:
    """Run one seed: `ms` of faults, then calm.

    Raises:
        Broken: something does not hold that must, or an object failed in a way it never should.
    """
    world = World(seed, options or Options())
    try:
        world.run(ms)
    except Broken:
        raise
    except Exception as error:
        raise Broken("ERR", f"{type(error).__name__}: {error}") from error
    trace = world.trace
    return Report(
        seed=seed, profile=world.plan.profile, events=trace.events, messages=trace.messages,
        crc=trace.crc, counts=world.counts,
    )  # fmt: skip


class World:
    """One run (`Watcher` of all nodes, `Place` of all clients)."""

    def __init__(self, seed: int, options: Options) -> None:
        self._seed = seed
        self.plan: Plan = options.plan or draw(self._stream("plan"), options.profile)
        self.counts: Counter[str] = Counter()
        self.schedule = Scheduler(self._stream("schedule"))
        self.trace = Trace(options.line)
        network_faults = self.plan.network
        self.network = Network(
            self._stream("network"), self.schedule, network_faults, self._deliver
        )
        self.is_calm = False
        self._saying = self._said = 0
        self._load_rng = self._stream("load")
        self._look_rng = self._stream("look")
        self._room_rng = self._stream("room") if options.full_disks else None
        self._life_rng = self._stream("life")
        self._loss_rng = self._stream("client links")
        self.nodes = {
            name: self._node(name, rate)
            for name, rate in zip(self.plan.names, self.plan.rates, strict=True)
        }
        self.node_list = list(self.nodes.values())
        self.groups = [self._group(n, voters) for n, voters in enumerate(self.plan.groups)]
        self.faults = Faults(self, self.plan, self._stream("faults"))
        self.calm = Calm(self, self._stream("calm"))

    def _stream(self, name: str) -> random.Random:
        return stream(self._seed, name)

    def _node(self, name: str, rate: float) -> Node:
        rng = self._stream(f"node {name}")
        node = Node(
            name,
            rng=rng,
            schedule=self.schedule,
            trace=self.trace,
            clock=Clock(self.schedule, rate * 1000, rng.randint(0, 100_000)),
            watcher=self,
        )
        node.times.slow = self.plan.slow_disk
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
            node.replicas[number] = Replica(node, number, first, topic=topic, settings=SETTINGS)
        judge = Judge(tuple(voters), self.counts, SETTINGS.election_min_ms)
        clients = Clients(
            number, self, judge, self._stream(f"clients {number}"), self.counts,
            producers=plan.producers,
        )  # fmt: skip
        return Group(number, judge, clients)

    # -- the run

    def run(self, chaos_ms: int) -> None:
        """Faults first, then calm."""
        self.begin()
        self.faults.begin()
        self.schedule.run_until(chaos_ms)
        self.settle()

    def begin(self) -> None:
        """Start all nodes and the load. What goes wrong is up to the caller."""
        for node in self.node_list:
            node.start()
        self.note_links()
        self._load()
        self._look()
        if self._room_rng is not None:
            self._fill_disks(self._room_rng, self._room_rng.choice((10, 300, 2_000, 5_000)))

    def settle(self) -> None:
        """End all faults and judge everything that has to come right then."""
        self.is_calm = True
        for node in self.node_list:
            node.has_room = True
        self.faults.mend()
        self.calm.run()

    def _load(self) -> None:
        if self.is_calm:
            return
        self.schedule.after_ms(self._load_rng.randint(1, 2 * self.plan.load_ms), self._load)
        for group in self.groups:
            group.clients.send()

    def _fill_disks(self, rng: random.Random, every_ms: int) -> None:
        if self.is_calm:
            return
        self.schedule.after_ms(
            rng.randint(1, 2 * every_ms), lambda: self._fill_disks(rng, every_ms)
        )
        for node in self.node_list:
            node.has_room = rng.random() > 0.3
            self.counts["no room"] += not node.has_room

    def _look(self) -> None:
        if self.is_calm:
            return
        rng = self._look_rng
        self.schedule.after_ms(rng.randint(1, 2 * self.plan.look_ms), self._look)
        clients = rng.choice(self.groups).clients
        clients.look()
        if self.plan.log_starts and rng.random() < 0.2:
            clients.delete()

    def note_links(self) -> None:
        """All who are up can reach one another again."""
        for node in self.node_list:
            for other in self.node_list:
                if node is not other and other.is_up:
                    node.note_peer(other.name, is_up=True)

    # -- Place

    def replicas_of(self, number: int) -> list[Replica]:
        """See `Place`."""
        return [node.replicas[number] for node in self.node_list]

    def leader_of(self, number: int) -> Replica | None:
        """See `Place`."""
        leaders = [
            r for r in self.replicas_of(number) if r.is_up and r.raft.role is RoleName.LEADER
        ]
        return max(leaders, key=lambda replica: replica.raft.term, default=None)

    def trouble_disk(self, replica: Replica) -> None:
        """See `Place`."""
        self.faults.trouble_disk(replica.node)

    def is_lost(self) -> bool:
        """See `Place`."""
        return self._loss_rng.random() < self.network.faults.loss

    # -- Watcher

    def on_sent(self, replica: Replica, to: str, message: Message, payload: Payload) -> None:
        """Judge a message and let it go its way."""
        if self.trace.events != self._saying:
            self._saying, self._said = self.trace.events, 0
        self._said += 1
        if self._said > MOST_SAID:
            raise Broken("WO3", f"{replica.name} says {message} and does not come to an end")
        self.groups[replica.number].judge.on_sent(replica, to, message)
        if to in self.nodes:
            self.network.send(replica.name, to, replica.number, message, payload)

    def on_heard(self, replica: Replica, sender: str, message: Message) -> None:
        """Remember who has heard what of whom."""
        judge = self.groups[replica.number].judge
        judge.votes.on_heard(replica, sender, message)
        judge.lives.on_heard(replica, sender, message)

    def on_event(self, replica: Replica) -> None:
        """Judge a replica, and trouble a leader that has just been elected."""
        group = self.groups[replica.number]
        group.judge.on_event(replica)
        if group.judge.elections > group.elections:
            group.elections = group.judge.elections
            self.faults.trouble_leader(replica)
            self.schedule.after_ms(self._look_rng.randint(20, 400), group.clients.ask_leaders)

        if group.judge.lives.lifted > group.lifted:
            group.lifted = group.judge.lives.lifted
            self.faults.trouble_whole(replica)

    def on_opened(self, replica: Replica, damage: StorageError | None) -> None:
        """Judge a recovery."""
        self.groups[replica.number].judge.on_opened(replica, damage)

    def on_cut(self, replica: Replica, end: Position) -> None:
        """Take note of a truncation or reset."""
        self.groups[replica.number].judge.on_cut(replica, end)
        self.faults.trouble_cut(replica)

    def on_down(self, node: Node, error: Exception | None) -> None:
        """Others notice, sooner or later or never; then the node starts again."""
        rng = self._life_rng
        if error is not None:
            self.counts["stopped by its disk"] += 1
            if not node.may_fail:
                raise Broken("ND3", f"{node.name} stops for no reason: {error}")
        for other in self.node_list:
            if other is not node and other.is_up and rng.random() < 0.7:
                other.later(rng.randint(1, 100), "death", self._death_of(node, other))
        self.schedule.after_ms(rng.randint(20, 900), lambda: self.restart(node))

    def _death_of(self, node: Node, other: Node) -> Callable[[], None]:
        def noticed() -> None:
            for group in self.groups:
                group.judge.votes.on_peer_gone(other.replicas[group.number])
            other.links.note(node.name, is_up=False)

        return noticed

    def restart(self, node: Node) -> None:
        """Start a node that is down; soon all who are up can reach one another."""
        if node.is_up:
            return
        node.start()
        self.schedule.after_ms(self._life_rng.randint(1, 60), self.note_links)

    def _deliver(self, sender: str, to: str, frames: Sequence[Buffer]) -> None:
        self.nodes[to].receive(sender, frames)
