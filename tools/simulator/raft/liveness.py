"""Checks that the Raft groups recover promptly once the faults have stopped.

- CA1: Every group becomes quiescent. It has a leader that knows the commit position, all members
  have flushed the same log, and all clients have their responses.
- CA2: Every member has every committed entry that has not been deleted.
- CA3: A leader confirms its leadership within four heartbeat intervals.
- CA4: No memory stays reserved for data that has been stored.
- CA5: A node that was cut off, or that is not a member, deposes no leader when it reconnects.
- CA6: A leader that is cut off from the majority steps down, and the others elect a new one. This
  includes replicas whose log was rebuilt in the current term.
- CA8: All members have the same producer state, apart from a producer's oldest deleted batches.
- CA9: The leader of two voters keeps and confirms its leadership while the other is unreachable,
  but accepts no batches. The group continues when the other voter returns.
- CA10: With broker heartbeats, an idle group falls asleep. The checks of CA5, CA6 and CA9 then
  start from sleep.
- CA11: A sleeping leader is replaced if its replica is closed while its node runs on.

The checker also corrupts up to two followers in turn, and may then restart the leaders. The groups
must become quiescent after each step, which requires the logs to be rebuilt.

Sources: section 5.2 of the Raft paper, and sections 4.2.3, 6.2 and 9.6 of Ongaro's thesis.
"""

import random
from typing import TYPE_CHECKING

from ringlog.client.errors import BrokerStopping
from ringlog.replication.state import RoleName
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.records.batch import assign
from ringlog.storage.records.codec import decode_records
from ringlog.storage.types import LeaderEpoch
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.raft.client_history import Batch
from ringlog.tools.simulator.raft.faults import may_vote
from ringlog.tools.simulator.raft.invariants import RaftChecker, entries_between
from ringlog.tools.simulator.raft.options import SETTINGS
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.violation import Violation

if TYPE_CHECKING:
    from ringlog.tools.simulator.raft.world import Group, World

RECOVERY_TIMEOUT_MS = 20_000
ISOLATION_MS = 3 * SETTINGS.election_max_ms


class LivenessChecker:
    """Runs the recovery phase of a simulation and checks its outcome."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng

    def run(self) -> None:
        """Wait for quiescence, then run the liveness scenarios and the final checks."""
        world = self._world
        self._advance(1_000)  # crashed nodes restart within this time
        world.reconnect_all()
        self._await_quiescence()
        for group in world.groups:
            group.clients.send()
        self._await_quiescence()
        for group in world.groups:
            self._allow_drift_election()
            self._compare(group)
            self._confirm(group)
        for group in world.groups:
            self._allow_drift_election()
            self._isolate_leader_of_two(group)
        if world.plan.flips:
            self._damage_in_turn()
        if world.plan.has_equal_clocks:
            self._isolate_and_reconnect()
            self._isolate_leader()
            self._await_quiescence()
            if world.plan.sleeps:
                self._close_leader()
        for group in world.groups:
            self._check_history(group)

    def _advance(self, time_ms: int) -> None:
        self._world.scheduler.run_until_ms(self._world.scheduler.now_ms + time_ms)

    # -- quiescence

    def _await_quiescence(self) -> None:
        end_ms = self._world.scheduler.now_ms + RECOVERY_TIMEOUT_MS
        while not all(self._is_quiescent(group) for group in self._world.groups):
            if self._world.scheduler.now_ms >= end_ms:
                raise Violation("CA1", f"not quiescent: {self._summary()}")
            self._advance(100)

    def _allow_drift_election(self) -> None:
        """Let an election finish: a fast clock can time out between a slow leader's heartbeats."""
        if not self._world.plan.has_equal_clocks:
            self._await_quiescence()

    def _await_sleep(self, group: Group) -> None:
        """Wait until all members of a quiescent group sleep, if they can (CA10)."""
        leader, plan = self._leader(group), self._world.plan
        members = self._members(leader)
        if not (plan.sleeps and plan.has_equal_clocks) or leader.raft.configuration.learners:
            return
        end_ms = self._world.scheduler.now_ms + ISOLATION_MS
        while len(members) > 1 and not all(member.raft.is_asleep for member in members):
            if self._world.scheduler.now_ms >= end_ms:
                raise Violation("CA10", f"group {group.number} is idle but does not sleep")
            self._advance(100)

    def _is_quiescent(self, group: Group) -> bool:
        leader = self._world.leader_of(group.number)
        if leader is None or not (leader.raft.knows_commit and leader.raft.leads):
            return False
        end = leader.log.end
        return group.clients.is_done and all(
            r.is_up and r.raft.committed == r.log.end == r.log.durable == end and may_vote(r)
            for r in self._members(leader)
        )

    def _members(self, leader: Replica) -> list[Replica]:
        names = leader.raft.configuration.members
        return [r for r in self._world.replicas_of(leader.number) if r.name in names]

    def _summary(self) -> str:
        return "; ".join(
            f"{group.number}: clients {'done' if group.clients.is_done else 'wait'} "
            + " ".join(self._describe(r) for r in self._world.replicas_of(group.number))
            for group in self._world.groups
            if not self._is_quiescent(group)
        )

    @staticmethod
    def _describe(r: Replica) -> str:
        if not r.is_up:
            return f"{r.name}:down"
        return (
            f"{r.name}:{r.raft.role.value} t{r.raft.term} end{tuple(r.log.end)} "
            f"durable{tuple(r.log.durable)} commit{tuple(r.raft.committed)} "
            f"no vote up to {r.raft.state.no_vote_up_to}"
        )

    def _leader(self, group: Group) -> Replica:
        leader = self._world.leader_of(group.number)
        if leader is None:
            raise Violation("CA1", f"no leader: {self._summary()}")
        return leader

    # -- final checks

    def _compare(self, group: Group) -> None:
        for replica in self._members(self._leader(group)):
            base = replica.log.base
            mine = {s.begin: s for s in entries_between(replica, base, replica.log.end)}
            for begin, seen in group.checker.committed.items():
                if begin >= base and mine.get(begin) != seen:
                    raise Violation("CA2", f"{replica.name} lost the entry at {begin}")
            if not _have_same_producers(replica.log, self._leader(group).log):
                raise Violation(
                    "CA8", f"the producer state of {replica.name} differs from the leader's"
                )
            if replica.unstored_bytes:
                raise Violation(
                    "CA4", f"{replica.name} still reserves {replica.unstored_bytes} bytes"
                )

    def _confirm(self, group: Group) -> None:
        leader, sure = self._leader(group), self._world.counts["sure"]
        leader.node.run("confirm", lambda: group.clients.confirm(leader), replica=leader)
        self._advance(4 * SETTINGS.heartbeat_ms)
        if self._world.counts["sure"] == sure:
            raise Violation(
                "CA3", f"{leader.name} did not confirm its leadership: {self._summary()}"
            )
        group.clients.check_confirmations()

    def _isolate_leader_of_two(self, group: Group) -> None:
        """Isolate the leader of a group with two voters, and check that it stays leader (CA9)."""
        leader = self._leader(group)
        if len(leader.raft.configuration.voters) != 2:
            return
        self._await_sleep(group)
        term = leader.raft.term
        self._world.network.split({leader.name}, self._world.nodes)
        self._advance(ISOLATION_MS)
        raft = leader.raft
        if raft.role is not RoleName.LEADER or raft.term != term or not raft.knows_commit:
            raise Violation(
                "CA9",
                f"{leader.name}, one of two voters, lost its leadership: {self._describe(leader)}",
            )
        if raft.leads:
            raise Violation(
                "CA9", f"{leader.name}, one of two voters, accepts batches while isolated"
            )
        self._confirm(group)
        self._world.network.cuts = set()
        self._await_quiescence()

    def _check_history(self, group: Group) -> None:
        leader = self._leader(group)
        group.clients.history.check(_batches(group.checker), leader.log.log_start)

    def _damage_in_turn(self) -> None:
        """Corrupt up to two followers in turn, and wait for each to rebuild its log."""
        world = self._world
        led = {self._leader(group).name for group in world.groups}
        for node in [node for node in world.node_list if node.name not in led][:2]:
            node.crash(CrashMode.LOSE_ALL)
            world.faults.flip(node)
            self._advance(1_000)
            self._await_quiescence()
        if self._rng.random() < 0.5:
            for name in sorted({self._leader(group).name for group in world.groups}):
                world.nodes[name].crash(CrashMode.KILL)
            self._advance(1_000)
            self._await_quiescence()

    # -- timing checks, which need all clocks to run at the same rate

    def _isolate_and_reconnect(self) -> None:
        """Isolate and reconnect a follower, and check that no leader is deposed (CA5)."""
        world = self._world
        led = {self._leader(group).name for group in world.groups}
        away = self._rng.choice([name for name in world.nodes if name not in led] or [""])
        judged = [group for group in world.groups if self._can_spare(group, away)]
        terms = [(leader.name, leader.raft.term) for leader in map(self._leader, judged)]
        self._await_sleep(world.groups[0])
        world.network.split({away}, world.nodes)
        self._advance(ISOLATION_MS)
        world.network.cuts = set()
        self._advance(ISOLATION_MS)
        now = [(leader.name, leader.raft.term) for leader in map(self._leader, judged)]
        if terms != now:
            raise Violation("CA5", f"{away} reconnected and deposed a leader: {terms} became {now}")

    def _can_spare(self, group: Group, name: str) -> bool:
        voters = self._leader(group).raft.configuration.voters
        return name not in voters or len(voters) >= 3

    def _isolate_leader(self) -> None:
        """Isolate the leader, and check that it steps down and is replaced (CA6)."""
        world = self._world
        old = self._leader(world.groups[0])
        voters = [r for r in self._members(old) if r.name in old.raft.configuration.voters]
        if len(voters) <= 2:
            return
        self._await_sleep(world.groups[0])
        term = old.raft.term
        world.network.split({old.name}, world.nodes)
        self._advance(2 * SETTINGS.election_max_ms)
        if old.raft.role is RoleName.LEADER:
            raise Violation("CA6", f"{old.name} leads without a majority")
        self._advance(2 * SETTINGS.election_max_ms)
        new = self._leader(world.groups[0])
        if new is old or new.raft.term <= term or not new.raft.knows_commit:
            raise Violation("CA6", f"no new leader replaced {old.name}: {self._summary()}")
        world.network.cuts = set()

    def _close_leader(self) -> None:
        """Close a sleeping leader's replica, and check that it is replaced (CA11)."""
        group = self._world.groups[0]
        self._await_sleep(group)
        old = self._leader(group)
        if len(old.raft.configuration.voters) <= 2:
            return
        old.is_open = False
        old.partition.close(BrokerStopping("the replica is closed"))
        self._advance(ISOLATION_MS)
        if self._world.leader_of(group.number) is None:
            raise Violation("CA11", f"no new leader replaced the closed replica on {old.name}")
        old.node.crash(CrashMode.KILL)
        self._await_quiescence()


def _batches(checker: RaftChecker) -> list[Batch]:
    """Return every batch that was ever committed."""
    found: list[Batch] = []
    for begin, seen in checker.committed.items():
        if seen.kind is None:
            head = assign(begin.offset, LeaderEpoch(seen.term), 16 + len(seen.content))
            records = decode_records(head + seen.content)
            found.append((begin.offset, [record.value or b"" for record in records]))
    return found


def _have_same_producers(one: PartitionLog, other: PartitionLog) -> bool:
    """A truncation does not bring back a deleted batch that the truncated ones had displaced."""
    ours = one.producers.snapshot().expanded()
    theirs = other.producers.snapshot().expanded()
    if len(ours.producers) != len(theirs.producers) or ours.transactions != theirs.transactions:
        return False
    for mine, yours in zip(ours.producers, theirs.producers, strict=True):
        if (mine.producer_id, mine.producer_epoch) != (yours.producer_id, yours.producer_epoch):
            return False
        short, long = sorted((mine.batches, yours.batches), key=len)
        missing = long[: -len(short)]
        if missing + short != long or any(old.base_offset >= one.log_start for old in missing):
            return False
    return True
