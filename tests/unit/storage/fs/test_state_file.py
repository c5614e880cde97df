"""State files: round trips, damage to one or both copies, and format versions."""

import errno
import os

import crc32c
import msgspec
import pytest

from ringlog.storage.errors import (
    DamagedState,
    DiskFull,
    FileMissing,
    LogDirFailed,
    StorageError,
    WrongDirectory,
)
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.fs.state_file import encode_state, load_state, read_state, write_state
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk


class Vote(msgspec.Struct):
    term: int
    voted_for: str = ""


class OlderVote(msgspec.Struct):
    term: int


def make() -> MemoryDirectory:
    root = MemoryDirectory()
    root.create()
    return root


def put(root: MemoryDirectory, data: bytes) -> None:
    root.unlink("raft-state")
    root.open("raft-state", create=True).pwrite([data], 0)


def line_of(body: bytes, *, format_: int = 1) -> bytes:
    rest = b'"format":%d,"body":%b}' % (format_, body)
    return b'{"crc32c":"%08x",%b\n' % (crc32c.crc32c(rest), rest)


def test_state_round_trips() -> None:
    root = make()
    write_state(root, "raft-state", Vote(7, "ä\n"), format=1)
    assert read_state(root, "raft-state", Vote, format=1) == Vote(7, "ä\n")
    loaded = load_state(root, "raft-state", Vote, format=1)
    assert loaded == (Vote(7, "ä\n"), 1, False)
    assert root.names() == ["raft-state"]


def test_file_contains_the_same_readable_line_twice() -> None:
    data = encode_state(Vote(7, "b"), format=3)
    rest = b'"format":3,"body":{"term":7,"voted_for":"b"}}'
    line = b'{"crc32c":"%08x",%b\n' % (crc32c.crc32c(rest), rest)
    assert data == line + line
    assert msgspec.json.decode(line)["body"] == {"term": 7, "voted_for": "b"}


def test_longer_old_value_and_leftover_temporary_file_leave_no_trace() -> None:
    root = make()
    root.open("raft-state.tmp", create=True).pwrite([b"left over " * 1000], 0)
    write_state(root, "raft-state", Vote(1, "x" * 1000), format=1)
    write_state(root, "raft-state", Vote(2), format=1)
    assert read_state(root, "raft-state", Vote, format=1) == Vote(2)


def test_leftover_temporary_file_is_ignored() -> None:
    root = make()
    root.open("raft-state.tmp", create=True).pwrite([encode_state(Vote(1), format=1)], 0)
    with pytest.raises(FileMissing, match="raft-state"):
        read_state(root, "raft-state", Vote, format=1)


@pytest.mark.parametrize(
    "make_data",
    [
        lambda line: line + line[:-5],
        lambda line: line + b"x" * len(line),
        lambda line: b"x" * len(line) + line,
        lambda line: line,
        lambda line: line + line + b"garbage",
        lambda line: line + bytes(len(line)),
    ],
    ids=["cut", "second bad", "first bad", "one only", "trailing garbage", "second zeros"],
)
def test_one_valid_copy_suffices_and_the_damage_is_reported(make_data: object) -> None:
    assert callable(make_data)
    root = make()
    put(root, make_data(line_of(b'{"term":7}')))
    assert load_state(root, "raft-state", Vote, format=1) == (Vote(7), 1, True)


@pytest.mark.parametrize("data", [b"", b"\n", b"\n\n", b"{}", bytes(100), b"x" * 100])
def test_two_corrupt_copies_raise_an_error_naming_the_file(data: bytes) -> None:
    root = make()
    put(root, data)
    with pytest.raises(DamagedState, match="/memory/raft-state: both copies") as damaged:
        read_state(root, "raft-state", Vote, format=1)
    assert damaged.value.path == "/memory/raft-state"


def test_two_valid_copies_that_differ_are_damage() -> None:
    root = make()
    put(root, line_of(b'{"term":7}') + line_of(b'{"term":8}'))
    with pytest.raises(DamagedState, match="differ"):
        read_state(root, "raft-state", Vote, format=1)


@pytest.mark.parametrize("body", [b'{"term":"x"}', b"{}", b"[7]", b"7", b'{"term":7', b""])
def test_invalid_body_with_a_valid_crc_is_damage(body: bytes) -> None:
    root = make()
    put(root, line_of(body) * 2)
    with pytest.raises(DamagedState, match="body is invalid"):
        read_state(root, "raft-state", Vote, format=1)


def test_newer_format_is_rejected() -> None:
    root = make()
    put(root, line_of(b'{"quorum":7}', format_=2) * 2)
    with pytest.raises(WrongDirectory, match=r"newer ringlog \(format 2.*up to 1") as refused:
        read_state(root, "raft-state", Vote, format=1)
    assert "/memory/raft-state" in str(refused.value)
    assert refused.value.hint


def test_older_format_is_read_with_defaults_and_reported() -> None:
    root = make()
    write_state(root, "raft-state", OlderVote(7), format=1)
    assert load_state(root, "raft-state", Vote, format=2) == (Vote(7, ""), 1, False)


def test_crc_covers_the_format_version() -> None:
    root = make()
    put(root, line_of(b'{"term":7}', format_=2).replace(b'"format":2', b'"format":1') * 2)
    with pytest.raises(DamagedState):
        read_state(root, "raft-state", Vote, format=2)


@pytest.mark.parametrize("call", [Call.CREATE, Call.TRUNCATE, Call.WRITE, Call.SYNC, Call.RENAME])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_a_failed_replacement_leaves_the_old_value(call: Call, code: int) -> None:
    root = SimulatedDisk()
    directory = root.directory()
    directory.create()
    write_state(directory, "raft-state", Vote(1), format=1)
    root.fail(call, name="raft-state", code=code, short=9)
    with pytest.raises((DiskFull, LogDirFailed)):
        write_state(directory, "raft-state", Vote(2), format=1)
    assert read_state(directory, "raft-state", Vote, format=1) == Vote(1)


def test_write_succeeds_after_a_full_disk_is_freed() -> None:
    disk = SimulatedDisk(capacity_bytes=300)
    directory = disk.directory()
    directory.create()
    write_state(directory, "raft-state", Vote(1), format=1)
    filler = directory.open("filler", create=True)
    with pytest.raises(DiskFull):
        filler.pwrite([bytes(300)], 0)
    with pytest.raises(DiskFull):
        write_state(directory, "raft-state", Vote(2), format=1)
    filler.truncate(0)
    write_state(directory, "raft-state", Vote(3), format=1)
    assert read_state(directory, "raft-state", Vote, format=1) == Vote(3)


def test_failed_directory_flush_fails_the_write() -> None:
    disk = SimulatedDisk()
    directory = disk.directory()
    directory.create()
    disk.fail(Call.SYNC_DIRECTORY)
    with pytest.raises(StorageError):
        write_state(directory, "raft-state", Vote(1), format=1)


def test_large_state_round_trips() -> None:
    root = make()
    value = Vote(1, os.urandom(100_000).hex())
    write_state(root, "raft-state", value, format=1)
    assert read_state(root, "raft-state", Vote, format=1) == value
