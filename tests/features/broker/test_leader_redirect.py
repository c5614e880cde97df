"""A request sent to the wrong broker is redirected to the partition's leader.

The NOT_LEADER error carries the leader's id, address and epoch. Clients follow it automatically.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import BatchProducer, Consumer, NotLeader
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperChroot

pytestmark = pytest.mark.cluster

PARTITIONS = 4
BATCH = encode_batch([b"record"], timestamps=1_700_000_000_000)


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path, zookeeper.hosts, 2) as cluster:
        with cluster.admin() as admin:
            admin.create_topic("queue", partitions=PARTITIONS, replication_factor=1)
        yield cluster


def test_leader_accepts_a_produce_and_other_brokers_redirect_to_it(cluster: LocalCluster) -> None:
    owners = ask.wait_for_leaders(cluster.addresses[0], "queue")
    assert {row.leader for row in owners} == {1, 2}
    for bucket in owners:
        owner = cluster.broker(bucket.leader).place
        other = cluster.broker(3 - bucket.leader).place
        ask.wait_for_leaders(other.address, "queue")
        with WireClient(other.address) as client, pytest.raises(NotLeader) as redirect:
            client.produce("queue", BATCH, partition=bucket.partition)
        assert redirect.value.broker_id == owner.broker_id
        assert redirect.value.endpoint == owner.address
        assert redirect.value.leader_epoch == bucket.leader_epoch
        with WireClient(redirect.value.endpoint) as client:
            assert client.produce("queue", BATCH, partition=bucket.partition) == 0


def test_clients_follow_redirects_automatically(cluster: LocalCluster) -> None:
    for address in cluster.addresses:
        with (
            BatchProducer(address) as producer,
            Consumer("queue", bootstrap_servers=address) as consumer,
        ):
            sent = {
                producer.send("queue", b"record", partition=bucket).result(30)
                for bucket in range(PARTITIONS)
            }
            left = {(meta.partition, meta.offset) for meta in sent}

            def read(left: set[tuple[int, int]] = left, consumer: Consumer = consumer) -> bool:
                left -= {(row.partition, row.offset) for row in consumer.poll(0.1)}
                return not left

            until(read, f"all partitions are read through {address}")
