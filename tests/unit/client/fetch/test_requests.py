"""Tests for dividing the fetch buffer when the backlog is larger than the buffer."""

from collections import Counter

import pytest

from ringlog.client.fetch.partition_state import Chunk, FetchedData, FetchState
from ringlog.client.fetch.requests import FetchBudget, FetchLimits, LeaderRequest
from ringlog.client.protocol.messages import (
    FetchRequest,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import UUID, FetchWorld

TURN = 2
"""Number of records consumed at a time."""


class Backlog(FetchWorld):
    """Partitions with a backlog, plus a last idle one whose fetches wait for records."""

    def __init__(
        self, busy: int, *, batches: int, buffer_batches: float, records: int = TURN
    ) -> None:
        probe = FetchWorld().leader
        probe.append(0, records, padding=100)
        self.batch_bytes = (
            len(probe.batches[0][0][2]) + 5 * records
        )  # allows for numbers with more digits
        self.buffer_bytes = int(buffer_batches * self.batch_bytes)
        limits = FetchLimits(1, 500, 2**30, 20 * self.batch_bytes, self.buffer_bytes)
        super().__init__(busy + 1, limits=limits)
        self.quiet = busy
        self.had: Counter[int] = Counter()
        self.waiting: list[LeaderRequest] = []
        self.silent: set[int] = set()
        self.fetched_bytes = self.most_bytes = 0
        for number in range(busy):
            for _ in range(batches):
                self.leader.append(number, records, padding=100)

    def settle(self) -> None:
        """Exchange requests and responses until none is left, as on a fast connection."""
        for _ in range(50):
            self.waiting += self.fetcher.build_requests(self.now_ms, self.metadata)
            answers = [(one, self.leader.answer(one)) for one in self.waiting]
            before, self.waiting = len(answers), []
            for request, response in answers:
                is_held = not response.frames or request.broker_id in self.silent
                if is_held and isinstance(request.body, FetchRequest):
                    self.waiting.append(request)
                else:
                    self.reply(request, response)
                    self.fetched_bytes += sum(map(len, response.frames))
            self.most_bytes = max(self.most_bytes, self.fetcher.buffered_bytes)
            if len(self.waiting) == before:
                return
        raise AssertionError("the fetcher never stops sending requests")

    def read(self, turns: int) -> None:
        for _ in range(turns):
            self.settle()
            records = self.take(TURN)
            assert records, "nothing is buffered"
            for record in records:
                assert record.offset == self.had[record.partition]
                self.had[record.partition] += 1

    def turns_until_a_new_record_comes(self) -> int:
        self.leader.append(self.quiet, 1)
        turns = 0
        while self.had[self.quiet] < self.leader.end[self.quiet]:
            self.read(1)
            turns += 1
        return turns

    @property
    def spread(self) -> int:
        shares = [self.had[number] for number in range(self.quiet)]
        return max(shares) - min(shares)


def test_full_buffer_keeps_shares_equal_and_an_idle_partition_waits_one_cycle() -> None:
    world = Backlog(8, batches=50, buffer_batches=80)
    world.assign(*range(9))
    for _ in range(8):
        world.read(13)
        assert world.turns_until_a_new_record_comes() <= 9
        assert world.spread <= 2 * TURN
    assert world.buffer_bytes * 0.7 < world.most_bytes <= world.buffer_bytes


def test_each_of_a_thousand_partitions_gets_its_share() -> None:
    world = Backlog(999, batches=3, buffer_batches=2_000)
    world.assign(*range(1_000))
    world.settle()
    assert [number for number in range(1_000) if not world.partition_state(number).chunks] == [999]
    assert world.partition_state(999).fetching
    assert world.most_bytes <= world.buffer_bytes


def test_single_backlog_among_idle_partitions_is_fetched_in_large_chunks() -> None:
    wide = FetchWorld(100, limits=FetchLimits(1, 500, 2**30, 5_000, 30_000))
    for _ in range(60):
        wide.leader.append(0, TURN, padding=100)
    wide.assign(*range(100))
    wide.exchange(3)
    assert 4_500 < len(wide.partition_state().chunks[1].data) <= 5_000


def test_newly_assigned_partitions_get_space_immediately() -> None:
    world = Backlog(8, batches=50, buffer_batches=80)
    world.assign(0, 1)
    world.read(2)
    assert world.fetcher.buffered_bytes > world.buffer_bytes * 0.9
    world.assign(*range(9))
    world.settle()
    assert (
        min(world.partition_state(number).reserved_bytes for number in range(8))
        > 3 * world.batch_bytes
    )
    assert world.partition_state(0).previous_epoch == 1
    world.read(8)
    assert len(world.had) == 8
    world.read(390)
    assert world.fetched_bytes <= 400 * world.batch_bytes + world.buffer_bytes // 2


def test_partition_with_a_closed_gate_stays_within_its_share() -> None:
    world = Backlog(4, batches=50, buffer_batches=40)
    world.assign(*range(5))
    for number in range(3):
        world.partition_state(number).is_gate_closed = True
    world.read(20)
    assert world.had == {3: 20 * TURN}
    assert world.turns_until_a_new_record_comes() <= 2


@pytest.mark.parametrize("on_one_broker", [1, 6])
def test_partitions_with_batches_larger_than_their_share_alternate(on_one_broker: int) -> None:
    world = Backlog(12, batches=6, buffer_batches=3, records=3 * TURN)
    for number in range(13):
        world.leader.move(number, int(number < on_one_broker))
    rows = [
        PartitionMetadata(at, *led[-1], [0, 1])
        for at, led in enumerate(world.leader.leader_history)
    ]
    world.metadata.apply(MetadataResponse("c", 0, [], [TopicMetadata("t", UUID, rows)]))
    world.assign(*range(13))
    for _ in range(8):
        world.read(13)
        assert world.turns_until_a_new_record_comes() <= 12 * 3, "a batch of each"
        assert world.spread <= 2 * 3 * TURN
    assert world.most_bytes <= world.buffer_bytes + 2 * world.batch_bytes


@pytest.mark.parametrize("buffer_batches", [0.5, 3, 80])
def test_unresponsive_broker_leaves_space_for_the_others(buffer_batches: float) -> None:
    world = Backlog(8, batches=30, buffer_batches=buffer_batches)
    world.assign(*range(9))
    world.read(10)
    world.silent.add(0)
    world.read(100)


def holding(*chunks: int, had: int = 0, batch_bytes: int = 0) -> FetchState:
    """Return a partition that has a backlog and buffered chunks of these sizes."""
    state = FetchState(TopicPartition("t", 0))
    state.start_at(0)
    state.chunks.extend(Chunk(state, 0, FetchedData(memoryview(bytes(size)))) for size in chunks)
    state.delivered, state.batch_bytes, state.request_broker = had, batch_bytes, 0
    return state


def granted(due: list[FetchState], *others: FetchState, batch_bytes: int = 0) -> list[int | None]:
    """Return the grants from an 800-byte buffer, with all partitions on one broker."""
    limits, states = FetchLimits(1, 500, 800, 800, 800), [*due, *others]
    used = sum(state.reserved_bytes for state in states)
    budget = FetchBudget(
        limits, states, dict.fromkeys(due, 0), used_bytes=used, batch_bytes=batch_bytes
    )
    sizes = budget.grant().get(0, {})
    return [sizes.get(state) for state in due]


def test_share_of_a_partition_that_is_not_due_stays_reserved() -> None:
    assert granted([holding(100)], holding(400), holding(), holding()) == [100]
    assert granted([holding(100)], holding(401), holding(), holding()) == [None]


def test_scarce_space_goes_to_empty_and_least_served_partitions_first() -> None:
    due = [holding(10), holding(had=9), holding(had=5)]
    assert granted(due, holding(640)) == [None, 50, 100]


def test_space_is_granted_for_a_whole_batch_to_limit_overruns() -> None:
    due = [holding(batch_bytes=150), holding(), holding()]
    assert granted(due, holding(450), batch_bytes=200) == [150, 200, None]
