"""Compare ringlog's record format with that of kafka-python and aiokafka.

`assert_all_read` gives the same bytes to each decoder. All must accept the CRC and agree on every
header field and record. The bytes may be one batch or many, such as a segment file.
"""

import warnings
from collections.abc import Sequence
from typing import Protocol

import msgspec
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords as AiokafkaRecords

from ringlog.storage.records.batch import check_batch, iter_batches
from ringlog.storage.records.codec import Record, decode_records
from ringlog.storage.types import Offset

with warnings.catch_warnings():
    # kafka-python 3.0.12 loads its schemas with a function that Python 3.11 deprecates.
    warnings.simplefilter("ignore", DeprecationWarning)
    from kafka.record.memory_records import MemoryRecords as KafkaPythonRecords
    from kafka.record.memory_records import MemoryRecordsBuilder

BATCH_LIMIT_BYTES = 64 * 1024 * 1024
CODEC_NONE, CODEC_GZIP, CODEC_SNAPPY, CODEC_LZ4, CODEC_ZSTD = range(5)


class ForeignBatch(msgspec.Struct, frozen=True):
    """A decoded batch, in a form that is the same for all decoders."""

    base_offset: int
    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    records: tuple[Record, ...]


class Producer(msgspec.Struct, frozen=True):
    """The producer id, epoch and base sequence to write into a batch."""

    producer_id: int = -1
    epoch: int = -1
    sequence: int = -1


NO_PRODUCER = Producer()


def read_with_ringlog(data: bytes) -> list[ForeignBatch]:
    """Decode all complete batches with ringlog's decoder, checking each CRC."""
    found = []
    for position, _ in iter_batches(data):
        header = check_batch(data, position, max_bytes=BATCH_LIMIT_BYTES)
        found.append(
            ForeignBatch(
                base_offset=header.base_offset,
                attributes=header.attributes,
                last_offset_delta=header.last_offset_delta,
                base_timestamp=header.base_timestamp,
                max_timestamp=header.max_timestamp,
                producer_id=header.producer_id,
                producer_epoch=header.producer_epoch,
                base_sequence=header.base_sequence,
                records=tuple(decode_records(data, position, header)),
            )
        )
    return found


def _read(reader: KafkaPythonRecords | AiokafkaRecords) -> list[ForeignBatch]:
    found = []
    while reader.has_next():
        batch = reader.next_batch()
        assert batch is not None
        assert batch.validate_crc(), f"bad CRC in the batch at offset {batch.base_offset}"
        found.append(
            ForeignBatch(
                base_offset=batch.base_offset,
                attributes=batch.attributes,
                last_offset_delta=batch.last_offset_delta,
                base_timestamp=batch.first_timestamp,
                max_timestamp=batch.max_timestamp,
                producer_id=batch.producer_id,
                producer_epoch=batch.producer_epoch,
                base_sequence=batch.base_sequence,
                records=tuple(
                    Record(
                        Offset(record.offset),
                        record.timestamp,
                        record.key,
                        record.value,
                        tuple(record.headers),
                    )
                    for record in batch
                ),
            )
        )
    return found


def read_with_kafka_python(data: bytes) -> list[ForeignBatch]:
    """Decode all complete batches with kafka-python's pure-Python decoder."""
    return _read(KafkaPythonRecords(data))


def read_with_aiokafka(data: bytes) -> list[ForeignBatch]:
    """Decode all complete batches with aiokafka's compiled decoder."""
    return _read(AiokafkaRecords(data))


FOREIGN_READERS = (read_with_kafka_python, read_with_aiokafka)


def assert_all_read(data: bytes) -> list[ForeignBatch]:
    """Assert that all decoders agree on `data`, and return the decoded batches."""
    ours = read_with_ringlog(data)
    for reader in FOREIGN_READERS:
        theirs = reader(data)
        assert len(theirs) == len(ours), f"{reader.__name__} finds {len(theirs)} batches"
        for mine, other in zip(ours, theirs, strict=True):
            assert other == mine, f"{reader.__name__} reads offset {mine.base_offset} otherwise"
    return ours


class Writer(Protocol):
    """A function that encodes records with another client library."""

    def __call__(self, records: Sequence[Record], *, codec: int, producer: Producer) -> bytes:
        """Encode one batch with base offset 0, as that library's producer would."""


def write_with_kafka_python(
    records: Sequence[Record], *, codec: int = CODEC_NONE, producer: Producer = NO_PRODUCER
) -> bytes:
    """Encode one batch with base offset 0, as kafka-python's producer would."""
    builder = MemoryRecordsBuilder(
        magic=2,
        compression_type=codec,
        batch_size=BATCH_LIMIT_BYTES,
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        base_sequence=producer.sequence,
    )
    for record in records:
        assert builder.append(record.timestamp, record.key, record.value, list(record.headers))
    builder.close()
    return bytes(builder.buffer())


def write_with_aiokafka(
    records: Sequence[Record], *, codec: int = CODEC_NONE, producer: Producer = NO_PRODUCER
) -> bytes:
    """Encode one batch with base offset 0, as aiokafka's producer would."""
    builder = DefaultRecordBatchBuilder(
        magic=2,
        compression_type=codec,
        is_transactional=0,
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        base_sequence=producer.sequence,
        batch_size=BATCH_LIMIT_BYTES,
    )
    for number, record in enumerate(records):
        assert builder.append(
            number, record.timestamp, record.key, record.value, list(record.headers)
        )
    return bytes(builder.build())
