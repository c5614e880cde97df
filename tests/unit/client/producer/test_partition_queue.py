"""Tests for the sequence numbers, epochs and producer ID of a partition queue."""

import pytest

from ringlog.client.producer.batch import Batch
from ringlog.client.producer.partition_queue import MAX_EPOCH, Lane
from ringlog.storage.records.batch import BatchHeader, check_batch
from ringlog.storage.records.codec import encode_body
from ringlog.storage.types import NO_PRODUCER_ID


def encoded(count: int) -> Batch:
    batch = Batch("t", 0, count, 0)
    batch.close()
    batch.body = encode_body([b"x"] * count)
    return batch


def header(batch: Batch) -> BatchHeader:
    return check_batch(batch.payload, max_bytes=1 << 20)


def lane(*counts: int) -> Lane:
    made = Lane("t", 0)
    made.use_producer(7, 0)
    for count in counts:
        batch = encoded(count)
        made.in_flight.append(batch)
        made.number(batch)
    return made


def test_sequence_numbers_are_consecutive() -> None:
    made = lane(3, 2, 1)
    headers = [header(batch) for batch in made.in_flight]
    assert [one.base_sequence for one in headers] == [0, 3, 5]
    assert {(one.producer_id, one.producer_epoch) for one in headers} == {(7, 0)}


def test_sequence_numbers_wrap_around_to_0() -> None:
    made = lane()
    made.next_sequence = 2**31 - 2
    first, second = encoded(2), encoded(1)
    made.number(first)
    made.number(second)
    assert (header(first).base_sequence, header(first).last_sequence) == (2**31 - 2, 2**31 - 1)
    assert header(second).base_sequence == 0


def test_new_epoch_renumbers_in_flight_batches_from_0() -> None:
    made = lane(3, 2)
    del made.in_flight[0]
    made.new_epoch = True
    assert made.must_resend
    assert made.bump_epoch()
    one = header(made.in_flight[0])
    assert (one.producer_epoch, one.base_sequence) == (1, 0)
    assert (made.next_sequence, made.new_epoch) == (2, False)


def test_a_batch_in_doubt_keeps_its_sequence() -> None:
    made = lane(3)
    made.in_flight[0].unknown = True
    with pytest.raises(AssertionError):
        made.bump_epoch()


def test_new_producer_id_is_needed_after_the_last_epoch() -> None:
    made = lane(3)
    made.epoch = MAX_EPOCH - 1
    assert made.bump_epoch()
    assert not made.bump_epoch()
    assert made.producer_id == NO_PRODUCER_ID
    made.use_producer(8, 0)
    one = header(made.in_flight[0])
    assert (one.producer_id, one.producer_epoch, one.base_sequence) == (8, 0, 0)


def test_batches_have_no_sequence_without_a_producer_id() -> None:
    made = Lane("t", 0)
    batch = encoded(1)
    made.number(batch)
    assert header(batch).producer_id == NO_PRODUCER_ID
    assert header(batch).base_sequence == -1


def test_parts_take_over_the_sequence_numbers_of_a_split_batch() -> None:
    made = lane(2, 4, 1)
    parts = [encoded(1), encoded(3)]
    made.replace(made.in_flight[1], parts)
    assert [header(batch).base_sequence for batch in made.in_flight] == [0, 2, 3, 6]
    assert made.next_sequence == 7


def test_span_includes_acknowledged_batches_after_the_oldest() -> None:
    made = lane(1, 1, 1)
    first, second, third = made.in_flight
    made.stored(second, 0)
    made.stored(third, 0)
    assert (made.in_flight, made.span) == ([first], 3)
    made.stored(first, 0)
    assert made.span == 0


def test_span_grows_with_a_split_and_resets_with_a_new_epoch() -> None:
    made = lane(1, 2, 1)
    made.replace(made.in_flight[1], [encoded(1), encoded(1)])
    assert made.span == 4
    assert [batch.place for batch in made.in_flight] == [0, 1, 2, 3]
    made.stored(made.in_flight[2], 0)
    assert made.span == 4
    del made.in_flight[1]
    assert made.bump_epoch()
    assert made.span == 2


def test_retry_waits_for_all_outstanding_responses() -> None:
    made = lane(1, 1)
    first, second = made.in_flight
    steps = [((True, True), (False, False)), ((False, True), (True, True))]
    steps.append(((False, False), (True, False)))
    for outstanding, expected in steps:
        first.outstanding, second.outstanding = outstanding
        assert (made.must_resend, made.draining) == expected
