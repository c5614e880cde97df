"""Batches beyond what their topic, or a broker that has come back, takes."""

from ringlog.client.errors import BatchTooLarge, DeliveryUnknown, InvalidArgument, RecordTooLarge
from ringlog.client.network.requests import Answer
from ringlog.client.protocol.messages import ProduceResponse, ProduceResult
from tests.unit.client.producer_world import LOST, World, header


def test_a_batch_is_divided_for_its_topic_before_it_leaves_and_outlives_a_cut() -> None:
    world = World()
    world.proven()
    world.lead(1, 1, limit_bytes=1_500)
    batch = world.open(*[bytes(1_000)] * 4)
    sent = world.take()
    assert [header(part).base_sequence for part in sent.batches] == [1, 2, 3, 4]
    world.fail(sent, LOST)
    world.wait(100)
    world.answer(world.take(), 1, 2, 3, 4)
    assert [batch.offset_of(index) for index in range(4)] == [1, 2, 3, 4]


def test_a_record_beyond_the_limit_last_heard_of_is_left_to_the_broker() -> None:
    world = World()
    world.proven()
    world.lead(1, 1, limit_bytes=1_500)
    batch = world.open(b"a", bytes(2_000), b"c", b"d")
    sent = world.take()
    assert sent.batches == [batch]
    world.answer(sent, 1)
    assert batch.offset_of(1) == 2


def test_a_refusal_with_another_limit_has_the_topic_looked_up() -> None:
    for limit_bytes, questions in ((1_500, 0), (1_200, 1)):
        world = World()
        world.proven()
        world.lead(1, 1, limit_bytes=1_500)
        world.open(bytes(2_000))
        result = ProduceResult(-1, -1, BatchTooLarge("no").info(), limit_bytes)
        world.core.on_produced(world.take(), Answer(ProduceResponse([result])), world.now_ms)
        world.turn()
        assert world.wants_metadata == questions


def keep_back(world: World, limit_bytes: int) -> None:
    """As the link does with a request that its broker would hang up on."""
    produce = world.take()
    carrier = produce.batches[0].carrier
    assert carrier is not None
    carrier.frame_limit_bytes = limit_bytes
    world.fail(produce, InvalidArgument("too large"), sent=False)


def test_what_never_left_is_divided_for_a_broker_that_came_with_a_lower_limit() -> None:
    world = World()
    world.proven()
    batch = world.open(bytes(1_000), bytes(1_000), bytes(2_000), b"d")
    keep_back(world, 1_500)
    world.answer(world.take(), 1, 2, 3)
    assert [batch.offset_of(index) for index in range(4)] == [1, 2, -1, 3]
    assert type(batch.error_of(2)) is RecordTooLarge


def test_what_may_be_stored_and_is_carried_no_more_ends_at_once_with_size_and_limit() -> None:
    world = World()
    world.proven()
    batch = world.open(*[bytes(1_000)] * 4)
    size_bytes = len(batch.payload)
    world.fail(world.take(), LOST)
    world.wait(100)
    keep_back(world, 1_500)
    error = world.error_of(batch)
    assert type(error) is DeliveryUnknown
    assert f"{size_bytes} bytes" in error.cause
    assert "is 1500" in error.cause
