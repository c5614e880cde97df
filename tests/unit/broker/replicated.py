"""Test harness for replication: a cluster of broker cores with one replicated partition."""

from collections.abc import Callable
from typing import Any

from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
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
    """Records the outcomes passed to a completion callback: an error, or None for success."""

    def __init__(self) -> None:
        self.ends: list[BrokerError | None] = []

    def on_complete(self, error: BrokerError | None) -> None:
        self.ends.append(error)


class Replicated(ClusterBench):
    """A cluster in which brokers 1 to `count` replicate the single partition of topic `t`.

    Broker 1 is the preferred leader. `spare` adds brokers that have no replica.
    `leader_balance_interval_ms` defaults to ten minutes, so that leader balancing does not move the
    leadership during a test.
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
        """Crash all brokers at the same instant."""
        for number in list(self.brokers):
            self._crash(number, mode)

    def partition_on(self, number: int) -> Partition:
        """Return a broker's replica of the partition, whether it is a leader or a follower."""
        slot = self.brokers[number].core.partitions.topics["t"].slots[0]
        assert slot.partition is not None, slot.error
        return slot.partition

    def leaders(self) -> list[int]:
        """Return the ids of all brokers that consider themselves leader, including stale ones."""
        topics = {n: b.core.partitions.topics.get("t") for n, b in self.brokers.items()}
        slots = {n: topic.slots.get(0) for n, topic in topics.items() if topic is not None}
        return [n for n, s in slots.items() if s and s.partition and s.partition.is_leader]

    @property
    def leader(self) -> int:
        """The id of the leader. Raises ValueError unless there is exactly one."""
        (leader,) = self.leaders()
        return leader

    def until(self, condition: Callable[[], object], patience_ms: int = 20_000) -> None:
        """Advance time until `condition` is true, and fail the test on timeout."""
        self.settle()
        for _ in range(patience_ms // 100):
            if condition():
                return
            self.advance(100)
        raise AssertionError("timed out waiting for the condition")

    def produce(self, *values: bytes, **named: Any) -> list[int]:
        """Produce one batch per value to the leader and return the batches' base offsets."""
        reply = self.brokers[self.leader].send_produce(*(batch(v) for v in values), **named)
        self.until(lambda: reply.done)
        return [row.base_offset for row in reply.body.results]  # type: ignore[union-attr]  # the reply is done

    def refetch(self, number: int) -> None:
        """Make a broker discard and re-replicate its log. Raise BrokerError on failure."""
        body = RefetchReplicaRequest("t", b"", 0, number, 10_000)
        reply = self.brokers[self.leader].send(m.ApiKey.REFETCH_REPLICA, body)
        self.until(lambda: reply.done)
        reply.result(m.Done)

    def replica_status(self, seen_by: int, number: int) -> ReplicaStatus:
        """Return the status of broker `number`'s replica as known to broker `seen_by`."""
        return self.replica_state(seen_by, number).state

    def replica_state(self, seen_by: int, number: int) -> ReplicaState:
        """Return the full state of broker `number`'s replica as known to broker `seen_by`."""
        return self.brokers[seen_by].core.cluster.gossip.states_of(UUID)[0][number]

    def bench(self, number: int) -> Bench:
        """Return the harness of a running broker."""
        return self.brokers[number]
