"""Tests for how the fetcher handles offset gaps, errors, and deleted or recreated topics."""

import pytest

from ringlog.client.errors import (
    BrokerError,
    Busy,
    CorruptRecord,
    DeadlineExceeded,
    ErrorCode,
    ErrorInfo,
    NoBrokerReachable,
    NotLeader,
    OffsetOutOfRange,
    PartitionDamaged,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.fetch.gaps import BeyondEnd, Lost
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.partition_state import FetchStatus
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol.messages import (
    EARLIEST,
    FetchResult,
    ListOffsetsResponse,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import (
    UUID,
    FetchWorld,
    fetched,
    ready,
    topic_metadata,
    with_topic,
)

DAMAGE = PartitionDamaged("bad")


# -- Offset gaps --


def lose(world: FetchWorld, before: int) -> None:
    """Delete records after the consumer has started reading."""
    world.exchange(1)
    assert world.offsets(2) == [0, 1]
    world.fetcher.seek(world.partition_state(), 2)
    world.leader.delete(0, before)
    world.exchange()


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_deleted_offset_is_reported_and_reading_continues(reset: str) -> None:
    world = ready(reset=reset)
    lose(world, 6)
    assert world.fetcher.lost == [Lost(TopicPartition("t", 0), 2, 6)]
    assert world.offsets() == [6, 7, 8, 9]
    assert world.partition_state().position == 10


def test_deleted_offset_is_an_error_with_reset_none() -> None:
    world = ready(reset="none")
    lose(world, 6)
    assert isinstance(world.fetcher.take_error(), OffsetOutOfRange)
    assert world.fetcher.take_error() is None
    assert world.partition_state().position == 2
    assert world.due_requests() == []
    world.fetcher.seek(world.partition_state(), 8)
    world.exchange(1)
    assert world.offsets() == [8, 9]


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_offset_beyond_the_end_resumes_at_the_end(reset: str) -> None:
    world = ready(reset=reset)
    world.fetcher.seek(world.partition_state(), 50)
    world.exchange()
    assert world.fetcher.lost == [BeyondEnd(TopicPartition("t", 0), 50, 10)]
    assert world.partition_state().position == 10
    assert world.offsets() == []


def test_deleted_offset_is_an_error_if_the_log_start_is_unknown() -> None:
    world = ready()
    world.fetcher.seek(world.partition_state(), 3)
    row = FetchResult(-1, -1, -1, OffsetOutOfRange("gone").info())
    world.reply(world.only_request(), fetched(row))
    assert isinstance(world.fetcher.take_error(), OffsetOutOfRange)


def test_records_fetched_before_a_gap_are_delivered_first() -> None:
    world = FetchWorld()
    for _ in range(3):
        world.leader.append(0, 5, padding=200)
    world.assign(0)
    world.exchange()
    assert world.partition_state().fetch_from == 5
    world.leader.delete(0, 12)
    world.exchange(2)
    assert world.partition_state().position == 0
    assert world.offsets() == [0, 1, 2, 3, 4, 12, 13, 14]


# -- Errors --


@pytest.mark.parametrize(
    ("error", "refreshes"),
    [
        (NotLeader("moved"), True),
        (Busy("full"), False),
        (NoBrokerReachable("refused"), True),
        (DeadlineExceeded("late"), True),
    ],
)
def test_retriable_error_backs_off_longer_each_time(error: NotLeader, refreshes: bool) -> None:
    world = ready()
    pauses = []
    for _ in range(8):
        world.refuse(world.only_request(), error)
        assert world.partition_state().current_error is error
        pauses.append(world.partition_state().not_before_ms - world.now_ms)
        assert world.fetcher.build_requests(world.now_ms, world.metadata) == []
        assert world.fetcher.next_deadline_ms(world.now_ms) == world.partition_state().not_before_ms
    assert pauses[0] <= 50
    assert pauses[-1] >= 500
    assert world.fetcher.stale_topics == ({"t"} if refreshes else set())
    assert world.fetcher.take_error() is None
    world.exchange(1)
    assert world.partition_state().current_error is None
    assert world.fetcher.next_deadline_ms(world.now_ms) is None
    assert len(world.offsets()) == 10


def test_fatal_error_halts_only_its_partition_and_is_raised_once() -> None:
    world = FetchWorld(3)
    world.leader.append(0, 2)
    world.leader.append(2, 2)
    world.assign(0, 2)
    world.exchange(1)
    request = world.only_request()
    response = world.leader.answer(request)
    assert not isinstance(response.body, ListOffsetsResponse)
    rows = [FetchResult(2, 0, -1, DAMAGE.info()), FetchResult(2, 0, 1)]
    world.reply(request, fetched(*rows, frames=response.frames))  # type: ignore[arg-type]  # bytes
    assert isinstance(world.fetcher.take_error(), PartitionDamaged)
    assert world.fetcher.take_error() is None
    assert [(one.partition, one.offset) for one in world.take()] == [(2, 0), (2, 1)]
    assert world.partition_state(0).status is FetchStatus.HALTED
    assert [state.partition.partition for state in world.only_request().states] == [2]


def test_error_is_raised_after_the_buffered_records() -> None:
    world = ready()
    world.exchange(1)
    world.refuse(world.only_request(), DAMAGE)
    assert world.fetcher.has_error
    assert world.fetcher.take_error() is None
    assert len(world.offsets()) == 10
    assert world.fetcher.take_error() is DAMAGE
    assert world.partition_state().position == 10


def test_response_with_too_few_results_is_rejected() -> None:
    world = ready()
    world.reply(world.only_request(), fetched())
    error = world.fetcher.take_error()
    assert isinstance(error, CorruptRecord)
    assert "has results for 0 of 1 partitions" in error.cause


def batch(base: int, count: int = 2) -> bytes:
    return encode_batch([b"v"] * count, base_offset=base)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "0 bytes received are not complete batches"),
        (batch(0)[:-1], "not complete batches"),
        (batch(0) + batch(2)[:30], "not complete batches"),
        (bytes(61), "magic"),
        (batch(1) + batch(1), "expected offset 3,"),
        (batch(2) + batch(0), "expected offset 4,"),
        (batch(2, 3) + batch(4), "expected offset 5,"),
    ],
)
def test_malformed_or_out_of_order_batches_are_rejected(data: bytes, why: str) -> None:
    world = ready()
    world.reply(world.only_request(), fetched(FetchResult(9, 0, 0), frames=[data]))
    error = world.fetcher.take_error()
    assert isinstance(error, CorruptRecord)
    assert why in error.cause
    assert world.take() == []


def test_batches_before_the_fetch_offset_are_rejected() -> None:
    world = ready()
    world.fetcher.seek(world.partition_state(), 2)
    world.reply(world.only_request(), fetched(FetchResult(9, 0, 0), frames=[batch(0)]))
    assert isinstance(world.fetcher.take_error(), CorruptRecord)


def test_reference_to_a_missing_frame_is_rejected() -> None:
    world = ready()
    world.reply(world.only_request(), fetched(FetchResult(9, 0, 1), frames=[batch(0)]))
    error = world.fetcher.take_error()
    assert isinstance(error, CorruptRecord)
    assert "refers to a missing frame" in error.cause


def test_empty_response_is_followed_by_another_fetch() -> None:
    world = ready(3)
    world.exchange(1)
    assert len(world.offsets()) == 3
    world.exchange(1)
    assert world.take() == []
    assert len(world.due_requests()) == 1


def test_decode_failure_halts_the_partition_at_its_position() -> None:
    world = ready()
    world.exchange(1)
    world.fetcher.fail(world.partition_state(), CorruptRecord("bad"))
    assert world.fetcher.buffered_bytes == 0
    assert isinstance(world.fetcher.take_error(), CorruptRecord)
    assert (world.partition_state().position, world.partition_state().fetch_from) == (0, 0)


# -- Deleted and recreated topics --


def test_leaderless_topic_refreshes_its_metadata() -> None:
    world = FetchWorld()
    world.metadata = MetadataCache()
    world.assign(0)
    assert world.due_requests() == []
    assert world.fetcher.stale_topics == {"t"}
    assert isinstance(world.partition_state().current_error, NotLeader)
    world.metadata.apply(with_topic(UUID))
    assert len(world.due_requests()) == 1


def missing() -> MetadataResponse:
    info = ErrorInfo(int(ErrorCode.UNKNOWN_TOPIC), "topic 't' does not exist", "create it")
    return MetadataResponse("c", 0, [], [TopicMetadata("t", b"", [], info)])


def test_deleted_topic_stays_halted_until_it_is_retried() -> None:
    world = ready()
    world.metadata.apply(missing())
    assert world.due_requests() == []
    assert isinstance(world.fetcher.take_error(), UnknownTopic)
    world.fetcher.seek(world.partition_state(), 0)
    assert world.due_requests() == []
    assert world.partition_state().status is FetchStatus.READY
    assert world.fetcher.stale_topics == {"t"}
    world.metadata.apply(with_topic(UUID))
    world.exchange(1)
    assert len(world.offsets()) == 10


def test_seek_ignores_cached_metadata_that_says_the_topic_is_missing() -> None:
    world = ready()
    world.refuse(world.only_request(), UnknownTopic("gone"))
    # Another request cached the topic as missing before it was recreated.
    world.metadata.apply(missing())
    world.fetcher.take_error()
    world.fetcher.seek(world.partition_state(), 0)
    assert world.due_requests() == []
    assert world.fetcher.take_error() is None
    world.metadata.apply(with_topic(UUID))
    world.exchange(1)
    assert len(world.offsets()) == 10


def test_unknown_partition_fails_after_one_metadata_refresh() -> None:
    world = FetchWorld(2)
    world.assign(5)
    assert world.due_requests() == []
    assert world.fetcher.stale_topics == {"t"}
    assert world.fetcher.take_error() is None
    world.metadata.apply(with_topic(UUID, partitions=3))
    assert world.due_requests() == []
    error = world.fetcher.take_error()
    assert isinstance(error, UnknownPartition)
    assert "it has 3" in error.cause


def test_newly_added_partition_is_found() -> None:
    world = FetchWorld(2)
    world.assign(4)
    world.due_requests()
    world.due_requests()
    world.metadata.apply(with_topic(UUID, partitions=5))
    assert len(world.due_requests()) == 1


def recreated(*, handed_out: int = 0) -> FetchWorld:
    """Set up a fetcher whose fetch has reported that the topic was recreated."""
    world = ready()
    world.exchange(1)
    world.take(handed_out or 1)
    world.fetcher.seek(world.partition_state(), max(1, handed_out))
    world.refuse(world.only_request(), StaleTopic("topic recreated"))
    return world


def test_recreated_topic_halts_the_partition_and_raises_once() -> None:
    world = recreated(handed_out=4)
    assert isinstance(world.fetcher.take_error(), StaleTopic)
    assert world.fetcher.take_error() is None
    assert world.fetcher.stale_topics == {"t"}
    assert world.due_requests() == []
    assert world.partition_state().position == 4


@pytest.mark.parametrize("kind", [StaleTopic, UnknownTopic, UnknownPartition])
def test_hint_for_a_deleted_topic_is_safe_for_a_recreated_one(kind: type[BrokerError]) -> None:
    world = ready()
    world.refuse(world.only_request(), kind("it is deleting", hint="ringlog topic delete t"))
    error = world.fetcher.take_error()
    assert isinstance(error, kind)
    assert error.cause == "it is deleting"
    assert "subscribe again or seek" in error.hint
    assert "delete" not in health_of(world.fetcher.states.values(), None, 0).hint


def test_seek_reads_the_recreated_topic_and_never_uses_the_old_uuid() -> None:
    world = recreated()
    world.fetcher.take_error()
    world.fetcher.seek(world.partition_state(), 0)
    # The cached metadata still describes the old topic.
    assert world.due_requests() == []
    world.metadata.apply(with_topic(b"n" * 16))
    assert world.only_request().body.partitions[0].topic_uuid == b"n" * 16


def test_reassignment_starts_over_in_the_recreated_topic() -> None:
    world = recreated(handed_out=4)
    world.assign(0)
    assert world.due_requests() == []
    world.metadata.apply(with_topic(b"n" * 16))
    assert world.partition_state().status is FetchStatus.RESOLVING
    world.exchange()
    assert world.offsets() == list(range(10))


def test_rewind_keeps_the_original_topic_uuid() -> None:
    world = ready()
    world.metadata.apply(with_topic(b"n" * 16))
    world.fetcher.rewind(world.partition_state(), 3)
    assert world.only_request().body.partitions[0].topic_uuid == UUID


def test_offset_lookup_continues_in_the_recreated_topic() -> None:
    world = FetchWorld()
    world.leader.append(0, 2)
    world.assign(0)
    world.refuse(world.only_request(), StaleTopic("topic recreated"))
    assert world.due_requests() == []
    world.metadata.apply(with_topic(b"n" * 16))
    world.exchange()
    assert world.fetcher.take_error() is None
    assert world.offsets() == [0, 1]


# -- Assignment --


def test_new_assignment_keeps_retained_partitions_and_drops_the_rest() -> None:
    world = FetchWorld(3)
    for number in range(3):
        world.leader.append(number, 5)
    world.assign(0, 1)
    world.exchange()
    kept = world.partition_state(1)
    assert world.offsets(2) == [0, 1]
    world.assign(1, 2, 1)
    assert list(world.fetcher.states) == [TopicPartition("t", 1), TopicPartition("t", 2)]
    assert world.partition_state(1) is kept
    world.exchange()
    assert len(world.take()) == 10


def test_reassigned_halted_partition_resumes_at_its_position() -> None:
    world = ready()
    world.exchange(1)
    assert world.offsets(4) == [0, 1, 2, 3]
    world.fetcher.fail(world.partition_state(), CorruptRecord("bad"))
    world.assign(0)
    assert world.partition_state().status is FetchStatus.READY
    assert world.fetcher.take_error() is None
    world.exchange(1)
    assert world.offsets() == [4, 5, 6, 7, 8, 9]


def test_reassigned_partition_without_a_position_looks_it_up() -> None:
    world = FetchWorld()
    world.assign(0)
    world.refuse(world.only_request(), DAMAGE)
    world.assign(0)
    assert world.partition_state().status is FetchStatus.RESOLVING


def test_offset_finder_never_fetches() -> None:
    world = FetchWorld(2)
    world.leader.append(0, 5)
    finder = world.fetcher.offset_finder({TopicPartition("t", 0): 2_000, TopicPartition("t", 1): 0})
    for request in finder.build_requests(0, world.metadata):
        finder.on_response(request, world.leader.answer(request), 0)
    assert [state.found for state in finder.states.values()] == [2, -1]
    assert finder.build_requests(0, world.metadata) == []


# -- Leaderless partitions --


def leaderless(why: BrokerError) -> MetadataResponse:
    """Set up partition 0 without a leader and partition 1 with one."""
    topic = topic_metadata(2)
    topic.partitions[0] = PartitionMetadata(0, -1, 1, [0], why.info())
    return MetadataResponse("c", 0, [], [topic])


def test_damage_halts_only_its_partition_once_fresh_metadata_confirms_it() -> None:
    world = FetchWorld(2)
    world.leader.append(0, 2)
    world.leader.append(1, 2)
    world.metadata.apply(leaderless(DAMAGE))
    world.assign(0, 1)
    world.exchange(3)
    assert world.partition_state().status is FetchStatus.RESOLVING, (
        "the cached metadata may be stale"
    )
    assert world.fetcher.stale_topics == {"t"}
    world.metadata.apply(leaderless(DAMAGE))
    world.exchange(1)
    assert world.partition_state().status is FetchStatus.HALTED
    assert isinstance(world.fetcher.take_error(), PartitionDamaged)
    assert world.fetcher.take_error() is None
    assert world.offsets() == [0, 1], "the other one"
    world.fetcher.seek_to_target(world.partition_state(), EARLIEST)
    world.exchange(1)
    assert world.partition_state().status is FetchStatus.RESOLVING, "it may have been repaired"
    world.metadata.apply(with_topic(UUID, 2))
    world.exchange()
    assert world.offsets() == [0, 1]


def test_temporary_leader_error_is_waited_out_and_reported() -> None:
    world = FetchWorld(2)
    world.assign(0)
    for _ in range(3):
        world.metadata.apply(leaderless(Busy("moving")))
        world.exchange(1)
    assert world.partition_state().status is FetchStatus.RESOLVING
    assert isinstance(world.partition_state().current_error, Busy)


def test_offset_lookup_uses_the_new_topic_uuid_after_a_backoff() -> None:
    world = FetchWorld()
    world.assign(0)
    world.refuse(world.only_request(), StaleTopic("topic recreated"))
    for _ in range(2):
        assert world.fetcher.build_requests(world.now_ms, world.metadata) == []
        world.metadata.apply(with_topic(b"n" * 16))
    assert world.only_request().body.partitions[0].topic_uuid == b"n" * 16
