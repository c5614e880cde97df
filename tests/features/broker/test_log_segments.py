"""A log is stored in segment files named `<topic>-<partition>/<20-digit offset>.log`."""

from pathlib import Path

from ringlog.storage.log.config import LogConfig
from tests.fixtures.partition_on_disk import PartitionOnDisk

SMALL = LogConfig(retention_ms=-1, segment_size_bytes=2_000)


def test_segment_files_are_named_by_partition_and_base_offset(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data", partition=7, config=SMALL)
    offsets = [partition.append([b"x" * 900]) for _ in range(5)]
    partition.close()
    assert offsets == [0, 1, 2, 3, 4]
    assert partition.directory == tmp_path / "data/orders-7"
    assert partition.segments() == [f"{offset:020}.log" for offset in (0, 2, 4)]


def test_offsets_are_found_after_the_index_files_are_deleted(tmp_path: Path) -> None:
    partition = PartitionOnDisk(tmp_path / "data", config=SMALL)
    for number in range(9):
        partition.append([b"%d" % number * 800])
    partition.close()
    for index in (*partition.directory.glob("*.index"), *partition.directory.glob("*.timeindex")):
        index.unlink()
    again = PartitionOnDisk(tmp_path / "data", config=SMALL)
    assert [again.read(offset, 1)[0].value for offset in range(9)] == [
        b"%d" % number * 800 for number in range(9)
    ]
    again.close()


def test_appended_records_survive_a_stop_and_a_kill(tmp_path: Path) -> None:
    first = PartitionOnDisk(tmp_path / "data", config=SMALL)
    first.append([b"before the stop"])
    first.close()
    second = PartitionOnDisk(tmp_path / "data", config=SMALL)
    second.append([b"before the kill"])
    # Simulate a kill by not closing `second`.
    third = PartitionOnDisk(tmp_path / "data", config=SMALL)
    third.append([b"after it"])
    values = [record.value for record in third.read(0, 1 << 20)]
    assert values == [b"before the stop", b"before the kill", b"after it"]
    third.close()
