"""Tests for how the sender handles partitions that reject its batches."""

import pytest

from ringlog.client.errors import (
    BatchTooLarge,
    BrokerStopping,
    Busy,
    ClientClosed,
    DeliveryExpired,
    DeliveryUnknown,
    InvalidTimestamp,
    NoBrokerReachable,
    OutOfOrderSequence,
    PartitionDamaged,
    RecordTooLarge,
    RequestTimedOut,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.network.requests import Response
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.effects import Produce
from ringlog.client.protocol.messages import ProduceRequest, ProduceResponse, ProduceResult
from ringlog.storage.records.codec import decode_records
from tests.unit.client.producer_world import LOST, World, header


def test_damaged_partition_fails_its_batches_once_fresh_metadata_confirms_it() -> None:
    world = World()
    world.lead(-1, 1, because=PartitionDamaged("flipped"))
    batch, healthy = world.open(), world.open(partition=1)
    assert not batch.done, "the cached metadata may be stale"
    assert world.wants_metadata
    world.lead(-1, 1, because=PartitionDamaged("flipped"))
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert isinstance(world.error_of(batch), PartitionDamaged)
    world.give_id()
    world.answer(world.take(), 0)
    assert world.error_of(healthy) is None
    world.lead(1, 1)
    again = world.open()
    world.answer(world.take(), 0)
    assert world.error_of(again) is None


def test_cached_damage_is_rechecked_for_each_new_batch() -> None:
    world = World()
    world.lead(-1, 1, because=PartitionDamaged("flipped"))
    for _ in range(2):
        batch = world.open()
        world.core.on_metadata(world.now_ms)
        world.turn()
        assert not batch.done, "unchanged metadata confirms nothing"
        world.lead(-1, 1, because=PartitionDamaged("flipped"))
        world.core.on_metadata(world.now_ms)
        world.turn()
        assert batch.done


def test_partition_missing_from_a_recreated_topic_fails_its_batches() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open(b"a", b"b", b"c", b"d", partition=1)
    sent = world.take()
    world.lead(1, uuid=b"n" * 16)
    world.answer(sent, StaleTopic("topic recreated"))
    assert not batch.done, "the cached metadata may be stale"
    world.lead(1, uuid=b"n" * 16)
    world.core.on_metadata(world.now_ms)
    world.wait(1_000)
    assert isinstance(world.error_of(batch), UnknownPartition)


@pytest.mark.parametrize("is_answer_late", [False, True])
def test_first_batch_to_a_recreated_topic_is_sent_alone(is_answer_late: bool) -> None:
    """The new log accepts any first sequence number, so a second batch could overtake."""
    world = World()
    world.ack_first_batch()
    world.open()
    old = world.take()
    if not is_answer_late:
        world.answer(old, 1)
    world.lead(1, 1, uuid=b"n" * 16)
    first, *others = [world.open(b"a", b"b", b"c", b"d") for _ in range(3)]
    if is_answer_late:
        world.answer(old, 1)
    sent = world.take()
    assert sent.batches == [first]
    world.answer(sent, 0)
    assert world.take().batches == others


def test_unknown_topic_error_refreshes_the_metadata() -> None:
    """The topic may be recreated with fewer partitions than the producer has been using."""
    world = World()
    world.ack_first_batch()
    batch = world.open()
    before = world.wants_metadata
    world.answer(world.take(), UnknownTopic("topic 't' does not exist"))
    world.turn()
    assert isinstance(world.error_of(batch), UnknownTopic)
    assert world.wants_metadata == before + 1


@pytest.mark.parametrize("has_sequences", [False, True])
def test_acks_0_retries_a_rejected_batch(has_sequences: bool) -> None:
    world = World(acks=0, enable_idempotence=has_sequences)
    batch = world.open()
    world.give_id()
    produce = world.take()
    assert (produce.body.acks, header(batch).producer_id) == (0, 7 if has_sequences else -1)
    world.answer(produce, Busy("full"))
    world.wait(100)
    world.answer(world.take(), -1)
    assert (world.error_of(batch), batch.offset_of(0)) == (None, -1)


def test_temporary_error_is_waited_out_and_named_on_expiry() -> None:
    world = World()
    world.lead(-1, 1, because=BrokerStopping("moving"))
    batch = world.open()
    for _ in range(3):
        world.lead(-1, 1, because=BrokerStopping("moving"))
        world.core.on_metadata(world.now_ms)
        world.turn()
    assert not batch.done
    world.wait(10_000)
    error = world.error_of(batch)
    assert type(error) is DeliveryExpired
    assert "moving" in error.cause


def test_record_over_the_broker_limit_is_never_sent() -> None:
    world = World(batch_size=4)
    world.ack_first_batch()
    world.core.max_message_bytes = 300
    big, small = world.open(b"x" * 400), world.open(b"y")
    assert isinstance(world.error_of(big), RecordTooLarge)
    world.wait(200)
    assert world.take().batches == [small]


def test_batch_over_the_broker_limit_is_split_and_sent_once() -> None:
    world = World(batch_size=4)
    world.ack_first_batch()
    world.core.max_message_bytes = 300
    batch = world.open(b"a" * 100, b"b" * 100, b"c" * 400, b"d" * 100)
    sent = [part for produce in world.sent for part in produce.batches]
    transfer = world.sent[-1].transfer
    world.sent.clear()
    assert [len(decode_records(part.payload)) for part in sent] == [2, 1]
    assert all(len(part.payload) <= 300 for part in sent)
    assert [header(part).base_sequence for part in sent] == [1, 3]
    for index, part in enumerate(sent):
        world.core.on_produced(
            Produce(1, ProduceRequest(-1, 1, []), [part], 1, transfer),
            Response(ProduceResponse([ProduceResult(10 + 2 * index, 0)])),
            world.now_ms,
        )
        world.turn()
    assert batch.done
    assert world.sent == []


@pytest.mark.parametrize("is_unknown", [False, True])
def test_overtaken_batch_is_not_renumbered(is_unknown: bool) -> None:
    # With acks=1, a leader was deposed, lost its unreplicated batches and was re-elected. It no
    # longer knows the producer and accepts any first batch.
    world = World(acks=1)
    world.ack_first_batch()
    first, second, third = [world.open(b"a", b"b", b"c", b"d") for _ in range(3)]
    sent, world.sent = world.sent, []
    world.answer(sent[0], RequestTimedOut("unknown") if is_unknown else Busy("full"))
    world.answer(sent[1], 0)
    world.answer(sent[2], Busy("full"))
    assert second.done
    world.wait(100)
    again = world.take()
    assert again.batches == [first, third]
    world.answer(again, OutOfOrderSequence("8 is next"), Busy("full"))
    world.wait(1_000)
    error = world.error_of(first)
    if is_unknown:
        assert type(error) is DeliveryUnknown
    else:
        assert type(error) is OutOfOrderSequence
        assert "definitely not stored" in error.cause
    last = world.sent.pop()
    assert last.batches == [third], "it stays after the second batch"
    assert header(third).producer_epoch == 1
    world.answer(last, 4)
    assert third.base_offset == 4


@pytest.mark.parametrize("is_limit_known", [False, True])
def test_halves_of_a_split_batch_keep_its_deadline(is_limit_known: bool) -> None:
    world = World()
    world.ack_first_batch()
    if is_limit_known:
        world.core.max_message_bytes = 1_500
    whole = world.open(bytes(1_000), bytes(1_000))
    if not is_limit_known:
        world.answer(world.take(), BatchTooLarge("too large"))
    world.wait(9_999)
    assert world.ended == []
    world.wait(1)
    assert [one.batch for one in world.ended] == [part for _, part in whole.parts] != []


def test_sequence_mismatch_is_retried_after_a_backoff() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    world.answer(world.take(), OutOfOrderSequence("a gap"))
    assert not world.sent
    world.wait(1_000)
    assert world.take().batches == [batch]


def test_failed_open_batch_accepts_no_more_records() -> None:
    world = World()
    batch = world.open()
    world.core.abandon(ClientClosed("closed"))
    assert next(batch.slots, None) is None


def test_empty_batch_does_not_block_the_next() -> None:
    world = World()
    world.ack_first_batch()
    empty = Batch("t", 0, 4, world.now_ms)
    empty.deadline_ms = 10_000
    world.core.on_opened(empty, world.now_ms)
    batch = world.open()
    assert world.take().batches == [batch]


def test_halves_of_an_overtaken_batch_are_not_stored_out_of_order() -> None:
    world = World()
    world.ack_first_batch()
    whole = world.open(b"a", b"b", b"c", b"d")
    first = world.take()
    world.open(b"e", b"f", b"g", b"h")
    world.wait(100)
    world.answer(world.take(), 1)
    world.answer(first, BatchTooLarge("too large"))
    while world.sent:
        sent = world.sent.pop(0)
        world.answer(sent, *(OutOfOrderSequence("too old") for _ in sent.batches))
    world.wait(1_000)
    assert not world.sent
    assert [type(world.error_of(part)) for _, part in whole.parts] == [OutOfOrderSequence] * 2
    assert "acks" not in str(whole.error_of(0)), "it has acks='all'"


LATEST_MS = 5_000


def dated(world: World, *ahead_ms: int) -> Batch:
    batch = Batch("t", 0, 4, world.now_ms)
    batch.deadline_ms, batch.slot_bytes = 10_000, 100
    batch.ensure_column("timestamps")
    for ms in ahead_ms:
        batch.put(None, None, (), LATEST_MS + ms)
    world.core.on_opened(batch, world.now_ms)
    world.turn()
    return batch


def refuse_dates(world: World, produce: Produce) -> None:
    result = ProduceResult(-1, -1, InvalidTimestamp("ahead").info(), LATEST_MS)
    world.core.on_produced(produce, Response(ProduceResponse([result])), world.now_ms)
    world.turn()


def test_invalid_records_fail_and_the_rest_are_retried_as_one_batch() -> None:
    world = World()
    world.ack_first_batch()
    mixed, bad, good = dated(world, 1, 0, 9, -1), dated(world, 1, 2, 3, 4), dated(world, 0, 0, 0, 0)
    sent, world.sent = world.sent, []
    refuse_dates(world, sent[0])
    refuse_dates(world, sent[1])
    world.answer(sent[2], OutOfOrderSequence("a gap"))
    assert [type(bad.error_of(index)) for index in range(4)] == [InvalidTimestamp] * 4
    world.wait(100)
    again = world.take()
    numbers = [(header(one).producer_epoch, header(one).base_sequence) for one in again.batches]
    assert numbers == [(1, 0), (1, 2)]
    world.answer(again, 1, 3)
    assert [mixed.offset_of(index) for index in range(4)] == [-1, 1, -1, 2]
    assert [mixed.error_of(index) is None for index in range(4)] == [False, True, False, True]
    assert (mixed.done, good.offset_of(0)) == (True, 3)


def test_invalid_records_are_not_split_from_a_batch_in_doubt() -> None:
    world = World()
    world.ack_first_batch()
    batch = dated(world, 0, 1)
    world.fail(world.take(), LOST)
    world.wait(100)
    refuse_dates(world, world.take())
    assert type(world.error_of(batch)) is DeliveryUnknown


def test_blocked_batch_closes_after_a_tenth_of_its_timeout() -> None:
    world = World()
    batch = world.open()
    world.wait(999)
    assert not batch.closed
    world.wait(1)
    assert next(batch.slots, None) is None
    world.wait(8_999)
    assert world.ended == []
    world.wait(1)
    assert len(world.ended) == 1


def test_batch_expires_at_once_after_a_stall_longer_than_its_timeout() -> None:
    world = World()
    world.open()
    world.now_ms += 10_000
    world.turn()
    assert len(world.ended) == 1


def test_the_partitions_of_a_dead_broker_are_retried_in_one_request() -> None:
    world = World()
    world.lead(*[1] * 50)
    for partition in range(50):
        world.open(partition=partition)
    world.give_id()
    for _ in range(8):
        produce = world.take()
        assert len(produce.batches) == 50
        world.fail(produce, NoBrokerReachable("refused"), sent=False)
        world.wait(1_000)
