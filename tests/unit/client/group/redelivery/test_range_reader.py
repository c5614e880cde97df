"""Reading specific offset ranges of one partition."""

import contextlib
import random
from itertools import pairwise
from unittest.mock import Mock

import pytest

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.fetch.fetcher import RESET_BY_OWNER, Fetcher
from ringlog.client.fetch.partition_state import FetchStatus
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.redelivery.key_order import Redelivery
from ringlog.client.group.redelivery.range_reader import KEY_LOOKUP, RangeReader
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.records.lazy import decode_lazily
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import LIMITS, UUID, Leader, metadata_of

ZERO = TopicPartition("t", 0)


class World:
    """100 records in batches of ten. `take` returns (offset, attempt) for the pending ranges."""

    def __init__(self) -> None:
        self.leader = Leader(1)
        for _ in range(10):
            self.leader.append(0, 10)
        self.fetcher = Fetcher(
            LIMITS, reset=RESET_BY_OWNER, backoff=Backoff(), rng=random.Random(1)
        )
        self.in_flight = InFlightRecords()
        self.deliveries = self.in_flight.add_partition(ZERO)
        self.reading = RangeReader(self.deliveries, self.in_flight, UUID)
        self.hand_out = RecordDecoder(self.fetcher, contextlib.nullcontext(), None, None)
        self.now_ms = 0
        self.fetches = 0

    def want(self, *ranges: tuple[int, int, int]) -> None:
        for one in ranges:
            self.reading.add(Redelivery(*one))

    def take(self, most: int = 1_000, *, is_suspended=False) -> list[tuple[int, int]]:
        found: list[tuple[int, int]] = []
        for _ in range(20):
            self.now_ms += 2_000
            self.reading.step(self.fetcher, ZERO, 0, is_suspended=is_suspended)
            for request in self.fetcher.build_requests(self.now_ms, metadata_of(1)):
                self.fetches += 1
                self.fetcher.on_response(request, self.leader.answer(request), self.now_ms)
            self.hand_out.take(
                most - len(found),
                lambda new: found.extend((one.offset, one.attempt) for one in new),
            )
        return found


def test_only_the_requested_ranges_are_delivered_with_their_attempt() -> None:
    world = World()
    world.want((5, 8, 2), (8, 9, 3), (33, 34, 2), (20, 22, 4))
    assert world.take() == [(5, 2), (6, 2), (7, 2), (8, 3), (33, 2), (20, 4), (21, 4)]
    assert [(one.base, one.size, one.attempt) for one in world.deliveries.blocks] == [
        (5, 3, 2),
        (8, 1, 3),
        (33, 1, 2),
        (20, 2, 4),
    ]
    assert all(one.from_range_reader for one in world.deliveries.blocks)
    assert world.take() == []


def test_range_larger_than_one_take_continues_in_the_next() -> None:
    world = World()
    world.want((5, 30, 1))
    assert [one for one, _ in world.take(4)] == [5, 6, 7, 8]
    assert world.reading.count == 21
    assert [one for one, _ in world.take()] == list(range(9, 30))


def test_consecutive_ranges_are_fetched_once() -> None:
    world = World()
    world.want((0, 5, 1))
    world.take()
    fetches = world.fetches
    world.want((5, 10, 1))
    assert len(world.take()) == 5
    assert world.fetches <= fetches + 1


def test_nothing_is_fetched_without_pending_ranges() -> None:
    world = World()
    world.take()
    assert world.fetches == 0
    world.want((0, 1, 2))
    world.take()
    fetches = world.fetches
    world.take()
    assert world.fetches == fetches


def test_range_that_was_taken_back_comes_first() -> None:
    world = World()
    world.want((5, 8, 2))
    world.take(2)
    world.reading.add_first(Redelivery(6, 7, 2))
    assert world.take() == [(6, 2), (7, 2)]


def test_range_deleted_by_retention_is_not_waited_for() -> None:
    world = World()
    world.leader.delete(0, 50)
    world.want((5, 8, 2), (60, 61, 2))
    assert world.take() == [(60, 2)]
    assert world.fetcher.states[ZERO].status is FetchStatus.READY
    assert world.fetcher.take_error() is None


def test_range_deleted_by_retention_raises_no_error() -> None:
    world = World()
    world.leader.delete(0, 50)
    world.want((5, 8, 2))
    world.reading.step(world.fetcher, ZERO, 0)
    for _ in range(2):
        for request in world.fetcher.build_requests(world.now_ms, metadata_of(1)):
            world.fetcher.on_response(request, world.leader.answer(request), world.now_ms)
    assert world.fetcher.states[ZERO].status is FetchStatus.HALTED
    assert not world.fetcher.has_error, "a poll may come before the next step"


def test_nothing_is_delivered_while_suspended() -> None:
    world = World()
    world.want((5, 6, 2))
    assert world.take(is_suspended=True) == []
    assert world.take() == [(5, 2)]


def test_stop_drops_all_pending_ranges() -> None:
    world = World()
    world.want((5, 50, 2))
    world.take(3)
    world.reading.stop(world.fetcher, ZERO)
    assert world.fetcher.states == {}
    assert world.take() == []


def test_partly_deleted_range_delivers_its_remainder() -> None:
    world = World()
    world.leader.delete(0, 20)
    world.want((5, 8, 2), (18, 23, 3))
    assert world.take() == [(20, 3), (21, 3), (22, 3)]
    assert world.reading.deleted == [5, 8, 18, 20]


def test_fetch_is_retried_if_the_leader_lacks_the_offset() -> None:
    world = World()
    world.want((100, 102, 2))
    assert world.take() == []
    assert world.reading.deleted == []
    world.leader.append(0, 10)
    assert world.take() == [(100, 2), (101, 2)]


def test_key_lookup_reads_the_whole_range_without_delivering_it() -> None:
    world = World()
    world.want((5, 25, KEY_LOOKUP))
    world.in_flight.needs_step = False
    assert world.take() == []
    assert [one.offset for one in world.reading.looked_up] == list(range(5, 25))
    assert world.in_flight.needs_step


def test_undone_delivery_requests_a_step_to_resume() -> None:
    def interrupted(_records: list[Record]) -> None:
        world.in_flight.needs_step = False
        raise KeyboardInterrupt

    world = World()
    world.want((5, 8, 2))
    assert world.take(1) == [(5, 2)]
    with pytest.raises(KeyboardInterrupt):
        world.hand_out.take(10, interrupted)
    assert world.in_flight.needs_step
    assert world.take() == [(6, 2), (7, 2)]


def test_stopped_reader_can_be_restarted() -> None:
    world = World()
    for offset in (5, 50):
        world.want((offset, offset + 2, 2))
        assert world.take(1) == [(offset, 2)]
        world.reading.stop(world.fetcher, ZERO)
        assert not world.reading.is_used


def test_ranges_queued_in_any_order_are_read_in_sweeps() -> None:
    world = World()
    for offset in (50, 20, 90, 3, 70):
        world.reading.add_in_order([Redelivery(offset, offset + 1, 2)])
    assert [offset for offset, _ in world.take()] == [50, 70, 90, 3, 20]


def test_third_delivery_needs_no_refetch_or_decoding_of_skipped_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    for _ in range(40):
        world.leader.append(0, 10)
    world.want((5, 6, 2), (0, 500, 2))
    assert len(world.take()) == 501
    decode = Mock(wraps=decode_lazily)
    monkeypatch.setattr("ringlog.client.consumer.record_decoder.decode_lazily", decode)
    world.leader.batches[0].clear()
    world.want((7, 8, 3), (495, 496, 3), (250, 251, 3))
    assert world.take() == [(7, 3), (495, 3), (250, 3)]
    assert decode.call_count == 3


def test_scattered_ranges_share_a_fetch_that_has_no_other_records():
    world = World()
    world.want((2, 3, 2), (5, 7, 2), (19, 22, 2))
    assert [offset for offset, _ in world.take()] == [2, 5, 6, 19, 20, 21]
    assert (world.fetches, world.fetcher.counts["records_fetched"]) == (1, 6)


@pytest.mark.parametrize(("starts", "fetched"), [((0, 8, 16), 24 + 4), ((0, 9, 18), 24)])
def test_reads_ahead_only_while_leases_continue_each_other(starts, fetched):
    world = World()
    for start in starts:
        world.reading.add_lease(Redelivery(start, start + 8, 1))
        assert len(world.take()) == 8
    assert world.fetcher.counts["records_fetched"] == fetched


@pytest.mark.parametrize("cuts", [True, False])
@pytest.mark.parametrize("seed", range(10))
def test_records_that_were_cut_out_are_delivered_when_they_are_wanted_later(seed, cuts):
    rng = random.Random(seed)
    world = World()
    world.leader.cuts = cuts
    edges = [0, *sorted(rng.sample(range(1, 100), 40)), 100]
    found = []
    for start, end in rng.sample(list(pairwise(edges)), 41):
        add = rng.choice([world.reading.add_lease, world.reading.add_first])
        add(Redelivery(start, end, 1))
        if rng.random() < 0.5:
            found += world.take(rng.randrange(6))
    while more := world.take():
        found += more
    assert sorted(offset for offset, _ in found) == list(range(100))
    assert not world.deliveries.has_pending_acks
