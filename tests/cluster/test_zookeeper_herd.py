"""A broker's death causes no thundering herd on ZooKeeper or on the other brokers.

The test counts the packets that ZooKeeper received (`zk_packets_received` in `mntr`), minus the
idle traffic of the surviving brokers, and the metadata responses that the clients received.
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
from tests.fixtures.clusters import (
    PARTITIONS,
    SHORT_SESSION,
    make_topic,
    status_of,
    wait_for_brokers,
)
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import ZooKeeperProcess

SCRIPT = Path(__file__).with_name("herd_of_clients.py")

CLIENTS_PER_PROCESS = 50
IDLE_S = 2
READS_PER_BROKER = 20
PEAK_RATE_PER_CLIENT = 16.0
"""The limit on metadata requests per client and second just after the failure.

A client that is waiting for a leader polls every 50 to 100 ms for about the length of an election
(see `routing/metadata_refresh.py`). Its backoff then doubles up to 1 s. The backoff resets
when the metadata changes, for example when the broker is deregistered or the controller changes.
"""
STEADY_RATE_PER_CLIENT = 2.0
"""The limit once the backoff has reached its maximum of 0.5 to 1 s (`retry_backoff_max_ms`)."""
STEADY_S = 2
"""The number of consecutive seconds for which the rate must stay within the lower limit.

This happens about 6 s after the kill: 2 s for ZooKeeper to notice it, and 4 s for the backoff to
grow.
"""


class Counts(NamedTuple):
    """The load caused by one broker failure."""

    reads: float
    """The packets above the idle rate that ZooKeeper received until the clients backed off."""
    idle_per_s: float
    """The packets per second that each idle broker sends."""
    metadata_per_s: list[float]
    """The rate of metadata responses to all clients, for each second."""


class Herd:
    """A set of `herd_of_clients.py` processes."""

    def __init__(self, processes: list[subprocess.Popen[str]]) -> None:
        self._processes = processes

    def count(self) -> tuple[int, int]:
        """Return the total number of metadata responses so far, and of open connections."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()
        lines = [self._line(process).split() for process in self._processes]
        return sum(int(line[0]) for line in lines), sum(int(line[1]) for line in lines)

    def rates_until_steady(self, steady_per_s: float) -> list[float]:
        """Sample the metadata response rate each second, until it stays at or below the limit.

        Each interval includes the time to query the processes at both ends, so a stall can only
        lower a rate.
        """
        pause = threading.Event()
        rates: list[float] = []
        start_s = time.monotonic()
        before = self.count()[0]
        while len(rates) < STEADY_S or max(rates[-STEADY_S:]) > steady_per_s:
            assert len(rates) < WAIT_TIMEOUT_S, rates
            next_start_s = time.monotonic() + 1
            pause.wait(1)
            after = self.count()[0]
            rates.append((after - before) / (time.monotonic() - start_s))
            start_s, before = next_start_s, after
        return rates

    @staticmethod
    def _line(process: subprocess.Popen[str]) -> str:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, "a process of clients ended"
        return line


@contextmanager
def herd(cluster: LocalCluster, clients: int) -> Iterator[Herd]:
    """Run `clients` producers and consumers during the block."""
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
    """A cluster in which broker 1 is the controller and has a short session timeout.

    The other brokers keep the default timeout, which survives a stall under this load. An expiry of
    their sessions would inflate the counts.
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


def measure_broker_death(cluster: LocalCluster, server: ZooKeeperProcess, clients: int) -> Counts:
    """Kill broker 1 while `clients` clients run, and measure the resulting load."""
    left = len(cluster.brokers) - 1
    pause = threading.Event()
    with herd(cluster, clients) as crowd, ThreadPoolExecutor(1) as pool:
        wait_for_brokers(cluster)
        before = packets(server)
        pause.wait(IDLE_S)
        idle_per_s = (packets(server) - before) / IDLE_S / len(cluster.brokers)
        rates = pool.submit(crowd.rates_until_steady, clients * STEADY_RATE_PER_CLIENT)
        present = int(server.mntr()["zk_ephemerals_count"])
        cluster.kill_broker(1)
        # Each `mntr` sample has both the number of ephemeral znodes and the packet count.
        seen: list[dict[str, str]] = [server.mntr()]

        def has_gone() -> bool:
            seen.append(server.mntr())
            return int(seen[-1]["zk_ephemerals_count"]) < present

        until(has_gone)
        gone_s = time.monotonic()
        per_s = rates.result()
        received = packets(server) - int(seen[-2]["zk_packets_received"])
        idle = idle_per_s * left * (time.monotonic() - gone_s)
        wait_for_brokers(cluster, [2, 3])
        return Counts(received - idle, idle_per_s, per_s)


def packets(server: ZooKeeperProcess) -> int:
    return int(server.mntr()["zk_packets_received"])


@pytest.mark.parametrize("clients", [50, pytest.param(200, marks=pytest.mark.long)])
def test_broker_death_with_many_clients_causes_bounded_load(
    cluster: LocalCluster,
    own_zookeeper: ZooKeeperProcess,
    clients: int,
) -> None:
    counts = measure_broker_death(cluster, own_zookeeper, clients)
    sys.stdout.write(f"{clients} clients: {counts}\n")  # shown by pytest -rP
    assert counts.reads <= READS_PER_BROKER * len(cluster.brokers), counts
    assert max(counts.metadata_per_s) <= clients * PEAK_RATE_PER_CLIENT, counts
