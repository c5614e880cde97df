"""Replicas move between real brokers under load, and nothing that was acknowledged is lost.

A load runs through each test, and behind it each record is stored once, in its place
(`tests.cluster.steady_load`). The records that were there before make a copy take a while.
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
    await_whole,
    create_topic,
    end_session_of,
    start_killed,
)
from tests.fixtures.replicated_cluster import make_topic
from tests.fixtures.waiting import PATIENCE_S, until
from tests.fixtures.zookeeper import ZooKeeperProcess

BROKERS = 4
PARTITIONS = 4

BULK_PARTITIONS = 8
BULK_BYTES = 32 << 20
"""In each of them: more than leaders keep in memory, so that it is read from their disks."""
SLOW = 64 << 10
"""Bytes per second: no plan that moves a bulk ends at this speed while a test runs."""
MEASURED_S = 15.0
"""How long sends are timed before a replacement, and after it."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder: Path = tmp_path_factory.mktemp("moves")
    with (
        ZooKeeperProcess(folder / "zookeeper") as server,
        LocalCluster(
            folder / "brokers", server.address, brokers=BROKERS, settings=SHORT_SESSION
        ) as running,
    ):
        await_whole(running)
        yield running


def begin(
    cluster: LocalCluster,
    kind: str,
    broker_id: int,
    *,
    by: int | None = None,
    speed: int | None = None,
) -> str:
    """Make a plan and let it run, at most at `speed` bytes per second; its id."""
    begun: list[str] = []

    def change(admin: Admin) -> None:
        plan = admin.make_plan(kind, broker_id, by=by)
        begun.append(admin.apply_plan(plan.plan_id, speed).plan_id)

    administer(cluster, change)
    return begun[-1]


def await_end(cluster: LocalCluster, plan_id: str) -> Plan:
    """Wait until a plan has ended, whoever is controller meanwhile."""

    def ended() -> Plan | None:
        with cluster.admin() as admin:
            try:
                (plan,) = (one for one in admin.list_plans() if one.plan_id == plan_id)
            except BrokerError:
                return None
        return None if plan.is_under_way else plan

    return until(ended, patience_s=3 * PATIENCE_S)


def holders(cluster: LocalCluster, topic: str) -> list[set[int]]:
    """Brokers of each partition that all lead or follow, once they do."""

    def are_whole() -> list[set[int]] | None:
        with cluster.admin() as admin:
            rows = admin.describe_topic(topic).partitions
        whole = all(sorted(row.conditions) == ["following"] * 2 + ["leading"] for row in rows)
        return [set(row.replicas) for row in rows] if whole else None

    return until(are_whole)


def test_a_broker_is_emptied_and_filled_again_under_load(cluster: LocalCluster) -> None:
    make_topic(cluster, "moved", PARTITIONS)
    with SteadyLoad(cluster.addresses, "moved", PARTITIONS) as load:
        leaver = next(iter(holders(cluster, "moved")[0]))
        emptied = await_end(cluster, begin(cluster, "decommission", leaver))
        assert emptied.state == "done"
        assert all(leaver not in row for row in holders(cluster, "moved"))
        filled = await_end(cluster, begin(cluster, "join", leaver))
        assert filled.state == "done"
        assert sum(leaver in row for row in holders(cluster, "moved")) == len(filled.moves)
        load.advance()
    load.check_stored(cluster.addresses)


@pytest.mark.long
def test_a_broker_with_an_empty_disk_counts_again(cluster: LocalCluster) -> None:
    make_topic(cluster, "wiped", PARTITIONS)
    first = holders(cluster, "wiped")[0]
    victim, other = sorted(first)[:2]
    with SteadyLoad(cluster.addresses, "wiped", PARTITIONS) as load:
        cluster.kill_broker(victim)
        shutil.rmtree(cluster.broker(victim).data)
        start_killed(cluster, victim)
        assert holders(cluster, "wiped")[0] == first
        cluster.kill_broker(other)
        load.advance()
        end_session_of(cluster.broker(other))
        start_killed(cluster, other)
    load.check_stored(cluster.addresses)


# -- long: with much to copy -------------------------------------------------------------------


def make_bulk(cluster: LocalCluster, topic: str) -> None:
    """A topic that takes a while to copy."""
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
    """Ids of brokers that do not run."""
    return [one.place.broker_id for one in cluster.brokers if not one.is_running]


@pytest.mark.long
def test_a_plan_outlives_its_controller_and_one_is_cancelled(cluster: LocalCluster) -> None:
    make_bulk(cluster, "slow")
    make_topic(cluster, "beside", PARTITIONS)
    before = holders(cluster, "slow")
    with SteadyLoad(cluster.addresses, "beside", PARTITIONS) as load:
        controller = await_whole(cluster)
        leaver = next(one for one in range(1, BROKERS + 1) if one != controller)
        plan_id = begin(cluster, "decommission", leaver, speed=SLOW)
        load.advance(50)
        cluster.kill_broker(controller)
        start_killed(cluster, *down(cluster))
        assert await_whole(cluster)
        administer(cluster, lambda admin: admin.cancel_plan(plan_id))
        assert await_end(cluster, plan_id).state == "cancelled"
        assert holders(cluster, "slow") == before

        plan_id = begin(cluster, "decommission", leaver, speed=SLOW)
        load.advance(50)
        cluster.kill_broker(await_whole(cluster))
        start_killed(cluster, *down(cluster))
        administer(cluster, lambda admin: admin.apply_plan(plan_id, 1 << 30))
        assert await_end(cluster, plan_id).state == "done"
        assert all(leaver not in row for row in holders(cluster, "slow"))
    load.check_stored(cluster.addresses)


@pytest.mark.long
def test_producers_hardly_notice_that_a_broker_is_replaced(tmp_path: Path) -> None:
    """Prints how long sends took before, during and after: one run is no proof of a time.

    docs/testing.md has the medians of several, and the bar.
    """
    with (
        ZooKeeperProcess(tmp_path / "zookeeper") as server,
        LocalCluster(tmp_path / "brokers", server.address, brokers=BROKERS) as cluster,
    ):
        await_whole(cluster)
        cluster.stop_broker(BROKERS)
        three = range(1, BROKERS)
        create_topic(cluster, "bulk", BULK_PARTITIONS, 3, broker_ids=three)
        create_topic(cluster, "measured", PARTITIONS, 3, broker_ids=three)
        fill(cluster, "bulk")
        cluster.start_broker(BROKERS)
        await_whole(cluster)
        with SteadyLoad(cluster.addresses, "measured", PARTITIONS) as load:
            time.sleep(MEASURED_S)
            begun_s = time.monotonic()
            plan = await_end(cluster, begin(cluster, "replace", 2, by=BROKERS))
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
