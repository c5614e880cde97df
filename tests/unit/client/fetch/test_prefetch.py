"""Tests for the prefetch queue and its ordered dispatch to handlers."""

import pytest

from ringlog.client.fetch.prefetch import PrefetchQueue, RunningRecord
from ringlog.client.fetch.sorted_records import Kind
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from tests.unit.client.group.scheduler_world import PrefetchedRecords

ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)


def record(partition: int, offset: int, key: object = None, attempt: int = 1) -> Record:
    return Record("t", partition, offset, -1, key, b"", (), attempt)


def queue_of(*places: tuple[int, int]) -> PrefetchQueue:
    prefetch = PrefetchQueue()
    prefetch.extend([record(partition, offset) for partition, offset in places])
    return prefetch


def rest(prefetch: PrefetchQueue) -> list[tuple[int, int]]:
    return [(one.partition, one.offset) for one in prefetch.take(100)]


def test_records_are_returned_in_order_singly_or_in_bulk() -> None:
    prefetch = queue_of((0, 1), (0, 2), (0, 3), (0, 4))
    assert prefetch
    assert prefetch.pop().offset == 1
    assert [one.offset for one in prefetch.take(2)] == [2, 3]
    assert rest(prefetch) == [(0, 4)]
    assert not prefetch
    with pytest.raises(IndexError):
        prefetch.pop()


def test_first_offset_of_a_partition_is_found_among_other_partitions() -> None:
    prefetch = queue_of((0, 7), (1, 3), (1, 4))
    assert (prefetch.first_offset(ZERO), prefetch.first_offset(ONE)) == (7, 3)
    assert prefetch.first_offset(TopicPartition("u", 0)) is None
    assert rest(prefetch) == [(0, 7), (1, 3), (1, 4)]


def test_drop_returns_the_removed_records_and_keeps_the_rest() -> None:
    prefetch = queue_of((0, 7), (1, 3), (0, 8), (1, 4))
    gone = prefetch.drop([ZERO, TopicPartition("u", 0)])
    assert [(one.partition, one.offset) for one in gone] == [(0, 7), (0, 8)]
    assert rest(prefetch) == [(1, 3), (1, 4)]
    assert prefetch.drop([ZERO]) == []


# -- Ordered dispatch to handlers --


def begin(
    ahead: PrefetchQueue,
    before: RunningRecord | None = None,
    *,
    over: tuple[int, ...] = (),
    in_sequence: bool = False,
) -> RunningRecord | None:
    """Start the next record. The offsets in `over` are no longer in flight."""
    return begin_with(ahead, before, lambda one: one.offset not in over, in_sequence=in_sequence)


def begin_with(ahead, before, start, *, in_sequence=False):
    world = PrefetchedRecords(prefetched=ahead)
    world.core.member.is_in_sequence = in_sequence
    if before is not None:
        ahead.done(before)
    return world.core.dispatcher.next_call(0, start)


def place(turn: RunningRecord | None) -> tuple[int, int] | None:
    return None if turn is None else (turn.record.partition, turn.record.offset)


def keyed(*keys: object) -> PrefetchQueue:
    """Return a queue with one record for each key, all in one partition."""
    prefetch = PrefetchQueue()
    prefetch.extend([record(0, offset, key) for offset, key in enumerate(keys)])
    return prefetch


def test_record_waits_for_its_key_while_other_keys_proceed() -> None:
    prefetch = keyed(b"a", b"a", b"b", None, b"a", None)
    first = begin(prefetch)
    assert [place(begin(prefetch)) for _ in range(4)] == [(0, 2), (0, 3), (0, 5), None]
    assert prefetch.running == 4
    second = begin(prefetch, first)
    assert place(second) == (0, 1)
    assert begin(prefetch) is None
    third = begin(prefetch, second)
    assert place(third) == (0, 4)
    assert begin(prefetch, third) is None
    assert prefetch.running == 3


def test_sequential_mode_runs_one_record_per_partition() -> None:
    prefetch = queue_of((0, 1), (0, 2), (1, 1))
    first = begin(prefetch, in_sequence=True)
    assert place(begin(prefetch, in_sequence=True)) == (1, 1)
    assert begin(prefetch, in_sequence=True) is None
    assert place(begin(prefetch, first, in_sequence=True)) == (0, 2)


def test_records_no_longer_in_flight_are_skipped_even_if_deferred() -> None:
    prefetch = keyed(b"a", b"a", b"a", b"b", b"c")
    first = begin(prefetch)
    assert place(begin(prefetch, over=(3,))) == (0, 4)
    assert place(begin(prefetch, first, over=(1,))) == (0, 2)


@pytest.mark.parametrize("key", [None, b"k"])
def test_running_record_is_not_restarted_but_its_retry_timeout_starts(key: object) -> None:
    prefetch, given = keyed(key), []

    def start(one: Record) -> bool:
        given.append(one.attempt)
        return True

    first = begin_with(prefetch, None, start)
    prefetch.extend([record(0, 0, key, attempt=2)])
    assert begin_with(prefetch, None, start) is None
    assert given == [1, 2]
    again = begin_with(prefetch, first, start)
    assert again is not None
    assert (again.record.attempt, given) == (2, [1, 2, 2])


def test_deferred_records_return_to_their_order_for_a_loop() -> None:
    prefetch = keyed(b"a", b"a", b"a", b"b", b"b")
    first = begin(prefetch)
    assert place(begin(prefetch)) == (0, 3)
    assert begin(prefetch) is None
    assert not prefetch
    assert first is not None
    prefetch.done(first)
    assert prefetch.running == 1
    prefetch.unsort()
    assert [prefetch.pop().offset for _ in range(3)] == [1, 2, 4]


def test_deferred_records_are_dropped_taken_and_found_like_others() -> None:
    prefetch = queue_of((0, 1), (0, 2), (1, 1), (1, 2), (0, 3))
    begin(prefetch, in_sequence=True)
    begin(prefetch, in_sequence=True)
    assert begin(prefetch, in_sequence=True) is None
    prefetch.extend([record(0, 4)])
    assert prefetch.first_offset(ZERO) == 2
    assert begin(prefetch, in_sequence=True) is None
    assert [one.offset for one in prefetch.drop([ZERO])] == [2, 3, 4]
    assert rest(prefetch) == [(1, 2)]


def test_deferred_records_of_several_keys_are_returned_in_order() -> None:
    prefetch = keyed(b"a", b"b", b"b", b"a", b"b")
    assert [place(begin(prefetch)) for _ in range(3)] == [(0, 0), (0, 1), None]
    assert [one.offset for one in prefetch.take(10)] == [2, 3, 4]


def test_full_queue_starts_only_deferred_records() -> None:
    prefetch = keyed(*[b"a"] * 3)
    first = begin(prefetch)
    assert begin(prefetch) is None
    prefetch.is_full = True
    prefetch.extend([record(0, 3, b"b")])
    second = begin(prefetch, first)
    assert (place(second), begin(prefetch)) == ((0, 1), None)
    assert place(begin(prefetch, second)) == (0, 2)
    assert place(begin(prefetch)) == (0, 3)


def test_started_records_no_longer_count_as_deferred() -> None:
    prefetch = keyed(b"a", b"a", b"a", b"b", b"a")
    first, _, _ = (begin(prefetch) for _ in range(3))
    assert prefetch.first_offset(ZERO) == 1
    assert prefetch.deferred.loads[ZERO].ranges == 2
    for offset in (1, 2, 4):
        assert place(first := begin(prefetch, first)) == (0, offset)
    assert not prefetch.deferred.loads


def test_retry_precedes_later_records_of_its_key_but_not_earlier_ones() -> None:
    prefetch = PrefetchQueue()
    places = [(0, 0, 1), (1, 50, 1), (0, 2, 1), (0, 9, 1), (0, 5, 2), (0, 12, 2)]
    prefetch.extend([record(partition, offset, b"k", tries) for partition, offset, tries in places])
    turn = begin(prefetch)
    assert begin(prefetch) is None
    came = [place(turn := begin(prefetch, turn)) for _ in range(5)]
    assert (1, 50) in came
    assert [offset for partition, offset in came if not partition] == [2, 5, 9, 12]


def test_a_retry_does_not_wait_for_its_key_in_other_partitions() -> None:
    prefetch = PrefetchQueue()
    places = [(1, 50, 1), (1, 51, 1), (1, 52, 1), (0, 5, 2)]
    prefetch.extend([record(partition, offset, b"k", tries) for partition, offset, tries in places])
    turn = begin(prefetch)
    assert begin(prefetch) is None
    assert prefetch.take_next(10) == []
    assert place(begin(prefetch, turn)) == (0, 5)


def test_asking_for_the_age_of_an_item_leaves_its_series_running() -> None:
    prefetch = queue_of((0, 1), (0, 2))
    item = prefetch.begin_unsorted(lambda _: True, 100)
    series = prefetch.begin_series(item, prefetch.first_records(1), lambda _: True)
    assert (prefetch.has_item_since(99), prefetch.has_item_since(100)) == (False, True)
    assert [one.offset for one in series] == [2]
    prefetch.abandon(item)
    assert prefetch.has_item_since(100)


def test_only_the_oldest_record_of_a_key_is_ready() -> None:
    prefetch = keyed(*"aabbc")
    prefetch.sort()
    line = prefetch.sorted.ordinary[Kind.NEW].next_line(())
    assert [entry.record.offset for entry in line] == [0, 2, 4]
    prefetch.remove([line[0].record])
    assert [entry.record.offset for entry in line] == [1, 2, 4]


def test_a_retry_goes_first_but_not_past_an_older_record_of_its_key() -> None:
    prefetch = PrefetchedRecords(
        record(0, 1, "a"), record(0, 2, "a", 2), record(0, 3, "b", 2)
    ).prefetched
    prefetch.sort()
    call = None
    assert [place(call := begin(prefetch, call)) for _ in range(3)] == [(0, 3), (0, 1), (0, 2)]


def test_records_that_are_put_back_precede_the_sorted_ones() -> None:
    prefetch = keyed(*"abab")
    prefetch.sort()
    prefetch.extend([record(0, 4)])
    prefetch.put_back(prefetch.take_next(3))
    assert [one.offset for one in prefetch.first_records(9)] == [0, 1, 2, 3, 4]
