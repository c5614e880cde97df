"""An operator keeps forcing replicas to discard their logs while other faults are injected.

Regardless of the order and the targets of these requests, no acked record may be lost and every
group must recover.
"""

import random
from collections import Counter
from functools import partial

import pytest

from ringlog.client.errors import BrokerError
from ringlog.tools.simulator.raft.faults import may_vote
from ringlog.tools.simulator.raft.options import Fault, draw
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.world import Group, Options, World, stream
from ringlog.tools.simulator.violation import Violation
from tests.fixtures.seeds import seeds


class Operator:
    """Asks leaders to re-replicate a replica, and checks that a majority stays intact (LD9)."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self.request_rebuild()

    def request_rebuild(self) -> None:
        """Send a request to a random leader, which decides after a delay for follower responses."""
        world, rng = self._world, self._rng
        if world.faults_ended:
            return
        world.scheduler.after_ms(rng.randint(20, 500), self.request_rebuild)
        group = rng.choice(world.groups)
        leader = world.leader_of(group.number)
        if leader is None:
            return
        target = rng.choice(leader.raft.configuration.voters)
        asked_ms = leader.node.clock.monotonic_ms()
        decide = partial(self._decide, group, leader, target, asked_ms)
        leader.node.later(rng.randint(0, 700), "refetch", decide, leader)

    def _decide(self, group: Group, leader: Replica, target: str, asked_ms: int) -> None:
        is_known = leader.raft.is_discarding(target)
        try:
            leader.check_is_leader()
            leader.group.order_discard(target, asked_ms)
        except BrokerError:
            self._world.counts["rebuild refused"] += 1
            return
        if is_known:
            return
        self._world.counts["rebuild accepted"] += 1
        group.checker.damaged.add(target)
        voters = leader.raft.configuration.voters
        whole = [
            replica
            for replica in self._world.replicas_of(group.number)
            if replica.name in voters
            and replica.name != target
            and may_vote(replica)
            and replica.log.durable >= leader.raft.committed
        ]
        if 2 * len(whole) <= len(voters):
            raise Violation(
                "LD9", f"without {target}, {len(whole)} of {len(voters)} logs are complete"
            )


def run(seed: int) -> Counter[str]:
    """Run one seed without disk errors, corruption or membership changes."""
    plan = draw(stream(seed, "plan"))
    plan.flips = False
    for fault in (Fault.CHANGE, Fault.DAMAGE, Fault.FLUSH, Fault.FULL):
        plan.weights.pop(fault, None)
    plan.weights.setdefault(Fault.CRASH, 1)
    world = World(seed, Options(plan=plan))
    world.begin()
    Operator(world, stream(seed, "operator"))
    world.faults.begin()
    world.scheduler.run_until_ms(10_000)
    world.recover()
    return world.counts


@seeds(204409489)  # the order reaches a node that is stopping
def test_random_forced_rebuilds_lose_no_acked_records(seed):
    run(seed)


def test_forced_rebuilds_lose_no_acked_records() -> None:
    counts: Counter[str] = Counter()
    for seed in range(6):
        try:
            counts += run(seed)
        except Violation as error:
            pytest.fail(f"seed {seed}: {error}")
    for what in (
        "rebuild accepted",
        "rebuild refused",
        "quarantine",
        "votes again",
        "acked",
        "power cut",
    ):
        assert counts[what] >= 2, f"{what}: {counts[what]}"
