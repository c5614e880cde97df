"""A cluster broker survives running out of file descriptors, and limits connections at start-up."""

import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from ringlog.broker.peers.transport import MAX_PEER_CONNECTIONS
from ringlog.tools.launch.local_cluster import LocalBroker, LocalCluster
from tests.fixtures.clusters import SHORT_SESSION, make_topic, read, send, wait_for_brokers
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import ZooKeeperChroot

FEW_FILES = 16
"""A descriptor limit below what a broker keeps open, but above the number that it polls.

poll(2) fails if it is given more descriptors than the limit.
"""


@pytest.fixture
def cluster(
    tmp_path: Path, zookeeper: ZooKeeperChroot, proxy: CuttingProxy
) -> Iterator[LocalCluster]:
    """A single-broker cluster that reaches ZooKeeper through the proxy."""
    hosts = f"{proxy.address}/{zookeeper.hosts.partition('/')[2]}"
    # Use a long handshake timeout, so that only the connection limit closes connections.
    settings = {**SHORT_SESSION, "RINGLOG_HANDSHAKE_TIMEOUT_MS": "60000"}
    with LocalCluster(tmp_path, hosts, brokers=1, settings=settings) as made:
        wait_for_brokers(made)
        yield made


@contextmanager
def few_files(broker: LocalBroker) -> Iterator[None]:
    soft, hard = resource.prlimit(broker.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, (FEW_FILES, hard))
    yield
    resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, (soft, hard))


def test_broker_without_descriptors_reconnects_to_zookeeper_later(
    cluster: LocalCluster, proxy: CuttingProxy
) -> None:
    broker = cluster.broker(1)
    make_topic(cluster)
    send(cluster.addresses, b"before")
    with few_files(broker):
        proxy.cut()
        until(
            lambda: "cannot create a new ZooKeeper client" in broker.log() or not broker.is_running,
            timeout_s=WAIT_TIMEOUT_S,
        )
        assert broker.is_running
    wait_for_brokers(cluster)
    send(cluster.addresses, b"after")
    assert {tuple(values) for values in read(cluster.addresses)} == {(b"before", b"after")}


def connect_to_peer_port(broker: LocalBroker) -> socket.socket | None:
    host, _, port = broker.place.peer_address.partition(":")
    try:
        return socket.create_connection((host, int(port)), WAIT_TIMEOUT_S)
    except ConnectionRefusedError:
        return None


def test_peer_connection_limit_applies_while_start_waits_for_zookeeper(
    cluster: LocalCluster, proxy: CuttingProxy
) -> None:
    broker = cluster.broker(1)
    broker.stop()
    proxy.refuse()
    broker.settings = {**broker.settings, "RINGLOG_ZOOKEEPER_START_TIMEOUT_MS": "600000"}
    broker.spawn()
    with ExitStack() as stack:
        for _ in range(MAX_PEER_CONNECTIONS + 1):
            stack.enter_context(until(lambda: connect_to_peer_port(broker)))
        until(lambda: "closed a new connection" in broker.log())
        proxy.restore()
        broker.wait_until_ready()
