"""Holds one fault for a long time, and checks that the status names a problem if work is stuck.

The faults in `cluster.faults` end within seconds, and hide work that waits until they end.
Whether work is stuck is judged by what the clients get done, not by what the brokers believe.
"""

from collections import Counter
from typing import TYPE_CHECKING

from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.protocol.health import WARNING
from ringlog.tools.history.checker import STORED
from ringlog.tools.simulator.violation import Violation

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld

STUCK_US = 30_000_000
DURATION_US = 40_000_000
CHECK_US = 1_000_000
GROUP = "the group"


class Outage:
    """One lasting fault in a quiescent cluster, under a light load."""

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self._rng = world.stream("outage")
        self._asked, self._done = self._count_work()
        self._waiting_since_us: dict[str, int] = {}

    def run(self, kind: str) -> None:
        """Inject the fault and watch the cluster. The caller ends the fault and the load."""
        world = self._world
        world.checker.counts[f"outage {kind}"] += 1
        world.events.record_output(kind.encode(), f"outage: {kind}")
        self._inject(kind)
        world.start_light_load()
        for _ in range(DURATION_US // CHECK_US):
            check_us = world.events.now_us + CHECK_US
            while world.events.now_us < check_us and world.events.step():
                pass
            for work in self._stuck_work():
                world.checker.counts["stuck work"] += 1
                self._check_status(work)

    def _inject(self, kind: str) -> None:
        world = self._world
        if kind == "hung-disks":
            for broker in world.brokers.values():
                broker.speed.hang(world.events.now_us)
            return
        names = [broker.name for broker in world.brokers.values()]
        one, *others = self._rng.sample(names, len(names))
        directions = {
            "link": [(one, others[0]), (others[0], one)],
            "one-way-link": [(one, others[0])],
            "one-way-broker": [(other, one) for other in others],
            "all-links": [(a, b) for a in names for b in names if a != b],
        }
        for direction in directions[kind]:
            world.network.cut(direction)
        for name in names:
            world.peers.start_timeouts(name)
            world.clients.start_timeouts(name)

    def _count_work(self) -> tuple[Counter[str], Counter[str]]:
        """Return how much each partition and the group were asked to do, and have done."""
        writes = self._world.history.writes.values()
        asked = Counter(str(one.partition) for one in writes)
        done = Counter(str(one.partition) for one in writes if one.state == STORED)
        if self._world.group_workload is not None:
            asked[GROUP] = done.total()
            done[GROUP] = self._world.group_workload.progress
        return asked, done

    def _stuck_work(self) -> list[str]:
        now_us = self._world.events.now_us
        asked, done = self._count_work()
        for work in asked:
            if done[work] != self._done[work]:
                self._waiting_since_us.pop(work, None)
            elif asked[work] != self._asked[work]:
                self._waiting_since_us.setdefault(work, now_us)
        self._asked = asked
        self._done = done
        return [work for work, us in self._waiting_since_us.items() if now_us - us >= STUCK_US]

    def _check_status(self, work: str) -> None:
        for broker in self._world.brokers.values():
            if broker.core is None or not broker.is_serving:
                continue
            status = ClusterStatus.of(next(filter(None, broker.core.status.in_steps())))
            if all(one.severity == WARNING for one in status.problems):
                text = f"{work} has been stuck for 30 s, but {broker.name} names no problem"
                raise Violation("STATUS", text)
