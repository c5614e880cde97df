"""Fault Z8: a broker dies, and neither ZooKeeper nor the other brokers are overrun.

What is counted: requests that ZooKeeper received (`zk_packets_received` of `mntr`) less what the
brokers that are left send while nothing happens, and the metadata requests that were answered.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.clusters import PARTITIONS, SHORT_SESSION, await_whole, make_topic, status_of
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment
from tests.fixtures.waiting import PATIENCE_S, until
from tests.fixtures.zookeeper import ZooKeeperProcess

SCRIPT = Path(__file__).with_name("herd_of_clients.py")

CLIENTS_PER_PROCESS = 50
IDLE_S = 2
READS_PER_BROKER = 20
AT_FIRST_PER_CLIENT_AND_S = 16.0
"""A client that waits for a leader asks each 50 to 100 ms for about as long as an election takes
(`refresher.ELECTION_QUESTIONS`); then its pauses double to 1 s. They begin anew when an answer
brings something new: the broker has gone from the list, another one is the controller."""
CALM_PER_CLIENT_AND_S = 2.0
"""At the end of that the pause is 0.5 to 1 s (`retry_backoff_max_ms`)."""
CALM_S = 2
"""So many seconds in a row have to be calm. They come about 6 s behind the death: ZooKeeper notices
it within 2 s, and four more until the pauses are long again."""


class Counts(NamedTuple):
    """What one death cost."""

    reads: float
    """Packets ZooKeeper received until the clients were calm, beyond the idle ones."""
    idle_per_s: float
    """Packets that each broker sends while nothing happens."""
    metadata_per_s: list[float]
    """Metadata answers of all clients, second by second."""


class Herd:
    """Processes of clients."""

    def __init__(self, processes: "list[subprocess.Popen[str]]") -> None:
        self._processes = processes

    def count(self) -> tuple[int, int]:
        """(answers to metadata requests since the beginning, connections)."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()
        lines = [self._line(process).split() for process in self._processes]
        return sum(int(line[0]) for line in lines), sum(int(line[1]) for line in lines)

    def rates_until_calm(self, calm_per_s: float) -> list[float]:
        """Metadata answers per second, second by second, until so many were not exceeded.

        Each is counted over a time that has the asking in it at both ends: a stall makes it less.
        """
        pause = threading.Event()
        rates: list[float] = []
        start_s = time.monotonic()
        before = self.count()[0]
        while len(rates) < CALM_S or max(rates[-CALM_S:]) > calm_per_s:
            assert len(rates) < PATIENCE_S, rates
            next_start_s = time.monotonic() + 1
            pause.wait(1)
            after = self.count()[0]
            rates.append((after - before) / (time.monotonic() - start_s))
            start_s, before = next_start_s, after
        return rates

    @staticmethod
    def _line(process: "subprocess.Popen[str]") -> str:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, "a process of clients ended"
        return line


@contextmanager
def herd(cluster: LocalCluster, clients: int) -> Iterator[Herd]:
    """So many clients, at work."""
    sizes = [min(CLIENTS_PER_PROCESS, clients - n) for n in range(0, clients, CLIENTS_PER_PROCESS)]
    processes = [
        subprocess.Popen(
            [sys.executable, SCRIPT, cluster.bootstrap_servers, "orders", str(PARTITIONS), str(n)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env=environment(PYTHONPATH=str(ROOT)),
        )
        for n in sizes
    ]
    try:
        made = Herd(processes)
        for process in processes:
            assert made._line(process) == "ready\n"
        # Each consumer has a connection to every broker.
        until(lambda: made.count()[1] >= clients * 2)
        yield made
    finally:
        for process in processes:
            process.kill()
            process.communicate()


@pytest.fixture
def cluster(tmp_path: Path, own_zookeeper: ZooKeeperProcess) -> Iterator[LocalCluster]:
    """Broker 1 is the controller, and ZooKeeper notices its death soon.

    The sessions of the others outlive a stall of this machine under so many clients: they would be
    counted.
    """
    made = LocalCluster(tmp_path / "brokers", own_zookeeper.address)
    made.broker(1).settings = SHORT_SESSION
    try:
        made.start_broker(1)
        until(lambda: status_of(made.addresses[0]).controller == 1)
        with made:
            make_topic(made)
            yield made
    finally:
        made.kill()


def death(cluster: LocalCluster, server: ZooKeeperProcess, clients: int) -> Counts:
    """Kill broker 1 under that many clients, and count."""
    left = len(cluster.brokers) - 1
    pause = threading.Event()
    with herd(cluster, clients) as crowd, ThreadPoolExecutor(1) as aside:
        await_whole(cluster)
        before = packets(server)
        pause.wait(IDLE_S)
        idle_per_s = (packets(server) - before) / IDLE_S / len(cluster.brokers)
        rates = aside.submit(crowd.rates_until_calm, clients * CALM_PER_CLIENT_AND_S)
        present = int(server.mntr()["zk_ephemerals_count"])
        cluster.kill_broker(1)
        # One answer tells that its nodes have gone and how much had come by then.
        seen: list[dict[str, str]] = [server.mntr()]

        def has_gone() -> bool:
            seen.append(server.mntr())
            return int(seen[-1]["zk_ephemerals_count"]) < present

        until(has_gone)
        gone_s = time.monotonic()
        per_s = rates.result()
        received = packets(server) - int(seen[-2]["zk_packets_received"])
        idle = idle_per_s * left * (time.monotonic() - gone_s)
        await_whole(cluster, [2, 3])
        return Counts(received - idle, idle_per_s, per_s)


def packets(server: ZooKeeperProcess) -> int:
    return int(server.mntr()["zk_packets_received"])


@pytest.mark.parametrize("clients", [50, pytest.param(200, marks=pytest.mark.long)])
def test_z8_a_broker_dies_under_many_clients(
    cluster: LocalCluster,
    own_zookeeper: ZooKeeperProcess,
    clients: int,
) -> None:
    counts = death(cluster, own_zookeeper, clients)
    sys.stdout.write(f"{clients} clients: {counts}\n")  # pytest -rP shows it
    assert counts.reads <= READS_PER_BROKER * len(cluster.brokers), counts
    assert max(counts.metadata_per_s) <= clients * AT_FIRST_PER_CLIENT_AND_S, counts
