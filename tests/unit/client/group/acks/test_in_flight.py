"""In-flight records, their acknowledgements and their timeouts."""

import logging
import random

import pytest

from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.in_flight_blocks import ACKED
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.protocol.groups import ACK_TIMEOUT, NACK, REJECT, RELEASED
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)
LONG_MS = 100_000


def record(offset: int, partition: int = 0, attempt: int = 1) -> Record:
    return Record("t", partition, offset, -1, None, b"", (), attempt)


def in_flight_with(*offsets: int) -> InFlightRecords:
    in_flight = InFlightRecords()
    in_flight.add_partition(ZERO)
    in_flight.add_records(in_flight.partitions[ZERO], [record(one) for one in offsets])
    return in_flight


def acked(held: InFlightRecords, now_ms: int = 0, partition: TopicPartition = ZERO) -> list[int]:
    held.collect(now_ms, LONG_MS, LONG_MS)
    ranges, held.partitions[partition].acked = held.partitions[partition].acked, []
    return ranges


def test_acks_in_any_order_become_ranges_once() -> None:
    in_flight = in_flight_with(*range(5, 15))
    for offset in (5, 6, 7, 10, 14):
        assert in_flight.ack(record(offset))
    assert acked(in_flight) == [5, 8, 10, 11, 14, 15]
    assert acked(in_flight) == []
    for offset in (13, 12, 11, 8, 9):
        assert in_flight.ack(record(offset))
    assert acked(in_flight) == [8, 10, 11, 14]
    assert in_flight.partitions[ZERO].is_settled


def test_first_acknowledgement_wins() -> None:
    in_flight = in_flight_with(0, 1)
    assert in_flight.ack(record(0))
    assert not in_flight.ack(record(0))
    assert not in_flight.fail(record(0), NACK, -1, "late")
    assert in_flight.fail(record(1), REJECT, 7, "bad")
    assert not in_flight.ack(record(1))
    (failure,) = in_flight.partitions[ZERO].failures
    assert (failure.start, failure.end, failure.kind, failure.delay_ms) == (1, 2, REJECT, 7)
    assert (failure.reason, failure.attempt) == ("bad", 1)
    assert acked(in_flight) == [0, 1]


def test_lock_free_ack_after_close_is_undone() -> None:
    in_flight = in_flight_with(0, 1)
    (block,) = in_flight.partitions[ZERO].blocks
    block.marks[0] = ACKED
    assert in_flight.confirm(block, 0), "only `last` had changed"
    in_flight.end()
    assert acked(in_flight) == [0, 1]
    block.marks[1] = ACKED
    assert in_flight.confirm(block, 0), "collected before it was confirmed"
    assert not in_flight.confirm(block, 1)
    assert acked(in_flight) == []


def test_offset_gaps_split_records_into_blocks() -> None:
    in_flight = in_flight_with(0, 1, 5, 6, 9)
    assert [(one.base, one.size) for one in in_flight.partitions[ZERO].blocks] == [
        (0, 2),
        (5, 2),
        (9, 1),
    ]
    assert all(in_flight.ack(record(one)) for one in (6, 9, 0))
    assert not in_flight.ack(record(3))
    assert acked(in_flight) == [0, 1, 6, 7, 9, 10]


def test_acknowledgement_applies_only_to_its_own_delivery() -> None:
    in_flight = in_flight_with(*range(10))
    in_flight.fail(record(4), NACK, -1, "")
    in_flight.add_records(
        in_flight.partitions[ZERO], [record(4, attempt=2)], attempt=2, from_range_reader=True
    )
    assert in_flight.partitions[ZERO].has_open_retry
    assert in_flight.ack(record(3))
    assert not in_flight.ack(record(4))
    assert not in_flight.fail(record(4), NACK, -1, "")
    assert in_flight.ack(record(4, attempt=2))
    assert not in_flight.partitions[ZERO].has_open_retry
    assert acked(in_flight) == [3, 5]


def test_dropped_partition_has_no_records_in_flight() -> None:
    in_flight = in_flight_with(0, 1)
    in_flight.ack(record(0))
    in_flight.drop(ZERO)
    assert not in_flight.ack(record(1))
    assert not in_flight.fail(record(1), NACK, -1, "")
    assert not in_flight.extend(record(1), 0, 5)


def test_acknowledgements_in_any_order_are_reported_exactly_once() -> None:
    rng = random.Random(5)
    for _ in range(200):
        in_flight = in_flight_with(*(one for one in range(60) if rng.random() < 0.9))
        offsets = [
            block.base + at
            for block in in_flight.partitions[ZERO].blocks
            for at in range(block.size)
        ]
        reported: list[int] = []
        for offset in rng.sample(offsets, len(offsets)):
            if rng.random() < 0.8:
                assert in_flight.ack(record(offset))
            else:
                in_flight.fail(record(offset), NACK, -1, "")
            if rng.random() < 0.2:
                flat = acked(in_flight)
                reported += [
                    one for a, b in zip(flat[::2], flat[1::2], strict=True) for one in range(a, b)
                ]
        flat = acked(in_flight)
        reported += [one for a, b in zip(flat[::2], flat[1::2], strict=True) for one in range(a, b)]
        reported += [one.start for one in in_flight.partitions[ZERO].failures]
        assert sorted(reported) == offsets
        assert in_flight.partitions[ZERO].blocks == []


# -- Timeouts --------------------------------------------------------------------------------


def timeouts(held: InFlightRecords, partition: TopicPartition = ZERO) -> list[tuple[int, int]]:
    failures = held.partitions[partition].failures
    assert all(one.kind == ACK_TIMEOUT for one in failures)
    return [(one.start, one.end) for one in failures]


def test_timeout_starts_when_the_application_receives_a_record() -> None:
    in_flight = in_flight_with(*range(6))
    in_flight.collect(0, 100, LONG_MS)
    in_flight.current = record(1)
    in_flight.collect(50, 100, LONG_MS)
    in_flight.current = record(3)
    in_flight.collect(120, 100, LONG_MS)
    assert timeouts(in_flight) == []
    in_flight.collect(150, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2)]
    in_flight.ack(record(3))
    in_flight.collect(220, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2), (2, 3)]
    in_flight.collect(10_000, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2), (2, 3)]


def test_earlier_blocks_count_as_received_even_if_the_current_record_is_acked() -> None:
    in_flight = in_flight_with(0, 1)
    in_flight.add_records(in_flight.partitions[ZERO], [record(2)])
    in_flight.current = record(2)
    in_flight.ack(record(2))
    in_flight.collect(0, 100, LONG_MS)
    in_flight.collect(100, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2)]


def listed(*offsets: int) -> tuple[InFlightRecords, PollBatch]:
    """Deliver the offsets as one poll batch at time 0, after one record of partition 1."""
    in_flight = InFlightRecords()
    in_flight.poll_batch = poll_batch = PollBatch(0)
    in_flight.add_partition(ZERO)
    in_flight.add_records(in_flight.add_partition(ONE), [record(0, 1)])
    in_flight.add_records(in_flight.partitions[ZERO], [record(one) for one in offsets])
    in_flight.poll_batch = None
    in_flight.current = record(offsets[-1])
    return in_flight, poll_batch


def test_each_acknowledgement_restarts_the_poll_batch_timeout() -> None:
    in_flight, poll_batch = listed(0, 1, 2)
    assert in_flight.ack(record(0, 1))
    in_flight.collect(90, 100, LONG_MS)
    assert poll_batch.since_ms == 90
    in_flight.fail(record(0), NACK, -1, "")
    in_flight.collect(180, 100, LONG_MS)
    in_flight.partitions[ZERO].failures.clear()
    in_flight.collect(279, 100, LONG_MS)
    assert timeouts(in_flight) == []
    in_flight.collect(280, 100, LONG_MS)
    assert timeouts(in_flight) == [(1, 2)]


@pytest.mark.parametrize("verdict", ["ack", "nack"])
def test_only_the_first_unacknowledged_record_of_a_batch_times_out(verdict: str) -> None:
    """However long it takes, the next record's timeout starts with its late acknowledgement."""
    in_flight, _ = listed(3, 4, 5)
    for now_ms in range(0, 2_000, 50):
        in_flight.collect(now_ms, 100, LONG_MS)
    assert (timeouts(in_flight, ONE), timeouts(in_flight)) == ([(0, 1)], [])
    late = record(0, 1)
    assert not {
        "ack": lambda: in_flight.ack(late),
        "nack": lambda: in_flight.fail(late, NACK, -1, ""),
    }[verdict]()
    in_flight.collect(2_000, 100, LONG_MS)
    in_flight.collect(2_099, 100, LONG_MS)
    assert timeouts(in_flight) == []
    in_flight.collect(2_100, 100, LONG_MS)
    assert timeouts(in_flight) == [(3, 4)]


def test_poll_batch_waits_for_an_extended_record() -> None:
    in_flight, _ = listed(0, 1)
    in_flight.ack(record(0, 1))
    in_flight.extend(record(0), 0, 500)
    for now_ms in range(0, 500, 50):
        in_flight.collect(now_ms, 100, LONG_MS)
    assert timeouts(in_flight) == []
    for now_ms in range(500, 1_500, 50):
        in_flight.collect(now_ms, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 1)]


def test_extending_a_later_record_does_not_extend_the_current_one() -> None:
    in_flight, _ = listed(0, 1)
    in_flight.extend(record(1), 0, 5_000)
    in_flight.collect(100, 100, LONG_MS)
    assert (timeouts(in_flight, ONE), timeouts(in_flight)) == ([(0, 1)], [])


def test_extended_time_starts_when_each_record_becomes_current() -> None:
    in_flight, _ = listed(0, 1)
    first = record(0, 1)
    for one in (first, record(0), record(1)):
        assert in_flight.extend(one, 0, 300)
    for now_ms in range(0, 2_000, 50):
        in_flight.collect(now_ms, 100, LONG_MS)
        if now_ms == 300:
            assert not in_flight.extend(first, now_ms, 300), "a timeout is not progress"
    assert (timeouts(in_flight, ONE), timeouts(in_flight)) == ([(0, 1)], [])
    assert in_flight.partitions[ONE].failures[0].reason == "not acknowledged within 300 ms"
    in_flight.ack(first)
    in_flight.collect(2_000, 100, LONG_MS)
    in_flight.collect(2_299, 100, LONG_MS)
    assert timeouts(in_flight) == []
    in_flight.collect(2_300, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 1)]


def test_batch_acked_as_a_whole_gets_the_extensions_of_all_its_records() -> None:
    in_flight, _ = listed(0, 1)
    in_flight.acks_batches = True
    in_flight.extend(record(1), 0, 5_000)
    in_flight.collect(5_099, 100, LONG_MS)
    assert timeouts(in_flight, ONE) == []
    in_flight.collect(5_100, 100, LONG_MS)
    assert timeouts(in_flight, ONE) == [(0, 1)]


def test_prefetched_records_returned_by_poll_become_a_poll_batch() -> None:
    in_flight = in_flight_with(*range(4))
    in_flight.add_records(
        in_flight.partitions[ZERO], [record(7, attempt=2)], attempt=2, from_range_reader=True
    )
    in_flight.current = record(0)
    rest = [record(1), record(2), record(3), record(7, attempt=2)]
    in_flight.move_to_batch(PollBatch(50), rest)
    assert list(in_flight.partitions[ZERO].open_retries()) == [(7, 2)]
    in_flight.current = rest[-1]
    for now_ms in range(0, 2_000, 50):
        in_flight.collect(now_ms, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 1), (1, 2)]
    assert [in_flight.ack(one) for one in rest] == [False, True, True, True]
    assert acked(in_flight) == [2, 4, 7, 8]
    assert in_flight.partitions[ZERO].blocks == []


def test_rest_of_a_stuck_batch_is_returned_without_an_attempt() -> None:
    in_flight, _ = listed(0, 1, 3)
    in_flight.collect(100, 100, 1_000)
    in_flight.collect(1_099, 100, 1_000)
    assert in_flight.partitions[ZERO].failures == []
    in_flight.collect(1_100, 100, 1_000)
    back = [(one.start, one.end, one.kind) for one in in_flight.partitions[ZERO].failures]
    assert back == [(0, 2, RELEASED), (3, 4, RELEASED)]
    assert not in_flight.ack(record(0))


def test_extended_record_gets_exactly_the_requested_time() -> None:
    in_flight = in_flight_with(*range(5))
    in_flight.current = record(4)
    in_flight.collect(0, 100, LONG_MS)
    assert in_flight.extend(record(2), 20, 280)
    in_flight.collect(100, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2), (3, 5)]
    in_flight.collect(299, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2), (3, 5)]
    in_flight.collect(300, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 2), (3, 5), (2, 3)]
    assert in_flight.partitions[ZERO].failures[-1].reason == "not acknowledged within 280 ms"


def test_unanswered_leaves_out_records_not_yet_received() -> None:
    in_flight = in_flight_with(*range(4))
    in_flight.add_partition(ONE)
    in_flight.add_records(in_flight.partitions[ONE], [record(one, 1) for one in range(2)])
    in_flight.current = record(2)
    in_flight.fail(record(1), NACK, -1, "")
    assert [(block.partition, at) for block, at in in_flight.unanswered()] == [(ZERO, 0), (ZERO, 2)]


def test_records_stay_received_after_the_last_one_is_acked() -> None:
    in_flight = in_flight_with(0, 1)
    in_flight.add_records(in_flight.partitions[ZERO], [record(2)])
    in_flight.current = record(2)
    in_flight.ack(record(2))
    assert acked(in_flight) == [2, 3]
    assert [at for _, at in in_flight.unanswered()] == [0, 1]


def test_unseen_records_are_taken_back_without_an_acknowledgement() -> None:
    in_flight = in_flight_with(*range(4))
    back = in_flight.take_back([record(2), record(3)])
    assert [offset for _, offset in back] == [2, 3]
    assert not in_flight.ack(record(3))
    in_flight.ack(record(0))
    in_flight.ack(record(1))
    assert acked(in_flight) == [0, 2]
    assert in_flight.partitions[ZERO].is_settled


def test_acknowledged_records_are_not_taken_back() -> None:
    in_flight = in_flight_with(*range(3))
    assert in_flight.extend(record(1), 0, 100)
    in_flight.collect(100, 1_000, LONG_MS)
    assert timeouts(in_flight) == [(1, 2)]
    assert [offset for _, offset in in_flight.take_back([record(1), record(2)])] == [2]


def test_last_ack_of_an_isolation_batch_is_sent_at_once() -> None:
    hurried = []
    for has_suspects in (False, True):
        in_flight = in_flight_with(*range(3))
        in_flight.set_has_suspects(ZERO, has_suspects=has_suspects)
        for offset in (0, 2, 1):
            assert in_flight.last.size == 0 or not has_suspects
            in_flight.ack(record(offset))
            hurried.append(in_flight.is_urgent)
    assert hurried == [False, False, False, False, False, True]


def test_redelivered_record_does_not_count_as_received() -> None:
    """After an offset reset, the record and those before it return with the same attempt."""
    in_flight = in_flight_with(0, 1)
    in_flight.current = record(1)
    deliveries = in_flight.partitions[ZERO]
    in_flight.add_records(deliveries, [record(0)], from_range_reader=True)
    in_flight.add_records(deliveries, [record(1)], from_range_reader=True)
    in_flight.collect(0, 100, LONG_MS)
    in_flight.collect(100, 100, LONG_MS)
    assert timeouts(in_flight) == []
    in_flight.current = record(0)
    in_flight.collect(150, 100, LONG_MS)
    in_flight.collect(250, 100, LONG_MS)
    assert timeouts(in_flight) == [(0, 1)]


def test_undeserializable_record_is_skipped() -> None:
    in_flight = in_flight_with(0)
    in_flight.discard_undecodable(record(0), "no json")
    assert not in_flight.partitions[ZERO].failures
    assert acked(in_flight) == [0, 1]


def test_application_that_never_acks_is_warned_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "ringlog.client")
    for acks, warned in ((0, 1), (1, 0)):
        caplog.clear()
        in_flight = in_flight_with(*range(4))
        for offset in range(acks):
            in_flight.ack(record(offset))
        in_flight.current = record(3)
        in_flight.collect(0, 100, LONG_MS)
        in_flight.collect(200, 100, LONG_MS)
        in_flight.add_records(in_flight.partitions[ZERO], [record(4)])
        in_flight.current = record(4)
        in_flight.collect(300, 100, LONG_MS)
        in_flight.collect(400, 100, LONG_MS)
        assert sum("ack_policy='after'" in one for one in caplog.messages) == warned


def list_of_ten() -> InFlightRecords:
    in_flight = InFlightRecords()
    in_flight.poll_batch = PollBatch(0)
    in_flight.add_records(in_flight.add_partition(ZERO), [record(one) for one in range(5)])
    in_flight.add_records(in_flight.partitions[ZERO], [record(one) for one in range(5, 10)])
    return in_flight


def timed_out(in_flight: InFlightRecords, *times_ms: int) -> list[int]:
    for now_ms in times_ms:
        in_flight.collect(now_ms, 100, LONG_MS)
    late = [one for one in in_flight.partitions[ZERO].failures if one.kind == ACK_TIMEOUT]
    return [offset for one in late for offset in range(one.start, one.end)]


@pytest.mark.parametrize("is_acked", [True, False])
def test_all_skipped_records_of_a_batch_time_out(*, is_acked: bool) -> None:
    in_flight = list_of_ten()
    in_flight.extend(record(3), 0, 500)
    for offset in (0, 2, 5):
        in_flight.ack(record(offset))
    assert in_flight.ack(record(7)) if is_acked else in_flight.fail(record(7), NACK, -1, "")
    assert timed_out(in_flight, 0, 99) == []
    assert timed_out(in_flight, 100, 499) == [1, 4, 6]
    assert timed_out(in_flight, 600, 700, 800, 900) == [1, 4, 6, 3, 8], (
        "the last record was never started"
    )


@pytest.mark.parametrize("rejects", [True, False])
def test_undeserializable_record_does_not_mark_earlier_ones_as_skipped(*, rejects: bool) -> None:
    in_flight = list_of_ten()
    if rejects:
        in_flight.fail(record(7), REJECT, -1, "bad", is_answer=False)
    else:
        in_flight.discard_undecodable(record(7), "bad")
    assert timed_out(in_flight, 0, 100, 200, 300) == [0]


def test_batch_with_a_lost_partition_charges_no_attempt_on_timeout() -> None:
    in_flight = InFlightRecords()
    in_flight.poll_batch = PollBatch(0)
    for partition in (ONE, ZERO):
        in_flight.add_records(in_flight.add_partition(partition), [record(0, partition.partition)])
    in_flight.drop(ONE)
    in_flight.collect(100, 100, LONG_MS)
    assert [one.kind for one in in_flight.partitions[ZERO].failures] == [RELEASED]
