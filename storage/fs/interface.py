"""The file system interface, through which all file access goes.

There are three implementations, checked by one set of contract tests: `storage.fs.local` uses the
operating system, `storage.fs.memory` keeps files in memory, and `tools.simulator.disk.files` adds
simulated power cuts and disk faults. All of them follow these rules:

- A write either completes or raises. Short writes are continued.
- A failed `sync` poisons the file: every later write or sync raises until the process exits, even
  if the file is reopened. A flush is never retried, because the kernel may have dropped the dirty
  pages and would report success.
- File contents are durable only after `File.sync`, and directory entries only after
  `Directory.sync`.
- An open file stays valid when it or a parent directory is renamed. Once it is removed or replaced,
  every call except `close` raises FileMissing, although calls already running finish normally. A
  call never reaches a different file that now has the same name.
- Names are single path components and cannot escape their directory.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from ringlog.storage.types import Buffer

COPY_SUFFIX: Final = ".copy"
"""Suffix of the temporary file that `File.restore_name` writes. A crash can leave one behind."""

FAILED_FLUSH_NAME: Final = "flush-failed"
"""An empty file that a failed flush leaves in the data directory, until a clean shutdown."""

MAX_NAME_BYTES: Final = 255
"""Maximum length of a directory entry's name, in UTF-8 bytes (Linux NAME_MAX)."""

SYNCED_PAGE_BYTES: Final = 4096
"""The positions and sizes of writes to a `SyncedFile` are multiples of this."""


class Inodes(NamedTuple):
    """Free and total inode counts of a file system."""

    free: int
    total: int


def check_name(name: str) -> str:
    """Return `name` if it is a single valid path component.

    Correct callers never pass an invalid name. The check keeps a buggy one from escaping the data
    directory.

    Raises:
        ValueError: The name is empty, too long, `.` or `..`, or contains a slash or NUL.
    """
    if name in {"", ".", ".."} or "/" in name or "\0" in name:
        raise ValueError(f"{name!r} is not a valid file name")
    if len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(
            f"file name has {len(name.encode())} bytes, the limit is {MAX_NAME_BYTES}: {name!r}"
        )
    return name


class File(Protocol):
    """An open regular file. Methods are thread-safe, but concurrent calls run in any order."""

    @property
    def name(self) -> str:
        """The path relative to the data directory, for use in messages."""

    def pread(self, size_bytes: int, position: int) -> bytes:
        """Read `size_bytes` at `position`, or fewer at the end of the file.

        Raises:
            ReadFailed: The disk read failed.
            FileMissing: The file was removed.
        """

    def pread_cached(self, size_bytes: int, position: int) -> bytes | None:
        """Like `pread`, but return None instead of waiting for the disk."""

    def drop_cached(self, position: int) -> None:
        """Make reads from `position` on come from the disk. The file must have been flushed.

        A failed write leaves pages in the cache that are not on the disk. On ext4, even writing
        and flushing them again succeeds without storing them, until they have been dropped.
        """

    def pread_once(self, size_bytes: int, position: int) -> bytes:
        """Like `pread`, but avoid filling the page cache. Meant for background scans.

        Data that was already cached stays cached, as far as that can be detected.
        """

    def pwrite(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write the buffers consecutively at `position`. A gap before them reads as zeros.

        Raises:
            DiskFull: ENOSPC or EDQUOT. The file may have garbage after its old end.
            LogDirFailed: Any other failure.
        """

    def sync(self) -> None:
        """Make the contents and size durable (fdatasync). Raises LogDirFailed on failure."""

    def truncate(self, size_bytes: int) -> None:
        """Set the file size, which is durable after `sync`. Raises LogDirFailed on failure."""

    def inode(self) -> int:
        """Return a number below 2**63 that differs in most copies of the file, or 0 if unknown."""

    def size_bytes(self) -> int:
        """Return the current file size."""

    def has_name(self) -> bool:
        """Return False if the file was deleted or replaced externally since it was opened."""

    def restore_name(self) -> None:
        """Recreate an externally deleted or replaced file by copying it from this open file.

        The file must not be written during the call. The result is durable once the directory is
        synced.

        Raises:
            DiskFull: There is no space for the copy.
            FileMissing: The descriptor is no longer open either, so the data is lost.
            AccessRefused: A directory occupies the path. Nothing was written.
            LogDirFailed: Any other failure.
        """

    def close(self) -> None:
        """Close the file. Idempotent."""


class SyncedFile(Protocol):
    """A file whose writes are durable when they return. Threads may write to different pages."""

    def write(self, data: bytes, position: int) -> None:
        """Write whole pages durably. Raises DiskFull or LogDirFailed."""

    def close(self) -> None:
        """Close the file. Idempotent."""


class DirectoryLock(Protocol):
    """An exclusive lock on a directory, held by one process."""

    def release(self) -> None:
        """Release the lock. Idempotent."""


class Directory(Protocol):
    """A directory. Methods take single path components as names, never paths."""

    @property
    def path(self) -> str:
        """The absolute path, for use in messages. In-memory directories have a fictitious root."""

    def names(self) -> list[str]:
        """Return the sorted entry names. Raises FileMissing if the directory does not exist."""

    def exists(self, name: str) -> bool:
        """Return True if the entry exists. Raises AccessRefused if access is denied."""

    def open(self, name: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. With `create`, create it (mode 0600) if needed.

        Raises:
            FileMissing: The directory does not exist, or the file does not and `create` is False.
            DiskFull: There is no space to create the file.
            AccessRefused: The path is not a regular file, or access is denied.
            LogDirFailed: Any other failure.
        """

    def read_file(self, name: str) -> bytes:
        """Return a file's contents. Raises as `open` and `File.pread`."""

    def open_synced(self, name: str) -> SyncedFile:
        """Create a file for durable writes. Its name is durable after `sync`. Raises as `open`."""

    def subdirectory(self, name: str) -> Directory:
        """Return the named subdirectory, without checking that it exists."""

    def make_directory(self, name: str) -> None:
        """Create a subdirectory with mode 0700 unless it exists. Durable after `sync`.

        Raises:
            FileMissing: This directory does not exist.
            DiskFull: There is no space.
            LogDirFailed: A file has that name, or any other failure.
        """

    def create(self) -> None:
        """Durably create this directory and its parents. An existing one is set to mode 0700."""

    def rename(self, old: str, new: str) -> None:
        """Rename an entry, replacing `new` if it is a file. Durable after `sync`.

        Raises:
            FileMissing: `old` does not exist.
            DiskFull: There is no space for the new entry.
            LogDirFailed: `new` is a directory, or any other failure.
        """

    def unlink(self, name: str) -> None:
        """Remove a file if it exists. Durable after `sync`. Raises LogDirFailed on failure."""

    def remove_tree(self, name: str) -> None:
        """Remove a subdirectory recursively if it exists. Raises LogDirFailed on failure."""

    def sync(self) -> None:
        """Make this directory's entries durable. Raises LogDirFailed on failure."""

    def sync_all(self) -> bool:
        """Make everything under this data directory durable at once, or else return False.

        That is impossible after a failed flush, whose data may be visible but never be written.
        """

    def sync_after(self, change: Callable[[], None], below: Sequence[Directory]) -> bool:
        """Call `change`, which writes in the directories `below`, and flush them all at once.

        Return False if that is impossible or has failed. `change` may or may not have been called,
        and the caller must write its files again and flush each one.
        """

    def free_bytes(self) -> int:
        """Return the file system's free space that is available to this process."""

    def inodes(self) -> Inodes | None:
        """Return the file system's inode counts, or None if it has no inode limit."""

    def lock(self) -> DirectoryLock:
        """Lock this directory until the lock is released or the process exits.

        Raises:
            DirectoryInUse: The directory is already locked. The message names the process.
        """
