"""Tests for leader epochs in divergence checks, overdue responses and backoff."""

from ringlog.client.errors import (
    LogDiverged,
    NoBrokerReachable,
    OffsetNotAvailable,
    OffsetOutOfRange,
)
from ringlog.client.fetch.requests import LeaderRequest
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.protocol.messages import (
    BrokerEndpoint,
    FetchRequest,
    FetchResult,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from tests.unit.client.fetch_world import LIMITS, UUID, FetchWorld, fetched, ready

BROKERS = [BrokerEndpoint(number, f"broker{number}:1") for number in range(3)]
GONE = NoBrokerReachable("broker0:1: connection refused")


def learn(world: FetchWorld) -> None:
    """Update the metadata cache with the actual leaders."""
    rows = [
        PartitionMetadata(number, *led[-1], [0])
        for number, led in enumerate(world.leader.leader_history)
    ]
    world.metadata.apply(MetadataResponse("c", 0, BROKERS, [TopicMetadata("t", UUID, rows)]))
    world.fetcher.on_metadata()


def now(world: FetchWorld) -> list[LeaderRequest]:
    """Return the requests that are due without advancing the clock."""
    return world.fetcher.build_requests(world.now_ms, world.metadata)


def epoch_of(request: LeaderRequest) -> int:
    assert isinstance(request.body, FetchRequest)
    return request.body.partitions[0].leader_epoch


def test_fetch_includes_the_epoch_of_the_previous_batch() -> None:
    world = ready(4)
    first = world.only_request()
    assert epoch_of(first) == -1, "nothing was read yet"
    world.leader.move(0, 0)
    world.leader.move(0, 0)
    world.leader.append(0, 2)
    world.reply(first)
    assert epoch_of(world.only_request()) == 3, "epoch of the last fetched batch"


def test_seek_clears_the_previous_epoch() -> None:
    world = ready(4)
    world.exchange(1)
    assert world.partition_state().previous_epoch == 1
    world.fetcher.seek(world.partition_state(), 2)
    assert epoch_of(world.only_request()) == -1
    world.fetcher.seek_to_target(world.partition_state(), 0)
    assert world.partition_state().previous_epoch == -1


def test_rewind_and_offset_reset_clear_the_previous_epoch() -> None:
    world = ready(4)
    world.exchange(1)
    world.offsets()
    world.fetcher.rewind(world.partition_state(), 1)
    assert world.partition_state().previous_epoch == -1
    world = ready(4)
    world.exchange(1)
    world.offsets()
    request = world.only_request()
    world.reply(request, fetched(FetchResult(9, 7, -1, OffsetOutOfRange("deleted").info())))
    assert world.partition_state().fetch_from == 7
    assert epoch_of(world.only_request()) == -1


def test_diverged_log_halts_the_partition_and_reports_the_offsets() -> None:
    world = ready(4)
    world.exchange(1)
    request = world.only_request()
    error = LogDiverged("records from offset 2 on that were read are gone", hint="seek to 2")
    world.reply(request, fetched(FetchResult(9, 0, -1, error.info())))
    assert world.offsets() == [0, 1, 2, 3], "buffered records are delivered first"
    raised = world.fetcher.take_error()
    assert isinstance(raised, LogDiverged)
    assert "offset 2" in raised.cause
    assert world.fetcher.take_error() is None, "once"
    assert world.due_requests() == []
    world.fetcher.seek(world.partition_state(), 2)
    assert epoch_of(world.only_request()) == -1


def test_partition_keeps_refreshing_metadata_until_it_finds_a_leader() -> None:
    world = ready(4)
    world.reply(world.only_request())
    world.offsets()
    request = world.only_request()
    for _ in range(12):
        world.refuse(request, GONE)
        world.fetcher.stale_topics.clear()
        learn(world)
        assert world.fetcher.stale_topics == {"t"}
        (request,) = world.due_requests()
    world.leader.append(0, 1)
    world.reply(request)
    world.fetcher.stale_topics.clear()
    learn(world)
    assert world.fetcher.stale_topics == set()
    assert world.offsets() == [4]


def test_metadata_refreshes_stop_once_a_leader_is_found() -> None:
    world = ready(4)
    epochs = [led[-1][1] for led in world.leader.leader_history]
    nobody = [PartitionMetadata(number, -1, epoch, [0]) for number, epoch in enumerate(epochs)]
    world.metadata.apply(MetadataResponse("c", 0, BROKERS, [TopicMetadata("t", UUID, nobody)]))
    assert world.due_requests() == []
    assert world.fetcher.stale_topics == {"t"}
    learn(world)
    world.only_request()
    world.fetcher.stale_topics.clear()
    learn(world)
    assert world.fetcher.stale_topics == set()


def test_error_unrelated_to_leadership_does_not_refresh_metadata() -> None:
    world = ready(4)
    world.refuse(world.only_request(), OffsetNotAvailable("the leader is changing"))
    learn(world)
    assert world.fetcher.stale_topics == set()


def test_newer_leader_resets_the_backoff() -> None:
    world = ready(4)
    for _ in range(8):
        world.refuse(world.only_request(), GONE)
    world.leader.move(0, 1)
    learn(world)
    (request,) = now(world)
    assert request.broker_id == 1
    world.refuse(request, OffsetNotAvailable("its opening is not committed"))
    assert world.partition_state().not_before_ms - world.now_ms <= 50


def test_overdue_fetch_refreshes_metadata_and_is_abandoned_for_a_new_leader() -> None:
    world = ready(4)
    silent = world.only_request()
    response = world.leader.answer(silent)
    late_ms = LIMITS.max_wait_ms + LEADER_CHECK_MS
    assert world.fetcher.next_deadline_ms(world.now_ms) == world.now_ms + late_ms
    world.now_ms += late_ms - 1
    world.leader.move(0, 1)
    learn(world)
    assert now(world) == [], "it may be waiting for records"
    world.now_ms += 1
    (request,) = now(world)
    assert (request.broker_id, request.states) == (1, [world.partition_state()])
    world.reply(silent, response)
    assert not world.partition_state().chunks, "the late response is ignored"
    world.reply(request)
    assert world.offsets() == [0, 1, 2, 3]
    assert world.fetcher.requested_bytes == 0


def test_overdue_fetch_from_the_current_leader_is_not_abandoned() -> None:
    world = ready(4)
    slow = world.only_request()
    world.now_ms += LIMITS.max_wait_ms + LEADER_CHECK_MS
    assert now(world) == []
    assert world.fetcher.stale_topics == {"t"}
    assert world.fetcher.next_deadline_ms(world.now_ms) is None, "it waits for the next metadata"
    world.reply(slow)
    assert world.offsets() == [0, 1, 2, 3]


def test_overdue_offset_lookup_is_abandoned_for_a_new_leader() -> None:
    world = FetchWorld(1)
    world.leader.append(0, 4)
    world.assign(0)
    silent = world.only_request()
    world.now_ms += LEADER_CHECK_MS
    world.leader.move(0, 1)
    learn(world)
    (look,) = now(world)
    assert look.broker_id == 1
    world.reply(silent)
    world.reply(look)
    world.exchange(1)
    assert world.offsets() == [0, 1, 2, 3]
