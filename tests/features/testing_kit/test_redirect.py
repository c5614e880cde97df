"""`LocalBroker` and `LocalCluster`, in a program whose shell names a real cluster."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from ringlog.client import Admin, BatchProducer, Credentials, RinglogError
from ringlog.testing import LocalBroker, LocalCluster, servers
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.processes import environment
from tests.fixtures.software import ZOOKEEPER, require

pytestmark = pytest.mark.cluster

PROGRAM = """
import os, subprocess, sys
from ringlog.client import BatchProducer
from ringlog.testing import LocalBroker, LocalCluster

producer, shell = BatchProducer(), dict(os.environ)
send = lambda value: producer.send_and_wait("orders", value, timeout=60)
values = lambda servers: [record.value for record in servers.records("orders")]

send("before")
with {outer} as outer:
    outer.create_topic("orders")
    send("outer")
    with LocalBroker(auto_create_topics=True) as inner:
        send("inner")
        assert values(inner) == [b"inner"]
    send("outer again")
    with BatchProducer() as new:
        new.send_and_wait("orders", "new", timeout=60)
    command = [sys.executable, "-m", "ringlog", "produce", "orders"]
    subprocess.run(command, input=b"child\\n", check=True)
    assert values(outer) == [b"outer", b"outer again", b"new", b"child"]
assert os.environ == shell
send("after")
"""


@pytest.mark.parametrize("outer", ["LocalBroker(keys=True)", "LocalCluster(1)"])
def test_clients_use_the_innermost_block_and_then_return(outer):
    if "Cluster" in outer:
        require(*ZOOKEEPER)
    with LocalBroker(keys=True) as real:
        real.create_topic("orders")
        shell = environment(
            RINGLOG_BOOTSTRAP_SERVERS=real.address, RINGLOG_CREDENTIALS=str(real.credentials)
        )
        subprocess.run([sys.executable, "-c", PROGRAM.format(outer=outer)], env=shell, check=True)
        assert [record.value for record in real.records("orders")] == [b"before", b"after"]


def test_blocks_may_end_in_any_order(monkeypatch):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", f"{HOST}:{free_port()}")
    shell = dict(os.environ)
    with BatchProducer() as producer, ExitStack() as first, ExitStack() as second:
        plain = first.enter_context(LocalBroker())
        keyed = second.enter_context(LocalBroker(keys=True))
        with Admin(plain.address) as admin:  # it must not get the other broker's key
            assert admin.list_topics() == []
        first.close()
        assert os.environ["RINGLOG_BOOTSTRAP_SERVERS"] == keyed.address
        keyed.create_topic("orders")
        producer.send_and_wait("orders", "one", timeout=60)
        assert len(keyed.records("orders")) == 1
    assert os.environ == shell


def test_a_second_broker_need_not_redirect():
    with LocalBroker() as first, LocalBroker(redirect=False) as second, Admin() as admin:
        first.create_topic("first")
        second.create_topic("second")
        assert admin.list_topics() == ["first"]


def test_a_key_need_not_be_a_file(tmp_path):
    create_keys(keys := tmp_path / "keys")
    key = Credentials.load(keys / "admin.key")
    with LocalBroker(broker_key=keys / "broker.key", credentials=key), Admin() as admin:
        assert admin.list_topics() == []


@pytest.mark.parametrize(
    ("kind", "number"),
    [
        (LocalBroker, 0),
        (LocalBroker, 1),
        (lambda: LocalCluster(1), 0),
        (lambda: LocalCluster(1), 1),
    ],
)
def test_a_port_that_is_taken_meanwhile_is_replaced(monkeypatch, kind, number):
    if kind is not LocalBroker:
        require(*ZOOKEEPER)
    with socket.create_server((HOST, free_port())) as rival:
        ports = [free_port() for _ in range(number)] + [rival.getsockname()[1]]
        monkeypatch.setattr(servers, "free_port", lambda: ports.pop(0) if ports else free_port())
        with kind() as started:
            started.produce("orders", "one")
            assert ports == []
            assert str(rival.getsockname()[1]) not in started.address + started.kafka_address


def test_only_a_client_without_an_address_gets_the_key():
    def topic_list(*flags):
        command = [sys.executable, "-m", "ringlog", "topic", "list", *flags]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    with LocalBroker(keys=True) as broker:
        broker.create_topic("wages")
        with Admin() as admin:
            assert admin.list_topics() == ["wages"]
        assert "wages" in topic_list().stdout
        for named in ({"bootstrap_servers": broker.address}, {"credentials": ""}):
            with Admin(**named) as admin, pytest.raises(RinglogError, match="key"):
                admin.list_topics()
        with BatchProducer(broker.address) as producer, pytest.raises(RinglogError, match="key"):
            producer.send_and_wait("wages", "one", timeout=30)
        refused = topic_list("-b", broker.address)
        assert refused.returncode != 0
        assert "key" in refused.stderr
