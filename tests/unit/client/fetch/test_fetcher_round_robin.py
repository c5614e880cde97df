"""Tests for fair scheduling between partitions."""

from ringlog.client.fetch.fetcher import FairScheduler
from ringlog.client.fetch.partition_state import Chunk, FetchedData, FetchState
from ringlog.storage.types import TopicPartition


class Table:
    """Partitions that always have records, each delivering a fixed number at a time."""

    def __init__(self, *sizes: int) -> None:
        self.sizes = sizes
        self.slots = [FetchState(TopicPartition("t", number)) for number in range(len(sizes))]
        for state in self.slots:
            state.chunks.append(Chunk(state, 0, FetchedData(memoryview(b""))))
        self.turns = FairScheduler(self.slots)

    def go(self, turns: int) -> list[int]:
        order = []
        for _ in range(turns):
            state = self.turns.next()
            assert state is not None
            order.append(state.partition.partition)
            state.delivered += self.sizes[order[-1]]
        return order


def test_ties_are_broken_round_robin() -> None:
    table = Table(0, 0, 0)
    assert table.go(4) == [0, 1, 2, 0]
    assert table.turns.round_robin() == [*table.slots[1:], table.slots[0]]


def test_shares_are_counted_in_records() -> None:
    order = Table(100, 1, 10).go(333)
    assert [order.count(number) for number in range(3)] == [3, 300, 30]


def test_blocked_partition_accumulates_no_credit() -> None:
    table = Table(5, 5)
    table.slots[1].paused = True
    assert table.go(50) == [0] * 50
    table.slots[1].paused = False
    assert table.go(4) == [1, 0, 1, 0]


def test_partition_without_records_is_not_chosen() -> None:
    table = Table(1)
    table.slots[0].chunks.clear()
    assert table.turns.next() is None
    assert FairScheduler([]).next() is None


def test_returned_records_do_not_count_as_delivered() -> None:
    table = Table(5, 5, 5)
    assert table.go(6) == [0, 1, 2, 0, 1, 2]
    for state, count in zip(table.slots, (0, 5, 10), strict=True):
        table.turns.refund(state, count)
    assert sorted(table.go(3)) == [1, 2, 2]
