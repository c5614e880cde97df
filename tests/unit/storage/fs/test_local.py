"""Behaviour specific to local files: modes, symbolic links, errno, cached reads and locking."""

import errno
import os
import resource
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest

from ringlog.storage.errors import (
    AccessRefused,
    DirectoryInUse,
    DiskFull,
    FileMissing,
    LogDirFailed,
    ReadFailed,
    StorageError,
)
from ringlog.storage.fs import local
from ringlog.storage.fs.local import RealDirectory, RealFile, lock_directory


@pytest.fixture
def root(tmp_path: Path) -> RealDirectory:
    directory = RealDirectory(tmp_path / "data")
    directory.create()
    return directory


def fail_with(code: int, calls: list[int] | None = None) -> Callable[..., NoReturn]:
    def fail(*_: object, **__: object) -> NoReturn:
        if calls is not None:
            calls.append(code)
        raise OSError(code, os.strerror(code))

    return fail


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# Modes and links


def test_directories_and_files_are_private(root: RealDirectory, tmp_path: Path) -> None:
    old = os.umask(0)
    try:
        root.make_directory("orders-0")
        root.subdirectory("orders-0").open("a", create=True)
    finally:
        os.umask(old)
    data = tmp_path / "data"
    assert mode_of(data) == 0o700
    assert mode_of(data / "orders-0") == 0o700
    assert mode_of(data / "orders-0" / "a") == 0o600


def test_create_makes_an_existing_directory_private(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir(mode=0o755)
    RealDirectory(tmp_path / "data").create()
    assert mode_of(tmp_path / "data") == 0o700


def test_create_keeps_the_mode_of_another_users_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data").chmod(0o770)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    RealDirectory(tmp_path / "data").create()
    assert mode_of(tmp_path / "data") == 0o770


def test_a_symbolic_link_is_not_followed(root: RealDirectory, tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"secret")
    (tmp_path / "data" / "a").symlink_to(tmp_path / "secret")
    with pytest.raises(LogDirFailed, match="ELOOP") as refused:
        root.open("a")
    assert "symbolic link" in refused.value.hint
    root.unlink("a")
    assert (tmp_path / "secret").read_bytes() == b"secret"


def test_remove_tree_does_not_follow_links(root: RealDirectory, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "keep").write_bytes(b"")
    root.make_directory("a")
    (tmp_path / "data" / "a" / "link").symlink_to(outside)
    root.remove_tree("a")
    assert (outside / "keep").exists()
    (tmp_path / "data" / "b").symlink_to(outside)
    with pytest.raises(LogDirFailed):
        root.remove_tree("b")
    assert (outside / "keep").exists()


def test_named_pipe_is_rejected(root: RealDirectory, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "data" / "a")
    with pytest.raises(LogDirFailed, match="regular file"):
        root.open("a")


def test_descriptors_are_not_inherited(root: RealDirectory) -> None:
    file = root.open("a", create=True)
    lock = root.lock()
    assert not os.get_inheritable(file._handle.fd)
    assert not os.get_inheritable(lock._fd)
    lock.release()


# Errors

CALLS: list[tuple[str, str, Callable[[RealDirectory, RealFile], object]]] = [
    ("pwritev", "writing", lambda root, file: file.pwrite([b"x"], 0)),
    ("ftruncate", "truncating", lambda root, file: file.truncate(0)),
    ("fdatasync", "flushing", lambda root, file: file.sync()),
    ("fsync", "flushing directory", lambda root, file: root.sync()),
    ("rename", "renaming", lambda root, file: root.rename("a", "b")),
    ("unlink", "removing", lambda root, file: root.unlink("a")),
    ("mkdir", "creating directory", lambda root, file: root.make_directory("b")),
    ("open", "opening", lambda root, file: root.open("b", create=True)),
]


@pytest.mark.parametrize(("call", "doing", "act"), CALLS, ids=[row[0] for row in CALLS])
@pytest.mark.parametrize("code", [errno.EIO, errno.EROFS, errno.ENOSPC, errno.EDQUOT])
def test_error_names_the_action_path_cause_and_next_step(
    root: RealDirectory,
    monkeypatch: pytest.MonkeyPatch,
    call: str,
    doing: str,
    act: Callable[[RealDirectory, RealFile], object],
    code: int,
) -> None:
    file = root.open("a", create=True)
    monkeypatch.setattr(os, call, fail_with(code))
    full = code in {errno.ENOSPC, errno.EDQUOT}
    full = full and call not in {"fdatasync", "fsync", "ftruncate"}
    with pytest.raises(StorageError) as failed:
        act(root, file)
    assert type(failed.value) is (DiskFull if full else LogDirFailed)
    text = str(failed.value)
    assert text.startswith(doing)
    assert root.path in text
    assert errno.errorcode[code] in text
    assert failed.value.hint


def test_read_error_raises_read_failed(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    monkeypatch.setattr(os, "pread", fail_with(errno.EIO))
    monkeypatch.setattr(local, "_preadv2", fail_with(errno.EIO))
    reads: list[Callable[[], object]] = [
        lambda: file.pread(9, 7),
        lambda: file.pread_cached(9, 7),
    ]
    for read in reads:
        with pytest.raises(ReadFailed, match=r"/a at byte 7 failed.*EIO"):
            read()
    with monkeypatch.context() as patch:
        patch.setattr(os, "fstat", fail_with(errno.EIO))
        with pytest.raises(ReadFailed):
            file.size_bytes()


def test_enospc_raises_disk_full(root: RealDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses /dev/full to get a real ENOSPC from the kernel."""
    file = root.open("a", create=True)
    full = os.open("/dev/full", os.O_RDWR)
    try:
        monkeypatch.setattr(os, "pwritev", lambda fd, buffers, at: os.writev(full, buffers))
        with pytest.raises(DiskFull, match="ENOSPC"):
            file.pwrite([b"abc"], 0)
    finally:
        os.close(full)


@pytest.mark.parametrize("step", [1, 3, 4, 7, 10_000])
def test_short_writes_are_continued(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    file = root.open("a", create=True)
    real = os.pwritev

    def short(fd: int, buffers: list[memoryview], position: int) -> int:
        return real(fd, [b"".join(buffers)[:step]], position)

    monkeypatch.setattr(os, "pwritev", short)
    file.pwrite([b"abc", b"", b"defg", memoryview(b"h"), b"ijklmnop"], 5)
    assert file.pread(100, 5) == b"abcdefghijklmnop"


def test_write_that_makes_no_progress_fails(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    monkeypatch.setattr(os, "pwritev", lambda *_: 0)
    with pytest.raises(LogDirFailed):
        file.pwrite([b"abc"], 0)


def test_interrupted_reads_are_continued(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    file.pwrite([b"abcdefgh"], 0)
    real = os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, at: real(fd, min(size, 3), at))
    assert file.pread(7, 0) == b"abcdefg"
    assert file.pread(70, 0) == b"abcdefgh"


# Flush failures


def test_failed_flush_poisons_the_file_permanently(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, other = root.open("a", create=True), root.open("b", create=True)
    file.pwrite([b"abc"], 0)
    calls: list[int] = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail_with(errno.EIO, calls))
        with pytest.raises(LogDirFailed, match="EIO"):
            file.sync()
        with pytest.raises(LogDirFailed, match=r"no longer writable.*EIO"):
            file.sync()
    assert calls == [errno.EIO], "a failed flush is not retried"
    file.close()
    again = root.open("a")
    for act in (again.sync, lambda: again.pwrite([b"x"], 0), lambda: again.truncate(0)):
        with pytest.raises(LogDirFailed, match="no longer writable"):
            act()
    assert again.pread(9, 0) == b"abc"
    other.pwrite([b"x"], 0)
    other.sync()


def test_file_stays_poisoned_after_rename_until_it_is_removed(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail_with(errno.EIO))
        with pytest.raises(LogDirFailed):
            file.sync()
    file.close()
    root.rename("a", "b")
    with pytest.raises(LogDirFailed):
        root.open("b").sync()
    root.unlink("b")
    root.open("b", create=True).sync()


def test_failed_directory_flush_poisons_the_directory(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    root.make_directory("orders-0")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail_with(errno.EIO))
        with pytest.raises(LogDirFailed, match="EIO"):
            root.sync()
    with pytest.raises(LogDirFailed, match="earlier"):
        root.sync()
    root.subdirectory("orders-0").sync()


# Cached reads


def test_cached_read_does_not_wait_for_an_uncached_page(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    file.pwrite([b"abc"], 0)
    monkeypatch.setattr(local, "_preadv2", fail_with(errno.EAGAIN))
    monkeypatch.setattr(os, "pread", fail_with(errno.EIO))
    assert file.pread_cached(3, 0) is None


def test_reads_go_to_disk_after_dropping_the_page_cache(root: RealDirectory) -> None:
    below = root.subdirectory("t-0")
    below.create()
    file = below.open("a", create=True)
    file.pwrite([b"abc" * 5_000], 0)
    file.sync()
    if file.pread_cached(3, 0) is None:
        pytest.skip("this file system does not tell what is in memory")
    for _ in range(100):  # a page may be briefly in use
        root.drop_page_cache()
        blocks = resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
        # A non-blocking read still starts the I/O, and a fast disk can finish it in time.
        is_cold = file.pread_cached(3, 0) is None
        if is_cold or resource.getrusage(resource.RUSAGE_THREAD).ru_inblock > blocks:
            break
    else:
        assert _is_memory(root.path), "only an in-memory file system keeps its pages"
    assert file.pread(3, 0) == b"abc"


def _is_memory(path: str) -> bool:
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    inside = [(len(where), kind) for _, where, kind, *_ in mounts if path.startswith(where)]
    return max(inside)[1] in {"tmpfs", "ramfs"}


def test_partly_cached_read_returns_none_except_at_end_of_file(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    file.pwrite([b"abcdef"], 0)
    real = os.preadv
    assert file.pread_cached(100, 2) == b"cdef"
    monkeypatch.setattr(
        local, "_preadv2", lambda fd, views, at, flags: real(fd, [views[0][:2]], at)
    )
    assert file.pread_cached(4, 1) is None
    assert file.pread_cached(4, 4) == b"ef"


def test_cached_read_uses_rwf_nowait(root: RealDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    file = root.open("a", create=True)
    flags: list[int] = []

    def nothing(fd: int, views: list[memoryview], position: int, flag: int) -> int:
        flags.append(flag)
        return 0

    monkeypatch.setattr(local, "_preadv2", nothing)
    file.pread_cached(1, 0)
    assert flags == [getattr(os, "RWF_NOWAIT", 8)]


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS])
def test_cached_read_falls_back_if_rwf_nowait_is_unsupported(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    file = root.open("a", create=True)
    file.pwrite([b"abc"], 0)
    calls: list[int] = []
    monkeypatch.setattr(local, "_preadv2", fail_with(code, calls))
    assert file.pread_cached(3, 0) == b"abc"
    assert file.pread_cached(3, 0) == b"abc"
    assert calls == [code], "the flag is tried only once"


def test_cached_reads_larger_than_the_scratch_buffer(root: RealDirectory) -> None:
    file = root.open("a", create=True)
    data = os.urandom(5 << 20)
    file.pwrite([data], 0)
    assert file.pread_cached(5 << 20, 0) in {data, None}
    assert file.pread_cached(10, 3) == data[3:13]


# Locking


def test_lock_error_names_the_holding_process(root: RealDirectory) -> None:
    code = (
        "import sys; from ringlog.storage.fs.local import lock_directory\n"
        f"lock = lock_directory({root.path!r}); print(flush=True); sys.stdin.read()"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    with holder:
        assert holder.stdout is not None
        assert holder.stdin is not None
        holder.stdout.readline()
        with pytest.raises(DirectoryInUse, match=f"process {holder.pid} ") as refused:
            root.lock()
        assert root.path in str(refused.value)
        assert refused.value.hint
        holder.kill()
        holder.wait()
        root.lock().release()


def test_lock_file_contains_the_process_id(root: RealDirectory, tmp_path: Path) -> None:
    (tmp_path / "data" / "lock").write_text("123456789012\n")
    lock = lock_directory(root.path)
    assert (tmp_path / "data" / "lock").read_text() == f"{os.getpid()}\n"
    lock.release()


def test_lock_fails_if_the_file_system_cannot_lock(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = {fd.name for fd in Path("/proc/self/fd").iterdir()}
    monkeypatch.setattr("fcntl.flock", fail_with(errno.ENOLCK))
    with pytest.raises(LogDirFailed, match="ENOLCK"):
        root.lock()
    with pytest.raises(FileMissing):
        lock_directory(root.path + "/absent")
    assert {fd.name for fd in Path("/proc/self/fd").iterdir()} == before


@pytest.mark.parametrize(
    ("free", "total", "is_limit"),
    [(0, 9, True), (9, 9, True), (0, 0, False), (-1, 9, False), (10, 9, False), (5, 2**63, False)],
)
def test_implausible_inode_counts_mean_no_limit(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch, free: int, total: int, *, is_limit: bool
) -> None:
    status = os.statvfs_result((4096, 4096, 1, 1, 1, total, free, free, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _path: status)
    assert root.inodes() == ((free, total) if is_limit else None)


def test_free_bytes_matches_the_file_system(root: RealDirectory) -> None:
    status = os.statvfs(root.path)
    assert abs(root.free_bytes() - status.f_bavail * status.f_frsize) < 1 << 30


@pytest.mark.parametrize("is_replaced", [False, True])
def test_deleted_file_is_restored_from_its_descriptor(
    root: RealDirectory, tmp_path: Path, *, is_replaced: bool
) -> None:
    file, reader = root.open("a", create=True), root.open("a")
    file.pwrite([b"x" * 3_000_000], 0)
    assert file.has_name()
    path = tmp_path / "data" / "a"
    path.unlink()
    if is_replaced:
        path.write_bytes(b"another")
    assert not file.has_name()
    file.restore_name()
    assert file.has_name()
    assert path.read_bytes() == reader.pread(4_000_000, 0) == b"x" * 3_000_000
    file.pwrite([b"y"], 0)
    file.sync()
    assert path.read_bytes()[:2] == b"yx"
    assert root.names() == ["a"]


def test_restoring_a_file_that_still_exists_copies_nothing(
    root: RealDirectory, tmp_path: Path
) -> None:
    file = root.open("a", create=True)
    before = (tmp_path / "data" / "a").stat().st_ino
    file.restore_name()
    assert (tmp_path / "data" / "a").stat().st_ino == before
    root.unlink("a")
    with pytest.raises(FileMissing):
        file.restore_name()
    assert root.names() == []


def test_pread_once_leaves_the_page_cache_unchanged(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.open("a", create=True)
    file.pwrite([b"abcdef"], 0)
    dropped: list[tuple[int, int]] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _fd, at, size, _how: dropped.append((at, size)))
    assert file.pread_once(4, 1) == b"bcde"
    assert dropped == [], "pages that were already cached must stay"
    monkeypatch.setattr(local, "_preadv2", fail_with(errno.EAGAIN))
    assert file.pread_once(4, 1) == b"bcde"
    assert dropped == [(1, 4)]


@pytest.mark.parametrize("code", [errno.EACCES, errno.EPERM])
def test_a_refusal_names_the_uid_of_the_process(
    root: RealDirectory, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", fail_with(code))  # root may open everything
        with pytest.raises(StorageError) as locking:
            root.lock()
        with pytest.raises(StorageError) as opening:
            root.open("a", create=True)
    for refusal in (locking, opening):
        assert f"runs as uid {os.geteuid()};" in refusal.value.hint


def test_restore_writes_nothing_if_a_directory_occupies_the_path(
    root: RealDirectory, tmp_path: Path
) -> None:
    file, path = root.open("a", create=True), tmp_path / "data" / "a"
    path.unlink()
    path.mkdir()
    with pytest.raises(AccessRefused, match=f"{path} is a directory") as refusal:
        file.restore_name()
    assert "move that directory away, and keep the broker running" in refusal.value.hint
    assert root.names() == ["a"]
    path.rmdir()
    file.restore_name()
    assert file.has_name()
