"""A standalone broker grows into a cluster, and its topics get more replicas under load."""

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import NeedsCluster
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures import cluster_queries
from tests.fixtures.clusters import LONG_SESSION, wait_for_brokers
from tests.fixtures.waiting import until

PARTITIONS = 3


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, shared_zookeeper):
    """Three brokers. The first was standalone, and holds the only replica of every topic."""
    folder = tmp_path_factory.mktemp("grown")
    alone = BrokerProcess(folder, name="broker-1")
    alone.start()
    try:
        with Admin(alone.address) as admin, BatchProducer(alone.address) as producer:
            admin.create_topic("orders", PARTITIONS)
            admin.create_topic("old")
            admin.create_topic("weak", config={"flush.policy": "os"})
            producer.send("old", b"first").result()
            with Consumer("old", group_id="g", bootstrap_servers=alone.address) as consumer:
                consumer.ack(until(lambda: consumer.poll(1))[0])
            with pytest.raises(NeedsCluster, match="standalone"):
                admin.make_replication_plan("old", 3)
    finally:
        alone.stop()
    hosts = shared_zookeeper.make_chroot(folder.name)
    cluster = LocalCluster(folder, hosts, settings=LONG_SESSION)
    cluster.broker(1).settings = {**LONG_SESSION, "RINGLOG_ADOPT": "true"}
    with cluster as running:
        wait_for_brokers(running)
        yield running


def alter(cluster, topic, factor, *options):
    arguments = [topic, "--replication-factor", str(factor), "-b", cluster.bootstrap_servers]
    return main(["topic", "alter", *arguments, *options])


@pytest.mark.parametrize(
    ("topic", "factor", "says"),
    [
        ("orders", 4, "3 brokers are registered"),
        ("weak", 3, "flush.policy=os needs replication factor 1"),
        ("missing", 3, "does not exist"),
    ],
)
def test_impossible_factor_is_rejected(cluster, capsys, topic, factor, says):
    assert alter(cluster, topic, factor) == Exit.REFUSED
    assert says in capsys.readouterr().err


def test_topics_survive_the_first_broker_after_the_factor_is_raised(cluster, capsys):
    with SteadyLoad(cluster.addresses, "orders", PARTITIONS) as load:
        assert alter(cluster, "orders", 3) == Exit.DONE
        hint = f"topic alter -b {cluster.bootstrap_servers} __groups --replication-factor 3"
        assert hint in capsys.readouterr().err
        assert alter(cluster, "orders", 3) == Exit.DONE
        assert alter(cluster, "orders", 2) == Exit.REFUSED
        assert alter(cluster, "__groups", 3) == Exit.DONE
        assert alter(cluster, "old", 3, "--no-wait") == Exit.DONE
        with cluster.admin() as admin:
            until(lambda: admin.describe_topic("old").replication_factor == 3)
            rows = admin.describe_topic("orders").partitions
        assert sorted(row.replicas[0] for row in rows) == [1, 2, 3]
        assert main(["cluster", "plan", "list", "-b", cluster.bootstrap_servers]) == Exit.DONE
        assert "replication factor 3 for orders" in capsys.readouterr().out
        cluster.kill_broker(1)
        load.advance()
    survivors = cluster.addresses[1:]
    load.check_stored(survivors)
    (record,) = cluster_queries.everything_in(",".join(survivors), "old")[0]
    assert record.value == b"first"
    with Admin(survivors) as admin:
        assert [row.committed for row in admin.describe_group("g").partitions] == [1]
