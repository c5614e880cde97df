"""Reading a log from an offset, with a size limit.

A read returns whole batches, and at least one, so that a reader always makes progress. The reader
drops the records before its offset.
"""

from pathlib import Path

import pytest

from ringlog.storage.errors import DamagedLog, OffsetOutOfRange
from ringlog.storage.log.config import LogConfig
from tests.fixtures.partition_on_disk import PartitionOnDisk

MAX_BYTES = 1_048_576
SMALL = LogConfig(retention_ms=-1, segment_size_bytes=8_000)


def test_read_starts_at_the_offset_even_inside_a_batch(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data")
    partition.append([b"%d" % n for n in range(10)])
    partition.append([b"%d" % n for n in range(10, 20)], compression="lz4")
    for offset in range(20):
        values = [record.value for record in partition.read(offset, MAX_BYTES)]
        assert values == [b"%d" % n for n in range(offset, 20)]
    partition.close()


def test_max_bytes_limits_a_read_but_an_oversized_batch_is_still_returned(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data")
    for _ in range(30):
        partition.append([b"x" * 100_000])
    partition.append([b"y" * 3_000_000])
    first = partition.log.read(partition.log.log_start, MAX_BYTES, end=partition.log.end.offset)
    assert first is not None
    assert MAX_BYTES - 100_200 < len(first.data) <= MAX_BYTES
    assert first.next_offset == 10
    assert [len(record.value or b"") for record in partition.read(30, MAX_BYTES)] == [3_000_000]
    partition.close()


def test_sequential_reads_return_every_record_once(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data", config=SMALL)
    for number in range(40):
        partition.append([b"%d" % number * 300] * (1 + number % 3))
    for max_bytes in (1, 1000, 5000, MAX_BYTES):
        offset, seen = 0, []
        while records := partition.read(offset, max_bytes):
            seen += [record.offset for record in records]
            offset = records[-1].offset + 1
        assert seen == list(range(partition.log.end.offset))
    assert len(partition.segments()) > 3
    partition.close()


def test_read_at_the_end_is_empty_and_out_of_range_raises(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data")
    partition.append([b"only"])
    assert partition.read(1, MAX_BYTES) == []
    with pytest.raises(OffsetOutOfRange, match="offset 2 is outside"):
        partition.read(2, MAX_BYTES)
    with pytest.raises(OffsetOutOfRange):
        partition.read(-1, MAX_BYTES)
    partition.close()


def test_corrupt_batch_raises_and_is_never_returned(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data")
    partition.append([b"good"])
    partition.append([b"bad"])
    segment = partition.directory / f"{0:020}.log"
    data = bytearray(segment.read_bytes())
    data[-3] ^= 1
    segment.write_bytes(data)
    assert [record.value for record in partition.read(0, 1)] == [b"good"]
    with pytest.raises(DamagedLog, match="offsets 1 to 2"):
        partition.read(1, MAX_BYTES)
