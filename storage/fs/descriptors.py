"""An LRU cache of open file descriptors, and the translation of OSError to storage errors.

- At most `limit` descriptors stay open. A descriptor is pinned during each call and never closed
  while pinned, so the limit is exceeded if all of them are in use.
- A descriptor with unflushed writes is flushed before it is evicted. The kernel reports write-back
  errors only through descriptors that were open at the time.
- Flushes of one file are serialized. With two concurrent flushes, the kernel would report an error
  to one and success to the other.
- Flushing a file that was deleted externally fails, because its data would not survive a restart.
  The data stays readable through the descriptor, and `restore_name` can copy it back.
- An open that fails with EMFILE or ENFILE has no side effects, and is retried while `keep_trying`
  returns True. Writes and flushes are never retried.
- Locks are taken in this order: `names_lock`, a file's flush lock, the table lock. The table lock
  is never held during a system call.

See open(2), fsync(2) and Rebello et al., ATC 2020 ("fsyncgate").
"""

import contextlib
import errno
import logging
import os
import pathlib
import stat
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

from ringlog.storage import portable
from ringlog.storage.errors import AccessRefused, DiskFull, FileMissing, LogDirFailed, StorageError
from ringlog.storage.fs.interface import COPY_SUFFIX

if sys.platform == "win32":
    raise ImportError("ringlog's broker and storage do not run on Windows; use WSL or Docker")


_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_REFUSED: Final = frozenset(
    {errno.EACCES, errno.EPERM, errno.EISDIR, errno.ELOOP, errno.ENOTDIR, errno.ENXIO}
)
_NO_DESCRIPTOR: Final = frozenset({errno.EMFILE, errno.ENFILE})
_PAUSE_S: Final = 0.001
_WARN_EVERY_PAUSES: Final = 5000
_COPY_BYTES: Final = 1 << 20
OPEN_FLAGS: Final = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC

_HINTS: Final = {
    errno.EIO: "the disk is failing: check dmesg, replace the disk, then restart the broker",
    errno.EROFS: "the file system is read-only: check dmesg, remount it, then restart the broker",
    errno.EMFILE: "raise the broker's open file limit (ulimit -n)",
    errno.ENFILE: "raise fs.file-max on this machine",
    errno.EFBIG: "raise the broker's file size limit (ulimit -f)",
    errno.EISDIR: "move that directory away, then restart the broker",
    errno.ELOOP: "replace the symbolic link with the file it points to",
}
RESTART_HINT: Final = "fix the cause, then restart the broker"
_REMOVED_HINT: Final = (
    "restore the deleted file, or restart the broker without it; its records then "
    "exist only in replicas on other brokers"
)

_log = logging.getLogger(__name__)


def errno_text(error: OSError) -> str:
    """Return the error's description and errno name, such as "Permission denied (EACCES)"."""
    code = errno.errorcode.get(error.errno or 0, str(error.errno))
    return f"{os.strerror(error.errno or 0)} ({code})"


def _hint(error: OSError) -> str:
    if error.errno in (errno.EACCES, errno.EPERM):
        # In a container, the user has no name on the host, and only its number helps.
        return (
            f"this process runs as uid {os.geteuid()}; make the user that runs the broker the "
            "owner of the data directory and its contents"
        )
    return _HINTS.get(error.errno or 0, RESTART_HINT)


def fatal_error(action: str, path: str, error: OSError) -> LogDirFailed:
    """Return a LogDirFailed for `error`. `action` is a verb for the message, such as "writing"."""
    return LogDirFailed(f"{action} {path} failed: {errno_text(error)}", hint=_hint(error))


def translate_error(action: str, path: str, error: OSError) -> StorageError:
    """Map an OSError to DiskFull, FileMissing or, in all other cases, LogDirFailed."""
    if error.errno in _NO_SPACE:
        return DiskFull(
            f"{action} {path} failed: {errno_text(error)}",
            hint="free up space on the data directory's file system by deleting unrelated "
            "files, or enlarge it; on a completely full disk, retention and deletion "
            "cannot run either",
        )
    if error.errno == errno.ENOENT:
        return FileMissing(f"{action} {path} failed: it does not exist")
    return fatal_error(action, path, error)


@contextlib.contextmanager
def translate_errors(action: str, path: str) -> Iterator[None]:
    """Re-raise any OSError in the block as a storage error, using `translate_error`."""
    try:
        yield
    except OSError as error:
        raise translate_error(action, path, error) from error


@contextlib.contextmanager
def access_errors(action: str, path: str) -> Iterator[None]:
    """Like `translate_errors`, but raise AccessRefused for permission and file type errors.

    Use this around calls that only open or inspect files.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in _REFUSED:
            raise translate_error(action, path, error) from error
        cause = f"{action} {path} failed: {errno_text(error)}"
        raise AccessRefused(cause, hint=_hint(error)) from error


class Handle:
    """State shared by all users of one open file. `fd` is -1 while no descriptor is open."""

    __slots__ = ("dirty", "failure", "fd", "flush_lock", "path", "pins", "removed", "users")

    def __init__(self, path: str) -> None:
        self.path = path
        self.fd = -1
        self.pins = 0
        self.users = 0
        self.dirty = False
        self.removed = False
        self.failure = ""
        self.flush_lock = threading.Lock()

    def check_not_failed(self) -> None:
        """Raise LogDirFailed if an earlier flush of this file failed."""
        if self.failure:
            raise LogDirFailed(
                f"{self.path} is no longer writable because a flush failed: {self.failure}",
                hint=RESTART_HINT,
            )


class Descriptors:
    """Thread-safe LRU cache of the open file descriptors of one data directory."""

    def __init__(self, limit: int, keep_trying: Callable[[], bool]) -> None:
        assert limit > 0
        self._keep_trying = keep_trying
        self.nowait_supported = True
        self.names_lock = threading.RLock()
        self.failed_directories: set[str] = set()
        self.on_failed_flush: Callable[[], None] = lambda: None
        self._limit = limit
        self._table_lock = threading.Lock()
        self._handles: dict[str, Handle] = {}
        self._open: OrderedDict[Handle, None] = OrderedDict()

    def acquire(self, path: str, *, create: bool) -> Handle:
        """Open a file and add a user to its shared handle. Raises like `Directory.open`."""
        with self.names_lock:
            with self._table_lock:
                handle = self._handles.get(path) or Handle(path)
            if self.pin_if_open(handle) < 0:
                self._install(handle, OPEN_FLAGS | (os.O_CREAT if create else 0))
            with self._table_lock:
                handle.users += 1
                self._handles[path] = handle
        self._shrink()
        self.unpin(handle)  # after shrinking, so that the new descriptor is not evicted
        return handle

    def release(self, handle: Handle) -> None:
        """Remove a user from the handle. The last one closes the descriptor once it is unpinned."""
        with self._table_lock:
            handle.users -= 1
            if handle.users:
                return
            if not handle.failure and not handle.removed:
                del self._handles[
                    handle.path
                ]  # a poisoned handle is kept, so it fails after a reopen
            fd = self._detach_if_idle(handle)
        close_fd(fd)

    def pin(self, handle: Handle) -> int:
        """Return the file's descriptor, reopening it if needed, and keep it open until `unpin`.

        Raises:
            FileMissing: The file was removed.
            LogDirFailed: The file cannot be reopened.
        """
        fd = self.pin_if_open(handle)
        if fd >= 0:
            return fd
        with self.names_lock:
            fd = self.pin_if_open(handle)
            if fd < 0:
                fd = self._install(handle, OPEN_FLAGS)
        self._shrink()
        return fd

    def pin_if_open(self, handle: Handle) -> int:
        """Pin and return the file's descriptor, or return -1 if it has been evicted."""
        with self._table_lock:
            if handle.removed:
                raise FileMissing(f"{handle.path} was removed while it was open")
            if handle.fd >= 0:
                handle.pins += 1
                self._open.move_to_end(handle)
            return handle.fd

    def unpin(self, handle: Handle) -> None:
        """Undo one `pin`, and close the descriptor if the file was removed or has no users."""
        with self._table_lock:
            handle.pins -= 1
            fd = self._detach_if_idle(handle) if handle.removed or not handle.users else -1
        close_fd(fd)

    def sync(self, handle: Handle) -> None:
        """Flush one file. After a failure, this and every later flush raises LogDirFailed."""
        fd = self.pin(handle)
        try:
            with handle.flush_lock:
                handle.check_not_failed()
                handle.dirty = False  # cleared first, so that a concurrent write sets it again
                try:
                    portable.flush_data(fd)
                    is_lost = os.fstat(fd).st_nlink == 0 and not handle.removed
                except OSError as error:
                    handle.failure = errno_text(error)
                    self.on_failed_flush()
                    raise fatal_error("flushing", handle.path, error) from error
                if is_lost:
                    handle.failure = "the file was deleted externally while in use"
                    raise LogDirFailed(
                        f"flushing {handle.path} failed: {handle.failure}", hint=_REMOVED_HINT
                    )
        finally:
            self.unpin(handle)

    def restore_name(self, handle: Handle) -> None:
        """Recreate an externally deleted file from its open descriptor.

        The copy takes over both the path and the descriptor number, so running calls are not
        disturbed.
        """
        path = handle.path + COPY_SUFFIX
        fd = self.pin(handle)
        try:
            with handle.flush_lock, translate_errors("writing", path):
                if has_name(fd, handle.path):
                    return
                _reject_directory(handle.path)  # check before making a possibly large copy
                flags = OPEN_FLAGS | os.O_CREAT | os.O_TRUNC
                # Evicting while holding the flush lock would violate the lock order.
                copy = self.retry_open(lambda: os.open(path, flags, 0o600), evict=False)
                try:
                    position = 0
                    while data := os.pread(fd, _COPY_BYTES, position):
                        position += os.pwrite(copy, data, position)
                    portable.flush(copy)
                    pathlib.Path(path).replace(handle.path)
                    os.dup2(copy, fd, inheritable=False)
                finally:
                    os.close(copy)
        finally:
            self.unpin(handle)

    def forget(self, path: str, *, tree: bool = False) -> None:
        """Invalidate the handle of a removed or replaced file, or all handles under a `tree`."""
        with self.names_lock, self._table_lock:
            closing = []
            for handle in self._handles_for(path, tree=tree):
                handle.removed = True
                del self._handles[handle.path]
                closing.append(self._detach_if_idle(handle))
        for fd in closing:
            close_fd(fd)

    def move(self, old: str, new: str, *, tree: bool) -> None:
        """Update the handle of a renamed file, or all handles under a `tree`.

        The caller must hold `names_lock`.
        """
        with self._table_lock:
            for handle in self._handles_for(old, tree=tree):
                del self._handles[handle.path]
                handle.path = new + handle.path[len(old) :]
                self._handles[handle.path] = handle

    def _handles_for(self, path: str, *, tree: bool) -> list[Handle]:
        """Return the handle for `path`, or with `tree` all handles under it (a full scan)."""
        if not tree:
            return [self._handles[path]] if path in self._handles else []
        inside = path + os.sep
        return [handle for known, handle in self._handles.items() if known.startswith(inside)]

    def open_raw(self, path: str, flags: int) -> int:
        """Call `os.open`, retrying if no descriptor is available."""
        return self.retry_open(lambda: os.open(path, flags, 0o600))

    def retry_open[T](self, opening: Callable[[], T], *, evict: bool = True) -> T:
        """Call `opening`. On EMFILE or ENFILE, evict a descriptor or sleep, then retry.

        Evicting once is not enough, because a listening socket may take the freed descriptor first.
        """
        pauses = 0
        while True:
            try:
                return opening()
            except OSError as error:
                if error.errno not in _NO_DESCRIPTOR:
                    raise
                if evict and self._evict():
                    continue
                if not self._keep_trying():
                    raise
                pauses += 1
                if pauses % _WARN_EVERY_PAUSES == 0:
                    hint = _HINTS[error.errno or 0]
                    _log.warning("still waiting to open a file: %s; %s", error, hint)
            time.sleep(_PAUSE_S)  # noqa: TID251 - there is no event to wait on

    def _install(self, handle: Handle, flags: int) -> int:
        """Open the handle's file and return its pinned descriptor."""
        with access_errors("opening", handle.path):
            fd = self.open_raw(handle.path, flags)
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise AccessRefused(
                f"{handle.path} is not a regular file",
                hint="move it away, then restart the broker",
            )
        with self._table_lock:
            handle.fd = fd
            handle.pins += 1
            self._open[handle] = None
        return fd

    def _detach_if_idle(self, handle: Handle) -> int:
        """Detach and return the handle's descriptor for closing. Return -1 if pinned or closed."""
        if handle.pins or handle.fd < 0:
            return -1
        fd, handle.fd = handle.fd, -1
        del self._open[handle]
        return fd

    def _shrink(self) -> None:
        while len(self._open) > self._limit and self._evict():
            pass

    def _evict(self) -> bool:
        """Evict the least recently used unpinned descriptor, preferring clean ones.

        A dirty descriptor is only flushed, so that a later call can close it. Return False if all
        descriptors are pinned.
        """
        with self._table_lock:
            victim, clean = None, False
            for handle in self._open:
                if not handle.pins:
                    clean = bool(not handle.dirty or handle.failure)
                    if clean or victim is None:
                        victim = handle
                    if clean:
                        break
            if victim is None:
                return False
            fd = self._detach_if_idle(victim) if clean else -1
        if not clean:
            # The error is not lost: it poisons the file, so the next write or flush raises.
            with contextlib.suppress(LogDirFailed, FileMissing):
                self.sync(victim)
        close_fd(fd)
        return True


def has_name(fd: int, path: str) -> bool:
    """Return True if `path` still refers to the file that is open as `fd`."""
    with access_errors("checking", path):
        try:
            return os.path.samestat(os.lstat(path), os.fstat(fd))
        except FileNotFoundError:
            return False


def _reject_directory(path: str) -> None:
    """Raise AccessRefused if a directory occupies the path of the file to restore.

    The hint must not suggest a restart, which would lose data that only the open descriptor still
    holds.
    """
    with contextlib.suppress(FileNotFoundError):
        if stat.S_ISDIR(os.lstat(path).st_mode):
            raise AccessRefused(
                f"{path} is a directory, so the deleted file of that name cannot be restored",
                hint="move that directory away, and keep the broker running until it logs "
                "that the file was restored; ringlog cluster compare TOPIC speeds this "
                "up",
            )


def close_fd(fd: int) -> None:
    """Close `fd` unless it is -1."""
    if fd >= 0:
        os.close(fd)
