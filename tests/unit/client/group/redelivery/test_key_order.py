"""The per-key queues of `retry_order="key"`."""

import pytest

from ringlog.client.group.redelivery.key_order import KeyQueues, Redelivery
from ringlog.client.record import Record


def record(offset: int, key: bytes | None = b"a") -> Record:
    return Record("t", 0, offset, -1, key, b"", ())


def queues_with(*keys: bytes | None) -> KeyQueues:
    """Create queues with records of these keys in flight, starting at offset 0."""
    queues = KeyQueues()
    queues.note_keys(record(offset, key) for offset, key in enumerate(keys))
    return queues


def waits(queues: KeyQueues, *offsets: int) -> list[int]:
    """Offer new records with key `a`, and return those that have to wait."""
    rows = [record(offset) for offset in offsets]
    chosen = queues.admit(rows)
    return [one.offset for one in rows if one not in chosen]


def test_nothing_waits_until_a_record_of_the_key_fails() -> None:
    queues = queues_with(b"a", b"b", None)
    assert not queues
    assert waits(queues, 3) == []
    assert queues.fail(1, 3)
    assert waits(queues, 4) == []
    assert queues.fail(0, 1)
    assert not queues.fail(0, 1), "already queued"
    assert waits(queues, 5, 6) == [5, 6]
    assert queues.waiting == 2


def test_even_a_short_queue_dissolves_while_workers_retry_in_place() -> None:
    queues = queues_with(b"a", b"b")
    queues.fail(0, 1)
    waits(queues, 2, 3)
    queues.finish([0, 1])
    assert not queues.has_outgrown_windows(2)
    queues.retries_in_place = True
    assert queues.has_outgrown_windows(2)
    queues.fail(1, 2)
    assert not queues.has_outgrown_windows(2), "failures start queues again"


def test_each_record_is_released_when_the_previous_one_finishes() -> None:
    queues = queues_with(b"a")
    queues.fail(0, 1)
    waits(queues, 1, 2)
    assert list(queues.add_redelivery(Redelivery(0, 1, 2, 50))) == [Redelivery(0, 1, 2, 50)]
    assert queues.finish([0, 1]) == [Redelivery(1, 2, 1, 0)]
    assert queues.finish([1, 2]) == [Redelivery(2, 3, 1, 0)]
    assert queues.finish([2, 3]) == []
    assert not queues
    assert queues.waiting == 0


def test_only_the_oldest_retry_of_each_key_is_released() -> None:
    queues = queues_with(b"a", None, b"b", b"a", None, None, b"b")
    again = list(queues.add_redelivery(Redelivery(0, 7, 2, 50)))
    assert [one[:2] for one in again] == [(0, 1), (1, 2), (2, 3), (4, 6)]
    assert {one[2:4] for one in again} == {(2, 50)}
    assert queues.finish([2, 3]) == [Redelivery(6, 7, 2, 50)]
    assert queues.finish([0, 1]) == [Redelivery(3, 4, 2, 50)]


def test_older_record_that_fails_later_goes_first() -> None:
    queues = queues_with(b"a", b"a")
    queues.fail(1, 2)
    assert list(queues.add_redelivery(Redelivery(1, 2, 2, 0))) == [Redelivery(1, 2, 2, 0)]
    queues.fail(0, 1)
    assert not queues.is_first(1)
    assert queues.is_first(0)
    assert queues.finish([0, 1]) == [Redelivery(1, 2, 2, 0)]


def test_new_record_older_than_the_whole_queue_goes_first() -> None:
    """An earlier owner of the partition had not reached that record."""
    queues = KeyQueues()
    queues.note_keys([record(5)])
    list(queues.add_redelivery(Redelivery(5, 6, 2, 0)))
    assert waits(queues, 3, 4, 6) == [6]
    queues.note_keys([record(3), record(4)])
    queues.fail(3, 4)
    assert queues.must_wait(4)
    assert queues.must_wait(5)
    assert queues.finish([3, 4]) == [Redelivery(5, 6, 2, 0)]


@pytest.mark.parametrize("settled", [[1, 2], [1, 3]])
def test_record_finished_while_queued_is_skipped(settled: list[int]) -> None:
    queues = queues_with(b"a")
    queues.fail(0, 1)
    waits(queues, 1, 2, 3)
    assert queues.finish(settled) == []
    assert [one.start for one in queues.finish([0, 1])] == settled[1:]


def test_queues_shrink_to_the_offsets_that_are_kept() -> None:
    queues = queues_with(b"a", b"a")
    list(queues.add_redelivery(Redelivery(0, 2, 3, 0)))
    waits(queues, 5, 6)
    assert queues.keep(range(1, 6)) == [Redelivery(1, 2, 3, 0)]
    assert queues.waiting == 1
    assert queues.keep(range(0)) == []
    assert not queues
    assert waits(queues, 6) == []
