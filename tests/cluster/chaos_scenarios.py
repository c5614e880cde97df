"""What is done to a cluster under load: one function for a round of each trouble, one table."""

import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from ringlog.client import Admin
from ringlog.client.cluster_info import Plan
from ringlog.client.errors import RegistryUnavailable, RinglogError
from tests.cluster.chaos_world import BROKERS, PARTITIONS, RESERVE_BYTES, TOPIC, ChaosWorld, filler
from tests.cluster.troubled_broker import Troubles
from tests.fixtures.waiting import until

HOUR_MS = 3_600_000
ELECTION_S = 2.0
"""Longest election timeout."""
MOVED_S = 120.0
"""Longest time for a plan once all is healed."""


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
    """Kill whoever leads, five times, and start it at once: others may not be whole yet."""
    for _ in range(5):
        victim = world.leader()
        world.cluster.kill_broker(victim)
        world.cluster.broker(victim).spawn()
        world.wait(0, 2)


def pause_leader(world: ChaosWorld) -> None:
    leader = world.leader()
    if world.cluster.broker(leader).is_running:  # in a mixture it may be dead
        world.cluster.pause_broker(leader)
    world.wait(0.5 * ELECTION_S, 3 * ELECTION_S)


def pause_two(world: ChaosWorld) -> None:
    """One after the other, so that one wakes while another stands still."""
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
    """The leader sends and hears nothing of the others, or the other way round."""
    leader = world.leader()
    is_deaf = world.rng.random() < 0.5
    for other in world.others(leader):
        pair = (other, leader) if is_deaf else (leader, other)
        world.network.silence(*pair)
    world.wait(1, 3 * ELECTION_S)


def bridge(world: ChaosWorld) -> None:
    """Two do not see each other; the third sees both."""
    leader = world.leader()
    world.network.separate(leader, world.others(leader)[0])
    world.wait(1, 4 * ELECTION_S)


def all_apart(world: ChaosWorld) -> None:
    """No broker sees another; clients and ZooKeeper see all."""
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
    world.network.narrow(victim, "1mbit")
    world.wait(4, 8)


def slow_disk(world: ChaosWorld) -> None:
    victim = world.leader() if world.rng.random() < 0.3 else world.follower()
    world.trouble(victim, Troubles(flush_ms=world.rng.choice((100, 1_000, 5_000))))
    world.wait(4, 8)


def full_disk(world: ChaosWorld) -> None:
    """Somebody takes the space of one or two disks, down into the reserve."""
    for broker_id in world.rng.sample(world.brokers, world.rng.choice((1, 2))):
        path = filler(world.cluster.folder, broker_id)
        status = os.statvfs(path.parent)
        taken = status.f_bavail * status.f_frsize - RESERVE_BYTES // world.rng.choice((1, 2, 4))
        with path.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(1, taken))
    world.wait(2, 6)


def bad_sectors(world: ChaosWorld) -> None:
    """On all disks but one, each in a place of its own; then every replica is read, until whole."""
    partition = world.rng.randrange(PARTITIONS)
    world.wait(1, 2)  # for records
    for broker_id in world.others(world.rng.choice(world.brokers)):
        folder = world.cluster.folder / f"broker-{broker_id}" / f"{TOPIC}-{partition}"
        path = world.rng.choice([one for one in folder.glob("*.log") if one.stat().st_size])
        with path.open("r+b") as file:
            file.seek(world.rng.randrange(path.stat().st_size * 9 // 10))
            file.write(world.rng.randbytes(world.rng.choice((1, 512, 4096)))[: path.stat().st_size])
    with Admin(world.cluster.addresses) as admin:
        for broker_id in world.brokers:
            until(partial(_is_read, admin, partition, broker_id), patience_s=MOVED_S)


def _is_read(admin: Admin, partition: int, broker_id: int) -> bool:
    """Whether a broker can read all it has of a partition; it mends what it cannot."""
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
    """Each broker's wall clock jumps by itself, up to ten years, and back."""
    for _ in range(4):
        step_ms = world.rng.choice((-1, 1)) * world.rng.choice((1, 24, 24 * 3650)) * HOUR_MS
        world.trouble(world.rng.choice(world.brokers), Troubles(clock_ms=step_ms))
        world.wait(0.5, 2)


def zookeeper_dies(world: ChaosWorld) -> None:
    """And meanwhile a leader, which comes back without it."""
    world.zookeeper.kill()
    world.wait(0.5, 3)
    victim = world.leader()
    world.cluster.kill_broker(victim)
    world.wait(0.2, 2)
    world.cluster.start_broker(victim)
    world.wait(0.5, 3)


def zookeeper_hangs(world: ChaosWorld) -> None:
    """Longer than sessions last."""
    os.kill(world.zookeeper.pid, signal.SIGSTOP)
    world.wait(2, 6)
    os.kill(world.zookeeper.pid, signal.SIGCONT)


def rolling_restart(world: ChaosWorld) -> None:
    for broker_id in world.rng.sample(world.brokers, len(world.brokers)):
        world.cluster.restart_broker(broker_id)


def mixture(world: ChaosWorld) -> None:
    """Three troubles, none healed before the next."""
    for trouble in world.rng.sample(MIXED, 3):
        world.note(trouble.__name__)
        trouble(world)


MIXED = (
    *(kill_leader, kill_follower, kill_all, pause_leader, isolate, one_way, bridge, all_apart),
    *(slow_link, slow_disk, full_disk, clock_steps, zookeeper_hangs),
)


def moves(world: ChaosWorld) -> None:
    """All replicas leave a broker, or come back to it, while another trouble goes on."""
    kind, broker_id = "join", world.drained
    if not broker_id:
        kind, broker_id = "decommission", world.rng.choice(world.brokers)
    plan = until(lambda: _begin(world, kind, broker_id), patience_s=MOVED_S)
    world.note(f"{kind} {broker_id}: {len(plan.moves)} moves")
    trouble = world.rng.choice((kill_leader, kill_follower, pause_leader, isolate, one_way))
    world.note(trouble.__name__)
    trouble(world)
    world.heal()
    ended = until(lambda: _ended(world, plan.plan_id), patience_s=MOVED_S)
    assert ended.state == "done", ended
    world.drained = broker_id if kind == "decommission" else 0


def _begin(world: ChaosWorld, kind: str, broker_id: int) -> Plan | None:
    """A plan that runs; None: refused just now, as after the end of a session."""
    try:
        with world.cluster.admin() as admin:
            return admin.apply_plan(admin.make_plan(kind, broker_id).plan_id)
    except RinglogError as error:
        world.note(f"{kind} {broker_id}: {error}")
        return None


def _ended(world: ChaosWorld, plan_id: str) -> Plan | None:
    """The plan once it is not under way; None, too, while the registry cannot be asked."""
    try:
        with world.cluster.admin() as admin:
            plan = next(plan for plan in admin.list_plans() if plan.plan_id == plan_id)
    except RegistryUnavailable:
        return None
    return None if plan.is_under_way else plan


@dataclass(frozen=True)
class Scenario:
    """One row: a round of trouble, healed after each."""

    trouble: Callable[[ChaosWorld], None]
    faults: str
    """Ids of the fault catalogue in docs/testing.md."""
    needs_sandbox: bool = False
    brokers: int = len(BROKERS)


SCENARIOS = {
    "kill-leader": Scenario(kill_leader, "P1"),
    "kill-follower": Scenario(kill_follower, "P1"),
    "kill-all": Scenario(kill_all, "P1"),
    "chase-the-leader": Scenario(chase_the_leader, "P1"),
    "pause-leader": Scenario(pause_leader, "P2"),
    "pause-two": Scenario(pause_two, "P2"),
    "isolate": Scenario(isolate, "N1", needs_sandbox=True),
    "all-apart": Scenario(all_apart, "N1", needs_sandbox=True),
    "one-way": Scenario(one_way, "N2", needs_sandbox=True),
    "bridge": Scenario(bridge, "N3", needs_sandbox=True),
    "flapping": Scenario(flapping, "N4", needs_sandbox=True),
    "slow-link": Scenario(slow_link, "N6", needs_sandbox=True),
    "slow-disk": Scenario(slow_disk, "N6, D11"),
    "full-disk": Scenario(full_disk, "D1", needs_sandbox=True),
    "bad-sectors": Scenario(bad_sectors, "D7, D8"),
    "clock-steps": Scenario(clock_steps, "T1"),
    "zookeeper-dies": Scenario(zookeeper_dies, "Z1"),
    "zookeeper-hangs": Scenario(zookeeper_hangs, "Z1, Z3"),
    "rolling-restart": Scenario(rolling_restart, "P5, P7"),
    "moves": Scenario(moves, "M1", needs_sandbox=True, brokers=4),
    "mixture": Scenario(mixture, "three of these at once", needs_sandbox=True),
}
