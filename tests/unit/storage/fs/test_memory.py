"""Behaviour specific to in-memory files: capacity, cost of appends, and isolation of trees."""

import pytest

from ringlog.storage.errors import DiskFull, LogDirFailed
from ringlog.storage.fs.memory import MemoryDirectory, MemoryTree


def make(capacity_bytes: int) -> MemoryDirectory:
    root = MemoryDirectory(MemoryTree(capacity_bytes))
    root.create()
    return root


def test_write_over_capacity_writes_what_fits_and_raises() -> None:
    root = make(10)
    file = root.open("a", create=True)
    file.pwrite([b"abcdef"], 0)
    with pytest.raises(DiskFull, match="a: no space") as refused:
        file.pwrite([b"gh", b"ijkl"], 6)
    assert refused.value.hint
    assert file.pread(99, 0) == b"abcdefghij"
    assert root.free_bytes() == 0
    with pytest.raises(DiskFull):
        root.open("b", create=True).pwrite([b"x"], 0)
    file.pwrite([b"XYZ"], 0)
    assert file.pread(99, 0) == b"XYZdefghij"


def test_gap_over_capacity_leaves_the_file_unchanged() -> None:
    root = make(10)
    file = root.open("a", create=True)
    file.pwrite([b"ab"], 0)
    with pytest.raises(DiskFull):
        file.pwrite([b"x"], 30)
    assert (file.pread(99, 0), root.free_bytes()) == (b"ab", 8)


def test_truncate_unlink_and_replace_free_space() -> None:
    root = make(10)
    for name in ("a", "b"):
        root.open(name, create=True).pwrite([b"12345"], 0)
    assert root.free_bytes() == 0
    root.open("a").truncate(2)
    assert root.free_bytes() == 3
    root.rename("a", "b")
    assert root.free_bytes() == 8
    root.unlink("b")
    assert root.free_bytes() == 10


def test_remove_tree_frees_space() -> None:
    root = make(10)
    root.make_directory("orders-0")
    root.subdirectory("orders-0").open("a", create=True).pwrite([b"12345"], 0)
    root.remove_tree("orders-0")
    assert root.free_bytes() == 10


def test_growing_beyond_capacity_changes_nothing() -> None:
    root = make(10)
    file = root.open("a", create=True)
    with pytest.raises(LogDirFailed, match="no space"):
        file.truncate(11)
    file.truncate(10)
    file.truncate(0)
    assert root.free_bytes() == 10


def test_append_does_not_copy_existing_data() -> None:
    """20,000 one-byte appends to a 64 MiB file would otherwise copy 1.3 TB."""
    file = make(1 << 30).open("a", create=True)
    file.truncate(64 << 20)
    for n in range(20_000):
        file.pwrite([b"x"], (64 << 20) + n)
    assert file.size_bytes() == (64 << 20) + 20_000


def test_reading_the_end_of_a_large_file_copies_only_the_end() -> None:
    file = make(1 << 30).open("a", create=True)
    file.truncate(64 << 20)
    for n in range(20_000):
        assert file.pread(4, (64 << 20) - 4 - n) == b"\0\0\0\0"


def test_trees_are_independent() -> None:
    one, two = make(10), make(10)
    one.open("a", create=True)
    assert two.names() == []
