"""Scripted fault schedules for five replicas in the Raft simulator.

The test chooses the faults and their order. The invariant checks and the final fault-free phase are
the same as in a random run.
"""

import random

from ringlog.replication.state import RoleName
from ringlog.tools.simulator.cluster.corruption import flip
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.raft.network import NetworkFaults
from ringlog.tools.simulator.raft.node import Node
from ringlog.tools.simulator.raft.options import Plan
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.world import Options, World

NAMES = "abcde"
FOREVER_MS = 1 << 40

PLAN = Plan(
    profile="staged", names=list(NAMES), groups=[list(NAMES)], weights={}, fault_ms=1, load_ms=40,
    query_ms=100, producers=3, crash_inside=0.0, flips=False, deletes_records=False, min_voters=3,
    targeted_fault_chance=0.0, rates=[1.0] * len(NAMES), segment_bytes=700, retention_bytes=-1,
    network=NetworkFaults(slow=0.02), slow_disk=0.02,
)  # fmt: skip


class ScriptedRun:
    """One simulator run, with methods to inject faults and let time pass."""

    def __init__(self, seed: int) -> None:
        self.world = World(seed, Options(plan=PLAN))
        self.rng = random.Random(seed)
        self.world.begin()
        self.wait(2_000)
        assert self.leader.raft.knows_commit

    @property
    def leader(self) -> Replica:
        """The leader of the latest term."""
        leader = self.world.leader_of(0)
        assert leader is not None
        return leader

    @property
    def acked(self) -> int:
        """The number of batches acknowledged so far."""
        return self.world.counts["acked"]

    def wait(self, ms: int) -> None:
        """Run the simulation for `ms` milliseconds while the producers keep sending."""
        self.world.scheduler.run_until_ms(self.world.scheduler.now_ms + ms)

    def nodes(self, names: str) -> list[Node]:
        """Return the nodes with these names. Each letter of `names` is one name."""
        return [self.world.nodes[name] for name in names]

    def order(self) -> str:
        """Return all node names: three random followers, the leader, and the last follower."""
        followers = [name for name in NAMES if name != self.leader.name]
        self.rng.shuffle(followers)
        return "".join([*followers[:3], self.leader.name, followers[3]])

    def pause(self, names: str) -> None:
        """Freeze the nodes, like SIGSTOP."""
        for node in self.nodes(names):
            node.pause(FOREVER_MS)

    def resume(self, names: str) -> None:
        """Unfreeze the nodes, like SIGCONT."""
        for node in self.nodes(names):
            if node.is_paused:
                node.resume()

    def cut_power(self, names: str) -> None:
        """Crash the nodes and lose all unflushed data. They restart within a second."""
        for node in self.nodes(names):
            if node.is_up:
                node.crash(CrashMode.LOSE_ALL)

    def flip(self, names: str) -> int:
        """Kill the nodes, flip a bit in each one's flushed data, and return the number of flips."""
        hit = 0
        for node in self.nodes(names):
            if not node.is_up:
                continue
            node.crash(CrashMode.KILL)
            if flip(node.disk, node.replicas[0].directory_name, self.rng):
                self.world.groups[0].checker.damaged.add(node.name)
                hit += 1
        return hit

    def split(self, names: str) -> None:
        """Partition the nodes from the rest of the cluster."""
        self.world.network.split(set(names), self.world.nodes)

    def heal(self) -> None:
        """Remove all network partitions."""
        self.world.network.cuts = set()

    def remove(self, name: str) -> bool:
        """Ask the leader to remove a replica. Return False if there is no leader."""
        leader = self.world.leader_of(0)
        if leader is None or leader.raft.role is not RoleName.LEADER:
            return False
        self.world.faults.request(leader, lambda r: r.group.change(lambda c: c.without(name)))
        return True

    def end(self) -> None:
        """Stop all faults, wait for recovery, and check that no acknowledged record is lost."""
        for node in self.world.node_list:
            if node.is_paused:
                node.resume()
        self.world.recover()
