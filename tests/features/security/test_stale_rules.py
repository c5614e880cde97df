"""A broker that has lost ZooKeeper, but not the other brokers, keeps old users and ACLs."""

import re
from contextlib import suppress
from types import SimpleNamespace

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import AuthenticationFailed, NotAuthorized, NotLeader
from ringlog.client.protocol import messages as m
from ringlog.client.runtime.credentials import Credentials
from ringlog.tools.cli import main
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.features.metrics.scraping import Scrape, metrics_address
from tests.fixtures.clusters import LONG_SESSION
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.secured import add_user
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperProcess

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


@pytest.fixture
def zones(tmp_path):
    """Broker 3 reaches ZooKeeper through a proxy, and follows one partition of topic `t`."""
    broker_key, admin_key = create_keys(tmp_path / "keys")
    options = ("--broker-key", str(broker_key), "--metrics-listen", "127.0.0.1:0")
    with (
        ZooKeeperProcess(tmp_path / "zookeeper") as zookeeper,
        CuttingProxy(zookeeper.address) as route,
    ):
        cluster = LocalCluster(
            tmp_path, zookeeper.address, options=options, zookeeper_of={3: route.address}
        )
        cluster.broker(1).settings = cluster.broker(2).settings = LONG_SESSION
        cluster.broker(3).settings = {"RINGLOG_RACK": "c"}
        login = {"bootstrap_servers": cluster.broker(1).address, "credentials": admin_key}
        with cluster, Admin(**login) as admin, BatchProducer(**login) as producer:
            until(lambda: sum(one.connected for one in admin.cluster_status().brokers) == 3)
            admin.create_topic("t", 3, 3)
            rows = admin.describe_topic("t").partitions
            number = next(one.partition for one in rows if 3 not in {one.leader, one.replicas[0]})
            yield SimpleNamespace(
                route=route,
                follower=cluster.broker(3),
                login=login,
                admin=admin,
                number=number,
                send=lambda value: producer.send("t", value, partition=number).result(),
            )


def fetch_from_follower(zones, key_file):
    credentials = Credentials.load(key_file)
    options = dict(credentials.client_options(credentials.broker_keys[0]))
    row = m.FetchPartition("t", b"", zones.number, 0, 1 << 20, allows_follower=True)
    with WireClient(zones.follower.address, options) as client:
        request = m.FetchRequest(0, 1, 1 << 20, [row])
        return client.call(m.ApiKey.FETCH, request, m.FetchResponse)[0].results[0]


def follower_metric(zones, name, **labels):
    return Scrape(metrics_address(zones.follower))(name, **labels)


def poll(reader):
    with suppress(NotAuthorized, AuthenticationFailed):
        return [one.value for one in reader.poll(0.1)]
    return []


def reader_at_follower(zones, key_file):
    login = {**zones.login, "credentials": key_file}
    reader = Consumer(client_rack="c", auto_offset_reset="earliest", **login)
    reader.assign([("t", zones.number)])

    def is_served_by_follower():
        before = follower_metric(zones, "bytes_out_total", topic="t")
        zones.send(b"public")
        until(lambda: poll(reader))
        return follower_metric(zones, "bytes_out_total", topic="t") != before

    until(is_served_by_follower)
    return reader


def test_a_cut_off_broker_is_named_and_serves_no_follower_reads(zones, capfd):
    admin, admin_key = zones.admin, zones.login["credentials"]

    def fails(*words):
        capfd.readouterr()
        address = zones.login["bootstrap_servers"]
        code = main([*words, "-b", address, "--credentials", str(admin_key)])
        text = " ".join(capfd.readouterr().err.split())
        assert bool(code) == ("running brokers have not confirmed" in text), text
        return re.search(r"running brokers have not confirmed it: (\d, )?3;", text)

    names = ("removed", "without-acl", "denied", "kept")
    keys = {name: add_user(admin, admin_key, name, "read", topic="t") for name in names}
    read_t = ("--topic", "t", "--operations", "read")

    def is_confirmed():  # a stall of the machine rightly gives the error
        admin.add_user("brief")
        return not fails("user", "remove", "brief")

    until(is_confirmed)
    with (
        reader_at_follower(zones, keys["removed"]) as removed,
        reader_at_follower(zones, keys["without-acl"]) as without_acl,
        reader_at_follower(zones, keys["kept"]) as kept,
    ):
        zones.route.refuse()
        zones.route.cut()
        until(lambda: not follower_metric(zones, "zookeeper_connected"))
        until(lambda: admin.describe_cluster().controller in {1, 2})
        assert fails("user", "remove", "removed")
        assert fails("acl", "remove", "without-acl", *read_t)
        assert fails("acl", "deny", "denied", *read_t)
        assert not fails("acl", "allow", "kept", "--topic", "other", "--operations", "read")

        zones.send(b"secret")
        until(lambda: b"secret" in poll(kept))
        assert fetch_from_follower(zones, keys["removed"]).error.code == NotLeader.error_code
        for _ in range(10):
            assert b"secret" not in poll(removed) + poll(without_acl)

    zones.route.restore()
    until(lambda: fetch_from_follower(zones, keys["kept"]).error is None)
    assert fetch_from_follower(zones, keys["denied"]).error.code == NotAuthorized.error_code
