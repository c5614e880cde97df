"""Tests for batches that exceed a topic's size limit or that of a restarted broker."""

from ringlog.client.errors import BatchTooLarge, DeliveryUnknown, InvalidArgument, RecordTooLarge
from ringlog.client.network.requests import Response
from ringlog.client.protocol.messages import ProduceResponse, ProduceResult
from tests.unit.client.producer_world import LOST, World, header


def test_batch_is_split_to_the_topic_limit_before_sending_and_survives_a_disconnect() -> None:
    world = World()
    world.ack_first_batch()
    world.lead(1, 1, limit_bytes=1_500)
    batch = world.open(*[bytes(1_000)] * 4)
    sent = world.take()
    assert [header(part).base_sequence for part in sent.batches] == [1, 2, 3, 4]
    world.fail(sent, LOST)
    world.wait(100)
    world.answer(world.take(), 1, 2, 3, 4)
    assert [batch.offset_of(index) for index in range(4)] == [1, 2, 3, 4]


def test_record_over_the_cached_limit_is_left_for_the_broker_to_check() -> None:
    world = World()
    world.ack_first_batch()
    world.lead(1, 1, limit_bytes=1_500)
    batch = world.open(b"a", bytes(2_000), b"c", b"d")
    sent = world.take()
    assert sent.batches == [batch]
    world.answer(sent, 1)
    assert batch.offset_of(1) == 2


def test_rejection_with_a_different_limit_refreshes_metadata() -> None:
    for limit_bytes, questions in ((1_500, 0), (1_200, 1)):
        world = World()
        world.ack_first_batch()
        world.lead(1, 1, limit_bytes=1_500)
        world.open(bytes(2_000))
        result = ProduceResult(-1, -1, BatchTooLarge("no").info(), limit_bytes)
        world.core.on_produced(world.take(), Response(ProduceResponse([result])), world.now_ms)
        world.turn()
        assert world.wants_metadata == questions


def fail_unsent(world: World, limit_bytes: int) -> None:
    """Fail the next request unsent, as the connection does if it exceeds the broker's limit."""
    produce = world.take()
    request = produce.batches[0].request
    assert request is not None
    request.frame_limit_bytes = limit_bytes
    world.fail(produce, InvalidArgument("too large"), sent=False)


def test_unsent_batch_is_split_when_the_broker_returns_with_a_lower_limit() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open(bytes(1_000), bytes(1_000), bytes(2_000), b"d")
    fail_unsent(world, 1_500)
    world.answer(world.take(), 1, 2, 3)
    assert [batch.offset_of(index) for index in range(4)] == [1, 2, -1, 3]
    assert type(batch.error_of(2)) is RecordTooLarge


def test_batch_in_doubt_over_the_new_limit_fails_with_size_and_limit() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open(*[bytes(1_000)] * 4)
    size_bytes = len(batch.payload)
    world.fail(world.take(), LOST)
    world.wait(100)
    fail_unsent(world, 1_500)
    error = world.error_of(batch)
    assert type(error) is DeliveryUnknown
    assert f"{size_bytes} bytes" in error.cause
    assert "is now 1500" in error.cause
