"""`Segment`: file names, size and offset tracking, seals and indexes."""

import pytest

from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.index import SparseIndex
from ringlog.storage.segments.segment import (
    PartitionFiles,
    Segment,
    load_index,
    load_seal,
    read_whole,
    save_index,
    save_seal,
    segment_base,
    segment_name,
    whole_crc,
    write_whole,
)
from ringlog.storage.types import LeaderEpoch, Offset


def make_place() -> PartitionFiles:
    directory = MemoryDirectory()
    directory.create()
    return PartitionFiles(directory, 55, 100)


def batch(offset: int, time_ms: int = 5) -> bytes:
    return encode_batch([b"a", b"b"], timestamps=time_ms, base_offset=offset, leader_epoch=3)


def epoch_at(_offset: Offset) -> LeaderEpoch:
    return LeaderEpoch(3)


def written(files: PartitionFiles, count: int = 4) -> Segment:
    """Return a closed segment of two-record batches that starts at offset 10."""
    segment = Segment(Offset(10), created_ms=1, index=SparseIndex(Offset(10), 100))
    segment.create_file(files)
    for i in range(count):
        data = batch(10 + 2 * i, time_ms=i)
        position = segment.note(read_header(data), Offset(10 + 2 * i))
        segment.file(files).pwrite([data], position)
        segment.note_written([data], position)
    segment.rolled_ms = 99
    return segment


@pytest.mark.parametrize(
    ("name", "base"),
    [
        ("00000000000000000042.log", 42),
        ("0000000000000000042.log", None),
        ("00000000000000000042.index", None),
        ("-0000000000000000042.log", None),
        ("0000000000000000004².log", None),
        ("x.log", None),
    ],
)
def test_file_names_encode_the_base_offset(name: str, base: int | None) -> None:
    assert segment_base(name) == base
    if base is not None:
        assert segment_name(Offset(base)) == name


def test_appends_update_size_end_offset_and_max_timestamp() -> None:
    segment = written(make_place())
    assert segment.size_bytes == 4 * len(batch(10))
    assert (segment.next_offset, segment.max_timestamp, segment.last_time_ms) == (18, 3, 99)
    assert segment.is_sealed


def test_index_is_saved_loaded_and_rebuilt_on_mismatch() -> None:
    files = make_place()
    segment = written(files)
    save_index(files, segment)
    entries = list(segment.index(files, epoch_at).entries())
    segment.replace_index(None)
    assert load_index(files, segment) is not None
    segment.next_offset = Offset(20)
    assert load_index(files, segment) is None
    segment.next_offset = Offset(18)
    files.directory.unlink(segment_name(Offset(10), ".timeindex"))
    assert load_index(files, segment) is None
    assert list(segment.index(files, epoch_at).entries()) == entries


def test_sealed_crc_matches_the_file() -> None:
    files = make_place()
    segment = written(files)
    save_seal(files, segment)
    seal = load_seal(files, Offset(10))
    assert seal is not None
    segment.written_crc = None
    assert seal.segment_crc == whole_crc(files, segment)
    segment.file(files).pwrite([b"!"], 70)
    segment.written_crc = None
    assert seal.segment_crc != whole_crc(files, segment)
    assert load_seal(files, Offset(11)) is None


def test_running_crc_is_invalidated_by_a_gap() -> None:
    segment = written(make_place())
    segment.note_written([b"x"], segment.size_bytes + 1)
    assert segment.written_crc is None


def test_shortened_segment_is_active_and_the_original_is_unchanged() -> None:
    files = make_place()
    segment = written(files)
    size = len(batch(10))
    short = segment.shortened(size, Offset(12), 0, segment.index(files, epoch_at).prefix(size))
    assert not short.is_sealed
    assert (short.size_bytes, short.next_offset, short.max_timestamp) == (size, 12, 0)
    assert (segment.size_bytes, segment.next_offset) == (4 * size, 18)


def test_creating_a_segment_empties_a_leftover_file() -> None:
    files = make_place()
    write_whole(files.directory, segment_name(Offset(10)), b"leftover")
    segment = Segment(Offset(10), created_ms=1, index=SparseIndex(Offset(10), 100))
    assert segment.create_file(files).size_bytes() == 0


def test_write_whole_replaces_the_file_and_read_whole_reads_it() -> None:
    files = make_place()
    write_whole(files.directory, "cache", b"12345")
    write_whole(files.directory, "cache", b"67")
    assert read_whole(files.directory, "cache") == b"67"
    assert read_whole(files.directory, "none") is None
