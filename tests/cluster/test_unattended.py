"""A cluster that runs for long: retired brokers, changed replication factors and old producers."""

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol import messages as m
from ringlog.client.runtime.config import ClientConfig
from ringlog.replication.messages import decode_start, encode_start
from ringlog.storage.records.codec import encode_batch
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clusters import cluster_of, create_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("mode", [pytest.param("off", marks=pytest.mark.long), "heal"])
def test_decommissioned_broker_is_forgotten(tmp_path, mode):
    with (
        LocalCluster(4, directory=tmp_path, heal_after_ms=2_000, auto_balance=mode) as cluster,
        Admin(cluster.address) as admin,
    ):

        def registered():
            return {one.broker_id: one.registered for one in admin.cluster_status().brokers}

        admin.create_topic("orders", 4, 3)
        admin.create_topic("scratch", 4, 3)
        dead, other, _ = sorted({1, 2, 3, 4} - {admin.cluster_status().controller})
        assert main(["cluster", "balance", "pause", "-b", cluster.address]) == 0
        cluster.kill(dead)
        until(lambda: not registered()[dead])
        admin.delete_topic("scratch")
        assert main(["cluster", "balance", "resume", "-b", cluster.address]) == 0
        if mode == "heal":
            until(lambda: dead not in registered() and not admin.list_plans()[0].is_under_way)
        until(lambda: admin.cluster_status().pending_deletions == 1)

        plan = admin.make_plan("decommission", dead)
        assert main(["cluster", "apply", plan.plan_id, "--wait", "-b", cluster.address]) == 0
        until(lambda: admin.cluster_status().pending_deletions == 0)
        cluster.kill(other)
        until(lambda: not registered()[other])
        admin.create_topic("later", 6, 3)
        assert all(dead not in row.replicas for row in admin.describe_topic("later").partitions)


def test_replication_factors_are_lowered_and_all_raised_under_load(tmp_path, capfd):
    with LocalCluster(3, directory=tmp_path) as cluster, Admin(cluster.address) as admin:

        def alter(*arguments):
            return main(["topic", "alter", *arguments, "-b", cluster.address])

        def factors(*names):
            return {len(row.replicas) for n in names for row in admin.describe_topic(n).partitions}

        addresses = cluster.address.split(",")
        admin.create_topic("orders", 3, 3)
        admin.create_topic("weak", config={"flush.policy": "os"})
        with BatchProducer(cluster.address) as producer:
            producer.schedule("orders", b"tomorrow", delay_ms=86_400_000).result()
        with SteadyLoad(addresses, "orders", 3) as load:
            assert alter("orders", "--replication-factor", "1", "--allow-fewer") == 0
            assert factors("orders", "orders.ringlog-scheduled") == {1}
            load.advance()
            assert alter("--all", "--replication-factor", "3") == 1
            assert "1 topic still below 3: weak" in capfd.readouterr().err
            assert factors("orders", "orders.ringlog-scheduled") == {3}
            admin.delete_topic("weak")
            assert alter("--all", "--replication-factor", "2") == 0
            assert factors("orders") == {3}
            load.advance()
        load.check_stored(addresses)
        assert [one.value for one in admin.list_scheduled("orders")] == [b"tomorrow"]


def test_a_pair_that_has_lost_a_broker_takes_records_once_it_is_lowered(tmp_path, zookeeper):
    with cluster_of(tmp_path, zookeeper.hosts, 2) as cluster, Admin(cluster.addresses[0]) as admin:
        create_topic(cluster, "orders", 1, 2)
        with BatchProducer(cluster.addresses[0]) as producer:
            producer.send("orders", b"before").result()
            cluster.stop_broker(2)
            until(lambda: "commits_stalled" in str(admin.cluster_status().problems))
            admin.apply_plan(admin.make_replication_plan("orders", 1, allow_fewer=True).plan_id)
            producer.send("orders", b"after").result(WAIT_TIMEOUT_S)
        until(lambda: not admin.cluster_status().is_stuck)


def run_jobs(broker, count):
    """Send one batch from each of `count` producers, and return the offsets."""
    client = Client(ClientConfig((broker.address,)))
    request = m.ProduceRequest(m.ACKS_ALL, 10_000, [m.ProducePartition("t", b"", 0)] * count)
    batches = [
        encode_batch([bytes(200)], timestamps=1, producer_id=n, producer_epoch=0, base_sequence=0)
        for n in range(count)
    ]
    try:
        response = client.call(AtLeader("t", 0), request, batches, timeout_ms=20_000)
    finally:
        client.close(0)
    return [row.base_offset for row in response.expect(m.ProduceResponse).results]


def test_expired_producers_cannot_store_a_batch_twice(tmp_path):
    offsets = list(range(300))
    with (
        InProcessBroker(tmp_path, retention_check_interval_ms=20) as broker,
        Admin(broker.address) as admin,
    ):
        admin.create_topic("t", 1, config={"segment.bytes": "16384", "retention.ms": "-1"})
        assert run_jobs(broker, 300) == offsets
        log = broker.core.partitions.find("t", b"", 0).log
        until(lambda: not log.producers.snapshot().producers)
        assert run_jobs(broker, 300) == offsets

        admin.delete_records("t", 0, 290)
        until(lambda: log.start_state.producers.idle)
        sent_to_a_follower = decode_start(encode_start(log.start_state))
        assert len(sent_to_a_follower.producers.producers) == log.base.offset
    for cache in tmp_path.rglob("producer-snapshot*"):
        cache.unlink()
    with InProcessBroker(tmp_path) as broker:
        assert run_jobs(broker, 301) == [*offsets, 300]
