"""In-flight records, their acknowledgements and their timeouts."""

import logging
import random

import pytest

from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import ACKED
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.protocol.groups import ACK_TIMEOUT, GIVEN_BACK, NACK, REJECT
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)
LONG_MS = 100_000


def record(offset: int, partition: int = 0, attempt: int = 1) -> Record:
    return Record("t", partition, offset, -1, None, b"", (), attempt)


def held_with(*offsets: int) -> Held:
    held = Held()
    held.hold(ZERO)
    held.hand(held.partitions[ZERO], [record(one) for one in offsets])
    return held


def acked(held: Held, now_ms: int = 0, partition: TopicPartition = ZERO) -> list[int]:
    held.collect(now_ms, LONG_MS, LONG_MS)
    ranges, held.partitions[partition].acked = held.partitions[partition].acked, []
    return ranges


def test_acks_in_any_order_become_ranges_once() -> None:
    held = held_with(*range(5, 15))
    for offset in (5, 6, 7, 10, 14):
        assert held.ack(record(offset))
    assert acked(held) == [5, 8, 10, 11, 14, 15]
    assert acked(held) == []
    for offset in (13, 12, 11, 8, 9):
        assert held.ack(record(offset))
    assert acked(held) == [8, 10, 11, 14]
    assert held.partitions[ZERO].is_settled


def test_first_acknowledgement_wins() -> None:
    held = held_with(0, 1)
    assert held.ack(record(0))
    assert not held.ack(record(0))
    assert not held.fail(record(0), NACK, -1, "late")
    assert held.fail(record(1), REJECT, 7, "bad")
    assert not held.ack(record(1))
    (failure,) = held.partitions[ZERO].failures
    assert (failure.start, failure.end, failure.kind, failure.delay_ms) == (1, 2, REJECT, 7)
    assert (failure.reason, failure.attempt) == ("bad", 1)
    assert acked(held) == [0, 1]


def test_lock_free_ack_after_close_is_undone() -> None:
    held = held_with(0, 1)
    (block,) = held.partitions[ZERO].blocks
    block.marks[0] = ACKED
    assert held.confirm(block, 0), "only `last` had changed"
    held.end()
    assert acked(held) == [0, 1]
    block.marks[1] = ACKED
    assert held.confirm(block, 0), "collected before it was confirmed"
    assert not held.confirm(block, 1)
    assert acked(held) == []


def test_offset_gaps_split_records_into_blocks() -> None:
    held = held_with(0, 1, 5, 6, 9)
    assert [(one.base, one.size) for one in held.partitions[ZERO].blocks] == [
        (0, 2),
        (5, 2),
        (9, 1),
    ]
    assert all(held.ack(record(one)) for one in (6, 9, 0))
    assert not held.ack(record(3))
    assert acked(held) == [0, 1, 6, 7, 9, 10]


def test_acknowledgement_applies_only_to_its_own_delivery() -> None:
    held = held_with(*range(10))
    held.fail(record(4), NACK, -1, "")
    held.hand(held.partitions[ZERO], [record(4, attempt=2)], attempt=2, of_ranges=True)
    assert held.partitions[ZERO].has_open_retry
    assert held.ack(record(3))
    assert not held.ack(record(4))
    assert not held.fail(record(4), NACK, -1, "")
    assert held.ack(record(4, attempt=2))
    assert not held.partitions[ZERO].has_open_retry
    assert acked(held) == [3, 5]


def test_dropped_partition_has_no_records_in_flight() -> None:
    held = held_with(0, 1)
    held.ack(record(0))
    held.drop(ZERO)
    assert not held.ack(record(1))
    assert not held.fail(record(1), NACK, -1, "")
    assert not held.extend(record(1), 0, 5)


def test_acknowledgements_in_any_order_are_reported_exactly_once() -> None:
    rng = random.Random(5)
    for _ in range(200):
        held = held_with(*(one for one in range(60) if rng.random() < 0.9))
        offsets = [
            block.base + at for block in held.partitions[ZERO].blocks for at in range(block.size)
        ]
        told: list[int] = []
        for offset in rng.sample(offsets, len(offsets)):
            if rng.random() < 0.8:
                assert held.ack(record(offset))
            else:
                held.fail(record(offset), NACK, -1, "")
            if rng.random() < 0.2:
                flat = acked(held)
                told += [
                    one for a, b in zip(flat[::2], flat[1::2], strict=True) for one in range(a, b)
                ]
        flat = acked(held)
        told += [one for a, b in zip(flat[::2], flat[1::2], strict=True) for one in range(a, b)]
        told += [one.start for one in held.partitions[ZERO].failures]
        assert sorted(told) == offsets
        assert held.partitions[ZERO].blocks == []


# -- Timeouts --------------------------------------------------------------------------------


def timeouts(held: Held, partition: TopicPartition = ZERO) -> list[tuple[int, int]]:
    failures = held.partitions[partition].failures
    assert all(one.kind == ACK_TIMEOUT for one in failures)
    return [(one.start, one.end) for one in failures]


def test_timeout_starts_when_the_application_receives_a_record() -> None:
    held = held_with(*range(6))
    held.collect(0, 100, LONG_MS)
    held.current = record(1)
    held.collect(50, 100, LONG_MS)
    held.current = record(3)
    held.collect(120, 100, LONG_MS)
    assert timeouts(held) == []
    held.collect(150, 100, LONG_MS)
    assert timeouts(held) == [(0, 2)]
    held.ack(record(3))
    held.collect(220, 100, LONG_MS)
    assert timeouts(held) == [(0, 2), (2, 3)]
    held.collect(10_000, 100, LONG_MS)
    assert timeouts(held) == [(0, 2), (2, 3)]


def test_earlier_blocks_count_as_received_even_if_the_current_record_is_acked() -> None:
    held = held_with(0, 1)
    held.hand(held.partitions[ZERO], [record(2)])
    held.current = record(2)
    held.ack(record(2))
    held.collect(0, 100, LONG_MS)
    held.collect(100, 100, LONG_MS)
    assert timeouts(held) == [(0, 2)]


def listed(*offsets: int) -> tuple[Held, Listing]:
    """Deliver the offsets as one poll batch at time 0, after one record of partition 1."""
    held = Held()
    held.listing = listing = Listing(0)
    held.hold(ZERO)
    held.hand(held.hold(ONE), [record(0, 1)])
    held.hand(held.partitions[ZERO], [record(one) for one in offsets])
    held.listing = None
    held.current = record(offsets[-1])
    return held, listing


def test_each_acknowledgement_restarts_the_poll_batch_timeout() -> None:
    held, listing = listed(0, 1, 2)
    assert held.ack(record(0, 1))
    held.collect(90, 100, LONG_MS)
    assert listing.since_ms == 90
    held.fail(record(0), NACK, -1, "")
    held.collect(180, 100, LONG_MS)
    held.partitions[ZERO].failures.clear()
    held.collect(279, 100, LONG_MS)
    assert timeouts(held) == []
    held.collect(280, 100, LONG_MS)
    assert timeouts(held) == [(1, 2)]


@pytest.mark.parametrize("verdict", ["ack", "nack"])
def test_only_the_first_unacknowledged_record_of_a_batch_times_out(verdict: str) -> None:
    """However long it takes, the next record's timeout starts with its late acknowledgement."""
    held, _ = listed(3, 4, 5)
    for now_ms in range(0, 2_000, 50):
        held.collect(now_ms, 100, LONG_MS)
    assert (timeouts(held, ONE), timeouts(held)) == ([(0, 1)], [])
    late = record(0, 1)
    assert not {
        "ack": lambda: held.ack(late),
        "nack": lambda: held.fail(late, NACK, -1, ""),
    }[verdict]()
    held.collect(2_000, 100, LONG_MS)
    held.collect(2_099, 100, LONG_MS)
    assert timeouts(held) == []
    held.collect(2_100, 100, LONG_MS)
    assert timeouts(held) == [(3, 4)]


def test_poll_batch_waits_for_an_extended_record() -> None:
    held, _ = listed(0, 1)
    held.ack(record(0, 1))
    held.extend(record(0), 0, 500)
    for now_ms in range(0, 500, 50):
        held.collect(now_ms, 100, LONG_MS)
    assert timeouts(held) == []
    for now_ms in range(500, 1_500, 50):
        held.collect(now_ms, 100, LONG_MS)
    assert timeouts(held) == [(0, 1)]


def test_extending_a_later_record_does_not_extend_the_current_one() -> None:
    held, _ = listed(0, 1)
    held.extend(record(1), 0, 5_000)
    held.collect(100, 100, LONG_MS)
    assert (timeouts(held, ONE), timeouts(held)) == ([(0, 1)], [])


def test_extended_time_starts_when_each_record_becomes_current() -> None:
    held, _ = listed(0, 1)
    first = record(0, 1)
    for one in (first, record(0), record(1)):
        assert held.extend(one, 0, 300)
    for now_ms in range(0, 2_000, 50):
        held.collect(now_ms, 100, LONG_MS)
        if now_ms == 300:
            assert not held.extend(first, now_ms, 300), "a timeout is not progress"
    assert (timeouts(held, ONE), timeouts(held)) == ([(0, 1)], [])
    assert held.partitions[ONE].failures[0].reason == "not acknowledged within 300 ms"
    held.ack(first)
    held.collect(2_000, 100, LONG_MS)
    held.collect(2_299, 100, LONG_MS)
    assert timeouts(held) == []
    held.collect(2_300, 100, LONG_MS)
    assert timeouts(held) == [(0, 1)]


def test_batch_acked_as_a_whole_gets_the_extensions_of_all_its_records() -> None:
    held, _ = listed(0, 1)
    held.acks_lists = True
    held.extend(record(1), 0, 5_000)
    held.collect(5_099, 100, LONG_MS)
    assert timeouts(held, ONE) == []
    held.collect(5_100, 100, LONG_MS)
    assert timeouts(held, ONE) == [(0, 1)]


def test_prefetched_records_returned_by_poll_become_a_poll_batch() -> None:
    held = held_with(*range(4))
    held.hand(held.partitions[ZERO], [record(7, attempt=2)], attempt=2, of_ranges=True)
    held.current = record(0)
    rest = [record(1), record(2), record(3), record(7, attempt=2)]
    held.put_in(Listing(50), rest)
    assert list(held.partitions[ZERO].open_retries()) == [(7, 2)]
    held.current = rest[-1]
    for now_ms in range(0, 2_000, 50):
        held.collect(now_ms, 100, LONG_MS)
    assert timeouts(held) == [(0, 1), (1, 2)]
    assert [held.ack(one) for one in rest] == [False, True, True, True]
    assert acked(held) == [2, 4, 7, 8]
    assert held.partitions[ZERO].blocks == []


def test_rest_of_a_stuck_batch_is_returned_without_an_attempt() -> None:
    held, _ = listed(0, 1, 3)
    held.collect(100, 100, 1_000)
    held.collect(1_099, 100, 1_000)
    assert held.partitions[ZERO].failures == []
    held.collect(1_100, 100, 1_000)
    back = [(one.start, one.end, one.kind) for one in held.partitions[ZERO].failures]
    assert back == [(0, 2, GIVEN_BACK), (3, 4, GIVEN_BACK)]
    assert not held.ack(record(0))


def test_extended_record_gets_exactly_the_requested_time() -> None:
    held = held_with(*range(5))
    held.current = record(4)
    held.collect(0, 100, LONG_MS)
    assert held.extend(record(2), 20, 280)
    held.collect(100, 100, LONG_MS)
    assert timeouts(held) == [(0, 2), (3, 5)]
    held.collect(299, 100, LONG_MS)
    assert timeouts(held) == [(0, 2), (3, 5)]
    held.collect(300, 100, LONG_MS)
    assert timeouts(held) == [(0, 2), (3, 5), (2, 3)]
    assert held.partitions[ZERO].failures[-1].reason == "not acknowledged within 280 ms"


def test_ack_seen_leaves_records_not_yet_received() -> None:
    held = held_with(*range(4))
    held.hold(ONE)
    held.hand(held.partitions[ONE], [record(one, 1) for one in range(2)])
    held.current = record(2)
    held.fail(record(1), NACK, -1, "")
    held.ack_seen()
    assert acked(held) == [0, 1, 2, 3]
    assert acked(held, partition=ONE) == []


def test_records_stay_received_after_the_last_one_is_acked() -> None:
    held = held_with(0, 1)
    held.hand(held.partitions[ZERO], [record(2)])
    held.current = record(2)
    held.ack(record(2))
    assert acked(held) == [2, 3]
    held.ack_seen()
    assert acked(held) == [0, 2]


def test_unseen_records_are_taken_back_without_an_acknowledgement() -> None:
    held = held_with(*range(4))
    back = held.take_back([record(2), record(3)])
    assert [offset for _, offset in back] == [2, 3]
    assert not held.ack(record(3))
    held.ack(record(0))
    held.ack(record(1))
    assert acked(held) == [0, 2]
    assert held.partitions[ZERO].is_settled


def test_acknowledged_records_are_not_taken_back() -> None:
    held = held_with(*range(3))
    assert held.extend(record(1), 0, 100)
    held.collect(100, 1_000, LONG_MS)
    assert timeouts(held) == [(1, 2)]
    assert [offset for _, offset in held.take_back([record(1), record(2)])] == [2]


def test_last_ack_of_an_isolation_batch_is_sent_at_once() -> None:
    hurried = []
    for careful in (False, True):
        held = held_with(*range(3))
        held.be_careful(ZERO, careful=careful)
        for offset in (0, 2, 1):
            assert held.last.size == 0 or not careful
            held.ack(record(offset))
            hurried.append(held.hurried)
    assert hurried == [False, False, False, False, False, True]


def test_redelivered_record_does_not_count_as_received() -> None:
    """After an offset reset, the record and those before it return with the same attempt."""
    held = held_with(0, 1)
    held.current = record(1)
    handed = held.partitions[ZERO]
    held.hand(handed, [record(0)], of_ranges=True)
    held.hand(handed, [record(1)], of_ranges=True)
    held.collect(0, 100, LONG_MS)
    held.collect(100, 100, LONG_MS)
    assert timeouts(held) == []
    held.current = record(0)
    held.collect(150, 100, LONG_MS)
    held.collect(250, 100, LONG_MS)
    assert timeouts(held) == [(0, 1)]


@pytest.mark.parametrize("rejects", [True, False])
def test_undeserializable_record_is_rejected_or_skipped(rejects: bool) -> None:
    held = held_with(0)
    held.rejects_spoiled = rejects
    held.spoil(record(0), "no json")
    assert bool(held.partitions[ZERO].failures) is rejects
    assert acked(held) == ([] if rejects else [0, 1])


def test_application_that_never_acks_is_warned_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "ringlog.client")
    for verdicts, warned in ((0, 1), (1, 0)):
        caplog.clear()
        held = held_with(*range(4))
        for offset in range(verdicts):
            held.ack(record(offset))
        held.current = record(3)
        held.collect(0, 100, LONG_MS)
        held.collect(200, 100, LONG_MS)
        held.hand(held.partitions[ZERO], [record(4)])
        held.current = record(4)
        held.collect(300, 100, LONG_MS)
        held.collect(400, 100, LONG_MS)
        assert sum("ack_policy='after'" in one for one in caplog.messages) == warned


def list_of_ten() -> Held:
    held = Held()
    held.listing = Listing(0)
    held.hand(held.hold(ZERO), [record(one) for one in range(5)])
    held.hand(held.partitions[ZERO], [record(one) for one in range(5, 10)])
    return held


def timed_out(held: Held, *times_ms: int) -> list[int]:
    for now_ms in times_ms:
        held.collect(now_ms, 100, LONG_MS)
    late = [one for one in held.partitions[ZERO].failures if one.kind == ACK_TIMEOUT]
    return [offset for one in late for offset in range(one.start, one.end)]


@pytest.mark.parametrize("is_acked", [True, False])
def test_all_skipped_records_of_a_batch_time_out(*, is_acked: bool) -> None:
    held = list_of_ten()
    held.extend(record(3), 0, 500)
    for offset in (0, 2, 5):
        held.ack(record(offset))
    assert held.ack(record(7)) if is_acked else held.fail(record(7), NACK, -1, "")
    assert timed_out(held, 0, 99) == []
    assert timed_out(held, 100, 499) == [1, 4, 6]
    assert timed_out(held, 600, 700, 800, 900) == [1, 4, 6, 3, 8], (
        "the last record was never started"
    )


@pytest.mark.parametrize("rejects", [True, False])
def test_undeserializable_record_does_not_mark_earlier_ones_as_skipped(*, rejects: bool) -> None:
    held = list_of_ten()
    held.rejects_spoiled = rejects
    held.spoil(record(7), "bad")
    assert timed_out(held, 0, 100, 200, 300) == [0]


def test_batch_with_a_lost_partition_charges_no_attempt_on_timeout() -> None:
    held = Held()
    held.listing = Listing(0)
    for partition in (ONE, ZERO):
        held.hand(held.hold(partition), [record(0, partition.partition)])
    held.drop(ONE)
    held.collect(100, 100, LONG_MS)
    assert [one.kind for one in held.partitions[ZERO].failures] == [GIVEN_BACK]
