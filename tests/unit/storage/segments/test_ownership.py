"""Detecting another log's segment by its seal or index."""

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.segments.ownership import foreign_segment_end, reject_foreign_segment
from ringlog.storage.segments.segment import (
    CACHE_SUFFIXES,
    PartitionFiles,
    Segment,
    save_index,
    save_seal,
    segment_name,
)
from tests.unit.storage.segments.test_segment import written

BASE = 10
OURS, THEIRS = 55, 56


def moved() -> tuple[PartitionFiles, Segment]:
    """Return a partition that contains another log's segment, seal and indexes."""
    directory = MemoryDirectory()
    directory.create()
    theirs = PartitionFiles(directory, THEIRS, 100)
    segment = written(theirs)
    save_seal(theirs, segment)
    save_index(theirs, segment)
    return PartitionFiles(directory, OURS, 100), segment


@pytest.mark.parametrize("kept", [".seal", ".index"])
def test_foreign_seal_or_index_identifies_a_foreign_segment(kept: str) -> None:
    files, segment = moved()
    for suffix in CACHE_SUFFIXES:
        if suffix != kept:
            files.directory.unlink(segment_name(segment.base_offset, suffix))
    assert foreign_segment_end(files, segment, segment.size_bytes) == segment.next_offset
    # Data appended later does not affect the result.
    segment.file(files).pwrite([b"more"], segment.size_bytes)
    with pytest.raises(DamagedLog, match="offsets 10 to 18"):
        reject_foreign_segment(files, segment, segment.size_bytes + 4)


def test_foreign_caches_without_their_segment_are_ignored() -> None:
    files, segment = moved()
    segment.file(files).pwrite([b"!"], 70)
    reject_foreign_segment(files, segment, segment.size_bytes)


def test_segment_shorter_than_the_foreign_caches_is_not_foreign() -> None:
    files, segment = moved()
    reject_foreign_segment(files, segment, segment.size_bytes - 1)


def test_own_corrupt_or_missing_caches_are_ignored() -> None:
    files, segment = moved()
    reject_foreign_segment(
        PartitionFiles(files.directory, THEIRS, 100), segment, segment.size_bytes
    )
    for suffix in CACHE_SUFFIXES:
        files.directory.open(segment_name(segment.base_offset, suffix)).pwrite([b"!"], 12)
    reject_foreign_segment(files, segment, segment.size_bytes)
    for suffix in CACHE_SUFFIXES:
        files.directory.unlink(segment_name(segment.base_offset, suffix))
    reject_foreign_segment(files, segment, segment.size_bytes)
