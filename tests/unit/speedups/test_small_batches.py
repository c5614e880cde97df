"""The loops over small batches agree with the code that takes one batch at a time."""

import contextlib
import random

import pytest
from msgspec.structs import replace

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    check_batch,
    end_of_stored,
    pack_header,
    read_header,
    with_append_time,
)
from ringlog.storage.records.codec import Record, encode_batch
from ringlog.storage.records.compression import try_compress
from ringlog.storage.records.decoder import read_records
from ringlog.storage.records.gaps import gap_batch, record_bytes, thin_batch
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH
from ringlog.storage.records.small_batches import join_run, leading_run
from tests.unit.speedups.comparison import damage, random_batch

EPOCH = 3


def changed(batch, records=None, **fields):
    """Return the batch with other records or header fields, and a valid CRC."""
    records = batch[HEADER_SIZE:] if records is None else records
    header = replace(read_header(batch), size_bytes=HEADER_SIZE + len(records), **fields)
    return pack_header(header, records) + records


def records_of(batch):
    header = check_batch(batch, max_bytes=len(batch))
    return read_records(record_bytes(batch, header), Record, header, 0, 10**6)


def varied_batch(rng, offset):
    batch = changed(random_batch(rng), base_offset=offset, leader_epoch=EPOCH)
    header = read_header(batch)
    match rng.randrange(12):
        case 0:
            batch = gap_batch(offset, offset + rng.choice((1, 70, 2**21)), EPOCH)
        case 1:
            batch = thin_batch(batch, header, records_of(batch), range(1, header.record_count, 2))
        case 2:
            batch = with_append_time(batch, header, 77)
        case 3 | 4:
            codec = rng.randint(1, 4)
            batch = changed(batch, try_compress(codec, batch[HEADER_SIZE:]), attributes=codec)
        case 5:
            batch = changed(batch, damage(rng, batch)[0])
        case 6:
            name = rng.choice(("record_count", "last_offset_delta", "attributes", "base_timestamp"))
            batch = changed(batch, **{name: rng.choice((-1, 0, 1, 7, 2**15 - 1))})
    return batch


def random_log(rng):
    data, offset = bytearray(), 10
    for _ in range(rng.randint(2, 6)):
        batch = varied_batch(rng, offset)
        data += batch
        offset = read_header(batch).next_offset
    return data


def compare(data, rng):
    """Check both loops on `data`, and return how many batches were joined."""
    end = rng.choice((14, 2**40))
    run = leading_run(data, 10, EPOCH, end=end, checks_crc=True)
    at, offset, sizes, count = 0, 10, [0], 0
    while at < run.size_bytes:
        size, offset = end_of_stored(data, at, offset, EPOCH)
        count += read_header(data, at).record_count
        sizes.append(size)
        at += size
    assert run == (at, offset, count, max(sizes))
    assert offset <= end

    joined = None
    with contextlib.suppress(CorruptBatch):
        first = read_header(data)
        joined = join_run(data, first, rng.choice((3, 1000)))
    if joined is None:
        return 0
    at, offset, batches = 0, first.base_offset, []
    while at < joined.stored_bytes:
        batches.append(records_of(data[at:]))
        size, offset = end_of_stored(data, at, offset, first.leader_epoch)
        at += size
    assert records_of(joined.data) == [record for batch in batches for record in batch]
    assert (joined.stored_bytes, joined.header.next_offset) == (at, offset)
    return len(batches)


def fuzz(rounds, seed=0):
    rng, count = random.Random(seed), 0
    for _ in range(rounds):
        data = random_log(rng)
        count += compare(memoryview(bytes(data)), rng)
        count += compare(memoryview(bytes(data[: rng.randrange(len(data))])), rng)
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        count += compare(memoryview(bytes(data)), rng)
    return count


def test_a_run_has_the_records_of_its_batches():
    assert fuzz(400) > 1000


def single(offset, **options):
    return encode_batch([b"v" * 200], base_offset=offset, leader_epoch=EPOCH, **options)


def join(*batches, enough=1000):
    data = memoryview(b"".join(batches))
    return join_run(data, read_header(data), enough)


def test_compressed_and_empty_batches_are_joined():
    codecs = enumerate(("gzip", "snappy", "lz4", "zstd"))
    batches = [single(offset, compression=codec) for offset, codec in codecs]
    joined = join(*batches, gap_batch(4, 9, EPOCH), single(9))
    assert [record.offset for record in records_of(joined.data)] == [0, 1, 2, 3, 9]


@pytest.mark.parametrize(
    "third",
    [
        pytest.param(gap_batch(2, 3, EPOCH, lost=True), id="lost"),
        pytest.param(changed(single(2), attributes=TRANSACTIONAL_FLAG), id="transactional"),
        pytest.param(changed(single(2), producer_epoch=ONE_GROUP_EPOCH), id="for one group"),
        pytest.param(changed(single(2), leader_epoch=EPOCH + 1), id="another epoch"),
        pytest.param(single(3), id="another offset"),
        pytest.param(single(2).replace(b"vvv", b"vwv", 1), id="corrupt"),
    ],
)
def test_a_run_ends_before_a_batch_that_must_be_read_alone(third):
    assert join(single(0), single(1), third, single(3)).header.next_offset == 2


def test_a_joined_batch_is_limited_in_records_and_bytes():
    assert join(*map(single, range(20)), enough=16).header.record_count == 16
    large = [encode_batch([bytes(100_000)], base_offset=at, compression="zstd") for at in range(9)]
    assert join(*large).header.record_count == 3
