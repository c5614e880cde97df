"""Tests of `LocalCluster` against real broker processes."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.tools.launch.broker_process import BrokerFailed
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import is_free
from tests.fixtures.clusters import LONG_SESSION, restart_killed
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, zookeeper.hosts, brokers=2, settings=LONG_SESSION) as cluster:
        yield cluster


def state_of(pid: int) -> str:
    """Return a process's state letter from /proc, such as R, S or T (stopped)."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_admin_client_reaches_the_brokers(cluster: LocalCluster) -> None:
    assert cluster.bootstrap_servers.split(",") == cluster.addresses
    with cluster.admin() as admin:
        admin.create_topic("orders", partitions=2, replication_factor=1)
        assert admin.list_topics() == ["orders"]


def test_replicated_topic_can_be_created_right_after_start(cluster: LocalCluster) -> None:
    with cluster.admin() as admin:
        made = [admin.create_topic("two", replication_factor=2), admin.create_topic("all")]
    assert [info.replication_factor for info in made] == [2, 2]


def test_killed_broker_restarts_with_same_address_and_data(cluster: LocalCluster) -> None:
    place = cluster.broker(1).place
    first = cluster.broker(1).pid
    cluster.kill_broker(1)
    with pytest.raises(ProcessLookupError):
        os.kill(first, 0)
    assert cluster.broker(2).is_running
    assert cluster.died() == []
    restart_killed(cluster, 1)
    assert cluster.broker(1).place == place
    assert cluster.broker(1).pid != first
    assert not is_free(int(place.address.rpartition(":")[2]))
    assert place.data.is_dir()


def test_restart_stops_broker_gracefully(cluster: LocalCluster) -> None:
    cluster.restart_broker(2)
    broker = cluster.broker(2)
    until(lambda: "listening on" in broker.log())
    log = broker.log_path.read_text()
    assert log.count("listening on") == 2
    assert log.count("stopped") == 1
    assert broker.log().count("listening on") == 1, "of its last start alone"
    assert "stopped" not in broker.log()


def test_pause_and_resume(cluster: LocalCluster) -> None:
    pid = cluster.broker(1).pid
    cluster.pause_broker(1)
    assert state_of(pid) == "T"
    assert cluster.broker(1).is_running
    cluster.resume_broker(1)
    assert state_of(pid) != "T"
    cluster.pause_broker(1)
    cluster.stop_broker(1)  # must resume it first, or it would not handle SIGTERM


def test_unexpected_exit_is_reported_by_died_and_stop(cluster: LocalCluster) -> None:
    broker = cluster.broker(1)
    until(lambda: "listening on" in broker.log())
    os.kill(broker.pid, 9)
    broker.wait()
    assert cluster.died() == [broker]
    assert broker.exit_code == -9
    with pytest.raises(BrokerFailed, match=r"broker 1 exited with code -9(?s:.*)listening on"):
        cluster.stop_broker(1)
    assert cluster.died() == []


def test_exception_in_block_gets_broker_logs_attached(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    cluster = LocalCluster(tmp_path, zookeeper.hosts, brokers=1)

    def fail_inside() -> None:
        with cluster:
            until(lambda: "listening on" in cluster.broker(1).log())
            raise KeyError("a test that fails")

    with pytest.raises(KeyError) as failure:
        fail_inside()
    (note,) = failure.value.__notes__
    assert "last log lines of broker 1:" in note
    assert "listening on" in note
    assert not cluster.broker(1).is_running


def test_failed_start_stops_the_other_brokers(tmp_path: Path, zookeeper: ZooKeeperChroot) -> None:
    (tmp_path / "broker-2").write_text("no folder")
    cluster = LocalCluster(tmp_path, zookeeper.hosts, brokers=2)
    with pytest.raises(BrokerFailed, match="broker 2 exited with code"), cluster:
        raise AssertionError("not reached")
    assert not any(broker.is_running for broker in cluster.brokers)


def test_one_broker_can_reach_zookeeper_through_a_proxy(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    address = zookeeper.server.address
    with CuttingProxy(address) as proxy:
        through = zookeeper.hosts.replace(address, proxy.address)
        with LocalCluster(tmp_path, zookeeper.hosts, brokers=2, zookeeper_of={2: through}):
            until(lambda: proxy.connections == 1)


def test_settings_and_options_reach_the_brokers(tmp_path: Path, zookeeper: ZooKeeperChroot) -> None:
    cluster = LocalCluster(
        tmp_path,
        zookeeper.hosts,
        brokers=1,
        settings={"RINGLOG_MAX_UNFLUSHED_BYTES": "plenty"},
        options=["--rack", "r1"],
    )
    with pytest.raises(BrokerFailed, match="RINGLOG_MAX_UNFLUSHED_BYTES = 'plenty'"):
        cluster.start()
    assert "--rack r1" in cluster.broker(1).command_line()
