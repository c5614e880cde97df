"""A broker that cannot join a cluster exits with a one-line reason and changes nothing."""

import dataclasses
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import InvalidReplicationFactor
from ringlog.tools.launch.broker_process import BrokerFailed
from ringlog.tools.launch.local_cluster import BrokerPlace, LocalBroker, LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of, end_session_of
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path / "cluster", zookeeper.hosts, 1) as cluster:
        with cluster.admin() as admin:
            admin.create_topic("orders")
        yield cluster


def place_in(folder: Path, zookeeper: str, broker_id: int) -> BrokerPlace:
    return BrokerPlace(
        broker_id,
        address=f"{HOST}:{free_port()}",
        peer_address=f"{HOST}:{free_port()}",
        folder=folder,
        zookeeper=zookeeper,
    )


def startup_error(place: BrokerPlace, **settings: str) -> str:
    """Start a broker, assert that it exits with code 1, and return its last line of output."""
    broker = LocalBroker(place, settings, [])
    broker.spawn()
    try:
        with pytest.raises(BrokerFailed, match="exited with code 1"):
            broker.wait_until_ready()
    finally:
        broker.kill()
    log = broker.log()
    assert "Traceback" not in log
    line = log.splitlines()[-1]
    assert line.startswith("ringlog broker: "), log
    return line


def brokers_of(cluster: LocalCluster) -> list[tuple[int, str]]:
    with cluster.admin() as admin:
        return [(row.broker_id, row.endpoint) for row in admin.describe_cluster().brokers]


def test_id_of_live_broker_is_rejected(cluster: LocalCluster, tmp_path: Path) -> None:
    live = cluster.broker(1).place
    line = startup_error(place_in(tmp_path / "other", live.zookeeper, 1))
    assert f"broker id 1 is taken by the live broker at {live.address}" in line
    assert "give each broker its own broker_id (--id)" in line
    assert brokers_of(cluster) == [(1, live.address)]
    assert [row.leader for row in ask.wait_for_leaders(live.address, "orders")] == [1]


def restart_with_stale_session(cluster: LocalCluster, message: str) -> None:
    """Restart the killed broker 1, and check that it waits for its previous session to end.

    The broker must log the expected message, and start serving only after its old znode is deleted.
    """
    broker = cluster.broker(1)
    broker.spawn()
    until(lambda: message in broker.log(), f"the broker logs: {message}")
    assert "listening on" not in broker.log()
    end_session_of(broker)
    broker.wait_until_ready()
    assert brokers_of(cluster) == [(1, broker.address)]


def test_restarted_broker_waits_for_its_previous_session(cluster: LocalCluster) -> None:
    cluster.kill_broker(1)
    restart_with_stale_session(cluster, "an earlier run of broker 1 is still registered")


def test_wiped_broker_also_waits_for_its_previous_session(cluster: LocalCluster) -> None:
    cluster.kill_broker(1)
    shutil.rmtree(cluster.broker(1).data)
    restart_with_stale_session(cluster, "is still registered from another data directory")


def test_directory_of_another_broker_is_rejected(cluster: LocalCluster) -> None:
    cluster.stop_broker(1)
    theirs = cluster.broker(1).place
    place = place_in(theirs.folder, theirs.zookeeper, 2)
    theirs.data.rename(place.data)
    line = startup_error(place)
    assert f"{place.data} belongs to broker 1, not to broker 2" in line
    place.data.rename(theirs.data)
    cluster.start_broker(1)
    assert brokers_of(cluster) == [(1, theirs.address)]


def test_directory_of_another_cluster_is_rejected(
    cluster: LocalCluster, tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    elsewhere = zookeeper.server.make_chroot(f"other-{tmp_path.name}-{free_port()}")
    cluster.stop_broker(1)
    place = dataclasses.replace(cluster.broker(1).place, zookeeper=elsewhere)
    with LocalCluster(tmp_path / "elsewhere", elsewhere, brokers=1) as other:
        own = brokers_of(other)
        line = startup_error(place)
        assert "cluster" in line
        assert brokers_of(other) == own
    cluster.start_broker(1)
    assert [row.leader for row in ask.wait_for_leaders(place.address, "orders")] == [1]


def test_new_broker_without_zookeeper_exits_without_creating_data(tmp_path: Path) -> None:
    address = f"{HOST}:{free_port()}"
    place = place_in(tmp_path, address, 1)
    line = startup_error(place, RINGLOG_ZOOKEEPER_START_TIMEOUT_MS="700")
    assert f"no ZooKeeper server responded within 700 ms: {address}" in line
    assert not place.data.exists()


def test_peer_port_in_use_is_reported(tmp_path: Path, zookeeper: ZooKeeperChroot) -> None:
    place = place_in(tmp_path, zookeeper.hosts, 1)
    with socket.create_server((HOST, int(place.peer_address.rpartition(":")[2]))):
        line = startup_error(place)
    assert place.peer_address in line
    assert "in use" in line
    with LocalCluster(tmp_path / "cluster", zookeeper.hosts, brokers=1) as cluster:
        assert brokers_of(cluster) == [(1, cluster.addresses[0])]


def test_replication_factor_above_broker_count_is_rejected(cluster: LocalCluster) -> None:
    with cluster.admin() as admin:
        with pytest.raises(InvalidReplicationFactor, match="replication factor 2 was requested"):
            admin.create_topic("twice", replication_factor=2)
        assert admin.list_topics() == ["orders"]
    args = ("topic", "create", "twice", "--replication-factor", "2")
    result = ringlog(*args, "-b", cluster.bootstrap_servers)
    assert result.returncode == 3
    assert b"replication factor 2 was requested" in result.stderr
