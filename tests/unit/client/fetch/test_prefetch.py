"""Tests for the prefetch queue and its ordered dispatch to handlers."""

import pytest

from ringlog.client.fetch import prefetch as ahead_module
from ringlog.client.fetch.prefetch import Ahead, Turn
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)


def record(partition: int, offset: int, key: object = None, attempt: int = 1) -> Record:
    return Record("t", partition, offset, -1, key, b"", (), attempt)


def ahead_of(*places: tuple[int, int]) -> Ahead:
    ahead = Ahead()
    ahead.extend([record(partition, offset) for partition, offset in places])
    return ahead


def rest(ahead: Ahead) -> list[tuple[int, int]]:
    return [(one.partition, one.offset) for one in ahead.take(100)]


def test_records_are_returned_in_order_singly_or_in_bulk() -> None:
    ahead = ahead_of((0, 1), (0, 2), (0, 3), (0, 4))
    assert ahead
    assert ahead.pop().offset == 1
    assert [one.offset for one in ahead.take(2)] == [2, 3]
    assert rest(ahead) == [(0, 4)]
    assert not ahead
    with pytest.raises(IndexError):
        ahead.pop()


def test_first_offset_of_a_partition_is_found_among_other_partitions() -> None:
    ahead = ahead_of((0, 7), (1, 3), (1, 4))
    assert (ahead.first_of(ZERO), ahead.first_of(ONE)) == (7, 3)
    assert ahead.first_of(TopicPartition("u", 0)) is None
    assert rest(ahead) == [(0, 7), (1, 3), (1, 4)]


def test_drop_returns_the_removed_records_and_keeps_the_rest() -> None:
    ahead = ahead_of((0, 7), (1, 3), (0, 8), (1, 4))
    gone = ahead.drop([ZERO, TopicPartition("u", 0)])
    assert [(one.partition, one.offset) for one in gone] == [(0, 7), (0, 8)]
    assert rest(ahead) == [(1, 3), (1, 4)]
    assert ahead.drop([ZERO]) == []


# -- Ordered dispatch to handlers --


def begin(
    ahead: Ahead,
    before: Turn | None = None,
    *,
    over: tuple[int, ...] = (),
    in_sequence: bool = False,
) -> Turn | None:
    """Start the next record. The offsets in `over` are no longer in flight."""
    return ahead.next(before, lambda one: one.offset not in over, 0, in_sequence=in_sequence)


def place(turn: Turn | None) -> tuple[int, int] | None:
    return None if turn is None else (turn.record.partition, turn.record.offset)


def keyed(*keys: object) -> Ahead:
    """Return a queue with one record for each key, all in one partition."""
    ahead = Ahead()
    ahead.extend([record(0, offset, key) for offset, key in enumerate(keys)])
    return ahead


def test_record_waits_for_its_key_while_other_keys_proceed() -> None:
    ahead = keyed(b"a", b"a", b"b", None, b"a", None)
    first = begin(ahead)
    assert [place(begin(ahead)) for _ in range(4)] == [(0, 2), (0, 3), (0, 5), None]
    assert ahead.running == 4
    second = begin(ahead, first)
    assert place(second) == (0, 1)
    assert begin(ahead) is None
    third = begin(ahead, second)
    assert place(third) == (0, 4)
    assert begin(ahead, third) is None
    assert ahead.running == 3


def test_sequential_mode_runs_one_record_per_partition() -> None:
    ahead = ahead_of((0, 1), (0, 2), (1, 1))
    first = begin(ahead, in_sequence=True)
    assert place(begin(ahead, in_sequence=True)) == (1, 1)
    assert begin(ahead, in_sequence=True) is None
    assert place(begin(ahead, first, in_sequence=True)) == (0, 2)


def test_records_no_longer_in_flight_are_skipped_even_if_deferred() -> None:
    ahead = keyed(b"a", b"a", b"a", b"b", b"c")
    first = begin(ahead)
    assert place(begin(ahead, over=(3,))) == (0, 4)
    assert place(begin(ahead, first, over=(1,))) == (0, 2)


@pytest.mark.parametrize("key", [None, b"k"])
def test_running_record_is_not_restarted_but_its_retry_timeout_starts(key: object) -> None:
    ahead, given = keyed(key), []

    def start(one: Record) -> bool:
        given.append(one.attempt)
        return True

    first = ahead.next(None, start, 0, in_sequence=False)
    ahead.extend([record(0, 0, key, attempt=2)])
    assert ahead.next(None, start, 0, in_sequence=False) is None
    assert given == [1, 2]
    again = ahead.next(first, start, 0, in_sequence=False)
    assert again is not None
    assert (again.record.attempt, given) == (2, [1, 2, 2])


def test_done_requeues_the_deferred_records() -> None:
    ahead = keyed(b"a", b"a", b"a", b"b", b"b")
    first = begin(ahead)
    assert place(begin(ahead)) == (0, 3)
    assert begin(ahead) is None
    assert not ahead
    assert first is not None
    ahead.done(first)
    assert ahead.running == 1
    assert [ahead.pop().offset for _ in range(2)] == [1, 2]


def test_deferred_records_are_dropped_taken_and_found_like_others() -> None:
    ahead = ahead_of((0, 1), (0, 2), (1, 1), (1, 2), (0, 3))
    begin(ahead, in_sequence=True)
    begin(ahead, in_sequence=True)
    assert begin(ahead, in_sequence=True) is None
    ahead.extend([record(0, 4)])
    assert ahead.first_of(ZERO) == 2
    assert begin(ahead, in_sequence=True) is None
    assert [one.offset for one in ahead.drop([ZERO])] == [2, 3, 4]
    assert rest(ahead) == [(1, 2)]


def test_deferred_records_of_several_keys_are_returned_in_order() -> None:
    ahead = keyed(b"a", b"b", b"b", b"a", b"b")
    assert [place(begin(ahead)) for _ in range(3)] == [(0, 0), (0, 1), None]
    assert [one.offset for one in ahead.take(10)] == [2, 3, 4]


def test_number_of_deferred_records_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ahead_module, "MAX_ASIDE", 3)
    ahead = keyed(*[b"a"] * 4, b"b")
    first = begin(ahead)
    assert begin(ahead) is None
    assert ahead, "the last record is still queued"
    assert place(begin(ahead, first)) == (0, 1)
    assert place(begin(ahead)) == (0, 4)


@pytest.mark.parametrize("is_looked_at", [False, True])
def test_requeued_records_no_longer_count_as_deferred(is_looked_at: bool) -> None:
    ahead = keyed(*[b"a"] * (ahead_module.MAX_ASIDE + 1))
    first = begin(ahead)
    assert first is not None
    assert begin(ahead) is None
    if is_looked_at:
        assert ahead.first_of(ZERO) == 1
    ahead.done(first)
    assert place(begin(ahead)) == (0, 1)


def test_retry_precedes_later_records_of_its_key_but_not_earlier_ones() -> None:
    ahead = Ahead()
    places = [(0, 0, 1), (1, 50, 1), (0, 2, 1), (0, 9, 1), (0, 5, 2), (0, 12, 2)]
    ahead.extend([record(partition, offset, b"k", tries) for partition, offset, tries in places])
    turn = begin(ahead)
    assert begin(ahead) is None
    came = [place(turn := begin(ahead, turn)) for _ in range(5)]
    assert came == [(1, 50), (0, 2), (0, 5), (0, 9), (0, 12)]


def test_a_retry_does_not_wait_for_its_key_in_other_partitions() -> None:
    ahead = Ahead()
    places = [(1, 50, 1), (1, 51, 1), (1, 52, 1), (0, 5, 2)]
    ahead.extend([record(partition, offset, b"k", tries) for partition, offset, tries in places])
    turn = begin(ahead)
    assert begin(ahead) is None
    assert ahead.take_next(10) == []
    assert place(begin(ahead, turn)) == (0, 5)
