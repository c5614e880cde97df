"""Broker processes keep serving records through ZooKeeper outages, expiries and lost responses."""

import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from ringlog.client import Admin
from ringlog.client.errors import RegistryUnavailable, TopicExists
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.traffic import Traffic
from tests.fixtures.clusters import (
    FAIL_FAST_S,
    LONG_SESSION,
    PARTITIONS,
    SHORT_SESSION,
    allow_start_without_zookeeper,
    create_topic,
    end_session_of,
    failed_create_topic,
    make_topic,
    read,
    registered_ids,
    registrations,
    send,
    status_of,
    topic_node,
    wait_for_brokers,
)
from tests.fixtures.cutting_proxy import CuttingProxy, zookeeper_reply_to
from tests.fixtures.processes import ringlog
from tests.fixtures.registries import QUICK_RENEWAL_SESSION_MS
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import (
    SHORT_SESSION_MS,
    ZooKeeperChroot,
    ZooKeeperProcess,
    zookeeper_client,
)


@pytest.fixture
def cluster(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> Iterator[LocalCluster]:
    """A `three_brokers` cluster with long sessions."""
    with three_brokers(tmp_path, zookeeper, proxy) as made:
        yield made


@contextmanager
def three_brokers(
    folder: Path,
    zookeeper: ZooKeeperChroot,
    proxy: CuttingProxy,
    settings_of_1: Mapping[str, str] = LONG_SESSION,
) -> Iterator[LocalCluster]:
    """Start three brokers. Broker 1 is the controller and reaches ZooKeeper through the proxy."""
    chroot = zookeeper.hosts.partition("/")[2]
    through = {1: f"{proxy.address}/{chroot}"}
    made = LocalCluster(folder, zookeeper.hosts, zookeeper_of=through, settings=LONG_SESSION)
    made.broker(1).settings = settings_of_1
    try:
        made.start_broker(1)
        until(lambda: status_of(made.addresses[0]).controller == 1)
        with made:
            until(lambda: make_broker_1_controller(made))
            yield made
    finally:
        made.kill()


def make_broker_1_controller(cluster: LocalCluster) -> bool:
    """Return True if broker 1 is the controller. Otherwise restart the current controller.

    A machine stall can expire broker 1's session, and the restart forces another election.
    """
    controller = wait_for_brokers(cluster)
    if controller != 1:
        cluster.restart_broker(controller)
    return controller == 1


def test_zookeeper_outage_affects_only_administration(
    tmp_path: Path, own_zookeeper: ZooKeeperProcess
) -> None:
    with LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION) as cluster:
        make_topic(cluster)
        allow_start_without_zookeeper(cluster)
        with Traffic(cluster.addresses) as traffic:
            own_zookeeper.kill()
            # Every broker fails promptly, including the controller, even before it detects the
            # outage.
            for address in cluster.addresses:
                error, after_s = failed_create_topic(address)
                assert isinstance(error, RegistryUnavailable)
                assert "ZooKeeper is not responding" in error.cause
                assert "check that ZooKeeper is running" in error.hint
                assert after_s < FAIL_FAST_S
            for address in cluster.addresses:
                shown = ringlog("cluster", "status", "-b", address)
                assert shown.returncode == 1
                assert b"NOT healthy: the registry has a problem" in shown.stdout
                assert b"ZooKeeper is not responding" in shown.stdout.replace(b"\n", b" ")
            traffic.advance()
        send(cluster.addresses, b"from a new producer")
        before = read(cluster.addresses)
        cluster.kill_broker(2)
        cluster.start_broker(2)  # starts from its cached copy of the registry
        assert not status_of(cluster.addresses[1]).registry_connected
        send(cluster.addresses, b"after a restart without ZooKeeper")
        added = b"after a restart without ZooKeeper"
        assert read(cluster.addresses) == [[*rows, added] for rows in before]
        own_zookeeper.start()
        create_topic(cluster, "invoices", partitions=3)
        assert topics_of(cluster.addresses[0]) == ["invoices", "orders"]
        until(lambda: ringlog("cluster", "status", "-b", cluster.addresses[0]).returncode == 0)


@pytest.fixture
def expiring(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> Iterator[LocalCluster]:
    """A `three_brokers` cluster in which broker 1 has a 3 s session timeout."""
    settings = {"RINGLOG_ZOOKEEPER_SESSION_TIMEOUT_MS": str(QUICK_RENEWAL_SESSION_MS)}
    with three_brokers(tmp_path, zookeeper, proxy, settings) as made:
        yield made


def test_session_expiry_does_not_affect_produce_and_fetch(
    expiring: LocalCluster, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    cluster = expiring
    make_topic(cluster)
    others = cluster.addresses[1:]
    with zookeeper_client(zookeeper.hosts) as client, Traffic(cluster.addresses) as traffic:
        came_and_went = registrations(client)
        proxy.refuse()
        proxy.cut()
        until(lambda: registered_ids(client) == [2, 3])
        traffic.advance()
        send(others, b"through the others")
        wait_for_brokers(cluster, [2, 3])
        send(others, b"when they know")
        assert all(b"when they know" in rows for rows in read(others))
        create_topic(cluster, "meanwhile", broker_ids=[2, 3])  # broker 2 or 3 is now the controller
        with Admin(others) as admin:
            assert {row.leader for row in admin.describe_topic("orders").partitions} == {1, 2, 3}
        proxy.restore()
        wait_for_brokers(cluster)
        traffic.advance()
        assert registrations(client) == came_and_went + 2  # one deletion and one creation


def test_black_hole_lasting_four_session_timeouts(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    with (
        three_brokers(tmp_path, zookeeper, proxy, SHORT_SESSION) as cluster,
        zookeeper_client(zookeeper.hosts) as client,
    ):
        make_topic(cluster)
        until(lambda: make_broker_1_controller(cluster))
        with Traffic(cluster.addresses) as traffic:
            proxy.pause()
            until(lambda: not status_of(cluster.addresses[0]).registry_connected)
            seen = status_of(cluster.addresses[0])
            assert seen.controller != 1  # its own session timer has expired
            until(lambda: registered_ids(client) == [2, 3])
            without_1 = registrations(client)
            traffic.run_for(4 * SHORT_SESSION_MS)
            assert wait_for_brokers(cluster, [2, 3]) != 1
            error, after_s = failed_create_topic(cluster.addresses[0])
            assert isinstance(error, RegistryUnavailable)
            assert after_s < FAIL_FAST_S
            create_topic(cluster, "meanwhile", partitions=3, broker_ids=[2, 3])
            assert registrations(client) == without_1
            proxy.restore()
            assert wait_for_brokers(cluster) != 1
            assert registrations(client) > without_1
            traffic.advance()
        assert "meanwhile" in topics_of(cluster.addresses[0])


def test_connection_resets_keep_sessions_and_controller(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    through = f"{proxy.address}/{zookeeper.hosts.partition('/')[2]}"
    with (
        LocalCluster(tmp_path, through) as cluster,
        zookeeper_client(zookeeper.hosts) as client,
    ):
        make_topic(cluster)
        controller = wait_for_brokers(cluster)
        with Traffic(cluster.addresses) as traffic, cluster.admin() as admin:
            came_and_went = registrations(client)
            for number in range(5):
                proxy.cut()  # this drops all watches
                admin.create_topic(f"t{number}", partitions=3, replication_factor=1)
            traffic.advance()
            assert wait_for_brokers(cluster) == controller
            assert registrations(client) == came_and_went
        wanted = ["orders", "t0", "t1", "t2", "t3", "t4"]
        until(lambda: all(topics_of(address) == wanted for address in cluster.addresses))


def test_restart_waits_for_previous_session_and_duplicate_id_is_rejected(
    cluster: LocalCluster, zookeeper: ZooKeeperChroot, tmp_path: Path
) -> None:
    make_topic(cluster)
    send(cluster.addresses, b"before")
    with zookeeper_client(zookeeper.hosts) as client:
        came_and_went = registrations(client)
        owner = owner_of(client, 3)
        cluster.kill_broker(3)
        assert owner_of(client, 3) == owner, "its dead session has ended already"
        cluster.broker(3).spawn()
        until(lambda: "an earlier run of broker 3" in cluster.broker(3).log())
        end_session_of(cluster.broker(3))
        cluster.broker(3).wait_until_ready()
        assert owner_of(client, 3) != owner
        assert registrations(client) == came_and_went + 2
        wait_for_brokers(cluster)
        send(cluster.addresses, b"after")
        assert read(cluster.addresses) == [[b"before", b"after"]] * PARTITIONS

        # Start a second broker with the same id and another data directory while the first runs.
        owner = owner_of(client, 3)
        thief = ringlog(
            *("broker", "--id", "3", "--listen", "127.0.0.1:0"),
            *("--zookeeper", zookeeper.hosts, "--data-dir", tmp_path / "thief"),
        )
        assert thief.returncode != 0
        assert b"broker id 3 is taken by the live broker at" in thief.stderr
        assert owner_of(client, 3) == owner
        assert registrations(client) == came_and_went + 2


def test_lost_response_creates_or_deletes_topic_exactly_once(
    cluster: LocalCluster, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    lost = proxy.lose_reply(*zookeeper_reply_to(b"/topics/orders"))
    with cluster.admin() as admin:
        made = admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1)
        assert lost.is_set()
        with pytest.raises(TopicExists):
            admin.create_topic("orders", replication_factor=1)
        lost = proxy.lose_reply(*zookeeper_reply_to(b"/topics/orders"))
        admin.delete_topic("orders")
        assert lost.is_set()
        again = admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1)
    assert again.topic_uuid != made.topic_uuid
    with zookeeper_client(zookeeper.hosts) as client:
        assert client.get_children("/ringlog/topics") == ["orders"]
        assert again.topic_uuid.hex() in json.dumps(topic_node(client, "orders"))
    send(cluster.addresses, b"once")
    assert read(cluster.addresses) == [[b"once"]] * PARTITIONS


def test_lost_response_followed_by_controller_change(
    expiring: LocalCluster, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    cluster = expiring
    request, reply = zookeeper_reply_to(b"/topics/orders")

    def and_nobody_gets_in(chunk: bytes) -> bool:
        if reply(chunk):
            proxy._stop_listening()  # this callback runs on the proxy's thread
            return True
        return False

    lost = proxy.lose_reply(request, and_nobody_gets_in)
    with (
        zookeeper_client(zookeeper.hosts) as client,
        ThreadPoolExecutor(1) as pool,
        cluster.admin() as admin,
    ):
        made = pool.submit(admin.create_topic, "orders", PARTITIONS, 1)
        assert lost.wait(WAIT_TIMEOUT_S)
        assert wait_for_brokers(cluster, [2, 3]) != 1
        # The topic is in the registry, and waits for broker 1, which cannot see it.
        assert topic_node(client, "orders")["state"] == "creating"
        assert not made.done()
        proxy.restore()  # the new controller continues from the state in the registry
        topic_uuid = made.result(WAIT_TIMEOUT_S).topic_uuid
        wait_for_brokers(cluster)
        assert client.get_children("/ringlog/topics") == ["orders"]
        assert admin.describe_topic("orders").topic_uuid == topic_uuid
    send(cluster.addresses, b"once")
    assert read(cluster.addresses) == [[b"once"]] * PARTITIONS


def topics_of(address: str) -> list[str]:
    with Admin(address) as admin:
        return admin.list_topics()


def owner_of(client: KazooClient, broker_id: int) -> int:
    """Return the id of the session that owns a broker's znode."""
    stat = client.exists(f"/ringlog/brokers/ids/{broker_id}")
    assert stat is not None
    return int(stat.ephemeralOwner)
