"""Injects crashes, network faults, disk faults and membership changes into Raft groups.

Besides faults at random times, the injector targets the moments when Raft is most vulnerable: just
after an election, a truncation or the rebuilding of a log.

A majority of the logs always stays intact. In a group of two voters, only the follower is
corrupted. Any loss of committed data is therefore a bug and not bad luck.
"""

import errno
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from ringlog.replication.configuration import ChangeRefused, Configuration
from ringlog.replication.state import RoleName
from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.raft_log import RAFT_LOG_NAME
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call
from ringlog.tools.simulator.disk.journal_view import flip_journaled
from ringlog.tools.simulator.raft.node import Node
from ringlog.tools.simulator.raft.options import Fault, Plan
from ringlog.tools.simulator.raft.replica import Replica

if TYPE_CHECKING:
    from ringlog.tools.simulator.raft.world import Group, World

CRASHES = (CrashMode.KILL, CrashMode.POWER_CUT, CrashMode.POWER_CUT, CrashMode.LOSE_ALL)


class FaultInjector:
    """Injects the faults of one run."""

    def __init__(self, world: World, plan: Plan, rng: random.Random) -> None:
        self._world = world
        self._plan = plan
        self._rng = rng
        self._kinds = list(plan.weights)
        self._weights = [plan.weights[kind] for kind in self._kinds]
        self._injectors: dict[Fault, Callable[[Node], None]] = {
            Fault.CRASH: self._crash_some,
            Fault.STOP: self._stop,
            Fault.CUT: self._cut,
            Fault.BLOCK: self._block,
            Fault.PAUSE: self._pause,
            Fault.FLUSH: self._fail_flush,
            Fault.FULL: self._fill,
            Fault.SLOW: self._slow,
            Fault.WALL: self._jump_wall_clock,
            Fault.TRANSFER: self._transfer,
            Fault.CHANGE: self._change_some,
            Fault.SEEK: self._seek_leadership,
            Fault.DAMAGE: self._damage,
        }

    def begin(self) -> None:
        """Inject a random fault and schedule the next one, until the fault phase ends."""
        if self._world.faults_ended:
            return
        rng, world = self._rng, self._world
        world.scheduler.after_ms(rng.randint(30, self._plan.fault_ms), self.begin)
        kind = rng.choices(self._kinds, self._weights)[0]
        group = rng.choice(world.groups)
        leader = world.leader_of(group.number)
        node = leader.node if leader and rng.random() < 0.4 else rng.choice(world.node_list)
        world.counts[kind.value] += 1
        self._injectors[kind](node)

    def heal(self) -> None:
        """Undo all network and disk faults and resume all paused nodes."""
        network = self._world.network
        network.cuts = set()
        network.unblock_all()
        network.faults.loss = network.faults.doubling = network.faults.slow = 0.0
        for node in self._world.node_list:
            node.times.slow = 0.0
            self._free_disk(node)
            node.disk.crash_at(0, after=False)
            node.disk.cancel_faults()
            if node.is_paused:
                node.resume()

    # -- processes

    def _crash_some(self, node: Node) -> None:
        rng = self._rng
        all_nodes = rng.random() < 0.15
        for one in self._world.node_list if all_nodes else [node]:
            if not one.is_up:
                continue
            if rng.random() < self._plan.crash_inside:
                call = one.disk.call_count + rng.randint(1, 12)
                one.disk.crash_at(call, after=rng.random() < 0.5)
                continue
            self.crash(one, rng.choice(CRASHES))

    def crash(self, node: Node, mode: CrashMode) -> None:
        """Crash a node, and possibly corrupt its disk."""
        if not node.is_up:
            return
        node.crash(mode)
        self._world.counts[mode.value] += 1
        if self._plan.flips and self._rng.random() < 0.6:
            self.flip(node)

    def flip(self, node: Node) -> None:
        """Corrupt those logs of a stopped node that their groups can afford to lose."""
        for replica in node.replicas.values():
            self._flip(replica)

    def _damage(self, node: Node) -> None:
        """Kill and corrupt `node`, or preferably a node that is still rebuilding a log."""
        nodes = self._world.node_list
        rebuilding = [n for n in nodes if any(not may_vote(r) for r in n.replicas.values())]
        victim = self._rng.choice(rebuilding) if rebuilding and self._rng.random() < 0.7 else node
        if victim.is_up and not (self._led_by(victim) and self._rng.random() < 0.8):
            victim.crash(CrashMode.KILL)
            self.flip(victim)
            # Restart quickly, so that messages for the old log reach the new, empty one.
            soon_ms = self._rng.randint(1, 40)
            self._world.scheduler.after_ms(soon_ms, partial(self._world.restart, victim))

    def _stop(self, node: Node) -> None:
        if node.is_up and not node.is_paused and not node.is_stopping:
            node.run("stop", node.stop)
            # Kill the node if a full or slow disk delays its shutdown.
            node.later(3_000, "kill", partial(self.crash, node, CrashMode.KILL))

    def _pause(self, node: Node) -> None:
        node.pause(self._rng.choice((50, 400, 1_500, 4_000)))

    # -- disks

    def _fail_flush(self, node: Node) -> None:
        call = self._rng.choice((Call.SYNC, Call.SYNC, Call.SYNC, Call.SYNC_DIRECTORY))
        node.disk.fail(call, skip=self._rng.randint(0, 3))
        node.may_fail = True

    def _fill(self, node: Node) -> None:
        disk = node.disk
        used_bytes = disk.capacity_bytes - disk.free_bytes()
        disk.capacity_bytes = used_bytes + self._rng.choice((0, 100, 700))
        if node.journal_bytes and self._rng.random() < 0.3:
            # On a copy-on-write file system, even overwriting needs space.
            short = self._rng.choice((0, 100, 4096))
            disk.fail(Call.WRITE, name=JOURNAL_NAME, code=errno.ENOSPC, short=short)
        node.may_fail = True
        self._world.scheduler.after_ms(
            self._rng.randint(100, 2_000), partial(self._free_disk, node)
        )

    @staticmethod
    def _free_disk(node: Node) -> None:
        node.disk.capacity_bytes = 1 << 40

    def _slow(self, node: Node) -> None:
        node.times.slow = self._rng.choice((0.3, 0.9))
        self._world.scheduler.after_ms(
            self._rng.randint(300, 3_000), lambda: setattr(node.times, "slow", self._usual_slow())
        )

    def _usual_slow(self) -> float:
        return 0.0 if self._world.faults_ended else self._plan.slow_disk

    def _jump_wall_clock(self, node: Node) -> None:
        node.clock.wall_skew_ms = self._rng.randint(-60_000, 60_000)

    def _flip(self, replica: Replica) -> None:
        """Corrupt a byte below the durable mark. Above it, recovery would see a torn tail."""
        node, group = replica.node, self._world.groups[replica.number]
        mark = replica.durable_mark()
        if mark is None or not self._may_lose(group, replica):
            return
        in_journal = node.journal_bytes and self._rng.random() < 0.5
        if in_journal and flip_journaled(node.disk, replica.directory_name, self._rng):
            group.checker.damaged.add(replica.name)
            self._world.counts["journal flip"] += 1
            return
        name = segment_name(mark.segment_base)
        size_bytes = mark.position_bytes
        if self._rng.random() < 0.3 and mark.position.own > replica.log.base.own:
            # Hit the first retained control entry, which lies below the mark.
            name, size_bytes = RAFT_LOG_NAME, 30
        path = f"{replica.directory_name}/{name}"
        data = node.disk.durable_bytes(path)
        if data is None or not 0 < size_bytes <= len(data):
            return
        at = self._rng.randrange(size_bytes)
        node.disk.damage(path, at, bytes([data[at] ^ 0x5A]))
        group.checker.damaged.add(replica.name)
        self._world.counts["flip"] += 1

    def _may_lose(self, group: Group, replica: Replica) -> bool:
        """Return True if the group can afford to lose this replica's log.

        All other voters must have intact logs, although they may lag or be down. A majority that
        stored an entry and a majority that can vote then have an intact replica in common.
        """
        voters = group.checker.initial_configuration.voters
        others = [r for r in self._world.replicas_of(group.number) if r is not replica]
        return (
            not group.checker.damaged
            and (len(voters) >= 3 or self._other_voter_leads(voters, replica))
            and all(may_vote(r) for r in others if r.name in voters)
        )

    def _other_voter_leads(self, voters: tuple[str, ...], replica: Replica) -> bool:
        """Return True if the other of two voters is the leader and no fault can depose it."""
        leader = self._world.leader_of(replica.number)
        return len(voters) == 2 and leader not in {None, replica} and self._world.faults_ended

    # -- network

    def split(self, side: set[str]) -> None:
        """Partition the nodes in `side` from the others for a random time."""
        world = self._world
        if not world.faults_ended:
            world.network.split(side, world.nodes)
            world.counts["split"] += 1
            world.scheduler.after_ms(self._rng.randint(200, 3_000), world.network.cuts.clear)

    def _cut(self, node: Node) -> None:
        rng, names, network = self._rng, list(self._world.nodes), self._world.network
        x = rng.random()
        if x < 0.3:
            network.cuts = {(a, b) for a in names for b in names if rng.random() < 0.25}
        elif x < 0.4:
            network.cuts = {(a, node.name) for a in names}
        elif x < 0.5:
            network.cuts = {(node.name, b) for b in names}
        else:
            network.split({node.name} | set(rng.sample(names, rng.randint(0, 1))), names)
        heal_ms = rng.randint(200, 1_800) if rng.random() < 0.6 else rng.randint(1_500, 5_000)
        self._world.scheduler.after_ms(heal_ms, network.cuts.clear)

    def _block(self, node: Node) -> None:
        rng, network = self._rng, self._world.network
        for other in self._world.nodes:
            if rng.random() < 0.6:
                network.block(node.name, other)
            if rng.random() < 0.3:
                network.block(other, node.name)
        self._world.scheduler.after_ms(rng.randint(100, 2_500), network.unblock_all)

    # -- leadership and membership

    def _led_by(self, node: Node) -> list[Replica]:
        return [r for r in node.replicas.values() if r.is_up and r.raft.role is RoleName.LEADER]

    def _transfer(self, node: Node) -> None:
        for leader in self._led_by(node):
            others = [v for v in leader.raft.configuration.voters if v != leader.name]
            if others:
                self.request(leader, partial(_begin_transfer, self._rng.choice(others)))

    def _seek_leadership(self, node: Node) -> None:
        for replica in node.replicas.values():
            if replica.is_up:
                self.request(replica, lambda r: r.group.begin_elections(is_first=True))

    def _change_some(self, node: Node) -> None:
        leaders = self._led_by(node) or [
            r for g in self._world.groups if (r := self._world.leader_of(g.number)) is not None
        ]
        for leader in leaders:
            for _ in range(self._rng.choice((1, 1, 2))):
                self.change(leader)

    def change(self, leader: Replica) -> None:
        """Request a random membership change from a leader."""
        rng, current = self._rng, leader.raft.configuration
        outside = [name for name in self._world.nodes if name not in current.members]
        steps: list[Callable[[Configuration], Configuration]] = []
        if current.learners:
            learner = rng.choice(current.learners)
            steps += [lambda c: c.promoted(learner)] * 3 + [lambda c: c.without(learner)]
        if outside:
            new = rng.choice(outside)
            steps += [lambda c: c.with_learner(new)] * 2
        if len(current.voters) > self._plan.min_voters:
            gone = leader.name if rng.random() < 0.3 else rng.choice(current.voters)
            steps += [lambda c: c.without(gone)] * 2
        if steps and leader.is_up:
            step = rng.choice(steps)
            self.request(leader, lambda r: r.group.change(step))

    def request(self, replica: Replica, what: Callable[[Replica], None]) -> None:
        """Run an admin operation on a replica, and count whether it was accepted."""

        def asked() -> None:
            try:
                what(replica)
            except ChangeRefused:
                self._world.counts["refused"] += 1
                return
            self._world.counts["asked"] += 1

        replica.node.run("ask", asked, replica=replica)

    # -- targeted faults

    def on_elected(self, leader: Replica) -> None:
        """Possibly reconfigure, isolate or crash a leader that has just been elected."""
        rng, chance, node = self._rng, self._plan.targeted_fault_chance, leader.node
        if self._world.faults_ended:
            return
        if Fault.CHANGE in self._plan.weights and rng.random() < chance:
            node.later(rng.randint(0, 25), "trouble", lambda: self.change(leader), leader)
        if rng.random() < chance:
            side = {leader.name, *rng.sample(list(self._world.nodes), rng.randint(0, 2))}
            node.later(rng.randint(5, 60), "trouble", lambda: self.split(side))
        if rng.random() < chance / 2:
            node.later(
                rng.randint(5, 400), "trouble", lambda: self.crash(node, CrashMode.POWER_CUT)
            )

    def on_rebuilt(self, replica: Replica) -> None:
        """Possibly corrupt a replica again just after it has regained its vote."""
        self._world.counts["votes again"] += 1
        faults_ended, node = self._world.faults_ended, replica.node
        if Fault.DAMAGE in self._plan.weights and not faults_ended and self._rng.random() < 0.5:
            node.later(self._rng.randint(0, 300), "trouble", lambda: self._damage(node))

    def on_truncated(self, replica: Replica) -> None:
        """Possibly crash a replica that has just truncated or reset its log."""
        rng, node, chance = self._rng, replica.node, self._plan.targeted_fault_chance / 3
        if replica.log.is_resetting:
            self._world.counts["reset"] += 1
            chance = self._plan.targeted_fault_chance
        if self._world.faults_ended or rng.random() > chance:
            return
        if rng.random() < 0.5:
            self.maybe_crash_in_disk_call(node)
        else:
            mode, delay_ms = rng.choice(CRASHES), rng.choice((10, 30, 300))
            node.later(rng.randint(0, delay_ms), "trouble", lambda: self.crash(node, mode))

    def maybe_crash_in_disk_call(self, node: Node) -> None:
        """Possibly crash the node during one of its next 20 disk calls."""
        rng = self._rng
        if not self._world.faults_ended and rng.random() < self._plan.targeted_fault_chance:
            call = node.disk.call_count + rng.randint(1, 20)
            node.disk.crash_at(call, after=rng.random() < 0.5)


def may_vote(replica: Replica) -> bool:
    """Return True if the replica's durable state allows it to vote."""
    return replica.flushed_state().no_vote_up_to == MAY_VOTE


def _begin_transfer(target: str, leader: Replica) -> None:
    # Bypass `RaftGroup.transfer`, which rejects a target that is known to be down.
    now_ms = leader.node.clock.monotonic_ms()
    try:
        leader.driver.perform(leader.raft.transfer(target, now_ms))
    finally:
        leader.driver.pump()
