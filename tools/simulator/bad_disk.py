"""Gives one broker a disk that stays hung, very slow or full, and checks that all work finishes.

The disk is repaired only after the checks, so nothing can pass by waiting for it.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from ringlog.broker.runtime.coroutines import Task
from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.errors import InvalidPartitions, UnknownTopic
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader, Route
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.admin_workload import SCRATCH_TOPICS
from ringlog.tools.simulator.cluster.broker_process import RESERVE_BYTES
from ringlog.tools.simulator.transactions.worker import send
from ringlog.tools.simulator.violation import Violation

if TYPE_CHECKING:
    from ringlog.tools.simulator.cluster.world import ClusterWorld

FAILOVER_MS = 20_000
"""The time, on the slowest broker's clock, after which everything must work again."""
FINISH_US = 60_000_000
"""The time limit for the work. A group may need many attempts and sessions for a bad record."""
CHECK_US = 500_000
TIMEOUT_MS = 5_000
OLD_TOPIC = "before-the-fault"
NEW_TOPIC = "during-the-fault"
_ALREADY_DONE: dict[type, type] = {
    m.AddPartitionsRequest: InvalidPartitions,
    m.DeleteTopicRequest: UnknownTopic,
}


class BadDisk:
    """One lasting disk fault in a quiescent cluster."""

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self._rng = world.stream("bad disk")
        self._client = world.client("operator")
        self._waits_for = ""
        """The admin request that has not succeeded yet, or empty."""
        # The controller has the most roles to lose, so it is chosen more often.
        controller = world.registry_service.shared.controller_id
        self._victim = world.brokers[self._rng.choice([controller, controller, *world.brokers])]

    def run(self, kind: str) -> None:
        """Inject the fault and check the work. The caller ends the fault and the load."""
        world = self._world
        if not self._tolerates_a_failure():
            return
        world.checker.counts[f"outage {kind}"] += 1
        world.events.record_output(kind.encode(), f"outage: {kind} on {self._victim.name}")
        # A broker whose clock is still over an hour behind would refuse the records' timestamps.
        for broker in world.brokers.values():
            broker.clock.wall_skew_ms = max(0, broker.clock.wall_skew_ms)
        # A broker reports a full disk for a while after the earlier faults have ended.
        self._wait_for(self._disks_in_trouble)
        self._client.call(Task(self._create(OLD_TOPIC)).resume)
        self._wait_for(list)
        self._inject(kind)
        world.start_light_load()
        self._pass(FAILOVER_MS * 1_000_000 // min(1_000, *world.options.clock_rates))
        self._check_status("disk_full" if kind == "one-full-disk" else "disk_stalled")
        unfinished_load = world.watch_light_load()
        self._client.call(Task(self._administer()).resume)
        self._wait_for(unfinished_load)

    def _disks_in_trouble(self) -> Iterator[str]:
        for broker in self._world.brokers.values():
            if broker.core is None or broker.core.partitions.space.is_full:
                yield f"{broker.name} has not recovered"

    def _wait_for(self, unfinished_load: Callable[[], Iterable[str]]) -> None:
        """Run until the admin requests have succeeded, and `unfinished_load` yields nothing."""
        world = self._world
        end_us = world.events.now_us + FINISH_US
        self._pass(CHECK_US)
        while unfinished := [*filter(None, [self._waits_for]), *unfinished_load()]:
            if world.events.now_us >= end_us:
                raise Violation("PROGRESS", f"{self._victim.name}'s disk: {unfinished[:3]}")
            self._pass(CHECK_US)

    def _tolerates_a_failure(self) -> bool:
        """Return True if the workload would also go on with any one broker dead."""
        directories = {broker.directory_id for broker in self._world.brokers.values()}
        return all(
            len(directories.intersection(row.directories)) >= 3
            for topic in self._world.topics.values()
            if topic.name not in SCRATCH_TOPICS
            for row in topic.partitions
        )

    def _inject(self, kind: str) -> None:
        victim = self._victim
        if kind == "one-hung-disk":
            victim.speed.hang(self._world.events.now_us)
        elif kind == "one-slow-disk":
            victim.speed.extra_us = self._rng.choice((2_500_000, 6_000_000, 15_000_000))
        else:
            used_bytes = victim.disk.capacity_bytes - victim.disk.free_bytes()
            victim.disk.capacity_bytes = used_bytes + self._rng.choice((0, RESERVE_BYTES // 2))

    def _pass(self, duration_us: int) -> None:
        events = self._world.events
        end_us = events.now_us + duration_us
        while events.now_us < end_us and events.step():
            pass

    def _check_status(self, kind: str) -> None:
        for broker in self._world.brokers.values():
            assert broker.core is not None, "no disk fault of this kind stops a broker"
            status = ClusterStatus.of(next(filter(None, broker.core.status.in_steps())))
            if (kind, self._victim.number) not in {(p.kind, p.broker_id) for p in status.problems}:
                raise Violation("STATUS", f"{broker.name} lists no {kind} on {self._victim.name}")

    async def _administer(self) -> None:
        await self._create(NEW_TOPIC)
        for name in (OLD_TOPIC, NEW_TOPIC):
            await self._call(AT_CONTROLLER, m.AddPartitionsRequest(name, 3, TIMEOUT_MS))
            await self._call(
                AT_CONTROLLER, m.AlterTopicRequest(name, {"retention.ms": "-1"}, TIMEOUT_MS)
            )
            for number in range(3):
                leader = AtLeader(name, number)
                rows = [m.ProducePartition(name, b"", number)]
                batch = encode_batch([b"record"], timestamps=1)
                await self._call(leader, m.ProduceRequest(m.ACKS_ALL, TIMEOUT_MS, rows), batch)
                await self._call(leader, m.DeleteRecordsRequest(name, b"", number, 1, TIMEOUT_MS))
            await self._call(AT_CONTROLLER, m.DeleteTopicRequest(name, b"", TIMEOUT_MS))

    async def _create(self, name: str) -> None:
        config = {"retention.ms": "-1"}
        request = m.CreateTopicRequest(name, 2, 3, config, self._rng.randbytes(16), TIMEOUT_MS)
        await self._call(AT_CONTROLLER, request)

    async def _call(self, route: Route, body: m.Message, *frames: Buffer) -> None:
        self._waits_for = repr(body)
        answer = await send(self._client, route, body, frames)
        # As for `Admin`, an attempt without an answer may have made the change already.
        is_repeat = answer.lost and isinstance(answer.error, _ALREADY_DONE.get(type(body), ()))
        if answer.error is not None and not is_repeat:
            raise Violation("PROGRESS", f"{self._victim.name}'s disk: {body}: {answer.error!r}")
        self._waits_for = ""
