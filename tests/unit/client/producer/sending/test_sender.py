"""Tests for each rule of the sender. `tests/property/test_producer_core.py` adds random faults."""

import pytest

from ringlog.client.errors import (
    BatchTooLarge,
    Busy,
    ClientClosed,
    DeliveryExpired,
    DeliveryUnknown,
    InternalError,
    NotLeader,
    OutOfOrderSequence,
    ProducerFenced,
    StaleTopic,
    UnknownTopic,
)
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.partition_queue import PRODUCER_STATE_TTL_MS
from ringlog.client.producer.sending.sender import BYTES_PER_ITERATION, EMPTY_SLOT_GRACE_MS
from ringlog.storage.records.codec import decode_records
from tests.unit.client.producer_world import LOST, World, header


def test_first_batch_waits_for_a_producer_id() -> None:
    world = World()
    batch = world.open(b"a", b"b")
    assert (world.wants_id, world.sent) == (1, [])
    world.give_id()
    produce = world.take()
    assert (produce.broker_id, produce.batches) == (1, [batch])
    assert produce.body.partitions[0].topic_uuid == b"u" * 16
    one = header(batch)
    assert (one.producer_id, one.producer_epoch, one.base_sequence) == (7, 0, 0)
    assert [record.value for record in decode_records(batch.payload)] == [b"a", b"b"]
    assert one.max_timestamp == world.wall_ms
    world.answer(produce, 40)
    assert (world.error_of(batch), batch.offset_of(1)) == (None, 41)
    assert world.closed[0].size_bytes > 61


def test_failed_producer_id_request_is_retried() -> None:
    world = World()
    batch = world.open()
    world.core.on_producer_id_error(LOST, world.now_ms)
    world.turn()
    assert world.wants_id == 1
    world.wait(200)
    assert world.wants_id == 2
    world.wait(10_000)
    error = world.error_of(batch)
    assert type(error) is DeliveryExpired
    assert "closed" in error.cause


def test_only_one_batch_is_in_flight_until_the_first_ack() -> None:
    world = World()
    batches = [world.open(), world.open(), world.open()]
    world.give_id()
    first = world.take()
    assert first.batches == batches[:1]
    world.answer(first, 0)
    assert world.take().batches == batches[1:2], "the newest batch is still lingering"


def test_broker_may_forget_the_producer_after_a_long_idle_period() -> None:
    world = World()
    world.ack_first_batch()
    world.wait(PRODUCER_STATE_TTL_MS)
    world.open()
    world.open()
    world.open()
    assert len(world.sent) == 1


def test_batch_lingers_while_another_is_in_flight() -> None:
    world = World()
    world.ack_first_batch()
    under_way = world.open()
    world.take()
    batch = world.open(b"a")
    assert world.sent == []
    world.wait(99)
    assert world.sent == []
    world.wait(1)
    assert world.take().batches == [batch]
    assert not under_way.done


@pytest.mark.parametrize("how", ["full", "hurried", "all hurried", "answered", "followed"])
def test_linger_ends_early_once_the_batch_is_ready(how: str) -> None:
    world = World(linger_ms=60_000)
    world.ack_first_batch()
    world.open()
    under_way = world.take()
    batch = world.open(*[b"x"] * (4 if how == "full" else 1))
    assert len(world.sent) == (1 if how == "full" else 0)
    if how == "hurried":
        world.core.on_expedite(batch, world.now_ms)
    elif how == "all hurried":
        world.core.on_expedite_all()
    elif how == "answered":
        world.answer(under_way, 1)
    elif how == "followed":
        world.open()
    world.turn()
    assert world.take().batches == [batch]


def test_max_in_flight_is_respected() -> None:
    world = World(max_in_flight=3, linger_ms=0)
    world.ack_first_batch()
    for _ in range(5):
        world.open()
    assert len(world.sent) == 3
    world.answer(world.sent.pop(0), 1)
    assert len(world.sent) == 3


def test_oldest_unacknowledged_batch_stays_within_the_dedup_window() -> None:
    world = World(max_in_flight=3, linger_ms=0)
    world.ack_first_batch()
    oldest = world.open()
    late = world.take()
    for offset in (2, 3):
        world.open()
        world.answer(world.take(), offset)
    youngest = world.open()
    assert world.sent == [], "the span is three, including two acknowledged batches"
    world.fail(late, LOST)
    world.wait(100)
    again = world.take()
    assert again.batches == [oldest]
    world.answer(again, 1)
    assert world.take().batches == [youngest]


@pytest.mark.parametrize("is_lost", [False, True])
def test_split_does_not_push_a_batch_in_doubt_out_of_the_dedup_window(
    is_lost: bool,
) -> None:
    world = World(max_in_flight=3)
    world.ack_first_batch()
    for _ in range(3):
        world.open(*[b"x"] * 4)
    whole, middle, last = world.sent
    world.sent.clear()
    world.answer(whole, BatchTooLarge("too many records"))
    world.answer(middle, OutOfOrderSequence("something is missing"))
    if is_lost:
        world.fail(last, LOST)
    else:
        world.answer(last, OutOfOrderSequence("something is missing"))
    world.wait(100)
    first, second = (part for _, part in whole.batches[0].parts)
    behind = [second, *middle.batches]
    again = world.take()
    assert again.batches == ([first] if is_lost else [first, *behind])
    world.answer(again, *range(1, 1 + len(again.batches)))
    assert world.take().batches == ([*behind, *last.batches] if is_lost else last.batches)


def test_encoded_batches_are_sent_before_more_are_encoded() -> None:
    world = World(max_in_flight=8)
    world.ack_first_batch()
    world.open(bytes(BYTES_PER_ITERATION))  # lets flow control measure a fast connection
    world.answer(world.take(), 1)
    world.lead(-1)
    batches = [world.open(b"x" * (BYTES_PER_ITERATION // 2)) for _ in range(5)]
    world.core.on_expedite_all()
    world.lead(1)
    world.turn()
    assert [produce.batches for produce in world.sent] == [batches[:2]]
    assert [batch.payload == b"" for batch in batches] == [False, False, True, True, True]
    assert world.core.next_deadline_ms() == 0, "the sender must run again immediately"
    world.turn()
    world.turn()
    assert [produce.batches for produce in world.sent] == [batches[:2], batches[2:4], batches[4:]]
    assert [header(batch).base_sequence for batch in batches] == [2, 3, 4, 5, 6]
    assert world.core.next_deadline_ms() != 0


def test_batches_for_one_leader_share_a_request() -> None:
    world = World()
    first, second = world.open(partition=0), world.open(partition=1)
    world.give_id()
    produce = world.take()
    assert produce.batches == [first, second]
    assert [row.partition for row in produce.body.partitions] == [0, 1]
    world.answer(produce, 0, Busy("full"))
    assert (first.done, second.done) == (True, False)


def test_retry_keeps_its_sequence_and_backs_off() -> None:
    world = World()
    batch = world.open()
    world.give_id()
    payload = batch.payload
    world.answer(world.take(), Busy("full"))
    assert world.sent == []
    world.wait(24)
    assert world.sent == []
    world.wait(30)
    produce = world.take()
    assert batch.payload == payload
    world.answer(produce, 5)
    assert world.error_of(batch) is None


def test_batches_after_an_error_are_resent_in_order_after_all_responses() -> None:
    world = World(linger_ms=0)
    world.ack_first_batch()
    batches = [world.open() for _ in range(3)]
    requests, world.sent = world.sent, []
    sequences = [header(batch).base_sequence for batch in batches]
    late = world.open()
    late_request = world.take()
    world.answer(requests[0], Busy("full"))
    world.wait(1_000)
    world.open()
    assert world.sent == [], "responses are outstanding"
    world.answer(requests[1], OutOfOrderSequence("gap"))
    world.answer(requests[2], OutOfOrderSequence("gap"))
    world.answer(late_request, OutOfOrderSequence("gap"))
    produce = world.take()
    assert produce.batches[:4] == [*batches, late]
    assert [header(batch).base_sequence for batch in batches] == sequences
    assert header(late).producer_epoch == 0


def test_not_leader_refreshes_metadata_and_cuts_the_backoff_short() -> None:
    world = World()
    world.open()
    world.give_id()
    world.answer(world.take(), NotLeader("ask broker 2"))
    assert world.wants_metadata == 1
    world.lead(2, 2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.take().broker_id == 2


def test_a_partition_without_a_leader_waits_for_one() -> None:
    world = World()
    world.lead(-1, -1)
    world.open()
    world.give_id()
    assert (world.sent, world.wants_metadata > 0) == ([], True)
    world.lead(1, 1)
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.take()


def test_deleted_topic_fails_its_batches() -> None:
    world = World()
    world.lead(-1)
    batch = world.open()
    world.lead(error=UnknownTopic("topic 't' does not exist"))
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert type(world.error_of(batch)) is UnknownTopic


def test_recreated_topic_is_assumed_not_to_know_the_producer() -> None:
    world = World(linger_ms=0)
    world.ack_first_batch()
    batches = [world.open(), world.open()]
    requests, world.sent = world.sent, []
    for request in requests:
        world.answer(request, StaleTopic("topic recreated"))
    world.wait(200)
    assert world.take().batches == batches[:1]


def test_expiry_before_the_first_attempt_is_a_definite_failure() -> None:
    world = World()
    world.lead(-1)
    batch = world.open()
    world.wait(9_999)
    world.wait(1)
    error = world.error_of(batch)
    assert type(error) is DeliveryExpired
    assert "definitely not stored" in error.hint
    assert "has no leader" in error.cause
    assert list(batch.slots) == []


def test_expiry_without_a_response_is_unknown_and_bumps_the_epoch() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    world.take()
    world.wait(10_000)
    assert type(world.error_of(batch)) is DeliveryUnknown
    following = world.open()
    assert world.take().batches == [following]
    one = header(following)
    assert (one.producer_epoch, one.base_sequence) == (1, 0)


def test_expiry_after_explicit_rejections_is_a_definite_failure() -> None:
    world = World()
    batch = world.open()
    world.give_id()
    while not batch.has_ended():
        if world.sent:
            world.answer(world.take(), Busy("no room"))
        world.wait(100)
    error = world.error_of(batch)
    assert type(error) is DeliveryExpired
    assert "no room" in error.cause


def test_expiry_of_an_untransmitted_request_is_a_definite_failure() -> None:
    world = World()
    batch = world.open()
    world.give_id()
    produce = world.take()
    assert batch.request is not None
    batch.request.sent = False
    world.wait(10_000)
    assert type(world.error_of(batch)) is DeliveryExpired
    world.fail(produce, LOST, sent=False)


def test_response_after_expiry_is_ignored() -> None:
    world = World()
    batch = world.open()
    world.give_id()
    produce = world.take()
    world.wait(10_000)
    world.answer(produce, 3)
    assert type(world.error_of(batch)) is DeliveryUnknown


def test_fatal_error_fails_one_batch_and_the_rest_use_a_new_epoch() -> None:
    world = World(linger_ms=0)
    world.ack_first_batch()
    first, second = world.open(), world.open()
    requests, world.sent = world.sent, []
    world.answer(requests[0], BatchTooLarge("one record too many"))
    assert type(world.error_of(first)) is BatchTooLarge
    world.answer(requests[1], OutOfOrderSequence("gap"))
    world.wait(200)
    produce = world.take()
    assert produce.batches == [second]
    assert (header(second).producer_epoch, header(second).base_sequence) == (1, 0)


def test_batch_with_a_lost_attempt_is_never_renumbered() -> None:
    world = World(linger_ms=0)
    world.ack_first_batch()
    first, second = world.open(), world.open()
    requests, world.sent = world.sent, []
    world.answer(requests[0], BatchTooLarge("too large"))
    world.fail(requests[1], LOST)
    world.wait(200)
    again = world.take()
    assert header(second).producer_epoch == 0
    world.answer(again, OutOfOrderSequence("gap"))
    assert type(world.error_of(first)) is BatchTooLarge
    assert type(world.error_of(second)) is DeliveryUnknown


def test_internal_broker_error_leaves_the_outcome_unknown() -> None:
    world = World()
    batch = world.open()
    world.give_id()
    world.answer(world.take(), InternalError("assertion"))
    error = world.error_of(batch)
    assert type(error) is DeliveryUnknown
    assert "assertion" in error.cause


def test_missing_result_leaves_the_outcome_unknown() -> None:
    world = World()
    batch = world.open()
    world.give_id()
    world.answer(world.take())
    assert type(world.error_of(batch)) is DeliveryUnknown


def test_oversized_batch_is_split_and_keeps_its_sequence_numbers() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open(b"a", b"b", b"c")
    following = world.open(b"d")
    world.answer(world.take(), BatchTooLarge("at most 2"))
    produce = world.take()
    assert [len(decode_records(one.payload)) for one in produce.batches] == [1, 2]
    assert [header(one).base_sequence for one in produce.batches] == [1, 2]
    world.answer(produce, 10, 11)
    assert batch.done
    assert [batch.offset_of(index) for index in range(3)] == [10, 11, 12]
    assert header(following).base_sequence == 4


def test_single_oversized_record_fails() -> None:
    world = World()
    batch = world.open(b"a", b"b")
    world.give_id()
    world.answer(world.take(), BatchTooLarge("at most 1"))
    world.answer(world.take(), BatchTooLarge("at most 0"))
    world.wait(1_000)
    for _ in range(5):
        if world.sent:
            world.answer(world.take(), BatchTooLarge("at most 0"))
        world.wait(1_000)
    assert batch.done
    assert [type(batch.error_of(index)) for index in (0, 1)] == [BatchTooLarge] * 2


def test_fenced_producer_gets_a_new_id() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    world.answer(world.take(), ProducerFenced("epoch 3 has written"))
    assert type(world.error_of(batch)) is ProducerFenced
    following = world.open()
    assert world.wants_id == 2
    world.give_id(8)
    assert world.take().batches == [following]
    assert (header(following).producer_id, header(following).base_sequence) == (8, 0)


def test_without_idempotence_one_batch_is_in_flight_with_no_producer_id() -> None:
    world = World(enable_idempotence=False, linger_ms=0)
    first, _ = world.open(), world.open()
    produce = world.take()
    assert produce.batches == [first]
    assert header(first).producer_id == -1
    world.fail(produce, LOST)
    world.wait(200)
    assert world.take().batches == [first]


def test_unwritten_slot_is_skipped_after_a_grace_period() -> None:
    world = World()
    world.ack_first_batch()
    batch = Batch("t", 0, 4, world.now_ms)
    batch.deadline_ms = world.now_ms + 10_000
    batch.values[next(batch.slots)] = b"a"
    next(batch.slots)
    world.core.on_opened(batch, world.now_ms)
    world.turn()
    assert world.sent == []
    world.wait(EMPTY_SLOT_GRACE_MS - 1)
    assert world.sent == []
    world.wait(1)
    world.answer(world.take(), 1)
    assert batch.holes == (1,)
    assert world.error_of(batch) is None


def test_batch_of_only_holes_completes_without_being_sent() -> None:
    world = World()
    world.ack_first_batch()
    batch = Batch("t", 0, 4, world.now_ms)
    batch.deadline_ms = world.now_ms + 10_000
    next(batch.slots)
    world.core.on_opened(batch, world.now_ms)
    world.turn()
    world.wait(EMPTY_SLOT_GRACE_MS)
    assert world.sent == []
    assert batch.done


def test_abandon_fails_each_batch_as_definite_or_unknown() -> None:
    world = World(linger_ms=60_000)
    world.ack_first_batch()
    under_way = world.open()
    world.take()
    lingering = world.open()
    world.core.abandon(ClientClosed("closed"))
    world.turn()
    assert type(world.error_of(under_way)) is DeliveryUnknown
    assert type(world.error_of(lingering)) is ClientClosed
    assert list(world.core.unfinished) == []


def test_completed_batches_leave_no_timers() -> None:
    world = World()
    world.ack_first_batch()
    for number in range(500):
        world.open()
        world.answer(world.take(), number)
    assert len(world.core._timers._heap) < 200
