"""Measures what a broker spends on the other brokers, when idle and after one of them fails.

The cluster has no clients, and its invariants are not checked. Message counts are exact. CPU time
includes the simulated network and disks, and leaves out ZeroMQ, system calls and ZooKeeper.
"""

import time
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from ringlog.storage.types import Buffer
from ringlog.tools.frozen_heap import frozen_heap
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.checks.liveness import replicas_of
from ringlog.tools.simulator.cluster.options import Options, Topic
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.cluster.world import BOOT_US, ClusterWorld, logging_disabled
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.violation import Violation

PARTITIONS_PER_BROKER = 10
SETTLE_MS = 5_000
IDLE_MS = 5_000
FAILURE_MS = 10_000
"""Long enough for the elections, and for the dead broker's ZooKeeper session to expire."""


class Cost(NamedTuple):
    """What the running brokers spent in each simulated second, on average and at most."""

    messages: float
    sent_bytes: float
    cpu_ms: float
    max_cpu_ms: float


def measure(brokers: int, seed: int) -> dict[str, Cost]:
    """Return the costs of a cluster of this size, by phase.

    Raises:
        Violation: The cluster did not start, or a partition was left without a leader.
    """
    options = Options(
        brokers=brokers,
        topics=(Topic("t", PARTITIONS_PER_BROKER * brokers, 3, {}),),
        producers=0,
        consumers=0,
        send_ms=0,
        value_bytes=0,
        acks=-1,
        latency_us=100,
        sync_us=300,
        clock_rates=(1_000,) * brokers,
        ends_dark=False,
        troubles={},
        settings={},
    )
    with logging_disabled():
        return _MeteredWorld(seed, options).measure()


class _MeteredWorld(ClusterWorld):
    """Counts where its base class checks. A broker that exits stays down."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options=options)
        self._messages = self._bytes = self._last_ns = 0
        self._cpu_ns: Counter[int] = Counter()

    def on_event(self, broker: BrokerProcess) -> None:
        now_ns = time.process_time_ns()
        self._cpu_ns[broker.number] += now_ns - self._last_ns
        self._last_ns = now_ns

    def restart(self, broker: BrokerProcess) -> None:
        pass

    def _sent(self, sender: Process, to: int, frames: Sequence[Buffer]) -> None:  # noqa: ARG002  overrides
        self._messages += 1
        self._bytes += sum(map(len, frames))

    def measure(self) -> dict[str, Cost]:
        self._boot()
        self._until(self._has_leaders, BOOT_US, lambda: "not all partitions have a leader", "BOOT")
        self.events.run_until_ms(self.events.now_ms + SETTLE_MS)
        idle = self._cost_of(IDLE_MS)
        self.brokers[len(self.brokers)].crash(CrashMode.POWER_CUT)
        failure = self._cost_of(FAILURE_MS)
        if not self._has_leaders():
            raise Violation("LIVE", "a partition has no leader after the failure")
        return {"idle": idle, "one fails": failure}

    def _has_leaders(self) -> bool:
        return all(
            any(replica.is_leader for replica in replicas_of(self, place))
            for place in self.partitions
        )

    def _cost_of(self, duration_ms: int) -> Cost:
        # A full collection would otherwise charge one broker for the objects of all of them.
        with frozen_heap():
            self._messages = self._bytes = 0
            self._cpu_ns.clear()
            self._last_ns = time.process_time_ns()
            self.events.run_until_ms(self.events.now_ms + duration_ms)
        seconds = duration_ms / 1000
        broker_seconds = seconds * sum(broker.is_up for broker in self.brokers.values())
        return Cost(
            self._messages / broker_seconds,
            self._bytes / broker_seconds,
            self._cpu_ns.total() / 1e6 / broker_seconds,
            max(self._cpu_ns.values()) / 1e6 / seconds,
        )
