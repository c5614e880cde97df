"""Run a broker or a three-broker cluster as child processes for a benchmark.

The processes have exited by the time the `with` block ends. If one exits early, the benchmark
fails.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from ringlog.client import Admin
from ringlog.tools.bench.watch import watched
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.local_cluster import PORTS_PER_BROKER, LocalCluster
from ringlog.tools.launch.ports import free_port, is_free
from ringlog.tools.launch.zookeeper_server import ZooKeeperServer

BROKERS = 3
READY_TIMEOUT_S = 60.0
TOPIC_TIMEOUT_MS = 180_000
_POLL_S = 0.2


def broker_of(program: Path | None, folder: Path, settings: Mapping[str, str]) -> BrokerProcess:
    """Return a broker of another installation's `ringlog` program, or with None of this one."""
    if program is None:
        return BrokerProcess(folder, settings=settings)
    # PYTHONPATH could make the other program run this installation's code.
    settings = {**settings, "PYTHONPATH": ""}
    command = [str(program.absolute())]
    return BrokerProcess(folder, name="other-broker", program=command, settings=settings)


def free_base_port() -> int:
    """Return a port for broker 1 of a cluster, such that those of the others are free too."""
    while True:
        port = free_port()
        if all(is_free(port + PORTS_PER_BROKER * number) for number in range(BROKERS)):
            return port


def watched_broker(broker: BrokerProcess) -> AbstractContextManager[None]:
    """Return a context manager that fails if the running `broker` exits during the block."""
    return watched(broker.name.replace("-", " "), broker.pid, broker.log_path)


@contextmanager
def running_broker(folder: Path, options: Sequence[str] = ()) -> Iterator[str]:
    """Run a broker with its data in `folder` during the block, and yield its address."""
    with running_process(BrokerProcess(folder, options)) as broker:
        yield broker.address


@contextmanager
def running_process(broker: BrokerProcess) -> Iterator[BrokerProcess]:
    """Start `broker`, and stop it at the end of the block."""
    try:
        broker.start()
        with watched_broker(broker):
            yield broker
        broker.stop()
    finally:
        broker.kill()


@contextmanager
def running_cluster(
    folder: Path,
    kafka_port: int | None = None,
    *,
    options: Sequence[str] = (),
    credentials: Path | None = None,
) -> Iterator[LocalCluster]:
    """Run ZooKeeper and three brokers in `folder`. Yield once all brokers see each other."""
    zookeeper = ZooKeeperServer(folder / "zookeeper", port=free_port())
    zookeeper.folder.mkdir()
    try:
        zookeeper.start()
        with (
            watched("ZooKeeper", zookeeper.pid, zookeeper.log_path),
            LocalCluster(
                folder, zookeeper.address, brokers=BROKERS, kafka_port=kafka_port, options=options
            ) as cluster,
            ExitStack() as watches,
        ):
            for broker in cluster.brokers:
                watches.enter_context(watched_broker(broker))
            for address in cluster.addresses:
                _wait_for_all_brokers(address, credentials)
            yield cluster
    finally:
        zookeeper.stop()


def create_topic_with_leaders(
    cluster: LocalCluster, name: str, *, partitions: int, replication_factor: int
) -> float:
    """Create a topic and wait until every partition has a leader. Return the elapsed seconds."""
    began_s = time.monotonic()
    with cluster.admin(request_timeout_ms=TOPIC_TIMEOUT_MS) as admin:
        admin.create_topic(name, partitions, replication_factor)
        while any(row.leader < 0 for row in admin.describe_topic(name).partitions):
            if time.monotonic() - began_s > TOPIC_TIMEOUT_MS / 1000:
                raise RuntimeError(f"timed out waiting for a leader for every partition of {name}")
            time.sleep(_POLL_S)
    return time.monotonic() - began_s


def _wait_for_all_brokers(address: str, credentials: Path | None) -> None:
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    with Admin(address, credentials=credentials) as admin:
        while True:
            seen = admin.describe_cluster()
            if len(seen.brokers) == BROKERS and seen.controller >= 0:
                return
            if time.monotonic() > deadline_s:
                raise RuntimeError(
                    f"timed out waiting for the broker at {address} to see a controller and "
                    f"all {BROKERS} brokers"
                )
            time.sleep(_POLL_S)
