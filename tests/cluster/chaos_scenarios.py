"""The chaos scenarios. Each function injects one round of faults into a cluster under load."""

import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from ringlog.client import Admin
from ringlog.client.cluster_info import Plan
from ringlog.client.errors import RegistryUnavailable, RinglogError
from tests.cluster.chaos_world import (
    BROKERS,
    PARTITIONS,
    RESERVE_BYTES,
    TOPIC,
    ChaosWorld,
    filler_path,
)
from tests.cluster.faulty_broker import BrokerFaults
from tests.fixtures.waiting import until

HOUR_MS = 3_600_000
ELECTION_S = 2.0
"""The maximum election timeout."""
REASSIGNMENT_TIMEOUT_S = 120.0
"""The time allowed for a reassignment or a repair to finish."""


def kill_leader(world: ChaosWorld) -> None:
    world.cluster.kill_broker(world.leader())
    world.wait(0.1, 4)


def kill_follower(world: ChaosWorld) -> None:
    world.cluster.kill_broker(world.follower())
    world.wait(0.1, 4)


def kill_all(world: ChaosWorld) -> None:
    for broker_id in world.rng.sample(world.brokers, len(world.brokers)):
        world.cluster.kill_broker(broker_id)
    world.wait(0, 1)


def chase_the_leader(world: ChaosWorld) -> None:
    """Kill and restart the leader five times, without waiting for the cluster to recover."""
    for _ in range(5):
        victim = world.leader()
        world.cluster.kill_broker(victim)
        world.cluster.broker(victim).spawn()
        world.wait(0, 2)


def pause_leader(world: ChaosWorld) -> None:
    leader = world.leader()
    if world.cluster.broker(leader).is_running:  # in `mixture`, an earlier fault may have killed it
        world.cluster.pause_broker(leader)
    world.wait(0.5 * ELECTION_S, 3 * ELECTION_S)


def pause_two(world: ChaosWorld) -> None:
    """Pause two brokers with an overlap, so that the first resumes while the second is paused."""
    first = world.leader()
    second = world.others(first)[0]
    world.cluster.pause_broker(first)
    world.wait(0.5, ELECTION_S)
    world.cluster.pause_broker(second)
    world.wait(0.2, ELECTION_S)
    world.cluster.resume_broker(first)
    world.wait(0.2, ELECTION_S)


def isolate(world: ChaosWorld) -> None:
    victim = world.leader() if world.rng.random() < 0.7 else world.follower()
    world.network.isolate(victim)
    world.wait(0.5, 3 * ELECTION_S)


def one_way(world: ChaosWorld) -> None:
    """Drop traffic between the leader and the other brokers in one direction only."""
    leader = world.leader()
    is_deaf = world.rng.random() < 0.5
    for other in world.others(leader):
        pair = (other, leader) if is_deaf else (leader, other)
        world.network.drop_one_way(*pair)
    world.wait(1, 3 * ELECTION_S)


def bridge(world: ChaosWorld) -> None:
    """Partition the leader from one follower, while the third broker still reaches both."""
    leader = world.leader()
    world.network.separate(leader, world.others(leader)[0])
    world.wait(1, 4 * ELECTION_S)


def all_apart(world: ChaosWorld) -> None:
    """Partition all brokers from each other. Clients and ZooKeeper still reach all of them."""
    world.network.separate(*world.brokers)
    world.wait(1, 3 * ELECTION_S)


def flapping(world: ChaosWorld) -> None:
    for _ in range(6):
        world.network.isolate(world.rng.choice(world.brokers))
        world.wait(0.1, 1)
        world.network.heal()
        world.wait(0.1, 1)


def slow_link(world: ChaosWorld) -> None:
    victim = world.leader() if world.rng.random() < 0.3 else world.follower()
    world.network.throttle(victim, "1mbit")
    world.wait(4, 8)


def slow_disk(world: ChaosWorld) -> None:
    victim = world.leader() if world.rng.random() < 0.3 else world.follower()
    world.set_faults(victim, BrokerFaults(flush_ms=world.rng.choice((100, 1_000, 5_000))))
    world.wait(4, 8)


def full_disk(world: ChaosWorld) -> None:
    """Fill one or two disks until the free space is at or below the broker's reserve."""
    for broker_id in world.rng.sample(world.brokers, world.rng.choice((1, 2))):
        path = filler_path(world.cluster.folder, broker_id)
        status = os.statvfs(path.parent)
        taken = status.f_bavail * status.f_frsize - RESERVE_BYTES // world.rng.choice((1, 2, 4))
        with path.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(1, taken))
    world.wait(2, 6)


def _filled_segments(folder):
    return [one for one in folder.glob("*.log") if one.stat().st_size]


def bad_sectors(world: ChaosWorld) -> None:
    """Corrupt a partition on all brokers but one, then read each replica until it is repaired."""
    partition = world.rng.randrange(PARTITIONS)
    world.wait(1, 2)  # let some records accumulate
    for broker_id in world.others(world.rng.choice(world.brokers)):
        folder = world.cluster.folder / f"broker-{broker_id}" / f"{TOPIC}-{partition}"
        until(partial(_filled_segments, folder))  # small batches reach them at a checkpoint
        path = world.rng.choice(_filled_segments(folder))
        with path.open("r+b") as file:
            file.seek(world.rng.randrange(path.stat().st_size * 9 // 10))
            file.write(world.rng.randbytes(world.rng.choice((1, 512, 4096)))[: path.stat().st_size])
    with Admin(world.cluster.addresses) as admin:
        for broker_id in world.brokers:
            until(
                partial(_is_fully_readable, admin, partition, broker_id),
                timeout_s=REASSIGNMENT_TIMEOUT_S,
            )


def _is_fully_readable(admin: Admin, partition: int, broker_id: int) -> bool:
    """Return True if the broker can read its whole replica. A failed read triggers a repair."""
    offset = 0
    try:
        end = admin.digest_replica(TOPIC, partition, broker_id).high_watermark
        while offset < end:
            found = admin.digest_replica(TOPIC, partition, broker_id, offset, end, 1 << 24)
            offset = found.next_offset
    except RinglogError:
        return False
    return True


def clock_steps(world: ChaosWorld) -> None:
    """Step the wall clocks of random brokers forwards or backwards by up to ten years."""
    for _ in range(4):
        step_ms = world.rng.choice((-1, 1)) * world.rng.choice((1, 24, 24 * 3650)) * HOUR_MS
        world.set_faults(world.rng.choice(world.brokers), BrokerFaults(clock_ms=step_ms))
        world.wait(0.5, 2)


def zookeeper_dies(world: ChaosWorld) -> None:
    """Kill ZooKeeper, then kill a leader and restart it while ZooKeeper is still down."""
    world.zookeeper.kill()
    world.wait(0.5, 3)
    victim = world.leader()
    world.cluster.kill_broker(victim)
    world.wait(0.2, 2)
    world.cluster.start_broker(victim)
    world.wait(0.5, 3)


def zookeeper_hangs(world: ChaosWorld) -> None:
    """Pause ZooKeeper for longer than the session timeout."""
    os.kill(world.zookeeper.pid, signal.SIGSTOP)
    world.wait(2, 6)
    os.kill(world.zookeeper.pid, signal.SIGCONT)


def rolling_restart(world: ChaosWorld) -> None:
    for broker_id in world.rng.sample(world.brokers, len(world.brokers)):
        world.cluster.restart_broker(broker_id)


def mixture(world: ChaosWorld) -> None:
    """Inject three random faults without healing in between."""
    for fault in world.rng.sample(MIXED, 3):
        world.note(fault.__name__)
        fault(world)


MIXED = (
    *(kill_leader, kill_follower, kill_all, pause_leader, isolate, one_way, bridge, all_apart),
    *(slow_link, slow_disk, full_disk, clock_steps, zookeeper_hangs),
)


def moves(world: ChaosWorld) -> None:
    """Decommission a broker, or move replicas back to it, while another fault is active."""
    kind, broker_id = "join", world.drained
    if not broker_id:
        kind, broker_id = "decommission", world.rng.choice(world.brokers)
    plan = until(lambda: _start_plan(world, kind, broker_id), timeout_s=REASSIGNMENT_TIMEOUT_S)
    world.note(f"{kind} {broker_id}: {len(plan.moves)} moves")
    fault = world.rng.choice((kill_leader, kill_follower, pause_leader, isolate, one_way))
    world.note(fault.__name__)
    fault(world)
    world.heal()
    ended = until(lambda: _finished_plan(world, plan.plan_id), timeout_s=REASSIGNMENT_TIMEOUT_S)
    assert ended.state == "done", ended
    world.drained = broker_id if kind == "decommission" else 0


def _start_plan(world: ChaosWorld, kind: str, broker_id: int) -> Plan | None:
    """Start a reassignment plan. Return None if it is rejected, as after a session expiry."""
    try:
        with world.cluster.admin() as admin:
            return admin.apply_plan(admin.make_plan(kind, broker_id).plan_id)
    except RinglogError as error:
        world.note(f"{kind} {broker_id}: {error}")
        return None


def _finished_plan(world: ChaosWorld, plan_id: str) -> Plan | None:
    """Return the plan if it has ended, or None while it runs or the registry is unavailable."""
    try:
        with world.cluster.admin() as admin:
            plan = next(plan for plan in admin.list_plans() if plan.plan_id == plan_id)
    except RegistryUnavailable:
        return None
    return None if plan.is_under_way else plan


@dataclass(frozen=True)
class Scenario:
    """A function that injects one round of faults, and the setup that it needs."""

    inject: Callable[[ChaosWorld], None]
    needs_sandbox: bool = False
    brokers: int = len(BROKERS)


SCENARIOS = {
    "kill-leader": Scenario(kill_leader),
    "kill-follower": Scenario(kill_follower),
    "kill-all": Scenario(kill_all),
    "chase-the-leader": Scenario(chase_the_leader),
    "pause-leader": Scenario(pause_leader),
    "pause-two": Scenario(pause_two),
    "isolate": Scenario(isolate, needs_sandbox=True),
    "all-apart": Scenario(all_apart, needs_sandbox=True),
    "one-way": Scenario(one_way, needs_sandbox=True),
    "bridge": Scenario(bridge, needs_sandbox=True),
    "flapping": Scenario(flapping, needs_sandbox=True),
    "slow-link": Scenario(slow_link, needs_sandbox=True),
    "slow-disk": Scenario(slow_disk),
    "full-disk": Scenario(full_disk, needs_sandbox=True),
    "bad-sectors": Scenario(bad_sectors),
    "clock-steps": Scenario(clock_steps),
    "zookeeper-dies": Scenario(zookeeper_dies),
    "zookeeper-hangs": Scenario(zookeeper_hangs),
    "rolling-restart": Scenario(rolling_restart),
    "moves": Scenario(moves, needs_sandbox=True, brokers=4),
    "mixture": Scenario(mixture, needs_sandbox=True),
}
