"""Failover to a new leader within seconds, without losing records.

The broken connection reveals the leader's death at once. The followers elect a replica that has
every acknowledged record, so it can serve without a recovery step.

This test uses IPv6 throughout. tests/cluster/test_failover.py covers IPv4.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import BatchProducer
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import SHORT_SESSION, allow_start_without_zookeeper, wait_for_brokers
from tests.fixtures.ipv6 import io_threads_blocked, needs_ipv6
from tests.fixtures.replicated_cluster import (
    BROKERS,
    await_equal_replicas,
    leaders,
    make_topic,
    wait_until_in_sync,
)
from tests.fixtures.zookeeper import ZooKeeperProcess

pytestmark = [pytest.mark.cluster, needs_ipv6]

SECONDS = 20.0
"""Time allowed for failover, generous for busy machines. The long tests check the 3 s target."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    hosts = dict.fromkeys(BROKERS, "[::1]")
    with (
        ZooKeeperProcess(tmp_path / "zookeeper", host="::1") as zookeeper,
        LocalCluster(tmp_path, zookeeper.address, hosts=hosts, settings=SHORT_SESSION) as made,
    ):
        wait_for_brokers(made)
        allow_start_without_zookeeper(made)
        make_topic(made, "orders")
        yield made


def test_leader_failover_takes_seconds_and_loses_no_record(cluster: LocalCluster) -> None:
    sent: list[bytes] = []
    with BatchProducer(cluster.addresses, linger_ms=0) as producer:

        def produce(count: int) -> None:
            values = [b"%d" % number for number in range(len(sent), len(sent) + count)]
            for delivery in [producer.send("orders", value, partition=0) for value in values]:
                delivery.result(30)
            sent.extend(values)

        produce(200)
        dead = leaders(cluster, "orders")[0]
        began_s = time.monotonic()
        with io_threads_blocked(producer._client):
            cluster.kill_broker(dead)
            sent.append(b"behind the end")
            late = producer.send("orders", sent[-1], partition=0)
        late.result(30)
        assert time.monotonic() - began_s < SECONDS
        assert leaders(cluster, "orders") != [dead]
        produce(200)
    survivors = [one.address for one in cluster.brokers if one.is_running]
    found = ask.everything_in(",".join(survivors), "orders")[0]
    assert [record.value for record in found] == sent
    cluster.start_broker(dead)
    wait_until_in_sync(cluster, "orders")
    await_equal_replicas(cluster, "orders")
