"""A new cluster rebuilds the replicas of a destroyed broker by itself, under load."""

import shutil

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from tests.features.console.conftest import Browser
from tests.fixtures.clients import consumer_of, read
from tests.fixtures.console import console_for
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


def test_every_partition_gets_three_replicas_again_and_no_record_is_lost(tmp_path, capfd):
    with (
        LocalCluster(4, directory=tmp_path, heal_after_ms=2_000) as cluster,
        Admin(cluster.address) as admin,
        BatchProducer(cluster.address) as producer,
    ):
        admin.create_topic("orders", 8, 3)
        sent, lost = [], admin.cluster_status().controller

        def is_healed():
            first = len(sent)
            sent.extend(producer.send("orders", b"%d" % n) for n in range(first, first + 20))
            rows = admin.describe_topic("orders").partitions
            return all(lost not in row.replicas and len(row.replicas) == 3 for row in rows)

        assert not is_healed()
        cluster.kill(lost)
        (folder,) = (one for one in tmp_path.glob(f"*{lost}") if one.is_dir())
        shutil.rmtree(folder)
        until(is_healed)
        for delivery in sent:
            delivery.result()
        assert sorted(int(one.value) for one in cluster.records("orders")) == list(range(len(sent)))

        assert main(["cluster", "balance", "pause", "-b", cluster.address]) == 0
        capfd.readouterr()
        main(["cluster", "status", "-b", cluster.address])
        assert "balancer: paused" in capfd.readouterr().out
        with console_for(cluster.address) as url, Browser(url) as browser:
            browser.wait_for("/", "Balancer: heal paused")


def test_topics_that_named_no_factor_grow_to_three_replicas_as_brokers_join(tmp_path):
    settings = {"directory": tmp_path, "heal_after_ms": 1_000, "zookeeper_join_wait_ms": 0}
    with LocalCluster(1, **settings) as cluster, Admin(cluster.address) as admin:
        cluster.produce("orders", "first")
        admin.create_topic("stated", replication_factor=1)
        admin.create_topic("kept")
        assert (
            main(["topic", "alter", "kept", "--replication-factor=1", "-b", cluster.address]) == 0
        )
        admin.create_topic("cache", config={"storage": "memory"})
        with consumer_of(cluster.address, "orders", group_id="g") as consumer:
            consumer.reject(read(consumer, 1)[0])
            until(lambda: consumer.poll(0.05) or admin.list_dead_letters("orders", "g"))

    def factors():
        names = ["orders", "orders.g.dlq", "__groups", "stated", "kept", "cache"]
        return [admin.describe_topic(name).replication_factor for name in names]

    def is_at_risk():
        return "too_few_replicas" in [one.kind for one in admin.cluster_status().problems]

    with LocalCluster(3, **settings) as cluster, Admin(cluster.address) as admin:
        until(lambda: factors() == [3, 3, 3, 1, 1, 1], factors)
        until(lambda: all(str(plan.state) == "done" for plan in admin.list_plans()))
        assert not is_at_risk()
        admin.apply_plan(admin.make_replication_plan("orders", 1, allow_fewer=True).plan_id)
        until(lambda: factors()[0] == 1)
        until(lambda: admin.describe_balancer().text == "idle")
        assert (factors()[0], is_at_risk()) == (1, False)
        assert [one.value for one in cluster.records("orders")] == [b"first"]
