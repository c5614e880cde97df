"""Any broker can bootstrap a client: a wrong broker names the right one, and clients follow."""

import dataclasses
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, NotController, NotLeader
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.launch.local_cluster import LocalBroker, LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of, end_session_of
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperChroot

PARTITIONS = 12
BATCH = encode_batch([b"raw"], timestamps=1_700_000_000_000)

REQUESTS: dict[str, Callable[[WireClient, int], object]] = {
    "produce": lambda client, number: client.produce("orders", BATCH, partition=number),
    "fetch": lambda client, number: client.fetch("orders", 0, partition=number),
    "list offsets": lambda client, number: client.list_offset("orders", m.LATEST, partition=number),
    "delete records": lambda client, number: client.delete_records("orders", 0, partition=number),
}


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path / "cluster", zookeeper.hosts, 3) as cluster:
        yield cluster


def test_non_leader_redirects_every_request_to_the_leader(cluster: LocalCluster) -> None:
    with cluster.admin() as admin:
        admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1)
    rows = ask.wait_for_leaders(cluster.addresses[0], "orders")
    for broker in cluster.brokers:
        assert ask.wait_for_leaders(broker.address, "orders") == rows
        with WireClient(broker.address) as client:
            for row, request in product(rows, REQUESTS):
                if row.leader == broker.place.broker_id:
                    REQUESTS[request](client, row.partition)
                    continue
                with pytest.raises(NotLeader) as refused:
                    REQUESTS[request](client, row.partition)
                right = cluster.broker(row.leader).place
                error = refused.value
                assert (error.broker_id, error.endpoint) == (row.leader, right.address), request
                assert error.leader_epoch == row.leader_epoch >= 0
                assert error.retriable


def test_non_controller_redirects_to_the_controller(cluster: LocalCluster) -> None:
    controller = ask.controller(cluster.addresses[0])
    for broker in cluster.brokers:
        if broker.place.broker_id == controller:
            continue
        with WireClient(broker.address) as client, pytest.raises(NotController) as refused:
            client.create_topic("elsewhere")
        right = cluster.broker(controller).place
        assert (refused.value.broker_id, refused.value.endpoint) == (controller, right.address)
    with WireClient(cluster.broker(controller).address) as client:
        client.create_topic("here")
    assert len(ask.wait_for_leaders(cluster.addresses[0], "here")) == 1


def test_clients_with_one_bootstrap_broker_reach_all_partitions(cluster: LocalCluster) -> None:
    for broker in cluster.brokers:
        name, address = f"of-{broker.place.broker_id}", broker.address
        with (
            Admin(address) as admin,
            BatchProducer(address) as producer,
            Consumer(bootstrap_servers=address, auto_offset_reset="earliest") as consumer,
        ):
            created = admin.create_topic(name, partitions=PARTITIONS - 1, replication_factor=1)
            admin.add_partitions(name, PARTITIONS)
            admin.alter_topic(name, {"retention.ms": "86400000"})
            consumer.subscribe(name)
            for number in range(PARTITIONS):
                for value in (b"one", b"two"):
                    producer.send(name, value, partition=number).result(30)
            came: dict[int, list[object]] = {}
            _read_until(consumer, came, 2 * PARTITIONS)
            assert came == {number: [b"one", b"two"] for number in range(PARTITIONS)}
            assert admin.delete_records(name, PARTITIONS - 1, 1) == 1
            described = admin.describe_topic(name)
            assert described.topic_uuid == created.topic_uuid
            assert described.config["retention.ms"] == "86400000"
            assert {row.leader for row in described.partitions} == {1, 2, 3}
            assert [row.log_start for row in described.partitions] == [0] * (PARTITIONS - 1) + [1]
            assert {row.high_watermark for row in described.partitions} == {2}
            admin.delete_topic(name)
            assert admin.list_topics() == []


def _read_until(consumer: Consumer, came: dict[int, list[object]], count: int) -> None:
    """Read until `came` holds `count` values."""

    def is_read() -> bool:
        for record in consumer.poll(0.1):
            came.setdefault(record.partition, []).append(record.value)
        return sum(map(len, came.values())) >= count

    until(is_read, f"{count} records are read")


def test_running_clients_follow_a_broker_to_new_ports(cluster: LocalCluster) -> None:
    with cluster.admin() as admin:
        admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1)
    # One pair of clients bootstraps from a broker that stays, the other from the one that moves.
    stays, moves = cluster.broker(1).place, cluster.broker(2).place
    with (
        BatchProducer(stays.address) as producer,
        BatchProducer(moves.address) as left_behind,
        Consumer(
            "orders", bootstrap_servers=stays.address, auto_offset_reset="earliest"
        ) as consumer,
        Consumer(
            "orders", bootstrap_servers=moves.address, auto_offset_reset="earliest"
        ) as other_consumer,
    ):
        came: list[dict[int, list[object]]] = [{}, {}]

        def through_all(value: bytes) -> None:
            for sender, number in product((producer, left_behind), range(PARTITIONS)):
                sender.send("orders", value, partition=number).result(60)
            for reader, found in zip((consumer, other_consumer), came, strict=True):
                _read_until(reader, found, sum(map(len, found.values())) + 2 * PARTITIONS)

        through_all(b"before")
        cluster.kill_broker(2)
        end_session_of(cluster.broker(2))
        place = dataclasses.replace(
            moves, address=f"{HOST}:{free_port()}", peer_address=f"{HOST}:{free_port()}"
        )
        moved = LocalBroker(place, {}, [])
        moved.spawn()
        try:
            moved.wait_until_ready()
            through_all(b"after")
        finally:
            moved.stop()
        assert (
            came == [{number: [b"before"] * 2 + [b"after"] * 2 for number in range(PARTITIONS)}] * 2
        )
