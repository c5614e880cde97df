"""Whole brokers under the faults Z1 to Z6 of ZooKeeper: records flow on, nothing is doubled."""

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
    FAST_S,
    LONG_SESSION,
    PARTITIONS,
    SHORT_SESSION,
    await_whole,
    create_topic,
    end_session_of,
    go_on_without_zookeeper,
    make_topic,
    read,
    refusal,
    registered_ids,
    registrations,
    send,
    status_of,
    topic_node,
)
from tests.fixtures.cutting_proxy import CuttingProxy, zookeeper_reply_to
from tests.fixtures.processes import ringlog
from tests.fixtures.registries import RENEWED_SOON_MS
from tests.fixtures.waiting import PATIENCE_S, until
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
    """As `three_brokers` says."""
    with three_brokers(tmp_path, zookeeper, proxy) as made:
        yield made


@contextmanager
def three_brokers(
    folder: Path,
    zookeeper: ZooKeeperChroot,
    proxy: CuttingProxy,
    settings_of_1: Mapping[str, str] = LONG_SESSION,
) -> Iterator[LocalCluster]:
    """Of them broker 1 sees ZooKeeper through the proxy and is the controller."""
    chroot = zookeeper.hosts.partition("/")[2]
    through = {1: f"{proxy.address}/{chroot}"}
    made = LocalCluster(folder, zookeeper.hosts, zookeeper_of=through, settings=LONG_SESSION)
    made.broker(1).settings = settings_of_1
    try:
        made.start_broker(1)
        until(lambda: status_of(made.addresses[0]).controller == 1)
        with made:
            until(lambda: broker_1_has_the_office(made))
            yield made
    finally:
        made.kill()


def broker_1_has_the_office(cluster: LocalCluster) -> bool:
    """If a stall has cost broker 1 its session, whoever came in goes, and comes back without."""
    controller = await_whole(cluster)
    if controller != 1:
        cluster.restart_broker(controller)
    return controller == 1


def test_z1_zookeeper_is_killed_and_only_administration_waits(
    tmp_path: Path, own_zookeeper: ZooKeeperProcess
) -> None:
    with LocalCluster(tmp_path, own_zookeeper.address, settings=SHORT_SESSION) as cluster:
        make_topic(cluster)
        go_on_without_zookeeper(cluster)
        with Traffic(cluster.addresses) as traffic:
            own_zookeeper.kill()
            # Also before anybody knows that it is away, and whoever was the controller.
            for address in cluster.addresses:
                error, after_s = refusal(address)
                assert isinstance(error, RegistryUnavailable)
                assert "ZooKeeper does not answer" in error.cause
                assert "check that ZooKeeper runs" in error.hint
                assert after_s < FAST_S
            for address in cluster.addresses:
                shown = ringlog("cluster", "status", "-b", address)
                assert shown.returncode == 1
                assert b"NOT healthy: the registry has trouble" in shown.stdout
                assert b"ZooKeeper does not answer" in shown.stdout.replace(b"\n", b" ")
            traffic.advance()
        send(cluster.addresses, b"from a new producer")
        before = read(cluster.addresses)
        cluster.kill_broker(2)
        cluster.start_broker(2)  # from what it kept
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
    """As `three_brokers` says; the session of broker 1 ends 3 s behind its last word."""
    settings = {"RINGLOG_ZOOKEEPER_SESSION_TIMEOUT_MS": str(RENEWED_SOON_MS)}
    with three_brokers(tmp_path, zookeeper, proxy, settings) as made:
        yield made


def test_z2_a_session_expires_and_the_data_path_does_not_notice(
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
        await_whole(cluster, [2, 3])
        send(others, b"when they know")
        assert all(b"when they know" in rows for rows in read(others))
        create_topic(cluster, "meanwhile", broker_ids=[2, 3])  # the office went to one of them
        with Admin(others) as admin:
            assert {row.leader for row in admin.describe_topic("orders").partitions} == {1, 2, 3}
        proxy.restore()
        await_whole(cluster)
        traffic.advance()
        assert registrations(client) == came_and_went + 2  # gone once, come once


def test_z3_a_black_hole_of_four_sessions(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    with (
        three_brokers(tmp_path, zookeeper, proxy, SHORT_SESSION) as cluster,
        zookeeper_client(zookeeper.hosts) as client,
    ):
        make_topic(cluster)
        until(lambda: broker_1_has_the_office(cluster))
        with Traffic(cluster.addresses) as traffic:
            proxy.pause()
            until(lambda: not status_of(cluster.addresses[0]).registry_connected)
            seen = status_of(cluster.addresses[0])
            assert seen.controller != 1  # by its own timer
            until(lambda: registered_ids(client) == [2, 3])
            without_1 = registrations(client)
            traffic.run_for(4 * SHORT_SESSION_MS)
            assert await_whole(cluster, [2, 3]) != 1
            error, after_s = refusal(cluster.addresses[0])
            assert isinstance(error, RegistryUnavailable)
            assert after_s < FAST_S
            create_topic(cluster, "meanwhile", partitions=3, broker_ids=[2, 3])
            assert registrations(client) == without_1
            proxy.restore()
            assert await_whole(cluster) != 1
            assert registrations(client) > without_1
            traffic.advance()
        assert "meanwhile" in topics_of(cluster.addresses[0])


def test_z4_connections_to_zookeeper_that_are_reset_cost_nothing(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    through = f"{proxy.address}/{zookeeper.hosts.partition('/')[2]}"
    with (
        LocalCluster(tmp_path, through) as cluster,
        zookeeper_client(zookeeper.hosts) as client,
    ):
        make_topic(cluster)
        controller = await_whole(cluster)
        with Traffic(cluster.addresses) as traffic, cluster.admin() as admin:
            came_and_went = registrations(client)
            for number in range(5):
                proxy.cut()  # all watches are gone
                admin.create_topic(f"t{number}", partitions=3, replication_factor=1)
            traffic.advance()
            assert await_whole(cluster) == controller
            assert registrations(client) == came_and_went
        wanted = ["orders", "t0", "t1", "t2", "t3", "t4"]
        until(lambda: all(topics_of(address) == wanted for address in cluster.addresses))


def test_z5_a_broker_killed_and_started_at_once_waits_for_its_dead_session(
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
        await_whole(cluster)
        send(cluster.addresses, b"after")
        assert read(cluster.addresses) == [[b"before", b"after"]] * PARTITIONS

        # Another data directory with the same id, while its owner lives.
        owner = owner_of(client, 3)
        thief = ringlog(
            *("broker", "--id", "3", "--listen", "127.0.0.1:0"),
            *("--zookeeper", zookeeper.hosts, "--data-dir", tmp_path / "thief"),
        )
        assert thief.returncode != 0
        assert b"broker id 3 is taken by the live broker at" in thief.stderr
        assert owner_of(client, 3) == owner
        assert registrations(client) == came_and_went + 2


def test_z6_the_answer_to_a_create_is_lost_and_there_is_one_topic(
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


def test_z6_the_answer_is_lost_and_the_office_with_it(
    expiring: LocalCluster, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> None:
    cluster = expiring
    request, reply = zookeeper_reply_to(b"/topics/orders")

    def and_nobody_gets_in(chunk: bytes) -> bool:
        if reply(chunk):
            proxy._stop_listening()  # on the proxy's thread
            return True
        return False

    lost = proxy.lose_reply(request, and_nobody_gets_in)
    with (
        zookeeper_client(zookeeper.hosts) as client,
        ThreadPoolExecutor(1) as aside,
        cluster.admin() as admin,
    ):
        made = aside.submit(admin.create_topic, "orders", PARTITIONS, 1)
        assert lost.wait(PATIENCE_S)
        assert await_whole(cluster, [2, 3]) != 1
        # It was made, and waits for the broker that cannot know of it.
        assert topic_node(client, "orders")["state"] == "creating"
        assert not made.done()
        proxy.restore()  # whoever administers now goes on from what the registry holds
        topic_uuid = made.result(PATIENCE_S).topic_uuid
        await_whole(cluster)
        assert client.get_children("/ringlog/topics") == ["orders"]
        assert admin.describe_topic("orders").topic_uuid == topic_uuid
    send(cluster.addresses, b"once")
    assert read(cluster.addresses) == [[b"once"]] * PARTITIONS


def topics_of(address: str) -> list[str]:
    with Admin(address) as admin:
        return admin.list_topics()


def owner_of(client: KazooClient, broker_id: int) -> int:
    """Session that holds a broker's node."""
    stat = client.exists(f"/ringlog/brokers/ids/{broker_id}")
    assert stat is not None
    return int(stat.ephemeralOwner)
