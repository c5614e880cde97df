"""Partitions are placed on brokers by consistent hashing.

The placement depends only on the set of brokers. A new broker takes over its share of the
partitions, and no other partition moves.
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
PARTITION_KEYS = [f"queue-{bucket}" for bucket in range(2000)]


def test_placement_does_not_depend_on_broker_order() -> None:
    (owner, *others) = {place("queue", 4, 1, nodes) for nodes in (NODES, NODES[::-1])}
    assert not others
    assert {bucket.replicas[0] for bucket in owner} <= {0, 1, 2, 3}


def test_partitions_are_spread_over_the_brokers() -> None:
    owners = [bucket.replicas[0] for bucket in place("queue", 100, 1, NODES)]
    assert max(owners.count(node) for node in range(4)) <= 32  # 1.25 x 25, rounded up


def test_adding_a_broker_moves_partitions_only_to_that_broker() -> None:
    four = broker_ring(tuple((number, 1) for number in range(4)))
    five = broker_ring(tuple((number, 1) for number in range(5)))
    moved = [bucket for bucket in PARTITION_KEYS if four.owner(bucket) != five.owner(bucket)]
    assert {five.owner(bucket) for bucket in moved} == {4}
    assert 0.5 < len(moved) / (len(PARTITION_KEYS) / 5) < 1.5


@pytest.mark.cluster
def test_every_broker_reports_the_leader_chosen_by_the_ring(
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
            assert [row.leader for row in ask.wait_for_leaders(address, "queue")] == owners
