"""Controller failover: one controller per epoch, and no topic is left partly created."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from ringlog.client import Admin
from ringlog.client.protocol import messages as m
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.clusters import (
    LONG_SESSION,
    PARTITIONS,
    directories,
    end_session_of,
    make_topic,
    read,
    restart_killed,
    send,
    status_of,
    topic_node,
    wait_for_brokers,
)
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperChroot, zookeeper_client


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, zookeeper.hosts, settings=LONG_SESSION) as made:
        yield made


def test_exactly_one_broker_wins_each_controller_epoch(
    cluster: LocalCluster, zookeeper: ZooKeeperChroot
) -> None:
    make_topic(cluster)
    with zookeeper_client(zookeeper.hosts) as client:
        first, epoch = -1, -1
        for _ in range(2):
            first = wait_for_brokers(cluster)
            epoch = epoch_of(client)
            cluster.kill_broker(first)
            end_session_of(cluster.broker(first))  # both other brokers become candidates
            others = {1, 2, 3} - {first}
            with Admin([cluster.broker(number).address for number in others]) as admin:
                admin.alter_topic("orders", {"retention.ms": 86_400_000 + epoch})
            assert wait_for_brokers(cluster, others) != first
            assert epoch_of(client) == epoch + 1
            assert {status_of(address).controller_epoch for address in alive(cluster)} == {
                epoch + 1
            }
            cluster.start_broker(first)
        assert wait_for_brokers(cluster) != first  # the restarted broker does not take over
        assert epoch_of(client) == epoch + 1


def test_topic_creation_completes_after_controller_dies(
    cluster: LocalCluster, zookeeper: ZooKeeperChroot
) -> None:
    first = wait_for_brokers(cluster)
    waited_for = next(number for number in (1, 2, 3) if number != first)
    witness = ({1, 2, 3} - {first, waited_for}).pop()
    with (
        zookeeper_client(zookeeper.hosts) as client,
        ThreadPoolExecutor(1) as pool,
        cluster.admin() as admin,
    ):
        epoch = epoch_of(client)
        # A paused broker cannot report that it is ready, so the topic stays in `creating`.
        cluster.pause_broker(waited_for)
        made = pool.submit(admin.create_topic, "orders", PARTITIONS, 1)
        try:
            kept = until(lambda: topic_node(client, "orders"))
            assert kept["state"] == "creating"
            cluster.kill_broker(first)
        finally:
            cluster.resume_broker(waited_for)
        restart_killed(cluster, first)
        until(lambda: epoch_of(client) > epoch)
        topic_uuid = made.result(WAIT_TIMEOUT_S).topic_uuid
        wait_for_brokers(cluster)
        assert client.get_children("/ringlog/topics") == ["orders"]
        kept = topic_node(client, "orders")
        assert kept["state"] == "online"
        assert admin.describe_topic("orders").topic_uuid == topic_uuid
        # The client may still be backing off before it reconnects to the restarted broker.
        until(
            lambda: not any(row.error for row in admin.describe_topic("orders").partitions),
            what=lambda: admin.describe_topic("orders"),
        )
        until(lambda: status_of(cluster.broker(witness).address).is_healthy)
    send(cluster.addresses, b"whole")
    assert read(cluster.addresses) == [[b"whole"]] * PARTITIONS


def test_creation_is_rolled_back_when_controller_and_client_die(
    cluster: LocalCluster, zookeeper: ZooKeeperChroot
) -> None:
    first = wait_for_brokers(cluster)
    silent = next(number for number in (1, 2, 3) if number != first)
    request = m.CreateTopicRequest("orders", PARTITIONS, 1, {}, b"r" * 16, 30_000)
    with zookeeper_client(zookeeper.hosts) as client:
        # Pause one broker so that it never reports its partitions ready and the topic stays
        # offline.
        cluster.pause_broker(silent)
        with WireClient(cluster.broker(first).address) as asking:
            asking.send(m.ApiKey.CREATE_TOPIC, request)
            until(lambda: topic_node(client, "orders"))
        for broker_id in (silent, first):
            cluster.kill_broker(broker_id)
            end_session_of(cluster.broker(broker_id))
        # No client retries and some partitions are on dead brokers, so the survivor rolls back.
        until(lambda: not topic_node(client, "orders"))
        cluster.start()
        until(lambda: not any("orders" in name for name in names_in(cluster)))
        until(lambda: client.get_children("/ringlog/deleted") == [])
    wait_for_brokers(cluster)
    make_topic(cluster)
    send(cluster.addresses, b"whole")
    assert read(cluster.addresses) == [[b"whole"]] * PARTITIONS


def names_in(cluster: LocalCluster) -> set[str]:
    """Return the names of all brokers' data subdirectories, except those ending in `.deleted`."""
    return {
        name
        for names in directories(cluster).values()
        for name in names
        if not name.endswith(".deleted")
    }


def epoch_of(client: KazooClient) -> int:
    return int(json.loads(client.get("/ringlog/controller_epoch")[0])["epoch"])


def alive(cluster: LocalCluster) -> list[str]:
    return [broker.address for broker in cluster.brokers if broker.is_running]
