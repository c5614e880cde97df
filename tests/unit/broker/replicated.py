"""A cluster of cores with one replicated topic, for tests of what replicas do together."""

import random
from collections.abc import Callable
from typing import Any

from ringlog.broker.peers.replica_states import Holding, HoldingState
from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import BrokerError
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import RefetchReplicaRequest
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, batch

UUID = bytes(range(16))


class Waiter:
    """A wait, and how it ended."""

    def __init__(self) -> None:
        self.ends: list[BrokerError | None] = []

    def ended(self, error: BrokerError | None) -> None:
        self.ends.append(error)


class Replicated(ClusterBench):
    """Brokers 1 to `count`, each with a replica of the one partition of topic `t`; 1 is preferred.

    `spare` more hold nothing.

    `leader_balance_interval_ms` is long unless a test sets it: leadership stays where it is.
    """

    def __init__(
        self,
        count: int = 3,
        *,
        spare: int = 0,
        **settings: Any,
    ) -> None:
        super().__init__(count + spare, **{"leader_balance_interval_ms": 600_000, **settings})
        replicas = tuple(range(1, count + 1))
        rows = (Assignment(replicas, directories=tuple(f"directory-uuid-{n}" for n in replicas)),)
        topic = TopicInfo("t", UUID, TopicState.CREATING, {}, rows, 1)
        controller = next(r for n, r in self.registries.items() if self.shared.controller_id == n)
        controller.create_topic(topic)
        self.settle()
        self.advance(1000)

    def crash_all(self, mode: CrashMode) -> None:
        """All brokers end at this moment."""
        for number in list(self.brokers):
            bench = self.brokers.pop(number)
            self._disks[number] = bench.disk.crash(random.Random(number), mode)
            self.registries.pop(number).close()
            self.links.pop(number)

    def part_of(self, number: int) -> Partition:
        """The partition at one broker, leader or not."""
        slot = self.brokers[number].core.partitions.topics["t"].slots[0]
        assert slot.partition is not None, slot.error
        return slot.partition

    def leaders(self) -> list[int]:
        """Brokers that lead, each in a term of its own."""
        topics = {n: b.core.partitions.topics.get("t") for n, b in self.brokers.items()}
        slots = {n: topic.slots.get(0) for n, topic in topics.items() if topic is not None}
        return [n for n, s in slots.items() if s and s.partition and s.partition.is_leader]

    @property
    def leader(self) -> int:
        """The only broker that leads."""
        (leader,) = self.leaders()
        return leader

    def until(self, condition: Callable[[], object], patience_ms: int = 20_000) -> None:
        """Let time pass until something holds."""
        self.settle()
        for _ in range(patience_ms // 100):
            if condition():
                return
            self.advance(100)
        raise AssertionError("waited in vain")

    def produce(self, *values: bytes, **named: Any) -> list[int]:
        """One batch for each value to the leader, acknowledged."""
        reply = self.brokers[self.leader].send_produce(*(batch(v) for v in values), **named)
        self.until(lambda: reply.done)
        return [row.base_offset for row in reply.body.results]  # type: ignore[union-attr]  # done

    def refetch(self, number: int) -> None:
        """Have a broker give its replica up and fetch it anew. Raises BrokerError."""
        body = RefetchReplicaRequest("t", b"", 0, number, 10_000)
        reply = self.brokers[self.leader].send(m.ApiKey.REFETCH_REPLICA, body)
        self.until(lambda: reply.done)
        reply.result(m.Done)

    def row(self, seen_by: int, number: int) -> HoldingState:
        """What a broker knows of another's replica."""
        return self.row_of(seen_by, number).state

    def row_of(self, seen_by: int, number: int) -> Holding:
        """The same, with all that was told."""
        return self.brokers[seen_by].core.cluster.mesh.rows_of(UUID)[0][number]

    def bench(self, number: int) -> Bench:
        """One broker."""
        return self.brokers[number]
