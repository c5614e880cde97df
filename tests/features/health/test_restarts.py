"""`cluster can-stop`, `/readyz` and the notification of systemd, with real brokers."""

import itertools
import os
import socket
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from ringlog.broker.kafka.messages import core
from ringlog.client import BatchProducer
from ringlog.client.protocol.scheduled import SUFFIX
from ringlog.tools.cli import main
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.kafka.wire import Wire
from tests.features.metrics.scraping import get
from tests.fixtures.clusters import LONG_SESSION, PARTITIONS, create_topic, read, status_of
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def cluster(tmp_path, zookeeper):
    """Three brokers. What the others send to broker 3 passes through `cluster.link`."""
    made = LocalCluster(tmp_path, zookeeper.hosts)
    for broker in made.brokers:
        broker.settings = {
            **LONG_SESSION,
            "RINGLOG_METRICS_LISTEN": f"{HOST}:{free_port()}",
            "RINGLOG_KAFKA_LISTEN": f"{HOST}:{free_port()}",
        }
    with CuttingProxy(made.broker(3).place.peer_address) as made.link:
        made.broker(3).settings["RINGLOG_PEER_ADVERTISE"] = made.link.address
        with made:
            create_topic(made, "orders", PARTITIONS, 3)
            yield made


def can_stop(cluster, broker_id, *options):
    words = ["--broker", str(broker_id), "-b", cluster.bootstrap_servers, *options]
    return main(["cluster", "can-stop", *words])


def readiness(broker):
    return get(broker.settings["RINGLOG_METRICS_LISTEN"], "/readyz")


def kinds(broker):
    return {one.kind for one in status_of(broker.address).problems}


def in_sync(broker):
    with closing(Wire(broker.settings["RINGLOG_KAFKA_LISTEN"])) as wire:
        (topic,) = wire.ask(core.MetadataRequest(None), core.MetadataResponse).topics
        return set(topic.partitions[0].isr_nodes)


def test_nothing_else_may_stop_until_a_restarted_broker_has_caught_up(cluster, capfd):
    assert can_stop(cluster, 3, "--wait") == 0
    assert can_stop(cluster, 9, "--wait") == 3
    cluster.stop_broker(3)
    assert can_stop(cluster, 2) == 1
    with BatchProducer(cluster.addresses[:2], batch_bytes=50_000) as producer:
        for _ in range(3_000):
            producer.send("orders", os.urandom(10_000), partition=0)
    cluster.link.bytes_per_s = 500_000
    cluster.start_broker(3)
    for broker in cluster.brokers:
        until(lambda one=broker: "replica_lagging" in kinds(one) and in_sync(one) == {1, 2})
    assert not status_of(cluster.addresses[0]).is_healthy
    capfd.readouterr()
    assert can_stop(cluster, 2, "--timeout", "1s") == 1
    assert "broker 3 is down, behind" in capfd.readouterr().out
    assert can_stop(cluster, 3, "--wait") == 0
    assert readiness(cluster.broker(3))[1].startswith("catching up in ")

    cluster.link.bytes_per_s = None
    assert can_stop(cluster, 2, "--wait") == 0
    until(lambda: readiness(cluster.broker(3)) == (200, "ok\n"))
    until(lambda: not kinds(cluster.broker(1)) and in_sync(cluster.broker(1)) == {1, 2, 3})

    cluster.pause_broker(3)  # its replicas are complete, and nobody has missed it yet
    assert can_stop(cluster, 2) == 1
    cluster.resume_broker(3)

    create_topic(cluster, "pairs", 12, 2)
    assert can_stop(cluster, 1, "--wait") == 1
    assert "raise the replication factor to 3" in capfd.readouterr().out


def test_a_lowered_factor_waits_for_a_kept_replica_that_lags(cluster):
    cluster.stop_broker(3)
    with BatchProducer(cluster.addresses[:2], batch_bytes=50_000) as producer:
        for number in range(3_000):
            producer.send("orders", os.urandom(10_000), partition=number % PARTITIONS)
    cluster.link.bytes_per_s = 200_000
    cluster.start_broker(3)
    until(lambda: "replica_lagging" in kinds(cluster.broker(1)))
    with cluster.admin() as admin:
        admin.apply_plan(admin.make_replication_plan("orders", 2, allow_fewer=True).plan_id)
        time.sleep(2)  # long enough for a leader to remove a voter
        with BatchProducer(cluster.addresses[:2], delivery_timeout_ms=10_000) as producer:
            for partition in range(PARTITIONS):
                producer.send("orders", b"meanwhile", partition=partition).result()
        cluster.link.bytes_per_s = None
        until(lambda: not admin.list_plans()[0].is_under_way)
        assert {len(one.replicas) for one in admin.describe_topic("orders").partitions} == {2}


def test_a_lowered_factor_waits_for_a_replica_whose_lag_is_not_reported_yet(cluster):
    options = {"batch_bytes": 50_000, "delivery_timeout_ms": 10_000}
    with cluster.admin() as admin, BatchProducer(cluster.addresses[:2], **options) as producer:
        plan = admin.make_replication_plan("orders", 2, allow_fewer=True)
        partition = next(
            move.partition for move in plan.moves if move.after[1] == 3 and move.before[0] != 3
        )
        cluster.link.bytes_per_s = 200_000
        for _ in range(1_000):
            producer.send("orders", os.urandom(10_000), partition=partition)
        producer.flush()
        admin.apply_plan(plan.plan_id)
        time.sleep(2)  # long enough for a leader to remove a voter
        producer.send("orders", b"meanwhile", partition=partition).result()
        cluster.link.bytes_per_s = None
        until(lambda: not admin.list_plans()[0].is_under_way)
        assert {len(one.replicas) for one in admin.describe_topic("orders").partitions} == {2}


def test_a_cold_start_may_wait_for_each_broker_to_be_ready(cluster):
    for broker in cluster.brokers:
        broker.stop()
    for broker in cluster.brokers:
        broker.start()
        until(lambda one=broker: readiness(one)[0] == 200)
    assert can_stop(cluster, 1, "--wait") == 0


def test_all_brokers_report_scheduled_records_that_cannot_be_delivered(cluster):
    create_topic(cluster, "mail", 12, 1)
    with cluster.admin() as admin, BatchProducer(cluster.addresses) as producer:
        producer.schedule("mail", b"later", delay_ms=3_600_000).result()
        scheduler = admin.describe_topic("mail" + SUFFIX).partitions[0].leader
        target = next(p for p in admin.describe_topic("mail").partitions if p.leader != scheduler)
        cluster.stop_broker(target.leader)
        producer.schedule("mail", b"now", partition=target.partition, delay_ms=1).result()
    running = [one for one in cluster.brokers if one.is_running]
    until(lambda: all("scheduled_late" in kinds(one) for one in running))
    cluster.start_broker(target.leader)
    until(lambda: not any(map(kinds, running)))


def test_systemd_is_told_when_the_broker_serves_and_stops(tmp_path):
    name = f"ringlog-test-{uuid.uuid4()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(WAIT_TIMEOUT_S)
        broker = BrokerProcess(tmp_path, settings={"NOTIFY_SOCKET": f"@{name}"})
        broker.start()
        try:
            assert manager.recv(100) == b"READY=1"
        finally:
            broker.stop()
        assert manager.recv(100) == b"STOPPING=1"


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_rolling_restart_guided_by_can_stop_fails_no_send(cluster):
    """Broker 3 needs longer to catch up than a send may take, so stopping early would fail some."""
    cluster.link.bytes_per_s = 1_000_000
    delivery_timeout_s = 10
    finished = threading.Event()

    def load():
        sent = []
        timeout_ms = delivery_timeout_s * 1000
        with BatchProducer(cluster.addresses, delivery_timeout_ms=timeout_ms) as producer:
            for partition in itertools.cycle(range(PARTITIONS)):
                if finished.wait(0.01):
                    break
                value = os.urandom(1_000)
                sent.append((value, producer.send("orders", value, partition=partition)))
        return sent

    waits_s = []
    with ThreadPoolExecutor(1) as pool:
        loading = pool.submit(load)
        try:
            for broker_id in (3, 2, 1):
                began_s = time.monotonic()
                assert can_stop(cluster, broker_id, "--timeout", "100s") == 0
                waits_s.append(time.monotonic() - began_s)
                cluster.stop_broker(broker_id)
                if broker_id == 3:
                    with BatchProducer(cluster.addresses[:2], batch_bytes=50_000) as burst:
                        for _ in range(3_000):
                            burst.send("orders", os.urandom(10_000))
                else:
                    finished.wait(delivery_timeout_s + 2)
                cluster.start_broker(broker_id)
        finally:
            finished.set()
    sent = loading.result()
    assert [one.exception() for _, one in sent if one.exception()] == []
    assert waits_s[1] > delivery_timeout_s, "the link was too fast to prove anything"
    stored = [value for row in read(cluster.addresses) for value in row if len(value) == 1_000]
    assert sorted(stored) == sorted(value for value, _ in sent)
