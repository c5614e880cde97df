"""P03: one storage manager per node; the owner of (topic, bucket_id) by consistent hashing.

Ours: a broker per node; whoever asks computes the same owner from the list of brokers, and a
further broker takes over its share of the buckets and moves no other.
"""

from pathlib import Path

import pytest

from ringlog.registry.model import BrokerInfo
from ringlog.registry.placement.assign import place
from ringlog.registry.placement.ring import broker_ring
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of
from tests.fixtures.zookeeper import ZooKeeperChroot

NODES = [BrokerInfo(number, f"node{number}:5555") for number in range(4)]
BUCKETS = [f"queue-{bucket}" for bucket in range(2000)]


def test_p03_every_node_computes_the_same_owner() -> None:
    (owner, *others) = {place("queue", 4, 1, nodes) for nodes in (NODES, NODES[::-1])}
    assert not others
    assert {bucket.replicas[0] for bucket in owner} <= {0, 1, 2, 3}


def test_p03_buckets_spread_over_the_nodes() -> None:
    owners = [bucket.replicas[0] for bucket in place("queue", 100, 1, NODES)]
    assert max(owners.count(node) for node in range(4)) <= 32  # 1.25 x 25, rounded up


def test_p03_a_further_node_takes_over_buckets_and_moves_no_other() -> None:
    four = broker_ring(tuple((number, 1) for number in range(4)))
    five = broker_ring(tuple((number, 1) for number in range(5)))
    moved = [bucket for bucket in BUCKETS if four.owner(bucket) != five.owner(bucket)]
    assert {five.owner(bucket) for bucket in moved} == {4}
    assert 0.5 < len(moved) / (len(BUCKETS) / 5) < 1.5


@pytest.mark.cluster
def test_p03_every_broker_names_the_owner_that_the_ring_gives(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    with cluster_of(tmp_path, zookeeper.hosts, 2) as cluster:
        with cluster.admin() as admin:
            admin.create_topic("queue", partitions=8, replication_factor=1)
            nodes = [
                BrokerInfo(one.broker_id, one.endpoint) for one in admin.cluster_status().brokers
            ]
        owners = [bucket.replicas[0] for bucket in place("queue", 8, 1, nodes)]
        assert set(owners) == {1, 2}
        for address in cluster.addresses:
            assert [row.leader for row in ask.led(address, "queue")] == owners
