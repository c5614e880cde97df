"""Tests for the sender on connections with high latency, low bandwidth or both."""

import heapq

import pytest

from ringlog.client.network.connections.flow_control import SPAN_MS
from ringlog.client.producer.sending.effects import Produce
from tests.unit.client.producer_world import World

STEP_MS = 100
VALUE = bytes(20_000)
"""One value is sent per step, which gives 200 kB/s."""


class Link:
    """A simulated connection to a broker that accepts every batch."""

    def __init__(self, bytes_per_ms: int, trip_ms: int = 0, commit_ms: int = 0) -> None:
        self.bytes_per_ms, self.trip_ms, self.commit_ms = bytes_per_ms, trip_ms, commit_ms
        self.world = World(linger_ms=0)
        self.world.lead(1, 1, 1, 1)
        self.world.ack_first_batch()
        self.queue_ms = 0
        """The longest time that a request was queued before transmission."""
        self.carried_bytes = 0
        self._free_ms = self._count = 0
        self._answers: list[tuple[int, int, Produce]] = []

    def run(self, seconds: int) -> None:
        world, self.queue_ms, self.carried_bytes = self.world, 0, 0
        for step in range(seconds * 1_000 // STEP_MS):
            world.open(VALUE, partition=step % 4)
            self._carry()
            world.now_ms += STEP_MS
            while self._answers and self._answers[0][0] <= world.now_ms:
                _, _, produce = heapq.heappop(self._answers)
                world.answer(produce, *(0 for _ in produce.batches))
                self.carried_bytes += produce.transfer.size_bytes
                self._carry()

    def _carry(self) -> None:
        world = self.world
        sent, world.sent = world.sent, []
        for one in sent:
            self._free_ms = max(self._free_ms, world.now_ms)
            self._free_ms += one.transfer.size_bytes // self.bytes_per_ms
            self.queue_ms = max(self.queue_ms, self._free_ms - world.now_ms)
            self._count += 1
            due_ms = self._free_ms + self.trip_ms + (self.commit_ms if one.batches else 0)
            heapq.heappush(self._answers, (due_ms, self._count, one))


@pytest.mark.parametrize(
    ("trip_ms", "commit_ms"), [(SPAN_MS, 0), (3_000, 0), (0, 4_000), (2_200, 1_500)]
)
def test_fast_connection_keeps_its_throughput_when_latency_rises(
    trip_ms: int, commit_ms: int
) -> None:
    link = Link(10_000)
    link.run(1)
    link.trip_ms, link.commit_ms = trip_ms, commit_ms
    link.run(30)
    assert [one.error for one in link.world.ended if one.error] == []
    assert link.carried_bytes >= 200 * (29_000 - trip_ms - commit_ms)


def test_slow_connection_is_not_overfilled_when_latency_drops() -> None:
    link = Link(10_000, trip_ms=3_000)
    link.run(8)
    link.bytes_per_ms, link.trip_ms = 100, 0
    link.run(30)
    link.run(10)
    assert link.queue_ms <= SPAN_MS * 3 // 2
    assert link.carried_bytes >= 100 * 8_000
