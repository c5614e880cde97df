"""The implementations of `SyncedFile`, whose writes are durable when they return."""

import errno
import mmap
import os
import threading
from collections.abc import Callable

from ringlog.storage.fs.descriptors import OPEN_FLAGS, close_fd, translate_error
from ringlog.storage.fs.interface import SYNCED_PAGE_BYTES, File, SyncedFile


class FlushingFile:
    """Writes through the page cache and then flushes, which works on every file system."""

    def __init__(self, file: File) -> None:
        self._file = file

    def write(self, data: bytes, position: int) -> None:
        """Write and flush."""
        self._file.pwrite([data], position)
        self._file.sync()

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._file.close()


class _AlignedBuffer(threading.local):
    """Page-aligned memory for each writing thread, as O_DIRECT requires."""

    view = memoryview(b"")

    def holding(self, data: bytes) -> memoryview:
        if len(self.view) < len(data):
            self.view = memoryview(mmap.mmap(-1, len(data)))
        part = self.view[: len(data)]
        part[:] = data
        return part


class DirectFile:
    """Writes with O_DIRECT and O_DSYNC, which takes one system call and no page cache."""

    def __init__(self, fd: int, path: str) -> None:
        self.fd = fd
        self.path = path
        self._buffer = _AlignedBuffer()

    def write(self, data: bytes, position: int) -> None:
        """Write whole pages durably."""
        try:
            self.write_or_raise(data, position)
        except OSError as error:
            raise translate_error("writing", self.path, error) from error

    def write_or_raise(self, data: bytes, position: int) -> None:
        """Like `write`, but raise OSError."""
        left = self._buffer.holding(data)
        while left:
            count = os.pwrite(self.fd, left, position)
            if count == 0:
                raise OSError(errno.EIO, "the write made no progress")
            left = left[count:]
            position += count

    def close(self) -> None:
        """Close the file. Idempotent."""
        fd, self.fd = self.fd, -1
        close_fd(fd)


def open_direct(path: str, open_fd: Callable[[str, int], int]) -> SyncedFile | None:
    """Open a new file for direct I/O, or return None if its file system does not support that."""
    if not hasattr(os, "O_DIRECT"):
        return None
    file = DirectFile(-1, path)
    try:
        file.fd = open_fd(path, OPEN_FLAGS | os.O_CREAT | os.O_DIRECT | os.O_DSYNC)
        # Some file systems accept the flag, and reject only the write or its alignment.
        file.write_or_raise(bytes(SYNCED_PAGE_BYTES), 0)
    except OSError as error:
        file.close()
        if error.errno in {errno.EINVAL, errno.EOPNOTSUPP}:
            return None
        raise translate_error("creating", path, error) from error
    return file
