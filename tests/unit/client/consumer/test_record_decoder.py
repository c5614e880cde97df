"""Decoding batches, running deserializers and advancing positions."""

import contextlib
import random
from collections.abc import Callable
from contextlib import nullcontext

import msgspec
import pytest

from ringlog.client.consumer.record_decoder import (
    MAX_DECODED_BATCHES,
    QUICK_TAKE_MS,
    UNPACKED_BYTES,
    RecordDecoder,
)
from ringlog.client.errors import CorruptRecord, DeserializationFailed, InvalidArgument
from ringlog.client.fetch.partition_state import Chunk
from ringlog.client.protocol.messages import FetchResult
from ringlog.client.record import Record
from ringlog.storage.records.batch import HEADER_SIZE, pack_header, read_header
from ringlog.storage.records.codec import encode_batch
from tests.unit.client.fetch_world import LIMITS, FetchWorld, fetched


def filled(partitions: int = 1, records: int = 10, **settings: object) -> FetchWorld:
    """Create a fetcher with all records already buffered."""
    world = FetchWorld(partitions, **settings)  # type: ignore[arg-type]  # keyword settings
    for number in range(partitions):
        world.leader.append(number, records)
    world.assign(*range(partitions))
    world.exchange()
    return world


def test_records_are_decoded_completely_and_advance_the_position() -> None:
    world = FetchWorld()
    world.assign(0)
    world.exchange(1)
    data = encode_batch([b"v"], keys=[b"k"], headers=[[("h", b"1")]], timestamps=7)
    world.reply(world.only_request(), fetched(FetchResult(1, 0, 0), frames=[data]))
    assert world.take() == [Record("t", 0, 0, 7, b"k", b"v", (("h", b"1"),))]
    assert world.partition_state().position == 1
    assert world.fetcher.buffered_bytes == 0


def test_take_limits_the_bytes_it_decompresses() -> None:
    world = FetchWorld()
    world.assign(0)
    world.exchange(1)
    value = random.Random(0).randbytes(1024) * (UNPACKED_BYTES // 4096)
    data = b"".join(encode_batch([value], base_offset=at, compression="lz4") for at in range(6))
    world.reply(world.only_request(), fetched(FetchResult(6, 0, 0), frames=[data]))
    assert [world.offsets(), world.offsets()] == [[0, 1, 2, 3], [4, 5]]


def test_batch_can_be_delivered_in_parts() -> None:
    world = filled()
    for first in (0, 4, 8):
        assert world.partition_state().position == first
        offsets = world.offsets(4)
        assert offsets == list(range(first, min(first + 4, 10)))
    assert world.partition_state().position == 10
    assert world.take() == []


def test_decoded_batches_are_limited_and_partitions_still_get_equal_shares() -> None:
    count = MAX_DECODED_BATCHES + 3
    world = filled(count, 20)
    had, most_left = [0] * count, 0
    for _ in range(count * 10):
        had[world.take(2)[0].partition] += 2
        fetch_states = world.fetcher.states.values()
        most_left = max(
            most_left, sum(bool(one.chunks and one.chunks[0].batch) for one in fetch_states)
        )
        assert len(set(had[:MAX_DECODED_BATCHES])) <= 2
    assert most_left == MAX_DECODED_BATCHES + 1
    assert had == [20] * count


@pytest.mark.parametrize("most", [1, 7, 50])
def test_partition_with_large_batches_gets_no_larger_share(
    most: int,
) -> None:
    world = FetchWorld(2, limits=LIMITS._replace(max_bytes=100_000, partition_bytes=50_000))
    world.leader.append(0, 300)
    for _ in range(200):
        world.leader.append(1, 1)
    world.assign(0, 1)
    world.exchange()
    had = [0, 0]
    while had[1] < 200:
        for one in world.take(most):
            had[one.partition] += 1
        assert abs(had[0] - had[1]) <= most


def test_partition_with_a_deserializer_error_goes_after_the_others() -> None:
    world = filled(2, value=picky(b"1:0"))
    assert world.offsets(4) == [0, 1, 2, 3]
    with pytest.raises(DeserializationFailed):
        world.take(4)
    assert world.offsets(4) == [4, 5, 6, 7]


def test_one_take_spans_batches_and_partitions() -> None:
    world = FetchWorld(2)
    for number in (0, 1):
        world.leader.append(number, 3)
        world.leader.append(number, 2)
    world.assign(0, 1)
    world.exchange()
    assert [(one.partition, one.offset) for one in world.take(7)] == [
        *((0, offset) for offset in range(3)),
        *((1, offset) for offset in range(3)),
        (0, 3),
    ]


def test_records_below_the_offset_asked_for_are_left_out() -> None:
    world = filled()
    world.fetcher.seek(world.partition_state(), 6)
    world.exchange(1)
    assert world.offsets() == [6, 7, 8, 9]


def changed(batch: bytes, **fields: int) -> bytes:
    """Rewrite a batch's header, keeping its records and a valid CRC."""
    records = batch[HEADER_SIZE:]
    header = msgspec.structs.replace(read_header(batch), **fields)
    return pack_header(header, records) + records


def test_batch_without_deliverable_records_is_skipped() -> None:
    world = FetchWorld()
    world.assign(0)
    world.fetcher.seek(world.partition_state(), 4)
    # A compacted batch: its header ends at offset 7, but only offset 3 remains.
    data = changed(encode_batch([b"a"], base_offset=3), last_offset_delta=4)
    world.reply(world.only_request(), fetched(FetchResult(9, 0, 0), frames=[data]))
    assert world.take() == []
    assert world.partition_state().position == 8
    assert world.fetcher.buffered_bytes == 0


def corrupt(number: int = 0) -> FetchWorld:
    """Corrupt one byte in the second batch of one partition."""
    world = FetchWorld(2)
    for at in (0, 1):
        world.leader.append(at, 3)
        world.leader.append(at, 3)
    base, count, good = world.leader.batches[number][1]
    world.leader.batches[number][1] = base, count, good[:-2] + bytes([good[-2] ^ 1]) + good[-1:]
    world.assign(0, 1)
    world.exchange()
    return world


def test_a_corrupt_batch_halts_its_partition_before_any_of_its_records() -> None:
    world = corrupt()
    seen = [(one.partition, one.offset) for one in world.take()]
    assert sorted(seen) == [(0, 0), (0, 1), (0, 2), *((1, offset) for offset in range(6))]
    error = world.fetcher.take_error()
    assert isinstance(error, CorruptRecord)
    assert "t-0 at offset 3: " in error.cause
    assert "CRC-32C" in error.cause
    assert error.hint.startswith("no records of this batch were delivered; seek to it to retry")
    assert error.__cause__ is not None
    assert world.partition_state().position == 3


def test_error_names_the_codec_of_a_damaged_frame() -> None:
    world = FetchWorld()
    world.assign(0)
    world.exchange(1)
    data = changed(encode_batch([b"v"]), attributes=2)
    world.reply(world.only_request(), fetched(FetchResult(1, 0, 0), frames=[data]))
    assert world.take() == []
    error = world.fetcher.take_error()
    assert isinstance(error, CorruptRecord)
    assert "snappy frame is damaged" in error.cause
    assert error.hint


def picky(bad: bytes) -> Callable[[bytes | None], object]:
    def deserialize(value: bytes | None) -> str:
        assert value is not None
        if value == bad:
            raise ValueError("no")
        return value.decode()

    return deserialize


def test_deserializers_convert_keys_and_values() -> None:
    world = filled(records=1, key=lambda key: ("key", key), value=lambda value: ("value", value))
    (record,) = world.take()
    assert (record.key, record.value) == (("key", None), ("value", b"0:0"))
    assert (record.topic, record.partition, record.offset, record.timestamp) == ("t", 0, 0, 0)


def test_deserializer_error_repeats_until_a_seek() -> None:
    world = filled(value=picky(b"0:3"))
    assert world.offsets() == [0, 1, 2]
    for _ in range(2):
        with pytest.raises(
            DeserializationFailed, match="deserialize t-0 at offset 3: ValueError: no"
        ) as caught:
            world.take()
        assert isinstance(caught.value.record, Record)
        assert caught.value.record.value == b"0:3"
        assert caught.value.hint.startswith("seek to offset 4 to skip it")
        assert isinstance(caught.value.__cause__, ValueError)
        assert world.partition_state().position == 3
    world.fetcher.seek(world.partition_state(), 4)
    world.exchange(1)
    assert world.offsets() == [4, 5, 6, 7, 8, 9]


def test_other_partitions_continue_after_a_deserializer_error() -> None:
    world = filled(2, value=picky(b"0:0"))
    with pytest.raises(DeserializationFailed):
        world.take(2)
    seen = []
    for _ in range(20):
        with contextlib.suppress(DeserializationFailed):
            seen += [(one.partition, one.offset) for one in world.take(2)]
    assert seen == [(1, offset) for offset in range(10)]


def test_key_deserializer_error_behaves_like_a_value_error() -> None:
    world = FetchWorld(key=picky(b""))
    world.leader.append(0, 1)
    world.assign(0)
    world.exchange()
    with pytest.raises(DeserializationFailed, match="AssertionError"):
        world.take()


def meddling(act: Callable[[FetchWorld], object]) -> FetchWorld:
    """Call `act` once, while the record at offset 1 is being deserialized."""
    acts = [act]

    def deserialize(value: bytes | None) -> bytes | None:
        if value == b"0:1" and acts:
            acts.pop()(world)
        return value

    world = filled(value=deserialize)
    return world


def test_a_seek_by_a_deserializer_is_not_undone() -> None:
    world = meddling(lambda world: world.fetcher.seek(world.partition_state(), 7))
    assert world.take() == []
    assert world.partition_state().position == 7
    world.exchange(1)
    assert world.offsets() == [7, 8, 9]


def test_a_pause_by_a_deserializer_holds_the_record_back() -> None:
    def pause(world: FetchWorld) -> None:
        world.partition_state().paused = True

    world = meddling(pause)
    assert world.take() == []
    assert world.partition_state().position == 0
    world.partition_state().paused = False
    assert world.offsets() == list(range(10))


def test_reentrant_take_is_rejected() -> None:
    world = meddling(FetchWorld.take)
    assert world.offsets(1) == [0]
    with pytest.raises(DeserializationFailed, match="a deserializer asked for records") as caught:
        world.take()
    assert isinstance(caught.value.__cause__, InvalidArgument)
    assert world.offsets() == list(range(1, 10))


def test_a_seek_while_a_corrupt_batch_is_decoded_wins() -> None:
    world = corrupt()
    assert len(world.take(3)) == 3

    class Seeking(contextlib.AbstractContextManager[None]):
        """Another thread may have changed the state before any acquisition of the lock."""

        entries = 0

        def __enter__(self) -> None:
            self.entries += 1
            if self.entries == 2:
                world.fetcher.seek(world.partition_state(0), 0)

        def __exit__(self, *_: object) -> None:
            return

    world.partition_state(1).paused = True
    hand_out = RecordDecoder(world.fetcher, Seeking(), None, None)
    assert hand_out.take(10, list[Record]().extend) == 0
    assert world.fetcher.take_error() is None
    assert world.partition_state(0).position == 0


def test_the_lock_is_not_held_while_a_deserializer_runs() -> None:
    held, during = [0], set()

    class Counting(contextlib.AbstractContextManager[None]):
        def __enter__(self) -> None:
            held[0] += 1

        def __exit__(self, *_: object) -> None:
            held[0] -= 1

    world = filled()
    hand_out = RecordDecoder(
        world.fetcher, Counting(), None, lambda _value: during.add(("deserialize", held[0]))
    )
    assert hand_out.take(10, lambda _records: during.add(("sink", held[0]))) == 10
    assert during == {("deserialize", 0), ("sink", 1)}


def test_partly_consumed_batch_is_dropped_after_a_seek() -> None:
    world = filled(2)
    world.take(3)
    world.fetcher.seek(world.partition_state(0), 9)
    world.exchange(1)
    assert sorted((one.partition, one.offset) for one in world.take()) == [
        (0, 9),
        *((1, offset) for offset in range(10)),
    ]


def test_chunk_of_an_unassigned_partition_is_not_touched() -> None:
    world = filled()
    chunk = world.fetcher.next_chunk()
    assert isinstance(chunk, Chunk)
    world.take(2)
    world.assign()
    assert world.take() == []
    assert world.fetcher.buffered_bytes == 0


def test_few_compressed_batches_stay_decoded_for_suspended_partitions() -> None:
    numbers = range(3 * MAX_DECODED_BATCHES)
    world = FetchWorld(len(numbers))
    world.assign(*numbers)
    world.exchange(1)
    data = b"".join(
        encode_batch([b"v" * 99] * 3, base_offset=at, compression="lz4") for at in (0, 3)
    )
    while due := [one for one in world.due_requests() if not one.states[0].chunks]:
        for request in due:
            rows = [FetchResult(6, 0, 0)] * len(request.states)
            world.reply(request, fetched(*rows, frames=[data]))
    fetch_states = [world.partition_state(number) for number in numbers]
    for count in 2, 1, 1:  # stop inside a batch, at its end, and inside the next
        for fetch_state in fetch_states:
            for other in fetch_states:
                other.paused = other is not fetch_state
            first = fetch_state.position
            assert world.offsets(count) == list(range(first, first + count))
        assert (
            sum(bool(fetch_state.chunks[0].batch) for fetch_state in fetch_states)
            == MAX_DECODED_BATCHES + 1
        )
    for fetch_state in fetch_states:
        fetch_state.paused = False
    assert sorted(world.offsets()) == [4] * len(fetch_states) + [5] * len(fetch_states)


def test_one_partition_fills_a_take_only_while_the_application_is_quick() -> None:
    world = FetchWorld(
        4, limits=LIMITS._replace(max_bytes=10**7, partition_bytes=10**6, buffer_bytes=10**8)
    )
    for number in range(4):
        for _ in range(2_000):
            world.leader.append(number, 1)
    world.assign(*range(4))
    world.exchange()
    world.decoder = RecordDecoder(
        world.fetcher, nullcontext(), None, None, pace_ms=lambda: world.now_ms
    )

    def partitions_in_take(after_ms: int) -> int:
        world.now_ms += after_ms
        return len({one.partition for one in world.take(200)})

    assert [partitions_in_take(QUICK_TAKE_MS) for _ in range(3)] == [4, 4, 4]
    assert [partitions_in_take(1) for _ in range(4)][-1] == 1
    # The batches that were joined for the quick application last for one round.
    assert [partitions_in_take(QUICK_TAKE_MS) for _ in range(12)][-4:] == [4, 4, 4, 4]
