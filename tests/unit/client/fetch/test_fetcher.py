"""Tests for the fetcher's start positions, requests and memory limit."""

import random

import pytest

from ringlog.client.errors import Busy, PartitionDamaged
from ringlog.client.fetch.fetcher import SHORT_WAIT_MS
from ringlog.client.fetch.gaps import Lost
from ringlog.client.fetch.partition_state import FetchStatus
from ringlog.client.fetch.requests import FetchLimits
from ringlog.client.network.requests import Response
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    FetchRequest,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsResult,
)
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import LIMITS, UUID, FetchWorld, ready

DAMAGE = PartitionDamaged("bad")


# -- Start position --


@pytest.mark.parametrize(
    ("target_ms", "position"), [(EARLIEST, 2), (LATEST, 10), (4_500, 5), (99_000, 10)]
)
def test_start_offset_is_looked_up_and_then_fetched(target_ms: int, position: int) -> None:
    world = FetchWorld()
    world.leader.append(0, 10)
    world.leader.delete(0, 2)
    world.assign(0, target_ms=target_ms)
    world.exchange(1)
    assert world.partition_state().position == position
    fetch = world.only_request().body
    assert isinstance(fetch, FetchRequest)
    (row,) = fetch.partitions
    assert (row.topic, row.topic_uuid, row.partition, row.offset) == ("t", UUID, 0, position)


def test_future_timestamp_starts_at_the_log_end_read_before_the_lookup() -> None:
    world = FetchWorld()
    world.leader.append(0, 3)
    world.assign(0, target_ms=50_000)
    look = world.only_request()
    assert isinstance(look.body, ListOffsetsRequest)
    assert [row.timestamp_ms for row in look.body.partitions] == [LATEST, 50_000]
    response = world.leader.answer(look)
    # Records appended from now on come after the offset in the response.
    world.leader.append(0, 2)
    world.reply(look, response)
    world.exchange()
    assert world.offsets() == [3, 4]


def test_start_offset_deleted_before_the_first_fetch_is_looked_up_again() -> None:
    for reset in ("none", "latest", "earliest"):
        world = ready(reset=reset)
        world.leader.delete(0, 4)
        world.exchange(3)
        assert world.fetcher.take_error() is None
        assert world.fetcher.lost == []
        assert world.offsets() == [4, 5, 6, 7, 8, 9]


def test_repeated_start_offset_lookups_back_off() -> None:
    world = ready()
    world.leader.delete(0, 4)
    world.exchange(1)
    assert world.fetcher.build_requests(world.now_ms, world.metadata) == []


def test_timestamp_offset_deleted_before_the_first_fetch_is_looked_up_again() -> None:
    world = FetchWorld(reset="none")
    world.leader.append(0, 10)
    world.assign(0, target_ms=3_000)
    world.exchange(1)
    world.leader.delete(0, 6)
    world.exchange(3)
    assert world.offsets() == [6, 7, 8, 9]


def test_records_deleted_after_the_latest_offset_are_reported_as_lost() -> None:
    world = FetchWorld()
    world.leader.append(0, 3)
    world.assign(0, target_ms=LATEST)
    world.exchange(1)
    world.leader.append(0, 5)
    world.leader.delete(0, 6)
    world.exchange()
    assert world.fetcher.lost == [Lost(TopicPartition("t", 0), 3, 6)]
    assert world.offsets() == [6, 7]


def test_offset_lookup_error_is_retried_or_raised() -> None:
    world = FetchWorld()
    world.leader.append(0, 3)
    world.assign(0)
    fine = ListOffsetsResult(0, -1)
    for rows in ([ListOffsetsResult(-1, -1, Busy("b").info()), fine],
                 [fine, ListOffsetsResult(-1, -1, Busy("b").info())]):  # fmt: skip
        world.reply(world.only_request(), Response(ListOffsetsResponse(rows)))
        assert world.partition_state().status is FetchStatus.RESOLVING
    world.reply(
        world.only_request(),
        Response(ListOffsetsResponse([fine, ListOffsetsResult(-1, -1, DAMAGE.info())])),
    )
    assert isinstance(world.fetcher.take_error(), PartitionDamaged)


# -- One request per partition --


def test_response_to_a_fetch_from_before_a_seek_is_ignored() -> None:
    world = ready()
    old = world.only_request()
    world.fetcher.seek(world.partition_state(), 7)
    new = world.only_request()
    world.reply(old)
    assert world.take() == []
    assert world.due_requests() == []
    world.reply(new)
    assert world.offsets() == [7, 8, 9]


def test_response_for_an_unassigned_partition_is_ignored() -> None:
    world = ready()
    old = world.only_request()
    world.assign()
    world.reply(old)
    assert (world.fetcher.buffered_bytes, world.fetcher.requested_bytes) == (0, 0)
    assert world.fetcher.states == {}


def test_at_most_two_chunks_are_prefetched() -> None:
    world = ready(5)
    for _ in range(3):
        world.leader.append(0, 5, padding=200)
    world.exchange(1)
    assert world.only_request().body.partitions[0].offset == 5  # type: ignore[union-attr]  # a fetch
    world.partition_state().fetching = False
    world.exchange(1)
    assert len(world.partition_state().chunks) == 2
    assert world.due_requests() == []
    assert world.offsets(5) == [0, 1, 2, 3, 4]
    assert len(world.due_requests()) == 1


def test_one_request_goes_to_each_leader() -> None:
    world = FetchWorld(4)
    world.assign(0, 1, 2, 3)
    assert {request.broker_id: len(request.states) for request in world.due_requests()} == {
        0: 2,
        1: 2,
    }


def test_request_has_at_most_a_thousand_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringlog.client.fetch.requests.MAX_PARTITIONS_PER_REQUEST", 2)
    world = FetchWorld(6)
    world.assign(*range(6))
    for kind in ("look", "fetch"):
        requests = world.due_requests()  # all in one call, since each call scans all partitions
        assert sorted(len(request.states) for request in requests) == [1, 1, 2, 2], kind
        assert world.fetcher.requested_bytes == sum(request.max_bytes for request in requests)
        for request in requests:
            world.reply(request)


# -- Memory limit --


def test_buffered_and_requested_bytes_stay_within_the_limit() -> None:
    limits = FetchLimits(1, 500, 50_000, 2_000, 10_000)
    world = FetchWorld(100, limits=limits)
    for number in range(100):
        for _ in range(20):
            world.leader.append(number, 1, padding=100)
    world.assign(*range(100))
    draw = random.Random(1)
    under_way, seen, most = world.due_requests(), 0, 0
    while seen < 2_000:
        fetcher = world.fetcher
        most = max(most, fetcher.buffered_bytes + fetcher.requested_bytes)
        if under_way:
            world.reply(under_way.pop(draw.randrange(len(under_way))))
        if draw.random() < 0.5:
            seen += len(world.take(draw.randrange(1, 40)))
        under_way += world.due_requests()
    assert 8_000 < most < 10_000 + 2 * 180


def test_idle_partition_leaves_buffer_space_for_a_busy_one() -> None:
    limits = FetchLimits(1, 500, 50_000, 10_000, 10_000)
    world = FetchWorld(3, limits=limits)
    world.assign(0, 1, 2)
    world.exchange(1)
    shares = [request.max_bytes for request in world.due_requests()]
    assert shares == [3_332, 1_666]


def test_nothing_is_fetched_when_the_buffer_is_full() -> None:
    world = FetchWorld()
    world.leader.append(0, 3)
    ((_, _, batch),) = world.leader.batches[0]
    world = FetchWorld(limits=LIMITS._replace(buffer_bytes=len(batch)))
    world.leader.append(0, 3)
    world.assign(0)
    world.exchange()
    assert world.fetcher.buffered_bytes == len(batch)
    assert world.due_requests() == []


def test_batch_larger_than_all_limits_is_still_fetched() -> None:
    world = FetchWorld(limits=FetchLimits(1, 500, 1, 1, 1))
    world.leader.append(0, 1, padding=5_000)
    world.leader.append(0, 1)
    world.assign(0)
    world.exchange()
    assert world.due_requests() == []
    assert world.offsets() == [0]
    world.exchange(1)
    assert world.offsets() == [1]


def test_paused_partitions_are_evicted_for_the_others() -> None:
    world = FetchWorld(2, limits=FetchLimits(1, 500, 1_000, 1_000, 1_000))
    world.leader.append(0, 3, padding=400)
    world.leader.append(1, 3)
    world.assign(0)
    world.exchange()
    assert world.offsets(1) == [0]
    world.partition_state().paused = True
    world.assign(0, 1)
    world.exchange()
    assert [(one.partition, one.offset) for one in world.take()] == [(1, 0), (1, 1), (1, 2)]
    world.partition_state().paused = False
    world.exchange()
    assert world.offsets() == [1, 2]


def test_paused_partition_keeps_the_records_before_its_error() -> None:
    world = FetchWorld(2, limits=FetchLimits(1, 500, 1_000, 1_000, 1_000))
    world.leader.append(0, 3, padding=400)
    world.assign(0)
    world.exchange()
    world.partition_state().halt(DAMAGE)
    world.partition_state().paused = True
    world.due_requests()
    assert world.fetcher.take_error() is None
    world.partition_state().paused = False
    assert world.offsets() == [0, 1, 2]
    assert world.fetcher.take_error() is DAMAGE


# -- Fairness --


def test_partitions_are_delivered_round_robin() -> None:
    world = FetchWorld(3)
    for number in range(3):
        for _ in range(3):
            world.leader.append(number, 2, padding=450)
    world.assign(0, 1, 2)
    world.exchange()
    order = []
    for _ in range(9):
        order += [one.partition for one in world.take(2)]
        world.exchange(1)
    assert order == [0, 0, 1, 1, 2, 2] * 3


def test_round_robin_skips_empty_partitions() -> None:
    world = FetchWorld(4)
    for number in (0, 2):
        for _ in range(3):
            world.leader.append(number, 2, padding=450)
    world.assign(0, 1, 2, 3)
    world.exchange(3)
    order = []
    for _ in range(6):
        order += [one.partition for one in world.take(2)]
        world.exchange(1)
    assert order == [0, 0, 2, 2] * 3


def test_next_request_starts_after_the_last_delivered_partition() -> None:
    world = FetchWorld(4)
    for number in (0, 2):
        world.leader.append(number, 2)
    world.assign(0, 2)
    world.exchange()
    assert {one.partition for one in world.take(1)} == {0}
    assert [state.partition.partition for state in world.only_request().states] == [2, 0]


def test_paused_partition_is_neither_fetched_nor_delivered() -> None:
    world = ready()
    world.exchange(1)
    world.partition_state().paused = True
    assert world.fetcher.next_chunk() is None
    has_records = [world.fetcher.has_records]
    assert world.due_requests() == []
    world.partition_state().paused = False
    has_records.append(world.fetcher.has_records)
    assert has_records == [False, True]
    assert len(world.offsets()) == 10


def test_leaderless_partition_is_due_again_after_its_backoff() -> None:
    world = ready()
    world.refuse(world.only_request(), Busy("full"))
    due_ms = world.partition_state().not_before_ms
    assert world.fetcher.build_requests(due_ms - 1, world.metadata) == []
    assert len(world.fetcher.build_requests(due_ms, world.metadata)) == 1


def test_request_carries_the_configured_limits() -> None:
    world = ready()
    body = world.only_request().body
    assert isinstance(body, FetchRequest)
    assert (body.max_wait_ms, body.min_bytes) == (LIMITS.max_wait_ms, LIMITS.min_bytes)
    assert body.partitions[0].max_bytes == LIMITS.partition_bytes
    assert body.max_bytes == LIMITS.partition_bytes


def test_fetches_use_a_short_wait_while_an_abandoned_one_is_in_flight() -> None:
    """Two long polls on an idle broker could reserve the whole buffer."""
    world = ready()
    given_up = world.only_request()
    world.fetcher.seek(world.partition_state(), 10)
    beside = world.only_request()
    world.reply(given_up)
    world.reply(beside)
    bodies = [request.body for request in (given_up, beside, world.only_request())]
    waits = [body.max_wait_ms for body in bodies if isinstance(body, FetchRequest)]
    assert waits == [LIMITS.max_wait_ms, SHORT_WAIT_MS, LIMITS.max_wait_ms]
