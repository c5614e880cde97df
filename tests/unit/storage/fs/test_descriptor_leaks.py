"""No file descriptor leaks, whether operations succeed or fail."""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from ringlog.broker.runtime.ready_file import ReadyFile
from ringlog.storage.errors import AccessRefused, DirectoryInUse, LogDirFailed, ReadFailed
from ringlog.storage.fs import local
from ringlog.storage.fs.interface import File
from ringlog.storage.fs.local import RealDirectory, read_secret_file
from ringlog.storage.integrity.verify import verify_partition
from tests.unit.broker.core_bench import Bench, sized

CALLS: list[tuple[Callable[[File], object], str, type[Exception]]] = [
    (lambda file: file.pread(3, 0), "pread", ReadFailed),
    (lambda file: file.pread_cached(3, 0), "_preadv2", ReadFailed),
    (lambda file: file.size_bytes(), "fstat", ReadFailed),
    (lambda file: file.pwrite([b"x"], 0), "pwritev", LogDirFailed),
    (lambda file: file.truncate(1), "ftruncate", LogDirFailed),
    (lambda file: file.sync(), "fdatasync", LogDirFailed),
    (lambda file: file.has_name(), "lstat", LogDirFailed),
]
BROKEN = OSError(errno.EIO, "broken")


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[RealDirectory]:
    (tmp_path / "a").write_bytes(b"abc")
    yield RealDirectory(tmp_path)
    links = [each.readlink() for each in Path("/proc/self/fd").iterdir() if each.is_symlink()]
    assert [link for link in links if link.is_relative_to(tmp_path)] == []


@pytest.mark.parametrize(("call", "system_call", "error"), CALLS)
def test_failed_call_raises_and_leaks_no_descriptor(
    directory: RealDirectory,
    call: Callable[[File], object],
    system_call: str,
    error: type[Exception],
) -> None:
    home = local if system_call == "_preadv2" else os
    with (
        contextlib.closing(directory.open("a")) as file,
        mock.patch.object(home, system_call, side_effect=BROKEN),
        pytest.raises(error, match="EIO"),
    ):
        call(file)


def test_deleted_file_is_restored_only_after_its_copy_is_flushed(directory: RealDirectory) -> None:
    with contextlib.closing(directory.open("a")) as file:
        Path(directory.path, "a").unlink()
        with mock.patch.object(os, "fsync", side_effect=BROKEN), pytest.raises(LogDirFailed):
            file.restore_name()
        assert not file.has_name()
        file.restore_name()
        with mock.patch.object(os, "preadv", side_effect=BlockingIOError):
            assert file.pread_once(3, 0) == b"abc"


def test_file_stays_open_until_its_last_user_closes_it(directory: RealDirectory) -> None:
    with contextlib.closing(directory.open("a")) as file:
        directory.open("a").close()
        directory.rename("a", "b")
        assert (file.name, file.pread(3, 0)) == ("b", b"abc")


def test_rejected_and_short_lived_opens_leak_no_descriptor(directory: RealDirectory) -> None:
    lock = directory.lock()
    with pytest.raises(DirectoryInUse):
        directory.lock()
    lock.release()
    with mock.patch.object(os, "pwrite", side_effect=BROKEN), pytest.raises(LogDirFailed):
        directory.lock()
    os.mkfifo(f"{directory.path}/pipe")
    with pytest.raises(AccessRefused):
        directory.open("pipe")
    with pytest.raises(AccessRefused):
        read_secret_file(f"{directory.path}/pipe", limit_bytes=1)
    directory.drop_page_cache()
    ReadyFile(f"{directory.path}/ready").announce("a:1")


def test_reopening_and_verifying_a_log_leaks_no_descriptor(
    directory: RealDirectory,
) -> None:
    directory.unlink("a")
    for life in (1, 2):
        bench = Bench(directory=directory, life=life)
        if life == 1:
            bench.create(segment_bytes=str(1 << 20))
        for _ in range(3):
            bench.produce(sized(600_000))
        assert bench.fetch(bench.delete_records(life))
        assert bench.offset_at(1) == life
        bench.create("u")
        bench.delete("u")
        bench.advance(120_000)
        log = bench.partition().log
        bench.stop()
        log.close()  # the server closes segments, not the core, as workers may still read them
        assert not verify_partition(directory.subdirectory("t-0"), bench.marks).is_damaged
        bench.marks.close()
