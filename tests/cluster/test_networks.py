"""Clusters with addresses that only clients can use, with external listeners or a broken link."""

import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.kafka.messages import core, groups
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import AuthenticationFailed, NotAuthorized, NotLeader
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.cluster import sandbox
from tests.cluster.test_redirects import REQUESTS
from tests.features.kafka.wire import Wire
from tests.fixtures.clusters import LONG_SESSION, PARTITIONS, make_topic, read, send, status_of
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment, ringlog
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.wire_client import WireClient


def free_address():
    return f"{HOST}:{free_port()}"


def test_each_client_gets_the_addresses_of_its_listener(tmp_path, zookeeper):
    cluster = LocalCluster(tmp_path, zookeeper.hosts)
    outside, kafka_inside, kafka_outside = ([free_address() for _ in range(3)] for _ in range(3))
    for index, broker in enumerate(cluster.brokers):
        broker.settings = {
            **LONG_SESSION,
            "RINGLOG_EXTERNAL_LISTEN": outside[index],
            "RINGLOG_KAFKA_LISTEN": kafka_inside[index],
            "RINGLOG_KAFKA_EXTERNAL_LISTEN": kafka_outside[index],
        }
    with cluster:
        make_topic(cluster)
        send(outside[:1], b"from outside")
        for addresses in (cluster.addresses, outside):
            assert read(addresses[:1]) == [[b"from outside"]] * PARTITIONS
            assert [one.endpoint for one in status_of(addresses[0]).brokers] == addresses
            with Admin(addresses[0]) as admin, WireClient(addresses[0]) as client:
                row = next(p for p in admin.describe_topic("orders").partitions if p.leader == 2)
                for request in REQUESTS.values():
                    with pytest.raises(NotLeader, match=addresses[1]) as redirect:
                        request(client, row.partition)
                    assert redirect.value.endpoint == addresses[1]
        for addresses in (kafka_inside, kafka_outside):
            with closing(Wire(addresses[0])) as wire:
                brokers = wire.ask(core.MetadataRequest([]), core.MetadataResponse).brokers
                assert [f"{one.host}:{one.port}" for one in brokers] == addresses
                request = groups.FindCoordinatorRequest(coordinator_keys=list("abcdef"))
                for one in wire.ask(request, groups.FindCoordinatorResponse).coordinators:
                    assert f"{one.host}:{one.port}" == addresses[one.node_id - 1]

        del cluster.broker(3).settings["RINGLOG_EXTERNAL_LISTEN"]
        cluster.broker(3).settings["RINGLOG_KAFKA_EXTERNAL_ADVERTISE"] = kafka_outside[0]
        cluster.restart_broker(3)
        until(lambda: "brokers 1, 3 advertise the same address" in str(status_of(outside[0])))
        until(lambda: "broker 3 has no external listener" in str(status_of(outside[0])))


def test_brokers_do_not_use_the_addresses_of_clients(tmp_path, zookeeper):
    (tmp_path / "store").mkdir()
    cluster = LocalCluster(tmp_path, zookeeper.hosts)
    outside = [free_address() for _ in range(3)]
    with ExitStack() as stack:
        for broker, address in zip(cluster.brokers, outside, strict=True):
            dead_end = stack.enter_context(CuttingProxy(broker.address))
            dead_end.pause()
            broker.settings = {
                **LONG_SESSION,
                "RINGLOG_ADVERTISE": dead_end.address,
                "RINGLOG_EXTERNAL_LISTEN": address,
                "RINGLOG_OBJECT_STORE": f"file://{tmp_path}/store",
            }
        stack.enter_context(cluster)
        until(lambda: sum(one.connected for one in status_of(outside[0]).brokers) == 3)
        admin = stack.enter_context(Admin(outside[0]))
        admin.create_topic("jobs", 3)
        with BatchProducer(outside[0]) as producer:
            for partition in range(3):
                producer.schedule("jobs", b"x", partition=partition, delay_ms=1).result()
        with Consumer("jobs", group_id="g", group_mode="shared", bootstrap_servers=outside) as one:
            for _ in range(3):
                one.reject(one.poll(WAIT_TIMEOUT_S, 1)[0], "bad")
        until(lambda: admin.describe_group("g").lag == 0)
        until(lambda: admin.count_dead_letters("jobs", "g") == 3)
        done = ringlog("backup", "now", "-b", outside[0])
        assert done.returncode == 0, done.stderr


def test_external_listeners_require_keys_and_logins(tmp_path):
    native = free_address()
    kafka = free_address()
    with SecuredBroker(
        tmp_path, external_listen=native, kafka_listen=f"{HOST}:0", kafka_external_listen=kafka
    ) as broker:
        with Admin(native) as anonymous, pytest.raises(AuthenticationFailed):
            anonymous.list_topics()
        with Admin(native, credentials=broker.add_user("shop", topic="orders")) as shop:
            shop.create_topic("orders")
            with pytest.raises(NotAuthorized):
                shop.create_topic("other")
        with closing(Wire(kafka)) as wire:
            wire.send(core.MetadataRequest([]), 9)
            assert wire.is_closed_by_broker()


KAFKA = {"kafka_listen": "127.0.0.1:9092"}


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"external_listen": "192.0.2.1:6555"}, "no authentication"),
        ({"external_listen": "0.0.0.0:6555", "insecure": True}, "wildcard"),
        ({"external_listen": "127.0.0.2:5555"}, "same port"),
        ({"external_listen": "6555"}, "external_listen: '6555' is not HOST:PORT"),
        ({"external_advertise": "host:6555"}, "external_listen is not"),
        ({"kafka_external_listen": "127.0.0.1:9093"}, "kafka_listen is not"),
        ({**KAFKA, "kafka_external_listen": "192.0.2.1:9093"}, "no authentication"),
        ({**KAFKA, "kafka_external_listen": "192.0.2.1:9093", "broker_key": "k"}, "no encryption"),
        ({**KAFKA, "kafka_external_advertise": "host:9093"}, "kafka_external_listen is not"),
    ],
)
def test_unusable_external_settings_are_refused(settings, cause):
    with pytest.raises(ConfigError, match=cause):
        BrokerConfig(**settings)


def test_work_continues_across_a_broken_link(tmp_path):
    run_in_sandbox("tests.cluster.broken_link_run", tmp_path)


def test_connection_whose_packets_are_dropped_is_replaced(tmp_path):
    run_in_sandbox("tests.cluster.lost_path_run", tmp_path)


def run_in_sandbox(module, folder):
    if reason := sandbox.unavailable_reason():
        pytest.skip(reason)
    words = sandbox.inside(sys.executable, "-m", module, str(folder))
    done = subprocess.run(
        words, cwd=ROOT, env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
