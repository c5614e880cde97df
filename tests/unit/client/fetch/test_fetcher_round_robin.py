"""Whose turn it is."""

from ringlog.client.fetch.fetcher import Turns
from ringlog.client.fetch.partition_state import Chunk, Fetched, Slot
from ringlog.storage.types import TopicPartition


class Table:
    """Partitions that always have records, so many in a turn each."""

    def __init__(self, *sizes: int) -> None:
        self.sizes = sizes
        self.slots = [Slot(TopicPartition("t", number)) for number in range(len(sizes))]
        for slot in self.slots:
            slot.chunks.append(Chunk(slot, 0, Fetched(memoryview(b""))))
        self.turns = Turns(self.slots)

    def go(self, turns: int) -> list[int]:
        order = []
        for _ in range(turns):
            slot = self.turns.next()
            assert slot is not None
            order.append(slot.partition.partition)
            slot.had += self.sizes[order[-1]]
        return order


def test_among_equals_it_goes_round() -> None:
    table = Table(0, 0, 0)
    assert table.go(4) == [0, 1, 2, 0]
    assert table.turns.in_turn() == [*table.slots[1:], table.slots[0]]


def test_shares_are_counted_in_records() -> None:
    order = Table(100, 1, 10).go(333)
    assert [order.count(number) for number in range(3)] == [3, 300, 30]


def test_who_holds_back_saves_up_nothing() -> None:
    table = Table(5, 5)
    table.slots[1].paused = True
    assert table.go(50) == [0] * 50
    table.slots[1].paused = False
    assert table.go(4) == [1, 0, 1, 0]


def test_nobody_has_a_turn_without_records() -> None:
    table = Table(1)
    table.slots[0].chunks.clear()
    assert table.turns.next() is None
    assert Turns([]).next() is None


def test_what_is_taken_back_has_not_been_had() -> None:
    table = Table(5, 5, 5)
    assert table.go(6) == [0, 1, 2, 0, 1, 2]
    for slot, count in zip(table.slots, (0, 5, 10), strict=True):
        table.turns.take_back(slot, count)
    assert sorted(table.go(3)) == [1, 2, 2]
