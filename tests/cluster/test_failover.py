"""Leaders are killed, stopped and replaced under load: how long a client waits, and what is lost.

Nothing may be: each record is stored once, in its place. Gaps are what one client saw between two
acknowledgements of a partition. Long tests print them (`pytest -rP` shows it) and hold them to the
bars of the design; the others only to bounds that a busy machine keeps.
"""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

import pytest

from ringlog.tools.bench.stats import percentile
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures.replicated_cluster import (
    BROKERS,
    ReplicatedWorld,
    await_in_step,
    busiest_leader,
    hand_over,
    leaders,
    make_topic,
)
from tests.fixtures.zookeeper import ZooKeeperProcess

R = TypeVar("R")

PARTITIONS = 12
ATTEMPTS = 5
KILL_BAR_MS = 3_000
TRANSFER_BAR_MS = 200
STOP_BAR_S = 20
TOGETHER_S = 6
"""Less than a hand-over that nobody takes may last (10 s)."""
BUSY = 3
"""How much longer than the bar a gap may be on a machine that does other things too."""
ELECTION_MS = 1_000
"""No follower campaigns before the leader has been silent for so long: a gap below it tells that
leadership was handed over."""


@contextmanager
def load_on(
    cluster: LocalCluster, topic: str, *, stopped: ZooKeeperProcess | None = None
) -> Iterator[SteadyLoad]:
    """A load on a new topic; behind it, each record is stored once, in its place.

    With a ZooKeeper that is to be `stopped` the producer, its id and all it does are made without.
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
    """Kill a leader with -9, wait until all partitions are served, start it again.

    Gives the gaps in milliseconds of the partitions it led, and those of the others.
    """
    before = leaders(cluster, topic)
    victim = busiest_leader(cluster, topic)
    began_s = time.monotonic()
    cluster.kill_broker(victim)
    load.advance(5)
    gaps = load.gaps_ms(began_s)
    cluster.start_broker(victim)
    await_in_step(cluster, topic)
    hit = [gap for gap, leader in zip(gaps, before, strict=True) if leader == victim]
    return hit, [gap for gap, leader in zip(gaps, before, strict=True) if leader != victim]


def transfer(cluster: LocalCluster, topic: str, load: SteadyLoad, partition: int) -> float:
    """Hand one partition to the broker behind its leader; the gap in milliseconds."""
    leader = leaders(cluster, topic)[partition]
    target = BROKERS[(BROKERS.index(leader) + 1) % len(BROKERS)]
    began_s = time.monotonic()
    hand_over(cluster, topic, partition, target)
    load.advance(2)
    return load.gaps_ms(began_s)[partition]


def report(what: str, gaps_ms: list[float], **more: object) -> None:
    """One line of JSON with the spread of gaps."""
    shares = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    row = {name: round(percentile(gaps_ms, share)) for name, share in shares.items()}
    sys.stdout.write(json.dumps({"what": what, "gaps": len(gaps_ms), **row, **more}) + "\n")


def first_calm(attempt: Callable[[], R], is_calm: Callable[[R], bool]) -> R:
    """What the first attempt gives that was as quick as it should be.

    A stall of the machine spoils one attempt. What waits for a timeout is never calm.
    """
    seen = []
    for _ in range(ATTEMPTS):
        seen.append(attempt())
        if is_calm(seen[-1]):
            return seen[-1]
    raise AssertionError(f"not one of {seen}")


@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_killed_leaders_are_replaced_and_nothing_is_lost(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    topic = f"kills-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None

    def is_calm(gaps: tuple[list[float], list[float]]) -> bool:
        hit, others = gaps
        # A death is told by the connection that breaks: nobody waits for heartbeats that do not
        # come. Partitions of other leaders do not wait at all.
        return percentile(hit, 0.5) < ELECTION_MS > max(others, default=0.0)

    with load_on(cluster, topic, stopped=stopped) as load:
        for _ in range(2 if stopped is None else 1):
            hit, _ = first_calm(lambda: kill_and_restart(cluster, topic, load), is_calm)
            assert max(hit) <= BUSY * KILL_BAR_MS, hit


@pytest.mark.long
@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_thirty_leaders_are_killed(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    topic = f"thirty-kills-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None
    with load_on(cluster, topic, stopped=stopped) as load:
        hit: list[float] = []
        for _ in range(30):
            gaps, others = kill_and_restart(cluster, topic, load)
            assert max(others, default=0.0) < BUSY * ELECTION_MS, "another leader's waited"
            hit += gaps
    report("kill -9 of a leader", hit, zookeeper=zookeeper, rounds=load.rounds)
    assert max(hit) <= KILL_BAR_MS, hit


@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_leadership_is_handed_over_under_load(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    """Nobody waits for an election. The bar itself is for a quiet machine: the next test."""
    topic = f"transfers-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None
    with load_on(cluster, topic, stopped=stopped) as load:
        for number in range(3):
            first_calm(
                partial(transfer, cluster, topic, load, number),
                lambda gap: gap < BUSY * TRANSFER_BAR_MS,
            )


@pytest.mark.long
@pytest.mark.parametrize("zookeeper", ["there", "stopped"])
def test_two_hundred_transfers(
    cluster: LocalCluster, replicas: ReplicatedWorld, zookeeper: str
) -> None:
    topic = f"many-transfers-{zookeeper}"
    stopped = replicas.zookeeper if zookeeper == "stopped" else None
    with load_on(cluster, topic, stopped=stopped) as load:
        numbers = itertools.islice(itertools.cycle(range(PARTITIONS)), 200)
        gaps = [transfer(cluster, topic, load, number) for number in numbers]
    report("planned transfer", gaps, zookeeper=zookeeper, rounds=load.rounds)
    assert percentile(gaps, 0.99) <= TRANSFER_BAR_MS, gaps


def test_brokers_that_are_stopped_hand_over_first(cluster: LocalCluster) -> None:
    """One after the other: a rolling restart."""
    with load_on(cluster, "rolling") as load:
        for broker_id in BROKERS:
            gaps, took_s = first_calm(
                partial(stop_and_restart, cluster, "rolling", load, broker_id),
                lambda found: max(found[0]) < BUSY * TRANSFER_BAR_MS,
            )
            assert took_s < STOP_BAR_S, gaps


def test_brokers_that_are_stopped_together_end_soon(cluster: LocalCluster) -> None:
    with load_on(cluster, "together"):
        pass

    def stop() -> float:
        cluster.start()
        await_in_step(cluster, "together")
        began_s = time.monotonic()
        cluster.stop()
        return time.monotonic() - began_s

    first_calm(stop, lambda took_s: took_s < TOGETHER_S)


@pytest.mark.long
def test_thirty_brokers_are_stopped(cluster: LocalCluster) -> None:
    every: list[float] = []
    times = []
    with load_on(cluster, "thirty-stops") as load:
        for _ in range(10):
            for broker_id in BROKERS:
                gaps, took_s = stop_and_restart(cluster, "thirty-stops", load, broker_id)
                every += gaps
                times.append(took_s)
    report("SIGTERM of a broker", every, longest_stop_s=round(max(times), 2))
    assert percentile(every, 0.99) <= TRANSFER_BAR_MS, every
    assert max(times) < STOP_BAR_S


def stop_and_restart(
    cluster: LocalCluster, topic: str, load: SteadyLoad, broker_id: int
) -> tuple[list[float], float]:
    """End one broker in order; gaps of the partitions it led (of all, if none), and the time."""
    before = leaders(cluster, topic)
    began_s = time.monotonic()
    cluster.stop_broker(broker_id)
    took_s = time.monotonic() - began_s
    load.advance(5)
    gaps = load.gaps_ms(began_s)
    cluster.start_broker(broker_id)
    await_in_step(cluster, topic)
    hit = [gap for gap, leader in zip(gaps, before, strict=True) if leader == broker_id]
    return hit or gaps, took_s
