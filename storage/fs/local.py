"""The real implementation of the file seam: Linux files, directories and the process lock.

Owns, with `storage.fs.descriptors`, every call to the operating system's files. Must not know
what the bytes mean.

Invariants (F1 to F5 are those of `storage.fs.interface`):
    RF1 `pread_cached` never opens a descriptor and never waits for a disk. Where the process
        has no `preadv2` it gives nothing; only where a file system refuses the flag it reads.
    RF2 A file that is a symbolic link, or not a regular file, is refused.
    RF3 Files are made with mode 0600 and directories with 0700.
    RF4 A secret is read only from a regular file that nobody but this user can open. Links are
        followed (mounted secrets are links): what is checked is the file that was opened.

Source: preadv2(2), pwritev(2), flock(2), rename(2).
"""

import contextlib
import copy
import errno
import fcntl
import os
import pathlib
import shutil
import stat
import threading
from collections.abc import Callable, Sequence
from typing import Final

from ringlog.storage.errors import (
    AccessRefused,
    DirectoryInUse,
    FileMissing,
    LogDirFailed,
    ReadFailed,
)
from ringlog.storage.fs.descriptors import (
    OPEN_FLAGS,
    RESTART_HINT,
    Descriptors,
    Handle,
    access_errors,
    close_fd,
    errno_text,
    failed,
    has_name,
    seam_errors,
    translated,
)
from ringlog.storage.fs.interface import Inodes, check_name
from ringlog.storage.fs.libc import RWF_NOWAIT, find_preadv2
from ringlog.storage.types import Buffer

DEFAULT_HANDLE_LIMIT: Final = 512
LOCK_FILE_NAME: Final = "lock"

_NOWAIT_UNSUPPORTED: Final = frozenset({errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})
_IOV_MAX: Final = os.sysconf("SC_IOV_MAX")
_SCRATCH_LIMIT_BYTES: Final = 4 << 20
_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


class _Scratch(threading.local):
    """A buffer per thread for `preadv`: a fresh one costs page faults on every read.

    Measured, 1 MiB from the page cache: 96 µs through this buffer, 1.7 ms through a fresh one.
    """

    def __init__(self) -> None:
        self.buffer = bytearray()

    def view(self, size_bytes: int) -> memoryview:
        if size_bytes > _SCRATCH_LIMIT_BYTES:
            return memoryview(bytearray(size_bytes))
        if len(self.buffer) < size_bytes:
            self.buffer = bytearray(size_bytes)
        return memoryview(self.buffer)[:size_bytes]


_scratch = _Scratch()
_preadv2 = os.preadv if hasattr(os, "RWF_NOWAIT") else find_preadv2()


class RealFile:
    """One open file (`storage.fs.interface.File`). Any thread may call."""

    __slots__ = ("_closed", "_descriptors", "_handle", "_root")

    def __init__(self, descriptors: Descriptors, handle: Handle, root: str) -> None:
        self._descriptors = descriptors
        self._handle = handle
        self._root = root
        self._closed = False

    @property
    def name(self) -> str:
        """Path relative to the data directory."""
        return os.path.relpath(self._handle.path, self._root)

    def pread(self, size_bytes: int, position: int) -> bytes:
        """See `File.pread`."""
        fd = self._pin()
        try:
            data = os.pread(fd, size_bytes, position)
            while 0 < len(data) < size_bytes:  # the end of the file, or an interrupted read
                rest = os.pread(fd, size_bytes - len(data), position + len(data))
                if not rest:
                    break
                data += rest
            return data
        except OSError as error:
            raise self._read_failed(position, error) from error
        finally:
            self._descriptors.unpin(self._handle)

    def pread_cached(self, size_bytes: int, position: int) -> bytes | None:
        """See `File.pread_cached`."""
        assert not self._closed, self.name
        if _preadv2 is None:
            return None
        fd = self._descriptors.pin_if_open(self._handle)
        if fd < 0:
            return None
        try:
            if not self._descriptors.nowait_supported:
                return self.pread(size_bytes, position)
            with _scratch.view(size_bytes) as view:
                count = _preadv2(fd, [view], position, RWF_NOWAIT)
                if count < size_bytes and position + count < os.fstat(fd).st_size:
                    return None
                return bytes(view[:count])
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno not in _NOWAIT_UNSUPPORTED:
                raise self._read_failed(position, error) from error
            self._descriptors.nowait_supported = False
            return self.pread(size_bytes, position)
        finally:
            self._descriptors.unpin(self._handle)

    def pread_once(self, size_bytes: int, position: int) -> bytes:
        """See `File.pread_once`."""
        data = self.pread_cached(size_bytes, position)
        if data is not None:
            return data
        data = self.pread(size_bytes, position)
        fd = self._pin()
        try:
            with contextlib.suppress(OSError):  # advice only
                os.posix_fadvise(fd, position, len(data), os.POSIX_FADV_DONTNEED)
        finally:
            self._descriptors.unpin(self._handle)
        return data

    def pwrite(self, buffers: Sequence[Buffer], position: int) -> None:
        """See `File.pwrite`."""
        fd = self._pin()
        try:
            self._handle.check_not_failed()
            _write_all(fd, buffers, position)
        except OSError as error:
            raise translated("writing", self._handle.path, error) from error
        finally:
            self._handle.dirty = True  # before unpin: an eviction must see it (FD2)
            self._descriptors.unpin(self._handle)

    def sync(self) -> None:
        """See `File.sync`."""
        assert not self._closed, self.name
        self._descriptors.sync(self._handle)

    def truncate(self, size_bytes: int) -> None:
        """See `File.truncate`."""
        fd = self._pin()
        try:
            self._handle.check_not_failed()
            os.ftruncate(fd, size_bytes)
        except OSError as error:
            raise failed("truncating", self._handle.path, error) from error
        finally:
            self._handle.dirty = True
            self._descriptors.unpin(self._handle)

    def size_bytes(self) -> int:
        """See `File.size_bytes`."""
        fd = self._pin()
        try:
            return os.fstat(fd).st_size
        except OSError as error:
            raise self._read_failed(0, error) from error
        finally:
            self._descriptors.unpin(self._handle)

    def has_name(self) -> bool:
        """See `File.has_name`."""
        fd = self._pin()
        try:
            return has_name(fd, self._handle.path)
        finally:
            self._descriptors.unpin(self._handle)

    def put_back(self) -> None:
        """See `File.put_back`."""
        assert not self._closed, self.name
        self._descriptors.put_back(self._handle)

    def close(self) -> None:
        """See `File.close`."""
        if not self._closed:
            self._closed = True
            self._descriptors.release(self._handle)

    def _pin(self) -> int:
        assert not self._closed, f"{self.name} is used after close"
        return self._descriptors.pin(self._handle)

    def _read_failed(self, position: int, error: OSError) -> ReadFailed:
        return ReadFailed(
            f"reading {self._handle.path} at byte {position} failed: {errno_text(error)}",
            hint="the disk fails: see dmesg; the replica is fetched again from its leader",
        )


def _write_all(fd: int, buffers: Sequence[Buffer], position: int) -> None:
    size_bytes = sum(map(len, buffers))
    if not size_bytes:
        return
    count = os.pwritev(fd, buffers[:_IOV_MAX], position)
    if count < size_bytes:
        _write_rest(fd, [memoryview(buffer) for buffer in buffers], position, count)


def _write_rest(fd: int, pending: list[memoryview], position: int, count: int) -> None:
    """Go on after a write of `count` bytes (F1): short, or cut at the kernel's most buffers."""
    while True:
        if count == 0:
            raise OSError(errno.EIO, "a write took no byte")
        position += count
        done = 0
        while done < len(pending) and count >= len(pending[done]):
            count -= len(pending[done])
            done += 1
        del pending[:done]
        if not pending:
            return
        pending[0] = pending[0][count:]
        count = os.pwritev(fd, pending[:_IOV_MAX], position)


class RealDirectory:
    """A directory of the operating system (`storage.fs.interface.Directory`). Any thread may call.

    Directories made by `subdirectory` share the descriptors of their root. Name changes and
    opens of one name are the caller's to order; all other calls may run side by side.
    `keep_trying` is asked, on the caller's thread, whether to wait on for a descriptor (FD7).
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        handle_limit: int = DEFAULT_HANDLE_LIMIT,
        keep_trying: Callable[[], bool] = lambda: False,
    ) -> None:
        # Text: a start with thousands of partitions makes too many paths for pathlib.
        self._path = str(pathlib.Path(path).resolve())
        self._root = self._path
        self._descriptors = Descriptors(handle_limit, keep_trying)

    @property
    def path(self) -> str:
        """Absolute path."""
        return self._path

    def names(self) -> list[str]:
        """See `Directory.names`."""
        with access_errors("listing", self.path):
            return sorted(self._descriptors.with_room(lambda: os.listdir(self._path)))

    def exists(self, name: str) -> bool:
        """See `Directory.exists`."""
        path = self._join(name)
        try:
            with access_errors("looking for", path), contextlib.suppress(NotADirectoryError):
                os.lstat(path)
                return True
        except FileMissing:
            return False  # an answer here, not a failure
        return False

    def open(self, name: str, *, create: bool = False) -> RealFile:
        """See `Directory.open`."""
        handle = self._descriptors.acquire(self._join(name), create=create)
        return RealFile(self._descriptors, handle, self._root)

    def close_files(self) -> None:
        """Close every file below that is still open, without a flush. Nobody uses one after."""
        self._descriptors.forget(self._path, tree=True)

    def forget_pages(self) -> None:
        """Let the next reads of all files below come from the disk, as far as the kernel agrees.

        Memory would go on to show what was written, whatever has become of it on the disk.
        """
        for path in pathlib.Path(self._path).rglob("*"):
            if not path.is_file() or path.is_symlink():
                continue
            with contextlib.suppress(OSError):
                fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
                try:
                    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                finally:
                    os.close(fd)

    def subdirectory(self, name: str) -> "RealDirectory":
        """See `Directory.subdirectory`."""
        below = copy.copy(self)  # the descriptors are shared
        below._path = self._join(name)  # noqa: SLF001 - the same class
        return below

    def make_directory(self, name: str) -> None:
        """See `Directory.make_directory`."""
        path = self._join(name)
        with seam_errors("creating directory", path):
            try:
                os.mkdir(path, 0o700)
            except FileExistsError:
                if not os.path.isdir(path):
                    raise

    def create(self) -> None:
        """See `Directory.create`."""
        missing = []
        path = self._path
        while not os.path.exists(path):
            missing.append(path)
            path = os.path.dirname(path)
        for path in reversed(missing):
            with seam_errors("creating directory", path):
                os.mkdir(path, 0o700)
            self._sync_path(os.path.dirname(path))
        with seam_errors("changing the mode of", self._path):
            status = os.stat(self._path)
            # Another owner's directory, as a container's volume is, can not be changed by us.
            if status.st_uid == os.geteuid() and stat.S_IMODE(status.st_mode) != 0o700:
                os.chmod(self._path, 0o700)

    def rename(self, old: str, new: str) -> None:
        """See `Directory.rename`."""
        source, target = self._join(old), self._join(new)
        with self._descriptors.names_lock, seam_errors(f"renaming to {new}", source):
            if os.path.isdir(target) and source != target:
                raise IsADirectoryError(errno.EISDIR, "target is a directory")
            os.rename(source, target)
            if source != target:
                self._descriptors.forget(target)
                self._descriptors.move(source, target, tree=os.path.isdir(target))

    def unlink(self, name: str) -> None:
        """See `Directory.unlink`."""
        path = self._join(name)
        with seam_errors("removing", path), contextlib.suppress(FileNotFoundError):
            self._descriptors.forget(path)
            os.unlink(path)

    def remove_tree(self, name: str) -> None:
        """See `Directory.remove_tree`."""
        path = self._join(name)
        with seam_errors("removing", path), contextlib.suppress(FileNotFoundError):
            if not stat.S_ISDIR(os.lstat(path).st_mode):
                raise NotADirectoryError(errno.ENOTDIR, "it is not a directory")
            self._descriptors.forget(path, tree=True)
            self._descriptors.with_room(lambda: shutil.rmtree(path))

    def sync(self) -> None:
        """See `Directory.sync`."""
        self._sync_path(self._path)

    def free_bytes(self) -> int:
        """See `Directory.free_bytes`."""
        with seam_errors("asking for free space in", self.path):
            status = os.statvfs(self._path)
        return status.f_bavail * status.f_frsize

    def inodes(self) -> Inodes | None:
        """See `Directory.inodes`."""
        with seam_errors("asking for free inodes in", self.path):
            status = os.statvfs(self._path)
        free, total = status.f_favail, status.f_files
        # Without a limit btrfs says 0 in all, and others -1 (also without its sign) for either.
        return Inodes(free, total) if 0 <= free <= total and 0 < total < 2**63 else None

    def lock(self) -> "FlockedDirectory":
        """See `Directory.lock`."""
        return lock_directory(self._path)

    def _join(self, name: str) -> str:
        return f"{self._path}/{check_name(name)}"

    def _sync_path(self, path: str) -> None:
        poisoned = self._descriptors.failed_directories
        if path in poisoned:
            raise LogDirFailed(f"names in {path}: an earlier flush failed", hint=RESTART_HINT)
        with access_errors("flushing names of", path):
            fd = self._descriptors.open_raw(path, _DIRECTORY_FLAGS)
        try:
            os.fsync(fd)
        except OSError as error:
            poisoned.add(path)
            raise failed("flushing names of", path, error) from error
        finally:
            close_fd(fd)


class FlockedDirectory:
    """The claim of this process on a directory (`storage.fs.interface.DirectoryLock`)."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        """See `DirectoryLock.release`."""
        fd, self._fd = self._fd, -1
        close_fd(fd)


def lock_directory(path: str | os.PathLike[str]) -> FlockedDirectory:
    """Lock a directory for this process; the kernel releases it when the process ends.

    The lock is an flock on the file `lock` in it, which holds the process id and stays there.

    Raises:
        DirectoryInUse: another process, or another lock of this one, holds it.
        FileMissing: the directory is absent.
        LogDirFailed: the file system cannot lock.
    """
    lock_path = str(pathlib.Path(path) / LOCK_FILE_NAME)
    with seam_errors("locking", lock_path):
        fd = os.open(lock_path, OPEN_FLAGS | os.O_CREAT, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(fd, 0)
            os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        except BlockingIOError as error:
            holder = os.pread(fd, 20, 0).decode("ascii", "replace").strip()
            close_fd(fd)
            raise DirectoryInUse(
                f"{path} is in use by process {holder or 'unknown'} ({lock_path})",
                hint="stop that process, or start this broker with another data directory",
            ) from error
        except OSError:
            close_fd(fd)
            raise
    return FlockedDirectory(fd)


def read_secret_file(path: str | os.PathLike[str], *, limit_bytes: int) -> bytes:
    """The content of a file that only this user can open (RF4).

    Raises:
        FileMissing: there is none.
        AccessRefused: it is another user's, open to others, no regular file, or longer than
            `limit_bytes`. The text says nothing of the content.
        LogDirFailed: it cannot be read.
    """
    with access_errors("opening", str(path)):
        # Not to wait: a named pipe without a writer would hold up the start for ever.
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        _check_secret(str(path), os.fstat(fd))
        with access_errors("reading", str(path)):
            data = os.pread(fd, limit_bytes + 1, 0)
    finally:
        close_fd(fd)
    if len(data) > limit_bytes:
        raise AccessRefused(
            f"{path} is longer than {limit_bytes} bytes", hint="name the file that was meant"
        )
    return data


def _check_secret(path: str, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise AccessRefused(f"{path} is not a regular file", hint="name a file")
    if status.st_uid != os.geteuid():
        raise AccessRefused(
            f"{path} belongs to user {status.st_uid}, and this process is user {os.geteuid()}",
            hint=f"chown {os.geteuid()} {path}",
        )
    if status.st_mode & 0o077:
        raise AccessRefused(
            f"{path} has mode {stat.S_IMODE(status.st_mode):04o}: others can open it",
            hint=f"chmod 600 {path}, and take a new secret if others may have read this one",
        )
