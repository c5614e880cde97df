"""One lot at a time over two partitions, step by step."""

from collections.abc import Collection

import pytest

from ringlog.client.fetch.partition_state import Chunk, Fetched, Slot
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.in_flight import Held
from ringlog.client.group.poison_isolation import Solo
from ringlog.client.group.range_reader import Reading, Wanted
from ringlog.client.protocol.groups import (
    NO_LOT,
    Grant,
    GroupSettings,
    LedgerView,
    Retry,
    SettleResult,
)
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

UUID = b"u" * 16
ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)


class World:
    """Partition 0 is careful until 3, partition 1 is not; both have fetched records."""

    def __init__(self, *retries: Retry) -> None:
        self.held = Held()
        self.holdings = {}
        for partition, careful in ((ZERO, 3), (ONE, 0)):
            ledger = LedgerView(0, -1, [], list(retries) if careful else [], [], careful)
            handed = self.held.hold(partition)
            one = Holding(
                Grant("t", UUID, partition.partition, 1, ledger), handed, self.held, GroupSettings
            )
            one.take_ledger(ledger, 0)
            one.slot = Slot(partition)
            one.slot.start_at(0)
            one.slot.fetch_from = 10
            one.slot.chunks.append(Chunk(one.slot, 0, Fetched(memoryview(b""))))
            one.reading = Reading(handed, self.held, UUID)
            self.holdings[partition] = one
        self.zero, self.one = self.holdings[ZERO], self.holdings[ONE]
        self.solo = Solo(self.held)

    def turn(
        self, now_ms: int = 0, *, is_open: bool = True, paused: Collection[TopicPartition] = ()
    ) -> dict[TopicPartition, int]:
        self.held.ask()
        return self.solo.turn(self.holdings, paused, now_ms, is_open=is_open)

    def end_lot(self, holding: Holding, paused: Collection[TopicPartition] = ()) -> None:
        """The coordinator is told that it is over; nothing else goes on until it has answered."""
        assert self.turn(paused=paused) == {holding.partition: NO_LOT}
        assert self.solo.is_active
        self.solo.on_named(holding, range(NO_LOT, NO_LOT + 1))

    def hand(self, holding: Holding, offset: int) -> Record:
        record = Record(*holding.partition, offset, -1, None, b"", ())
        self.held.hand(holding.handed, [record])
        assert holding.slot is not None
        holding.slot.position = offset + 1
        return record

    def settle(self, holding: Holding, record: Record, committed: int = 0) -> None:
        self.held.ack(record)
        holding.handed.collect()
        holding.request(tells=True)
        holding.on_stored(SettleResult(committed, [], [], False), 0)


def test_a_record_is_named_when_all_else_is_settled_then_let_through_then_the_next() -> None:
    world = World()
    other = world.hand(world.one, 0)
    assert world.turn() == {}
    assert world.solo.is_active
    world.settle(world.one, other)
    assert world.turn() == {ZERO: 0}
    world.zero.request(tells=False, alone=0)
    assert world.turn() == {}
    assert not world.zero.lot
    world.zero.on_stored(SettleResult(0, [], [], False), 0)
    world.solo.on_named(world.zero, range(1))
    assert world.zero.lot == range(1)
    record = world.hand(world.zero, 0)
    assert world.turn() == {}
    world.settle(world.zero, record, 1)
    assert world.turn() == {ZERO: 1}


def test_a_record_whose_naming_is_lost_or_held_back_is_named_again() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    # The line was held back: nothing was sent.
    assert world.turn() == {ZERO: 0}
    world.zero.request(tells=False, alone=0)
    assert world.turn() == {}
    world.zero.on_lost()
    assert world.turn() == {ZERO: 0}


def test_a_retry_goes_first_when_it_is_due_with_its_attempt_and_one_record_of_it() -> None:
    world = World(Retry(0, 2, 3, 50))
    # Both wait: the main path passes over them, and what follows has its turn meanwhile.
    assert world.turn(0) == {ZERO: 2}
    world = World(Retry(0, 2, 3, 50))
    assert world.turn(50) == {ZERO: 0}
    world.solo.on_named(world.zero, range(1))
    assert world.zero.reading is not None
    assert list(world.zero.reading.wanted) == [Wanted(0, 1, 3)]
    assert [(one.start, one.end) for one in world.zero.retries] == [(1, 2)]
    world.zero.reading.wanted.clear()
    world.end_lot(world.zero)
    assert world.turn(50) == {ZERO: 1}


def test_nothing_begins_while_nothing_may_be_handed_out() -> None:
    world = World()
    assert world.turn(is_open=False) == {}
    assert not world.solo.is_active


def test_a_partition_that_goes_away_ends_its_turn_and_keeps_what_was_to_come() -> None:
    world = World(Retry(0, 1, 2, 0))
    assert world.turn() == {ZERO: 0}
    world.zero.is_revoked = True
    world.end_lot(world.zero)
    assert world.turn() == {}
    assert not world.solo.is_active
    assert [(one.start, one.attempt) for one in world.zero.retries] == [(0, 2)]
    world.solo.on_named(world.zero, range(1))
    assert not world.zero.lot


def test_a_lot_of_several_is_out_until_the_last_is_settled() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    world.solo.on_named(world.zero, range(2))
    for offset in (0, 1):
        assert world.turn() == {}
        record = world.hand(world.zero, offset)
        assert world.turn() == {}
        world.settle(world.zero, record, offset + 1)
    assert world.turn() == {ZERO: 2}


@pytest.mark.parametrize("is_named", [False, True])
def test_a_partition_that_is_paused_keeps_no_other_waiting(*, is_named: bool) -> None:
    world = World(Retry(0, 1, 2, 0))
    world.one.careful_until = 3
    assert world.turn() == {ZERO: 0}
    if is_named:
        world.solo.on_named(world.zero, range(1))
    world.end_lot(world.zero, [ZERO])
    assert world.turn(paused=[ZERO]) == {ONE: 0}
    assert world.zero.reading is not None
    assert not world.zero.reading.wanted
    world.end_lot(world.one, [ONE])
    assert world.turn(paused=[ONE]) == {ZERO: 0}


def test_what_else_comes_again_stays_wanted_when_a_lot_ends() -> None:
    world = World(Retry(0, 1, 2, 0))
    assert world.turn() == {ZERO: 0}
    world.solo.on_named(world.zero, range(1))
    assert world.zero.reading is not None
    world.zero.reading.wanted.clear()  # handed out, and settled
    world.zero.reading.want(Wanted(9, 10, 2))
    world.zero.committed = 9
    assert world.turn() == {}
    assert list(world.zero.reading.wanted) == [Wanted(9, 10, 2)]


def test_who_seeks_elsewhere_leaves_the_lot() -> None:
    world = World()
    world.settle(world.zero, world.hand(world.zero, 0), 1)
    assert world.turn() == {ZERO: 1}
    world.solo.on_named(world.zero, range(1, 3))
    assert world.zero.slot is not None
    world.zero.slot.position = 0
    world.zero.sought()
    world.end_lot(world.zero)
    assert world.turn() == {}
    world.zero.is_sought = False  # what that means is looked at
    assert world.turn() == {ZERO: 0}


def test_a_record_that_retention_took_ends_its_turn() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    world.zero.request(tells=False, alone=0)
    world.zero.on_stored(SettleResult(5, [], [], False), 0)
    world.solo.on_named(world.zero, range(1))
    assert world.turn() == {}
    assert not world.solo.is_active


def test_a_retry_that_retention_took_is_looked_for_once() -> None:
    world = World(Retry(0, 1, 2, 0))
    assert world.turn() == {ZERO: 0}
    world.zero.request(tells=False, alone=0)
    world.zero.on_stored(SettleResult(1, [], [], False), 0)
    world.solo.on_named(world.zero, range(1))
    assert world.turn() == {}
    assert world.zero.reading is not None
    assert world.zero.reading.wanted.pop() == Wanted(0, 1, 2), "read, and found to be gone"
    assert world.turn() == {ZERO: 1}
    assert world.zero.retries == []


def test_who_pauses_with_a_lot_in_hand_still_answers_for_it() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    world.solo.on_named(world.zero, range(2))
    record = world.hand(world.zero, 0)
    assert world.turn(paused=[ZERO]) == {}
    assert world.zero.lot
    world.settle(world.zero, record, 1)
    world.end_lot(world.zero, [ZERO])
