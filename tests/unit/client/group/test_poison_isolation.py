"""The steps of an isolation batch, with two assigned partitions."""

from collections.abc import Collection

import pytest

from ringlog.client.fetch.partition_state import Chunk, FetchedData, FetchState
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.poison_isolation import PoisonIsolation
from ringlog.client.group.redelivery.key_order import Redelivery
from ringlog.client.protocol.groups import (
    END_ISOLATION_BATCH,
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
    """Two partitions with fetched records. Only partition 0 has suspects, below offset 3."""

    def __init__(self, *retries: Retry) -> None:
        self.in_flight = InFlightRecords()
        self.holdings = {}
        for partition, has_suspects in ((ZERO, 3), (ONE, 0)):
            ledger = LedgerView(0, -1, [], list(retries) if has_suspects else [], [], has_suspects)
            deliveries = self.in_flight.add_partition(partition)
            one = AssignedPartition(
                Grant("t", UUID, partition.partition, 1, ledger),
                deliveries,
                self.in_flight,
                GroupSettings,
            )
            one.apply_ledger(ledger, 0)
            one.fetch_state = FetchState(partition)
            one.fetch_state.start_at(0)
            one.fetch_state.fetch_from = 10
            one.fetch_state.chunks.append(Chunk(one.fetch_state, 0, FetchedData(memoryview(b""))))
            self.holdings[partition] = one
        self.zero, self.one = self.holdings[ZERO], self.holdings[ONE]
        self.isolation = PoisonIsolation(self.in_flight)

    def turn(
        self, now_ms: int = 0, *, is_open: bool = True, paused: Collection[TopicPartition] = ()
    ) -> dict[TopicPartition, int]:
        self.in_flight.note_request()
        return self.isolation.step(self.holdings, paused, now_ms, is_open=is_open)

    def end_batch(
        self, assigned: AssignedPartition, paused: Collection[TopicPartition] = ()
    ) -> None:
        """Report the end of the batch, and check that nothing proceeds until the response."""
        assert self.turn(paused=paused) == {assigned.partition: END_ISOLATION_BATCH}
        assert self.isolation.is_active
        self.isolation.on_confirmed(assigned, range(END_ISOLATION_BATCH, END_ISOLATION_BATCH + 1))

    def hand(self, assigned: AssignedPartition, offset: int) -> Record:
        record = Record(*assigned.partition, offset, -1, None, b"", ())
        self.in_flight.add_records(assigned.deliveries, [record])
        assert assigned.fetch_state is not None
        assigned.fetch_state.position = offset + 1
        return record

    def settle(self, assigned: AssignedPartition, record: Record, committed: int = 0) -> None:
        self.in_flight.ack(record)
        assigned.deliveries.collect()
        assigned.outbox.request(send_all=True)
        assigned.on_stored(SettleResult(committed, [], [], False), 0)


def test_suspect_is_announced_when_nothing_is_in_flight_and_then_delivered() -> None:
    world = World()
    other = world.hand(world.one, 0)
    assert world.turn() == {}
    assert world.isolation.is_active
    world.settle(world.one, other)
    assert world.turn() == {ZERO: 0}
    world.zero.outbox.request(send_all=False, alone=0)
    assert world.turn() == {}
    assert not world.zero.isolation_batch
    world.zero.on_stored(SettleResult(0, [], [], False), 0)
    world.isolation.on_confirmed(world.zero, range(1))
    assert world.zero.isolation_batch == range(1)
    record = world.hand(world.zero, 0)
    assert world.turn() == {}
    world.settle(world.zero, record, 1)
    assert world.turn() == {ZERO: 1}


def test_lost_or_unsent_announcement_is_repeated() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    # The coordinator client was backing off, so nothing was sent.
    assert world.turn() == {ZERO: 0}
    world.zero.outbox.request(send_all=False, alone=0)
    assert world.turn() == {}
    world.zero.outbox.on_outcome_unknown()
    assert world.turn() == {ZERO: 0}


def test_due_retry_goes_first_as_a_single_record_with_its_attempt() -> None:
    world = World(Retry(0, 2, 3, 50))
    # Both retries are waiting, so first delivery skips them and later records go first.
    assert world.turn(0) == {ZERO: 2}
    world = World(Retry(0, 2, 3, 50))
    assert world.turn(50) == {ZERO: 0}
    world.isolation.on_confirmed(world.zero, range(1))
    assert list(world.zero.range_reader.pending) == [Redelivery(0, 1, 3)]
    assert [(one.start, one.end) for one in world.zero.redeliveries.retries] == [(1, 2)]
    world.zero.range_reader.pending.clear()
    world.end_batch(world.zero)
    assert world.turn(50) == {ZERO: 1}


def test_no_batch_starts_while_delivery_is_suspended() -> None:
    world = World()
    assert world.turn(is_open=False) == {}
    assert not world.isolation.is_active


def test_revoked_partition_ends_its_batch_and_keeps_its_pending_records() -> None:
    world = World(Retry(0, 1, 2, 0))
    assert world.turn() == {ZERO: 0}
    world.zero.is_revoked = True
    world.end_batch(world.zero)
    assert world.turn() == {}
    assert not world.isolation.is_active
    assert [(one.start, one.attempt) for one in world.zero.redeliveries.retries] == [(0, 2)]
    world.isolation.on_confirmed(world.zero, range(1))
    assert not world.zero.isolation_batch


def test_batch_stays_active_until_its_last_record_is_acknowledged() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    world.isolation.on_confirmed(world.zero, range(2))
    for offset in (0, 1):
        assert world.turn() == {}
        record = world.hand(world.zero, offset)
        assert world.turn() == {}
        world.settle(world.zero, record, offset + 1)
    assert world.turn() == {ZERO: 2}


@pytest.mark.parametrize("is_named", [False, True])
def test_paused_partition_does_not_block_the_others(*, is_named: bool) -> None:
    world = World(Retry(0, 1, 2, 0))
    world.one.suspect_end = 3
    assert world.turn() == {ZERO: 0}
    if is_named:
        world.isolation.on_confirmed(world.zero, range(1))
    world.end_batch(world.zero, [ZERO])
    assert world.turn(paused=[ZERO]) == {ONE: 0}
    assert not world.zero.range_reader.pending
    world.end_batch(world.one, [ONE])
    assert world.turn(paused=[ONE]) == {ZERO: 0}


def test_other_redeliveries_stay_pending_when_a_batch_ends() -> None:
    world = World(Retry(0, 1, 2, 0))
    assert world.turn() == {ZERO: 0}
    world.isolation.on_confirmed(world.zero, range(1))
    world.zero.range_reader.pending.clear()  # delivered and acknowledged
    world.zero.range_reader.add(Redelivery(9, 10, 2))
    world.zero.committed = 9
    assert world.turn() == {}
    assert list(world.zero.range_reader.pending) == [Redelivery(9, 10, 2)]


def test_seek_ends_the_batch() -> None:
    world = World()
    world.settle(world.zero, world.hand(world.zero, 0), 1)
    assert world.turn() == {ZERO: 1}
    world.isolation.on_confirmed(world.zero, range(1, 3))
    assert world.zero.fetch_state is not None
    world.zero.fetch_state.position = 0
    world.zero.start_seek()
    world.end_batch(world.zero)
    assert world.turn() == {}
    world.zero.is_seeking = False  # the seek has been resolved
    assert world.turn() == {ZERO: 0}


def test_batch_ends_when_retention_deletes_its_record() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    world.zero.outbox.request(send_all=False, alone=0)
    world.zero.on_stored(SettleResult(5, [], [], False), 0)
    world.isolation.on_confirmed(world.zero, range(1))
    assert world.turn() == {}
    assert not world.isolation.is_active


def test_retry_deleted_by_retention_is_read_once() -> None:
    world = World(Retry(0, 1, 2, 0))
    assert world.turn() == {ZERO: 0}
    world.zero.outbox.request(send_all=False, alone=0)
    world.zero.on_stored(SettleResult(1, [], [], False), 0)
    world.isolation.on_confirmed(world.zero, range(1))
    assert world.turn() == {}
    assert world.zero.range_reader.pending.pop() == Redelivery(0, 1, 2), "read and found deleted"
    assert world.turn() == {ZERO: 1}
    assert world.zero.redeliveries.retries == []


def test_pausing_keeps_an_in_flight_batch_active() -> None:
    world = World()
    assert world.turn() == {ZERO: 0}
    world.isolation.on_confirmed(world.zero, range(2))
    record = world.hand(world.zero, 0)
    assert world.turn(paused=[ZERO]) == {}
    assert world.zero.isolation_batch
    world.settle(world.zero, record, 1)
    world.end_batch(world.zero, [ZERO])
