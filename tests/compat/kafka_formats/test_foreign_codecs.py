"""kafka-python and aiokafka can read ringlog's batches, and ringlog can read theirs.

Their decoders share no code with ringlog's. `test_broker_segments.py` applies the same comparison
to files written by a broker.
"""

import random

import pytest
from hypothesis import given

from ringlog.storage.records.batch import check_for_append, read_header
from ringlog.storage.records.codec import Record, encode_batch, encode_records
from ringlog.storage.records.compression import CODEC_NAMES
from ringlog.storage.types import NO_TIMESTAMP, Offset
from tests.compat.kafka_formats import foreign
from tests.compat.kafka_formats.foreign import (
    CODEC_GZIP,
    CODEC_LZ4,
    CODEC_NONE,
    CODEC_SNAPPY,
    CODEC_ZSTD,
    Producer,
)
from tests.property.record_strategies import record_lists

NOW_MS = 1_700_000_000_000
SOME_PRODUCER = Producer(producer_id=2**62 + 5, epoch=17, sequence=2**31 - 1)
ROWS: dict[str, list[tuple[bytes | None, bytes | None]]] = {
    "null": [(None, None)],
    "empty": [(b"", b"")],
    "one_mebibyte": [(b"key", random.Random(5).randbytes(1 << 20)), (None, b"behind it")],
    "large_key": [(b"k" * 70_000, None)],
    "varint_edges": [(b"k" * size, b"v" * size) for size in (63, 64, 8191, 8192)],
    "many": [(None, b"%d" % number) for number in range(9000)],
    "above_one_lz4_block": [(b"k", b"some text that repeats %d" % n) for n in range(9000)],
}
HEADERS: list[tuple[str, bytes | None]] = [("", b""), ("trace", None), ("naïve-ключ", b"\xff\0")]


def records_of(name: str, *, with_headers: bool) -> list[Record]:
    return [
        Record(
            Offset(number),
            NOW_MS + number * 37 % 5000,
            key,
            value,
            tuple(HEADERS[: number % 4]) if with_headers else (),
        )
        for number, (key, value) in enumerate(ROWS[name])
    ]


@pytest.mark.parametrize("compression", [None, "lz4"])
@pytest.mark.parametrize("with_headers", [False, True])
@pytest.mark.parametrize("name", ROWS)
def test_kafka_clients_read_ringlog_batches(
    name: str, *, with_headers: bool, compression: str | None
) -> None:
    records = records_of(name, with_headers=with_headers)
    batch = encode_records(
        records,
        compression=compression,
        producer_id=SOME_PRODUCER.producer_id,
        producer_epoch=SOME_PRODUCER.epoch,
        base_sequence=SOME_PRODUCER.sequence,
    )
    (read,) = foreign.assert_all_read(batch)
    assert list(read.records) == records
    assert read.producer_id == SOME_PRODUCER.producer_id


@pytest.mark.parametrize("size", [0, 10, 3000])
def test_kafka_clients_read_batches_with_only_values(size: int) -> None:
    values = [b"v" * size] * 9000
    (read,) = foreign.assert_all_read(encode_batch(values, timestamps=NOW_MS, base_offset=10**12))
    assert [record.value for record in read.records] == values
    assert read.records[-1].offset == 10**12 + 8999


@pytest.mark.parametrize("codec", [CODEC_GZIP, CODEC_SNAPPY, CODEC_ZSTD])
def test_compressed_batches_are_exchanged_with_aiokafka(codec: int) -> None:
    records = records_of("above_one_lz4_block", with_headers=True)
    ours = encode_records(records, compression=CODEC_NAMES[codec])
    theirs = foreign.write_with_aiokafka(records, codec=codec)
    assert read_header(ours).codec == read_header(theirs).codec == codec
    assert list(foreign.read_with_aiokafka(ours)[0].records) == records
    assert list(foreign.read_with_ringlog(theirs)[0].records) == records


def test_kafka_python_reads_lz4_frames_of_several_blocks() -> None:
    batch = encode_records(records_of("above_one_lz4_block", with_headers=False), compression="lz4")
    assert read_header(batch).codec == CODEC_LZ4
    (read,) = foreign.read_with_kafka_python(batch)
    assert sum(len(record.value or b"") for record in read.records) > 3 * 65_536


def test_kafka_clients_read_a_file_of_many_batches() -> None:
    rng = random.Random(11)
    data = b""
    offset = 0
    for number in range(100):
        values = [rng.randbytes(rng.randrange(200)) for _ in range(rng.randrange(1, 20))]
        data += encode_batch(values, timestamps=NOW_MS + number, base_offset=offset, leader_epoch=3)
        offset += len(values)
    batches = foreign.assert_all_read(data + data[:70])
    assert sum(len(batch.records) for batch in batches) == offset


@pytest.mark.parametrize("producer", [Producer(), SOME_PRODUCER])
@pytest.mark.parametrize(
    ("writer", "codec"),
    [
        (foreign.write_with_kafka_python, CODEC_NONE),
        (foreign.write_with_kafka_python, CODEC_GZIP),
        (foreign.write_with_kafka_python, CODEC_LZ4),
        (foreign.write_with_aiokafka, CODEC_NONE),
        (foreign.write_with_aiokafka, CODEC_GZIP),
    ],
)
@pytest.mark.parametrize("name", ROWS)
def test_ringlog_accepts_and_reads_batches_of_kafka_clients(
    name: str, writer: foreign.Writer, codec: int, producer: Producer
) -> None:
    records = records_of(name, with_headers=True)
    batch = writer(records, codec=codec, producer=producer)
    check_for_append(batch, max_bytes=foreign.BATCH_LIMIT_BYTES, now_ms=NOW_MS)
    (read,) = foreign.assert_all_read(batch)
    assert list(read.records) == records
    assert read.producer_id == producer.producer_id


@given(records=record_lists())
def test_encoding_is_byte_identical_to_that_of_kafka_clients(records: list[Record]) -> None:
    renumbered = [
        Record(Offset(number), record.timestamp, record.key, record.value, record.headers)
        for number, record in enumerate(records)
    ]
    ours = encode_records(renumbered)
    # kafka-python writes leader epoch 0, so skip the header up to and including that field.
    theirs = foreign.write_with_kafka_python(renumbered)
    assert ours[16:] == theirs[16:]
    if renumbered[0].timestamp != NO_TIMESTAMP:
        # aiokafka's builder treats a first timestamp of -1 as unset and drops it.
        assert foreign.write_with_aiokafka(renumbered) == ours
    foreign.assert_all_read(ours)
