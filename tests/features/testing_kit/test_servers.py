"""`LocalBroker`, `LocalCluster` and the pytest plugin."""

import os
import subprocess
import sys
import tempfile

import pytest

from ringlog.broker.config.broker import ConfigError
from ringlog.client import Admin, Consumer
from ringlog.client.errors import AuthenticationFailed, InvalidArgument
from ringlog.envelope import Envelope
from ringlog.testing import LocalBroker, LocalCluster, StartFailed
from ringlog.testing.plugin import ringlog_cluster  # noqa: F401 a fixture
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.ports import is_free
from tests.features.kafka.clients import consume
from tests.fixtures.software import ZOOKEEPER, needs
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


def is_down(address):
    return is_free(int(address.rpartition(":")[2]))


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_broker_keeps_its_address_and_records_and_leaves_nothing_behind(temporary):
    sent = Envelope(source="shop", type="sold", payload={"total": 3})
    with LocalBroker() as broker:
        address, kafka_address = broker.address, broker.kafka_address
        broker.produce("orders", sent, key="anna")
        broker.kill()
        assert is_down(address)
        broker.restart()
        broker.produce("orders", "second", None)
        broker.restart()
        first, *others = broker.records("orders")
        assert broker.address == address
        assert consume(kafka_address, 3, "orders")[1].value() == b"second"
        assert address in broker.log()
        with pytest.raises(InvalidArgument, match="no broker 2"):
            broker.kill(2)
    assert (first.key, Envelope.from_record(first)) == (b"anna", sent)
    assert [record.value for record in others] == [b"second", None]
    assert is_down(address)
    assert not list(temporary.iterdir())
    with pytest.raises(InvalidArgument, match="not running"):
        broker.restart()


def test_misspelled_setting_is_reported(temporary):
    with pytest.raises(ConfigError, match="did you mean max_topics"):
        LocalBroker(max_topic=1)
    with pytest.raises(StartFailed, match="MAX_TOPICS"), LocalBroker(max_topics="many"):
        pass
    assert not list(temporary.iterdir())


def test_broker_dies_with_a_test_process_that_crashes(tmp_path):
    program = """
import os
from ringlog.testing import LocalBroker
with LocalBroker(directory=".") as broker:
    print(broker.address, flush=True)
    os._exit(0)
"""
    address = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    until(lambda: is_down(address))


@needs(*ZOOKEEPER)
def test_cluster_fails_over_and_restarts_a_broker(ringlog_cluster):  # noqa: F811 the fixture
    cluster, seen = ringlog_cluster, []
    assert os.environ["RINGLOG_BOOTSTRAP_SERVERS"] == cluster.address
    cluster.produce("orders", "before")
    with Admin() as admin:
        assert sorted(admin.describe_topic("orders").partitions[0].replicas) == [1, 2, 3]
    with Consumer("orders", group_id="billing") as consumer:
        cluster.kill(old := cluster.leader("orders"))
        assert cluster.leader("orders") != old
        cluster.produce("orders", "after")
        consumer.run(lambda record: seen.append(record.value), until_end=True)
    assert seen == [b"before", b"after"]
    cluster.restart(old)
    assert not any(map(is_down, cluster.address.split(",")))
    assert [message.value() for message in consume(cluster.kafka_address, 2, "orders")] == seen
    assert [record.value for record in cluster.records("orders")] == seen


@needs(*ZOOKEEPER)
@pytest.mark.parametrize(
    ("variable", "advice"),
    [("JAVA_HOME", "no java in .*apt-get install"), ("ZOOKEEPER_HOME", "set ZOOKEEPER_HOME")],
)
def test_missing_software_is_reported(temporary, monkeypatch, variable, advice):
    monkeypatch.setenv(variable, str(temporary))
    with pytest.raises(StartFailed, match=f"needs Java and ZooKeeper.*{advice}"), LocalCluster(3):
        pass
    assert not list(temporary.iterdir())


def test_loading_the_plugin_imports_no_client_or_library():
    program = """
import sys, pytest
before = set(sys.modules)
import ringlog.testing.plugin
print(*set(sys.modules) - before)
"""
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert set(loaded) == {
        "ringlog",
        "ringlog._uncompiled",
        "ringlog.testing",
        "ringlog.testing.plugin",
    }


@pytest.mark.parametrize("kind", [LocalBroker, pytest.param(LocalCluster, marks=needs(*ZOOKEEPER))])
def test_servers_with_keys_add_users_and_enforce_their_rights(kind):
    with kind(keys=True) as servers:
        servers.produce("orders", "first")
        servers.create_topic("wages")
        key = servers.add_user("billing", "read", topic="orders*")
        for address in servers.address.split(","):
            with Admin(address, credentials=key) as admin:
                assert admin.list_topics() == ["orders"]
        with Admin(servers.address, credentials="") as admin, pytest.raises(AuthenticationFailed):
            admin.list_topics()
        assert [record.value for record in servers.records("orders")] == [b"first"]


def test_broker_uses_given_keys_and_ignores_the_variable_if_it_has_none(tmp_path, monkeypatch):
    broker_key, admin_key = create_keys(tmp_path)
    with LocalBroker(broker_key=broker_key, credentials=admin_key) as broker:
        broker.produce("orders", "first")
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(admin_key))
    with LocalBroker() as broker:
        broker.produce("orders", "first")
        with pytest.raises(InvalidArgument, match="keys=True"):
            broker.add_user("billing")
