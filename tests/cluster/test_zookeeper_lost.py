"""Broker processes lose no records when ZooKeeper is wiped or restored from an old backup."""

import re
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from ringlog.broker.kafka.messages import core as kafka
from ringlog.client import Admin
from ringlog.client.errors import RegistryLost
from ringlog.client.protocol.messages import ApiKey, MetadataRequest, MetadataResponse
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.traffic import Traffic
from tests.features.kafka.wire import Wire
from tests.fixtures.clusters import (
    FAIL_FAST_S,
    PARTITIONS,
    SHORT_SESSION,
    administer,
    allow_start_without_zookeeper,
    create_topic,
    delete_topic,
    directories,
    failed_create_topic,
    make_topic,
    read,
    registered_ids,
    send,
    status_of,
    wait_for_brokers,
)
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperProcess, zookeeper_client


@pytest.mark.parametrize(
    "while_down", [pytest.param(False, marks=pytest.mark.long), True], ids=["running", "down"]
)
def test_wiped_zookeeper_deletes_no_data(
    tmp_path: Path, own_zookeeper: ZooKeeperProcess, while_down: bool
) -> None:
    with LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION) as cluster:
        topic_uuid = make_topic(cluster)
        send(cluster.addresses, b"before")
        held = directories(cluster)
        if while_down:
            cluster.stop()
        own_zookeeper.kill()
        own_zookeeper.wipe()
        own_zookeeper.start()
        cluster.start()
        check_serves_but_rejects_changes(cluster, "the registry was wiped", held)
        with zookeeper_client(own_zookeeper.address) as client:
            assert client.get_children("/ringlog") == ["objections"]
        assert read(cluster.addresses)[0][:1] == [b"before"]
        republish_and_check(cluster, held)
        with cluster.admin() as admin:
            found = admin.describe_topic("orders")
            assert found.topic_uuid == topic_uuid
            assert admin.list_topics() == ["made-since", "orders"]


@pytest.mark.parametrize(
    "while_down", [False, pytest.param(True, marks=pytest.mark.long)], ids=["running", "down"]
)
def test_restored_zookeeper_rolls_back_no_topics(
    tmp_path: Path, own_zookeeper: ZooKeeperProcess, while_down: bool
) -> None:
    with LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION) as cluster:
        make_topic(cluster)
        create_topic(cluster, "deleted-since", partitions=3)
        own_zookeeper.stop()
        own_zookeeper.backup()
        own_zookeeper.start()
        create_topic(cluster, "later", PARTITIONS)
        delete_topic(cluster, "deleted-since")
        send(cluster.addresses, b"before", "later")
        held = directories(cluster)
        if while_down:
            cluster.stop()
        own_zookeeper.kill()
        own_zookeeper.restore()
        own_zookeeper.start()
        cluster.start()
        check_serves_but_rejects_changes(cluster, "the registry was rolled back", held)
        send(cluster.addresses, b"while it was lost", "later")
        with zookeeper_client(own_zookeeper.address) as client:
            until(lambda: registered_ids(client) == [])
            assert sorted(client.get_children("/ringlog/topics")) == ["deleted-since", "orders"]
        republish_and_check(cluster, held)
        assert read(cluster.addresses, "later") == [[b"before", b"while it was lost"]] * PARTITIONS
        with cluster.admin() as admin:
            assert admin.list_topics() == ["later", "made-since", "orders"]


@pytest.mark.parametrize(
    "replicas", [pytest.param(3, marks=pytest.mark.long), 0], ids=["with replicas", "without"]
)
def test_broker_that_missed_a_topic_leads_clients_to_it(tmp_path, own_zookeeper, replicas) -> None:
    options = ("--kafka-listen", "127.0.0.1:0")
    cluster = LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION, options=options)
    with cluster:
        if replicas:
            create_topic(cluster, "old", 1, replicas)
        cluster.stop_broker(3)
        own_zookeeper.stop()
        own_zookeeper.backup()
        own_zookeeper.start()
        create_topic(cluster, "orders", PARTITIONS, 2, broker_ids=[1, 2])
        own_zookeeper.kill()
        own_zookeeper.restore()
        own_zookeeper.start()
        for address in cluster.addresses[:2]:
            until(partial(_reports_registry_error, address, "rolled back"))
        cluster.start()
        returned = cluster.addresses[2:]
        send(returned, b"paid")
        assert read(returned) == [[b"paid"]] * PARTITIONS
        with Admin(returned) as admin:
            assert "orders" in admin.list_topics()
        with Admin(returned) as admin:
            assert len(admin.describe_topic("orders").partitions) == PARTITIONS
        until(lambda: kafka_leaders(tmp_path / "broker-3.log") == {1, 2})


def kafka_leaders(log):
    """Return the leaders of `orders` that the broker with this log names to Kafka clients."""
    address = re.findall(r"Kafka clients can connect to (\S+)", log.read_text())[-1]
    with closing(Wire(address)) as wire:
        request = kafka.MetadataRequest([kafka.MetadataRequestTopic(name="orders")])
        response = wire.ask(request, kafka.MetadataResponse)
    return {row.leader_id for row in response.topics[0].partitions}


@pytest.mark.parametrize("loss", [pytest.param("rolled back", marks=pytest.mark.long), "wiped"])
def test_broker_leads_clients_to_brokers_that_joined_while_it_was_down(
    tmp_path, own_zookeeper, loss
):
    options = ("--kafka-listen", "127.0.0.1:0")
    cluster = LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION, options=options)
    try:
        cluster.start_broker(3)
        cluster.stop_broker(3)
        own_zookeeper.stop()
        own_zookeeper.backup()
        own_zookeeper.start()
        cluster.start_broker(1)
        cluster.start_broker(2)
        create_topic(cluster, "orders", PARTITIONS, 1, broker_ids=[1, 2])
        own_zookeeper.kill()
        if loss == "wiped":
            own_zookeeper.wipe()
        else:
            own_zookeeper.restore()
        own_zookeeper.start()
        for address in cluster.addresses[:2]:
            until(partial(_reports_registry_error, address, loss))
        cluster.start_broker(3)
        send(cluster.addresses[2:], b"paid")
        assert read(cluster.addresses[2:]) == [[b"paid"]] * PARTITIONS
        until(lambda: kafka_leaders(tmp_path / "broker-3.log") == {1, 2})
    finally:
        cluster.stop()


def test_a_passed_on_request_creates_no_topic(tmp_path, own_zookeeper):
    """A broker without `auto_create_topics` has not checked the user's right to create."""
    with CuttingProxy(own_zookeeper.address) as proxy:
        cluster = LocalCluster(
            tmp_path,
            own_zookeeper.address,
            brokers=2,
            zookeeper_of={2: proxy.address},
            settings=SHORT_SESSION,
        )
        cluster.broker(1).settings = {**SHORT_SESSION, "RINGLOG_AUTO_CREATE_TOPICS": "true"}
        cluster.start_broker(1)  # first, so that it is the controller
        until(lambda: status_of(cluster.addresses[0]).controller == 1)
        with cluster:
            create_topic(cluster, "old", 1, 2)
            proxy.refuse()
            proxy.cut()
            create_topic(cluster, "orders", 1, 1, broker_ids=[1])

            def rows():
                with closing(WireClient(cluster.addresses[1])) as client:
                    request = MetadataRequest(["orders", "mistyped"])
                    found, _ = client.call(ApiKey.METADATA, request, MetadataResponse)
                return found.topics if found.topics[0].error is None else None

            error = until(rows)[1].error
            assert error is not None
            assert "on first use" not in str(error)  # so the peer has not even tried


def test_broker_keeps_its_topics_if_the_others_continued_an_old_backup(tmp_path, own_zookeeper):
    """Their version is higher, but their history lacks what only this broker has seen."""
    with LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION) as cluster:
        create_topic(cluster, "old", 1, 3)
        for broker_id in (1, 2):
            cluster.stop_broker(broker_id)
        own_zookeeper.stop()
        own_zookeeper.backup()
        own_zookeeper.start()
        create_topic(cluster, "orders", PARTITIONS, 1, broker_ids=[3])
        last = cluster.addresses[2:]
        cluster.stop_broker(3)
        own_zookeeper.kill()
        own_zookeeper.restore()
        # They start from their cached list of brokers, and so accept the gossip of broker 3.
        allow_start_without_zookeeper(cluster)
        for broker_id in (1, 2):
            cluster.start_broker(broker_id)
        own_zookeeper.start()
        for name in ("since", "later"):
            create_topic(cluster, name, 1, 2, broker_ids=[1, 2])
        cluster.start()
        until(partial(_reports_registry_error, last[0], "rolled back and then changed"))
        with Admin(last) as admin:
            until(lambda: admin.describe_topic("old").partitions[0].leader > 0)
        with Admin(last) as admin:  # a new client, which knows no other broker yet
            assert admin.list_topics() == ["old", "orders"]


@pytest.mark.parametrize(
    "is_wiped", [pytest.param(False, marks=pytest.mark.long), True], ids=["away", "wiped"]
)
def test_cluster_stopped_one_broker_at_a_time_restarts_without_registry(
    tmp_path: Path, own_zookeeper: ZooKeeperProcess, is_wiped: bool
) -> None:
    with LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION) as cluster:
        create_topic(cluster, "orders", PARTITIONS, 3)
        send(cluster.addresses, b"before")
        with zookeeper_client(own_zookeeper.address) as client:
            for left in ([2, 3], [3], []):
                cluster.stop_broker(3 - len(left))
                until(partial(_are_registered, client, left))
        own_zookeeper.kill()
        if is_wiped:
            own_zookeeper.wipe()
            own_zookeeper.start()
        cluster.start()
        send(cluster.addresses, b"behind")
        assert read(cluster.addresses) == [[b"before", b"behind"]] * PARTITIONS


def _are_registered(client: KazooClient, broker_ids: list[int]) -> bool:
    return registered_ids(client) == broker_ids


def _reports_registry_error(address: str, trouble: str) -> bool:
    return trouble in status_of(address).registry_trouble


def check_serves_but_rejects_changes(
    cluster: LocalCluster, trouble: str, held: dict[str, set[str]]
) -> None:
    """Check that brokers serve records, reject admin requests and keep their directories."""
    # Wait for all brokers first, because requests are redirected to the former controller.
    for address in cluster.addresses:
        until(partial(_reports_registry_error, address, trouble))
    for address in cluster.addresses:
        error, after_s = failed_create_topic(address)
        assert isinstance(error, RegistryLost)
        assert trouble in error.cause
        assert "ringlog cluster republish" in error.hint
        assert after_s < FAIL_FAST_S
        shown = ringlog("cluster", "status", "-b", address)
        assert shown.returncode == 1
        assert trouble.encode() in shown.stdout.replace(b"\n", b" ")
    with Traffic(cluster.addresses) as traffic:
        traffic.advance()
    assert directories(cluster) == held


def republish_and_check(cluster: LocalCluster, held: dict[str, set[str]]) -> None:
    """Republish the registry, and check that the cluster is healthy and accepts admin requests."""
    until(lambda: try_republish(cluster))
    wait_for_brokers(cluster)
    assert directories(cluster) == held
    create_topic(cluster, "made-since", partitions=3)
    administer(cluster, lambda admin: admin.alter_topic("orders", {"retention.ms": 86_400_000}))
    send(cluster.addresses, b"after")
    assert all(rows[-1] == b"after" for rows in read(cluster.addresses))
    for address in cluster.addresses:
        until(partial(_is_healthy, address))


def try_republish(cluster: LocalCluster) -> bool:
    """Run `ringlog cluster republish`. Return False if it timed out and must be retried."""
    # The source must have the newest registry version, which all brokers have in these tests.
    done = ringlog("cluster", "republish", "--broker", "2", "-b", cluster.bootstrap_servers)
    stalled = b"ZooKeeper is not responding" in done.stderr.replace(b"\n", b" ")
    assert done.returncode == 0 or stalled, done.stderr
    return done.returncode == 0


def _is_healthy(address: str) -> bool:
    return ringlog("cluster", "status", "-b", address).returncode == 0
