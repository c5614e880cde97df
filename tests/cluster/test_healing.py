"""A new cluster rebuilds the replicas of a destroyed broker by itself, under load."""

import shutil

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from tests.features.console.conftest import Browser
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
        assert "balancer (heal): paused" in capfd.readouterr().out
        with console_for(cluster.address) as url, Browser(url) as browser:
            browser.wait_for("/", "Balancer: heal Paused")
