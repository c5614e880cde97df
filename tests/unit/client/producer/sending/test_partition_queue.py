"""Tests for the sequence numbers, epochs and producer ID of a partition queue."""

import pytest

from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.partition_queue import MAX_EPOCH, PartitionQueue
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


def lane(*counts: int) -> PartitionQueue:
    allocated = PartitionQueue("t", 0)
    allocated.use_producer(7, 0)
    for count in counts:
        batch = encoded(count)
        allocated.in_flight.append(batch)
        allocated.assign_sequence(batch)
    return allocated


def test_sequence_numbers_are_consecutive() -> None:
    allocated = lane(3, 2, 1)
    headers = [header(batch) for batch in allocated.in_flight]
    assert [one.base_sequence for one in headers] == [0, 3, 5]
    assert {(one.producer_id, one.producer_epoch) for one in headers} == {(7, 0)}


def test_sequence_numbers_wrap_around_to_0() -> None:
    allocated = lane()
    allocated.next_sequence = 2**31 - 2
    first, second = encoded(2), encoded(1)
    allocated.assign_sequence(first)
    allocated.assign_sequence(second)
    assert (header(first).base_sequence, header(first).last_offset_delta) == (2**31 - 2, 1)
    assert header(second).base_sequence == 0


def test_new_epoch_renumbers_in_flight_batches_from_0() -> None:
    allocated = lane(3, 2)
    del allocated.in_flight[0]
    allocated.needs_epoch_bump = True
    assert allocated.must_resend
    assert allocated.bump_epoch()
    one = header(allocated.in_flight[0])
    assert (one.producer_epoch, one.base_sequence) == (1, 0)
    assert (allocated.next_sequence, allocated.needs_epoch_bump) == (2, False)


def test_a_batch_in_doubt_keeps_its_sequence() -> None:
    allocated = lane(3)
    allocated.in_flight[0].outcome_unknown = True
    with pytest.raises(AssertionError):
        allocated.bump_epoch()


def test_new_producer_id_is_needed_after_the_last_epoch() -> None:
    allocated = lane(3)
    allocated.epoch = MAX_EPOCH - 1
    assert allocated.bump_epoch()
    assert not allocated.bump_epoch()
    assert allocated.producer_id == NO_PRODUCER_ID
    allocated.use_producer(8, 0)
    one = header(allocated.in_flight[0])
    assert (one.producer_id, one.producer_epoch, one.base_sequence) == (8, 0, 0)


def test_batches_have_no_sequence_without_a_producer_id() -> None:
    allocated = PartitionQueue("t", 0)
    batch = encoded(1)
    allocated.assign_sequence(batch)
    assert header(batch).producer_id == NO_PRODUCER_ID
    assert header(batch).base_sequence == -1


def test_parts_take_over_the_sequence_numbers_of_a_split_batch() -> None:
    allocated = lane(2, 4, 1)
    parts = [encoded(1), encoded(3)]
    allocated.replace(allocated.in_flight[1], parts)
    assert [header(batch).base_sequence for batch in allocated.in_flight] == [0, 2, 3, 6]
    assert allocated.next_sequence == 7


def test_span_includes_acknowledged_batches_after_the_oldest() -> None:
    allocated = lane(1, 1, 1)
    first, second, third = allocated.in_flight
    allocated.on_acknowledged(second, 0)
    allocated.on_acknowledged(third, 0)
    assert (allocated.in_flight, allocated.span) == ([first], 3)
    allocated.on_acknowledged(first, 0)
    assert allocated.span == 0


def test_span_grows_with_a_split_and_resets_with_a_new_epoch() -> None:
    allocated = lane(1, 2, 1)
    allocated.replace(allocated.in_flight[1], [encoded(1), encoded(1)])
    assert allocated.span == 4
    assert [batch.send_index for batch in allocated.in_flight] == [0, 1, 2, 3]
    allocated.on_acknowledged(allocated.in_flight[2], 0)
    assert allocated.span == 4
    del allocated.in_flight[1]
    assert allocated.bump_epoch()
    assert allocated.span == 2


def test_retry_waits_for_all_outstanding_responses() -> None:
    allocated = lane(1, 1)
    first, second = allocated.in_flight
    steps = [((True, True), (False, False)), ((False, True), (True, True))]
    steps.append(((False, False), (True, False)))
    for outstanding, expected in steps:
        first.outstanding, second.outstanding = outstanding
        assert (allocated.must_resend, allocated.draining) == expected
