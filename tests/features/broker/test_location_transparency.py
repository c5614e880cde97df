"""Clients name topics and partitions, and need not know which broker has them.

Any broker can serve as the bootstrap server, even one without a replica of the topic. A partition
stays reachable when its broker's address changes.
"""

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.launch.local_cluster import LocalBroker, LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of
from tests.fixtures.zookeeper import ZooKeeperChroot

pytestmark = pytest.mark.cluster


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path, zookeeper.hosts, 2) as cluster:
        yield cluster


def test_partition_is_reachable_through_a_broker_that_does_not_host_it(
    cluster: LocalCluster,
) -> None:
    for way_in, address in enumerate(cluster.addresses):
        with Admin(address) as admin, BatchProducer(address) as producer:
            # The topics land on different brokers, and the client code is the same for all.
            for topic in (f"single-{way_in}-{number}" for number in range(4)):
                admin.create_topic(topic, replication_factor=1)
                producer.send(topic, topic.encode(), partition=0).result(30)
    with cluster.admin() as admin:
        topics = admin.list_topics()
    owners = {
        row.leader for topic in topics for row in ask.wait_for_leaders(cluster.addresses[0], topic)
    }
    assert owners == {1, 2}
    for address in cluster.addresses:
        for topic in topics:
            (record,) = ask.everything_in(address, topic)[0]
            assert record.value == topic.encode()


def test_partition_stays_reachable_when_its_broker_changes_address(
    cluster: LocalCluster,
) -> None:
    with Admin(cluster.addresses[0]) as admin, BatchProducer(cluster.addresses[0]) as producer:
        admin.create_topic("queue", partitions=8, replication_factor=1)
        buckets = [
            row.partition
            for row in ask.wait_for_leaders(cluster.addresses[0], "queue")
            if row.leader == 2
        ]
        for bucket in buckets:
            assert producer.send("queue", b"before", partition=bucket).result(30).offset == 0
        cluster.stop_broker(2)
        place = dataclasses.replace(cluster.broker(2).place, address=f"{HOST}:{free_port()}")
        moved = LocalBroker(place, {}, [])
        moved.spawn()
        try:
            moved.wait_until_ready()
            for bucket in buckets:
                assert producer.send("queue", b"after", partition=bucket).result(30).offset == 1
        finally:
            moved.stop()
