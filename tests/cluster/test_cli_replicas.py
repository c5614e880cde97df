"""The `ringlog topic` commands with replicated topics."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of, end_session_of
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot

pytestmark = pytest.mark.cluster


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path, zookeeper.hosts, 3) as running:
        yield running


def topic(cluster: LocalCluster, *arguments: str) -> tuple[int, str, str]:
    """Run `ringlog topic` and return its exit code, standard output and standard error."""
    done = ringlog("topic", *arguments, "-b", cluster.bootstrap_servers)
    return done.returncode, done.stdout.decode(), done.stderr.decode()


def conditions(cluster: LocalCluster, name: str) -> list[dict[int, str]]:
    """Return the state of each partition's replicas, by broker id."""
    code, out, _ = topic(cluster, "describe", name, "--json")
    assert code == 0
    return [
        dict(zip(row["replicas"], row["conditions"], strict=True))
        for row in json.loads(out)["partitions"]
    ]


def test_default_is_three_replicas_and_describe_shows_each(cluster: LocalCluster) -> None:
    made = topic(cluster, "create", "orders", "--partitions", "3")
    assert made == (0, "", "created orders with 3 partitions and replication factor 3\n")
    wanted = ["following", "following", "leading"]
    until(
        lambda: [sorted(row.values()) for row in conditions(cluster, "orders")] == [wanted] * 3,
        "each partition has a leader and two followers",
    )
    assert all(row.keys() == {1, 2, 3} for row in conditions(cluster, "orders"))
    led = [row.leader for row in ask.wait_for_leaders(cluster.addresses[0], "orders")]
    assert max(map(led.count, led)) <= 2  # no broker leads all three partitions
    cluster.kill_broker(3)
    end_session_of(cluster.broker(3))
    until(
        lambda: all(row[3] == "not there" for row in conditions(cluster, "orders")),
        "the dead broker is reported",
    )
    until(
        lambda: all("leading" in row.values() for row in conditions(cluster, "orders")),
        "the other brokers take over",
    )
    code, out, _ = topic(cluster, "describe", "orders")
    assert code == 0
    assert out.count("replica on broker 3: not there") == 3
    status = ringlog("cluster", "status", "-b", cluster.addresses[0])
    assert b"3 partitions are under-replicated" in status.stdout + status.stderr


def test_two_replicas_get_a_warning_and_too_many_are_rejected(cluster: LocalCluster) -> None:
    code, _, stderr = topic(cluster, "create", "pair", "--replication-factor", "2")
    assert code == 0
    assert (
        "created pair with 1 partition and replication factor 2\n"
        "warning: topic pair: replication factor 2" in stderr
    )
    code, _, stderr = topic(cluster, "create", "many", "--replication-factor", "4")
    assert code == 3
    assert "replication factor 4 was requested; 3 brokers are registered" in stderr
    assert "start 1 more" in stderr
    weak = ("--config", "flush.policy=os")
    code, _, stderr = topic(cluster, "create", "weak", "--replication-factor", "3", *weak)
    assert code == 3
    assert "flush.policy=os needs replication factor 1" in stderr
    code, _, stderr = topic(cluster, "create", "weak", *weak)
    assert code == 0
    assert "created weak with 1 partition\nwarning: topic weak: flush.policy=os" in stderr


def test_added_partitions_keep_the_replication_factor(cluster: LocalCluster) -> None:
    assert topic(cluster, "create", "orders")[0] == 0
    assert topic(cluster, "add-partitions", "orders", "4")[0] == 0
    assert [len(row) for row in conditions(cluster, "orders")] == [3] * 4
