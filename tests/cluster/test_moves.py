"""Replica reassignment between real brokers under load.

Each test runs a `SteadyLoad`, and then checks that every record was stored once and in order. Tests
that need a slow copy fill a topic with bulk data first.
"""

import json
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.cluster_info import Plan
from ringlog.client.errors import BrokerError
from ringlog.tools.bench.stats import percentile
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures.clusters import (
    SHORT_SESSION,
    administer,
    create_topic,
    end_session_of,
    restart_killed,
    wait_for_brokers,
)
from tests.fixtures.replicated_cluster import make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import ZooKeeperProcess

BROKERS = 4
PARTITIONS = 4

BULK_PARTITIONS = 8
BULK_BYTES = 32 << 20
"""The bytes per bulk partition. This exceeds a leader's cache, so the copy reads from disk."""
SLOW = 64 << 10
"""A throttle, in bytes per second, at which a bulk topic cannot be moved within a test."""
MEASURED_S = 15.0
"""How long latency is measured before a broker replacement, and again after it."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder: Path = tmp_path_factory.mktemp("moves")
    with (
        ZooKeeperProcess(folder / "zookeeper") as server,
        LocalCluster(
            folder / "brokers", server.address, brokers=BROKERS, settings=SHORT_SESSION
        ) as running,
    ):
        wait_for_brokers(running)
        yield running


def start_plan(
    cluster: LocalCluster,
    kind: str,
    broker_id: int,
    *,
    by: int | None = None,
    speed: int | None = None,
) -> str:
    """Create and start a plan, throttled to `speed` bytes per second, and return its id."""
    begun: list[str] = []

    def change(admin: Admin) -> None:
        plan = admin.make_plan(kind, broker_id, by=by)
        begun.append(admin.apply_plan(plan.plan_id, speed).plan_id)

    administer(cluster, change)
    return begun[-1]


def await_end(cluster: LocalCluster, plan_id: str) -> Plan:
    """Wait until a plan has ended, even if the controller changes."""

    def ended() -> Plan | None:
        with cluster.admin() as admin:
            try:
                (plan,) = (one for one in admin.list_plans() if one.plan_id == plan_id)
            except BrokerError:
                return None
        return None if plan.is_under_way else plan

    return until(ended, timeout_s=3 * WAIT_TIMEOUT_S)


def replica_brokers(cluster: LocalCluster, topic: str) -> list[set[int]]:
    """Wait until each partition has a leader and two followers, and return their broker ids."""

    def are_whole() -> list[set[int]] | None:
        with cluster.admin() as admin:
            rows = admin.describe_topic(topic).partitions
        whole = all(sorted(row.conditions) == ["following"] * 2 + ["leading"] for row in rows)
        return [set(row.replicas) for row in rows] if whole else None

    return until(are_whole)


def test_decommission_and_rejoin_under_load(cluster: LocalCluster) -> None:
    make_topic(cluster, "moved", PARTITIONS)
    with SteadyLoad(cluster.addresses, "moved", PARTITIONS) as load:
        leaver = next(iter(replica_brokers(cluster, "moved")[0]))
        emptied = await_end(cluster, start_plan(cluster, "decommission", leaver))
        assert emptied.state == "done"
        assert all(leaver not in row for row in replica_brokers(cluster, "moved"))
        filled = await_end(cluster, start_plan(cluster, "join", leaver))
        assert filled.state == "done"
        assert sum(leaver in row for row in replica_brokers(cluster, "moved")) == len(filled.moves)
        load.advance()
    load.check_stored(cluster.addresses)


@pytest.mark.long
def test_wiped_broker_counts_towards_majority_again(cluster: LocalCluster) -> None:
    make_topic(cluster, "wiped", PARTITIONS)
    first = replica_brokers(cluster, "wiped")[0]
    victim, other = sorted(first)[:2]
    with SteadyLoad(cluster.addresses, "wiped", PARTITIONS) as load:
        cluster.kill_broker(victim)
        shutil.rmtree(cluster.broker(victim).data)
        restart_killed(cluster, victim)
        assert replica_brokers(cluster, "wiped")[0] == first
        cluster.kill_broker(other)
        load.advance()
        end_session_of(cluster.broker(other))
        restart_killed(cluster, other)
    load.check_stored(cluster.addresses)


# -- Long tests with bulk data -----------------------------------------------------------------


def make_bulk(cluster: LocalCluster, topic: str) -> None:
    """Create a topic that is large enough to take a while to copy."""
    make_topic(cluster, topic, BULK_PARTITIONS)
    fill(cluster, topic)


def fill(cluster: LocalCluster, topic: str) -> None:
    """Write `BULK_BYTES` to each partition."""
    value = bytes(64 << 10)
    with BatchProducer(cluster.addresses, delivery_timeout_ms=300_000) as producer:
        for _ in range(BULK_BYTES // len(value)):
            for partition in range(BULK_PARTITIONS):
                producer.send(topic, value, partition=partition)
        producer.flush(300.0)


def down(cluster: LocalCluster) -> list[int]:
    """Return the ids of the brokers that are not running."""
    return [one.place.broker_id for one in cluster.brokers if not one.is_running]


@pytest.mark.long
def test_plan_can_be_cancelled_or_completed_after_controller_dies(
    cluster: LocalCluster,
) -> None:
    make_bulk(cluster, "slow")
    make_topic(cluster, "beside", PARTITIONS)
    before = replica_brokers(cluster, "slow")
    with SteadyLoad(cluster.addresses, "beside", PARTITIONS) as load:
        controller = wait_for_brokers(cluster)
        leaver = next(one for one in range(1, BROKERS + 1) if one != controller)
        plan_id = start_plan(cluster, "decommission", leaver, speed=SLOW)
        load.advance(50)
        cluster.kill_broker(controller)
        restart_killed(cluster, *down(cluster))
        assert wait_for_brokers(cluster)
        administer(cluster, lambda admin: admin.cancel_plan(plan_id))
        assert await_end(cluster, plan_id).state == "cancelled"
        assert replica_brokers(cluster, "slow") == before

        plan_id = start_plan(cluster, "decommission", leaver, speed=SLOW)
        load.advance(50)
        cluster.kill_broker(wait_for_brokers(cluster))
        restart_killed(cluster, *down(cluster))
        administer(cluster, lambda admin: admin.apply_plan(plan_id, 1 << 30))
        assert await_end(cluster, plan_id).state == "done"
        assert all(leaver not in row for row in replica_brokers(cluster, "slow"))
    load.check_stored(cluster.addresses)


@pytest.mark.long
def test_broker_replacement_under_load_completes_and_prints_latency(tmp_path: Path) -> None:
    """Print the produce latency before, during and after the replacement.

    The latency is not asserted, because a single run is too noisy. See
    docs/reference/benchmarks.md.
    """
    with (
        ZooKeeperProcess(tmp_path / "zookeeper") as server,
        LocalCluster(tmp_path / "brokers", server.address, brokers=BROKERS) as cluster,
    ):
        wait_for_brokers(cluster)
        cluster.stop_broker(BROKERS)
        three = range(1, BROKERS)
        create_topic(cluster, "bulk", BULK_PARTITIONS, 3, broker_ids=three)
        create_topic(cluster, "measured", PARTITIONS, 3, broker_ids=three)
        fill(cluster, "bulk")
        cluster.start_broker(BROKERS)
        wait_for_brokers(cluster)
        with SteadyLoad(cluster.addresses, "measured", PARTITIONS) as load:
            time.sleep(MEASURED_S)
            begun_s = time.monotonic()
            plan = await_end(cluster, start_plan(cluster, "replace", 2, by=BROKERS))
            ended_s = time.monotonic()
            time.sleep(MEASURED_S)
        load.check_stored(cluster.addresses)
        spans = [(0.0, begun_s), (begun_s, ended_s), (ended_s, time.monotonic())]
        found = [load.latencies_ms(*span) for span in spans]
    before, during, after = (round(percentile(row, 0.99), 1) for row in found)
    row = {
        "p99_ms": [before, during, after],
        "median_ms": [round(percentile(row, 0.5), 1) for row in found],
    }
    moved = {"moves": len(plan.moves), "seconds": round(ended_s - begun_s, 1)}
    sys.stdout.write(json.dumps({"what": "replacement", **row, **moved}) + "\n")
    assert (plan.state, len(plan.moves)) == ("done", BULK_PARTITIONS + PARTITIONS)
