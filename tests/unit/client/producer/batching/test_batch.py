"""Tests for the slots, columns and result of a batch."""

import threading

import pytest

from ringlog.client.errors import Busy
from ringlog.client.producer.batching.batch import EMPTY, NO_OFFSET, Batch
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.storage.records.codec import decode_records, encode_body, seal_batch
from ringlog.storage.types import NO_TIMESTAMP


def fill(batch: Batch, *values: bytes | None) -> None:
    for value in values:
        for index in batch.slots:
            batch.values[index] = value
            break


def batch_of(*values: bytes | None, capacity: int = 8) -> Batch:
    batch = Batch("t", 0, capacity, 0)
    fill(batch, *values)
    return batch


def test_each_slot_is_claimed_once_up_to_the_capacity() -> None:
    batch = Batch("t", 0, 3, 0)
    assert list(batch.slots) == [0, 1, 2]
    assert list(batch.slots) == []
    assert batch.claimed() == 3


def test_concurrent_claims_are_unique_and_survive_a_close() -> None:
    """Four threads fill many batches while a fifth closes them at arbitrary times."""
    for _ in range(30):
        batch = Batch("t", 0, 500, 0)
        got: list[list[int]] = [[] for _ in range(4)]
        start = threading.Barrier(5)

        def writer(mine: list[int], batch: Batch = batch, start: threading.Barrier = start) -> None:
            start.wait()
            for index in batch.slots:
                batch.values[index] = b"%d" % index
                mine.append(index)

        threads = [threading.Thread(target=writer, args=(mine,)) for mine in got]
        for thread in threads:
            thread.start()
        start.wait()
        batch.close()
        for thread in threads:
            thread.join()
        taken = sorted(index for mine in got for index in mine)
        assert taken == list(range(batch.count))
        columns = batch.take_columns(5)
        assert columns is not None
        assert columns.values == [b"%d" % index for index in taken]


def test_slots_are_allocated_on_demand() -> None:
    batch = Batch("t", 0, 8, 0, ready=2)
    for name in ("packed", "timestamps"):
        batch.ensure_column(name)
    fill(batch, b"a", b"b", b"nowhere")
    assert (batch.claimed(), len(batch.values)) == (2, 2)
    assert batch.extend(1) == 2
    batch.values[2] = b"c"
    assert list(batch.slots) == [3]
    assert batch.extend(100) == 4
    assert batch.claimed() == 5
    assert {len(batch.values), len(batch.packed)} == {8}
    assert len(batch.timestamps or ()) == 8
    assert list(batch.slots) == [5, 6, 7]
    assert batch.extend(1) is None


def test_closed_batch_allocates_no_slots() -> None:
    batch = Batch("t", 0, 8, 0, ready=2)
    fill(batch, b"a", b"b")
    batch.close()
    assert batch.extend(1) is None
    assert (batch.count, list(batch.slots)) == (2, [])


def test_size_includes_an_estimate_for_unwritten_slots() -> None:
    batch = Batch("t", 0, 8, 0)
    batch.slot_bytes = 1000
    assert batch.measure() == 0
    fill(batch, b"x" * 100, None)
    plain = batch.measure()
    assert 100 < plain < 250
    next(batch.slots)
    assert 1000 < batch.measure() - plain < 1100
    batch.ensure_column("packed")
    before = batch.measure()
    assert batch.put(b"y" * 200, b"k" * 200, (("name", b"h" * 500),), -1) == 3
    assert 950 < batch.measure() - before < 1000


def test_records_without_timestamps_share_the_send_time() -> None:
    batch = batch_of(b"a", None, b"c")
    columns = batch.take_columns(1234)
    assert columns is not None
    assert (columns.values, columns.packed) == ([b"a", None, b"c"], None)
    assert columns.timestamps == 1234
    assert batch.timestamp_of(1) == 1234
    assert list(batch.slots) == []


def test_columns_include_keys_headers_and_timestamps() -> None:
    batch = Batch("t", 0, 8, 0)
    for name in ("packed", "timestamps"):
        batch.ensure_column(name)
    batch.slot_bytes = 1000
    batch.put(b"a", None, (), -1)
    batch.put(b"b", b"k", (("h", b"v"),), 77)
    columns = batch.take_columns(1234)
    batch.encode(columns, None)
    assert [
        (one.key, one.value, one.headers) for one in decode_records(seal_batch(batch.body))
    ] == [
        (None, b"a", ()),
        (b"k", b"b", (("h", b"v"),)),
    ]
    assert columns.timestamps == [1234, 77]
    assert [batch.timestamp_of(index) for index in (0, 1)] == [1234, 77]


def test_columns_are_unavailable_while_a_claimed_slot_is_unwritten() -> None:
    batch = batch_of(b"a")
    late = next(batch.slots)
    fill(batch, b"c")
    assert batch.take_columns(1) is None
    batch.values[late] = b"b"
    columns = batch.take_columns(1)
    assert columns is not None
    assert columns.values == [b"a", b"b", b"c"]


def test_hole_is_skipped_and_later_offsets_shift_down() -> None:
    batch = batch_of(b"a")
    next(batch.slots)
    fill(batch, b"c")
    assert batch.take_columns(1) is None
    columns = batch.skip_unwritten(1)
    assert columns.values == [b"a", b"c"]
    assert batch.holes == (1,)
    with pytest.raises(IndexError):
        batch.values[1] = b"too late"
    batch.finish(100, None)
    assert (batch.offset_of(0), batch.offset_of(2)) == (100, 101)


def test_unwritten_slot_is_distinguished_from_a_null_value() -> None:
    batch = batch_of(None)
    next(batch.slots)
    assert batch.take_columns(1) is None


def test_sealed_batch_keeps_a_single_copy_of_its_records() -> None:
    batch = batch_of(b"a")
    batch.close()
    batch.body = encode_body([b"a"])
    batch.seal(seal_batch(batch.encoded(), base_sequence=1, producer_id=1, producer_epoch=0))
    assert batch.body.data == b""
    again = seal_batch(batch.encoded(), base_sequence=9, producer_id=1, producer_epoch=1)
    assert decode_records(again)[0].value == b"a"


def test_finish_sets_the_result_before_callbacks_and_frees_the_records() -> None:
    batch = batch_of(b"a")
    reported: list[int] = []
    batch.add_callback(lambda: reported.append(batch.offset_of(0)))
    batch.finish(7, None)
    assert reported == [7]
    assert (batch.values, batch.payload, batch.body) == ([], b"", None)
    with pytest.raises(AssertionError):
        batch.finish(8, None)


def test_records_have_no_offset_without_a_base_offset() -> None:
    batch = batch_of(b"a", b"b")
    assert batch.timestamp_of(0) == NO_TIMESTAMP
    batch.finish(NO_OFFSET, Busy("later"))
    assert batch.offset_of(1) == NO_OFFSET
    assert isinstance(batch.error_of(1), Busy)


def test_split_batch_completes_with_its_last_part() -> None:
    whole = batch_of(b"a", b"b", b"c")
    left, right = Batch("t", 0, 1, 0), Batch("t", 0, 2, 0)
    whole.parts = (([0], left), ([1, 2], right))
    left.parent = right.parent = whole
    right.finish(50, None)
    ended = [whole.has_ended()]
    left.finish(NO_OFFSET, Busy("later"))
    assert [*ended, whole.has_ended()] == [False, True]
    assert [whole.offset_of(index) for index in range(3)] == [NO_OFFSET, 50, 51]
    assert isinstance(whole.error_of(0), Busy)
    assert whole.error_of(2) is None


def test_waiting_expedites_the_batch() -> None:
    class Owner:
        watch = CallbackWatch(1000)
        forked = False

        def __init__(self) -> None:
            self.hurried: list[Batch] = []

        def expedite(self, batch: Batch) -> None:
            self.hurried.append(batch)

    owner = Owner()
    batch = Batch("t", 0, 1, 0, owner)
    assert not batch.wait(0)
    assert owner.hurried == [batch]
    assert batch.values == [EMPTY]


@pytest.mark.parametrize("compression", [None, "lz4"])
@pytest.mark.parametrize("sizes", [[70_000], [300_000, None, 5], [5, 70_000], [70_000, *[5] * 9]])
@pytest.mark.parametrize("key", [None, b"k"])
def test_large_values_give_the_same_batch_without_an_early_copy(sizes, key, compression):
    values = [size and b"v" * size for size in sizes]
    batch = Batch("t", 0, len(values), 0)
    batch.slot_bytes = 1 << 20
    batch.ensure_column("packed")
    for value in values:
        assert batch.put(value, key, (), -1) is not None
    assert batch.measure() > sum(filter(None, sizes))
    size_bytes = batch.encode(batch.take_columns(7), compression)
    if len(values) == 1 and compression is None:
        assert any(part is values[0] for part in batch.encoded().data.parts)
    whole = encode_body(values, keys=[key] * len(values), timestamps=7, compression=compression)
    assert seal_batch(batch.encoded()) == seal_batch(whole)
    assert size_bytes == whole.batch_size_bytes
