"""Failover times when leaders are killed, stopped or transferred under load.

Every test checks that each record is stored exactly once and in order. A gap is the time between
two acknowledgements that the producer saw for one partition. The long tests print the gaps (use
`pytest -rP`) and check them against the targets defined below. The other tests
use looser limits, which also hold on a busy machine.
"""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from ringlog.tools.bench.stats import percentile
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures.clusters import delete_topic
from tests.fixtures.replicated_cluster import (
    BROKERS,
    ReplicatedWorld,
    busiest_leader,
    leaders,
    make_topic,
    replicated_world,
    transfer_leadership,
    wait_until_in_sync,
)
from tests.fixtures.zookeeper import ZooKeeperProcess

PARTITIONS = 12
ATTEMPTS = 5
KILL_TARGET_MS = 3_000
TRANSFER_TARGET_MS = 200
STOP_TARGET_S = 20
CLUSTER_STOP_LIMIT_S = 6
"""Shorter than the 10 s for which a stopping broker tries to transfer leadership."""
BUSY_FACTOR = 3
"""The factor by which a gap may exceed its target on a busy machine."""
ELECTION_MS = 1_000
"""The minimum election timeout. A shorter gap shows that no follower waited for that timeout."""


@pytest.fixture(scope="module")
def replicas(tmp_path_factory):
    with replicated_world(tmp_path_factory.mktemp("failover")) as world:
        yield world


@pytest.fixture
def cluster(replicas):
    """A cluster without the topics of earlier tests, whose elections would add to every gap."""
    with replicas.all_running() as running:
        with running.admin() as admin:
            topics = admin.list_topics()
        for topic in topics:
            delete_topic(running, topic)
        yield running


@contextmanager
def load_on(
    cluster: LocalCluster, topic: str, *, stopped: ZooKeeperProcess | None = None
) -> Iterator[SteadyLoad]:
    """Run a steady load on a new topic, then check that each record was stored once and in order.

    If `stopped` is given, that ZooKeeper is killed before the producer is created.
    """
    make_topic(cluster, topic, PARTITIONS)
    if stopped is not None:
        stopped.kill()
    with SteadyLoad(cluster.addresses, topic, PARTITIONS) as load:
        yield load
    load.check_stored(cluster.addresses)


def kill_and_restart(
    cluster: LocalCluster, topic: str, load: SteadyLoad
) -> tuple[list[float], list[float]]:
    """Kill the busiest leader, wait until all partitions accept records, and restart it.

    Return the gaps, in milliseconds, of the partitions that it led and of the other partitions.
    """
    before = leaders(cluster, topic)
    victim = busiest_leader(cluster, topic)
    began_s = time.monotonic()
    cluster.kill_broker(victim)
    load.advance(5)
    gaps = load.gaps_ms(began_s)
    cluster.start_broker(victim)
    wait_until_in_sync(cluster, topic)
    hit = [gap for gap, leader in zip(gaps, before, strict=True) if leader == victim]
    return hit, [gap for gap, leader in zip(gaps, before, strict=True) if leader != victim]


def transfer(cluster: LocalCluster, topic: str, load: SteadyLoad, partition: int) -> float:
    """Transfer a partition's leadership to the next broker, and return the gap in milliseconds."""
    leader = leaders(cluster, topic)[partition]
    target = BROKERS[(BROKERS.index(leader) + 1) % len(BROKERS)]
    began_s = time.monotonic()
    transfer_leadership(cluster, topic, partition, target)
    load.advance(2)
    return load.gaps_ms(began_s)[partition]


def report(what: str, gaps_ms: list[float], **more: object) -> None:
    """Print the percentiles of the gaps as one line of JSON."""
    shares = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    row = {name: round(percentile(gaps_ms, share)) for name, share in shares.items()}
    sys.stdout.write(json.dumps({"what": what, "gaps": len(gaps_ms), **row, **more}) + "\n")


def first_fast_attempt[R](attempt: Callable[[], R], is_fast: Callable[[R], bool]) -> R:
    """Repeat `attempt` until its result is fast enough, and return that result.

    A machine stall spoils only one attempt, whereas code that waits for a timeout fails them all.
    """
    seen = []
    for _ in range(ATTEMPTS):
        seen.append(attempt())
        if is_fast(seen[-1]):
            return seen[-1]
    raise AssertionError(f"no attempt was fast enough: {seen}")


def test_killed_leader_is_replaced_without_loss(cluster):
    with load_on(cluster, "kill") as load:
        interrupted, _ = kill_and_restart(cluster, "kill", load)
        assert interrupted


@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_killed_leader_is_replaced_before_the_election_timeout(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    topic = f"kills-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None

    def is_unaffected(gaps: tuple[list[float], list[float]]) -> bool:
        hit, others = gaps
        # Followers detect a kill from the closed connection, without waiting for missed heartbeats.
        # Partitions with other leaders are not delayed, so their gaps show how busy the machine is.
        return (
            percentile(hit, 0.5) - min(others, default=0.0) < ELECTION_MS > max(others, default=0.0)
        )

    with load_on(cluster, topic, stopped=stopped) as load:
        for _ in range(2 if stopped is None else 1):
            hit, _ = first_fast_attempt(
                lambda: kill_and_restart(cluster, topic, load), is_unaffected
            )
            assert max(hit) <= BUSY_FACTOR * KILL_TARGET_MS, hit


@pytest.mark.long
@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_thirty_leader_kills_meet_gap_target(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    topic = f"thirty-kills-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None
    with load_on(cluster, topic, stopped=stopped) as load:
        hit: list[float] = []
        for _ in range(30):
            gaps, others = kill_and_restart(cluster, topic, load)
            assert max(others, default=0.0) < BUSY_FACTOR * ELECTION_MS, "another leader's waited"
            hit += gaps
    report("kill -9 of a leader", hit, zookeeper=zookeeper, rounds=load.rounds)
    assert max(hit) <= KILL_TARGET_MS, hit


@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_leadership_transfer_under_load(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    """A transfer does not wait for an election timeout. The next test checks the exact target."""
    topic = f"transfers-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None
    with load_on(cluster, topic, stopped=stopped) as load:
        for number in range(3):
            first_fast_attempt(
                partial(transfer, cluster, topic, load, number),
                lambda gap: gap < BUSY_FACTOR * TRANSFER_TARGET_MS,
            )


@pytest.mark.long
@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_two_hundred_transfers_meet_gap_target(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    topic = f"many-transfers-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None
    with load_on(cluster, topic, stopped=stopped) as load:
        numbers = itertools.islice(itertools.cycle(range(PARTITIONS)), 200)
        gaps = [transfer(cluster, topic, load, number) for number in numbers]
    report("planned transfer", gaps, zookeeper=zookeeper, rounds=load.rounds)
    assert percentile(gaps, 0.99) <= TRANSFER_TARGET_MS, gaps


def test_stopping_broker_transfers_leadership_first(cluster: LocalCluster) -> None:
    """Restart the brokers one at a time, as in a rolling restart."""
    with load_on(cluster, "rolling") as load:
        for broker_id in BROKERS:
            gaps, took_s = first_fast_attempt(
                partial(stop_and_restart, cluster, "rolling", load, broker_id),
                lambda found: max(found[0]) < BUSY_FACTOR * TRANSFER_TARGET_MS,
            )
            assert took_s < STOP_TARGET_S, gaps


def test_brokers_stopped_together_exit_promptly(cluster: LocalCluster) -> None:
    with load_on(cluster, "together"):
        pass

    def stop() -> float:
        cluster.start()
        wait_until_in_sync(cluster, "together")
        began_s = time.monotonic()
        cluster.stop()
        return time.monotonic() - began_s

    first_fast_attempt(stop, lambda took_s: took_s < CLUSTER_STOP_LIMIT_S)


@pytest.mark.long
def test_thirty_graceful_stops_meet_gap_target(cluster: LocalCluster) -> None:
    every: list[float] = []
    times = []
    with cluster.admin() as admin:  # the target is for `PARTITIONS`, and a stop transfers them all
        for name in admin.list_topics():
            admin.delete_topic(name)
    with load_on(cluster, "thirty-stops") as load:
        for _ in range(10):
            for broker_id in BROKERS:
                gaps, took_s = stop_and_restart(cluster, "thirty-stops", load, broker_id)
                every += gaps
                times.append(took_s)
    report("SIGTERM of a broker", every, longest_stop_s=round(max(times), 2))
    assert percentile(every, 0.99) <= TRANSFER_TARGET_MS, every
    assert max(times) < STOP_TARGET_S


def stop_and_restart(
    cluster: LocalCluster, topic: str, load: SteadyLoad, broker_id: int
) -> tuple[list[float], float]:
    """Stop a broker gracefully and restart it.

    Return the gaps of the partitions that it led (or of all partitions, if it led none), and the
    seconds that the stop took.
    """
    before = leaders(cluster, topic)
    began_s = time.monotonic()
    cluster.stop_broker(broker_id)
    took_s = time.monotonic() - began_s
    load.advance(5)
    gaps = load.gaps_ms(began_s)
    cluster.start_broker(broker_id)
    wait_until_in_sync(cluster, topic)
    hit = [gap for gap, leader in zip(gaps, before, strict=True) if leader == broker_id]
    return hit or gaps, took_s
