"""One machine: a disk, clocks, a process that dies and starts again, and the replicas on it.

Owns life and death of the process, its pauses, and who is reachable from it. Must not know what
is right: a `Watcher` is told of everything that it judges.

Invariants:
    ND1 A crash may come before or after every single call of the disk; what was under way in an
        earlier life never calls back into a later one.
    ND2 Damage is met as the broker meets it: the replica becomes blank, with a higher life.
    ND3 A process that meets a failed write or flush dies: nothing more of that life leaves it.
    ND4 What comes to a paused process waits, and then happens in a burst, in order.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

import msgspec

from ringlog.broker.peers.raft_transport import Replica as Hearer
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.replication.messages import Message, Payload, decode
from ringlog.storage.errors import DiskFull, LogDirFailed, StorageError
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Buffer, Position
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedCrash, SimulatedDisk
from ringlog.tools.simulator.raft.flush_rounds import FlushRounds
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.trace import MESSAGE, Trace
from ringlog.tools.simulator.scheduler import Scheduler


class Watcher(Protocol):
    """Who judges what replicas do, and lets dead nodes live again."""

    def on_sent(self, replica: Replica, to: str, message: Message, payload: Payload) -> None:
        """It has given a message to its link."""

    def on_event(self, replica: Replica) -> None:
        """An event of it is over."""

    def on_opened(self, replica: Replica, damage: StorageError | None) -> None:
        """It has recovered, or given its log up because of `damage`."""

    def on_cut(self, replica: Replica, end: Position) -> None:
        """It dropped what was behind `end`."""

    def on_heard(self, replica: Replica, sender: str, message: Message) -> None:
        """A message is about to be handed to it."""

    def on_down(self, node: "Node", error: Exception | None) -> None:
        """The process is gone; because of `error`, or nobody knows why."""


class DiskTimes(msgspec.Struct):
    """How slow the disk of one node is. May be changed at any time."""

    slow: float = 0.0
    """Share of calls that take far longer than the others."""


class Node:
    """A broker as far as replicas know it.

    Attributes:
        life: grows with each start and end; events of an earlier one are dropped.
        is_up: whether it runs.
        may_fail: whether its disk was told to fail.
        has_room: whether its replicas take batches of their leaders.
        replicas: by number of the partition.
        links: what its replicas hear of others.
    """

    def __init__(
        self, name: str, *, rng: random.Random, schedule: Scheduler, trace: Trace, clock: Clock,
        watcher: Watcher,
    ) -> None:  # fmt: skip
        self.name = name
        self.disk = SimulatedDisk()
        self.times = DiskTimes()
        self.clock = clock
        self.life = 0
        self.is_up = False
        self.is_paused = False
        self.is_stopping = False
        self.may_fail = False
        self.has_room = True
        self.replicas: dict[int, Replica] = {}
        self.schedule = schedule
        self.watcher = watcher
        self.links = NodeLinks(self)
        self.rounds = FlushRounds(self)
        self.rng = rng
        self._trace = trace
        self._failure: Exception | None = None
        self._waiting: list[Callable[[], None]] = []
        self.disk.directory().create()
        self.marks = DurableMarks.open(self.disk.directory())

    # -- life and death

    def start(self) -> None:
        """Open all logs and begin. What goes wrong meanwhile leaves the node down."""
        self._reset()
        self.is_up = True
        try:
            self.marks = DurableMarks.open(self.disk.directory())
            found = [(replica, replica.open()) for replica in self.replicas.values()]
        except SimulatedCrash:
            self.crash(CrashMode.POWER_CUT)
            return
        except (DiskFull, LogDirFailed) as error:
            self.crash(CrashMode.KILL, error)
            return
        for replica, damage in found:
            self.watcher.on_opened(replica, damage)
        for replica, _damage in found:
            self.run("start", replica.begin, replica=replica)

    def crash(self, mode: CrashMode, error: Exception | None = None) -> None:
        """Die at once; the disk is what `mode` leaves."""
        self._reset()
        self.disk = self.disk.crash(self.rng, mode)
        self.watcher.on_down(self, error)

    def stop(self) -> None:
        """End in order: every log is stored and closed, then the process ends."""
        self.is_stopping = True
        left = set(self.replicas)

        def closed(number: int) -> None:
            left.discard(number)
            if not left and self.is_stopping:
                self.rounds.flush_marks()
                self.crash(CrashMode.KILL)

        for number, replica in list(self.replicas.items()):
            if self.is_stopping:
                replica.stop(partial(closed, number))

    def fatal(self, error: Exception) -> None:
        """The process dies as soon as the event under way is over (ND3)."""
        self._failure = self._failure or error

    def pause(self, pause_ms: int) -> None:
        """Stand still for `pause_ms` of simulated time (ND4)."""
        if not self.is_up or self.is_paused:
            return
        self.is_paused = True
        life = self.life
        self.schedule.after_ms(pause_ms, lambda: self.resume() if life == self.life else None)

    def resume(self) -> None:
        """Go on with what has waited."""
        self.is_paused = False
        waiting, self._waiting = self._waiting, []
        life = self.life
        for event in waiting:
            if life == self.life:
                event()

    def _reset(self) -> None:
        self.life += 1
        self.is_up = self.is_paused = self.is_stopping = False
        self._failure = None
        self._waiting.clear()
        self.links.reset()
        self.rounds.reset()
        for replica in self.replicas.values():
            replica.is_open = False

    # -- events

    def run(
        self,
        kind: str,
        event: Callable[[], None],
        data: Buffer = b"",
        replica: Replica | None = None,
    ) -> None:
        """Let one event happen to it, if it is up. `replica` is the one it is about."""
        if not self.is_up:
            return
        if self.is_paused:
            self._waiting.append(lambda: self.run(kind, event, data, replica))
            return
        self._trace.note(self.schedule.now_ms, self.name, kind, data)
        life = self.life
        try:
            event()
            if self._failure is None and replica is not None and replica.is_up:
                self.watcher.on_event(replica)
        except SimulatedCrash:
            if life == self.life:
                self.crash(CrashMode.POWER_CUT)
        except DAMAGE as error:
            assert replica is not None
            replica.damage(error)
        if self._failure is not None:
            self.crash(CrashMode.KILL, self._failure)

    def later(
        self,
        delay_ms: int,
        kind: str,
        event: Callable[[], None],
        replica: Replica | None = None,
    ) -> None:
        """Let an event of this life happen in `delay_ms`."""
        life = self.life

        def due() -> None:
            if life == self.life:
                self.run(kind, event, replica=replica)

        self.schedule.after_ms(delay_ms, due)

    def receive(self, sender: str, frames: Sequence[Buffer]) -> None:
        """A message has arrived, as the bytes of its link."""
        (addressed,) = decode(frames)
        replica = self.replicas[addressed.partition]

        def heard() -> None:
            hearer = self.links.joined.get(addressed.partition)
            if hearer is not None:
                self.watcher.on_heard(replica, sender, addressed.message)
                hearer.on_message(sender, addressed.message, addressed.payload)

        self.run(MESSAGE, heard, b"".join(frames), replica)

    def note_peer(self, peer: str, *, is_up: bool) -> None:
        """The link to `peer` came up, or its death was noticed."""
        if self.is_up:
            for replica in list(self.replicas.values()):
                self.run("peer", lambda: self.links.note(peer, is_up=is_up), b"", replica)

    def disk_ms(self) -> int:
        """How long the next call of the disk takes."""
        slow = self.rng.random() < self.times.slow
        return self.rng.randint(20, 700) if slow else self.rng.randint(1, 12)


class NodeLinks:
    """`broker.replicas.raft_group.Links` of all replicas of one node.

    Attributes:
        joined: who hears what comes, by number of the partition.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.joined: dict[int, Hearer] = {}
        self._up: set[str] = set()
        self._told: set[tuple[int, str, bool]] = set()

    def reset(self) -> None:
        """The process has ended."""
        self.joined.clear()
        self._up.clear()

    def note(self, peer: str, *, is_up: bool) -> None:
        """Tell every replica that has joined."""
        if is_up:
            self._up.add(peer)
        else:
            self._up.discard(peer)
        for hearer in list(self.joined.values()):
            hearer.on_peer(peer, is_up=is_up)

    def join(self, topic_uuid: bytes, partition: int, replica: Hearer) -> None:
        """See `Links.join`; on a later turn it hears who is up."""
        del topic_uuid
        self.joined[partition] = replica

        def tell() -> None:
            if self.joined.get(partition) is replica:
                for peer in sorted(self._up):
                    replica.on_peer(peer, is_up=True)

        self._node.later(0, "join", tell, self._node.replicas[partition])

    def leave(self, topic_uuid: bytes, partition: int) -> None:
        """See `Links.leave`."""
        del topic_uuid
        self.joined.pop(partition, None)

    def send(
        self, to: str, topic_uuid: bytes, partition: int, message: Message, payload: Payload
    ) -> None:
        """See `Links.send`."""
        del topic_uuid
        node = self._node
        node.watcher.on_sent(node.replicas[partition], to, message, payload)

    def is_up(self, directory: str) -> bool:
        """See `Links.is_up`."""
        return directory == self._node.name or directory in self._up
