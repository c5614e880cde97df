"""A file as it was when a run listed it. Others may append to it or rotate it meanwhile."""

import dataclasses
import errno
import io
import os
from typing import BinaryIO

from ringlog.services.files.folders import InputFile
from ringlog.storage.fs import libc
from ringlog.storage.fs.cross_platform import open_shared, read_at, status_with_change_time

_COMPARED_BYTES = 256


class FileChanged(OSError):
    """A file was replaced or truncated after it was listed."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.ESTALE, "it was replaced while it was read; run this again", path)


@dataclasses.dataclass(frozen=True, eq=False, slots=True)
class Snapshot:
    """A file and its status."""

    file: InputFile
    status: os.stat_result
    born_ns: int
    """When it was created, or 0 if unknown. A new file often gets a deleted one's inode."""

    @property
    def name(self) -> str:
        """Its path below the job's folder."""
        return self.file.name

    @property
    def stamp(self) -> str:
        """Unlike the time of modification, the time of the last change cannot be set back."""
        status = self.status
        return f"{status.st_size}:{status.st_mtime_ns}:{status.st_ctime_ns}:{status.st_ino}"

    def is_newer_than(self, other: Snapshot) -> bool:
        """Return True if it was modified later."""
        return self.status.st_mtime_ns > other.status.st_mtime_ns

    def open(self) -> BinaryIO:
        """Return a stream of the listed bytes. This and its `read1` raise FileChanged."""
        stream = _Stream(self.file.path, self.status.st_size)
        if not os.path.samestat(os.fstat(stream.fileno()), self.status) or (
            libc.created_ns(self.file.path, self.status) != self.born_ns
        ):
            stream.close()
            raise FileChanged(self.file.path)
        return stream


def snapshot_of(file: InputFile) -> Snapshot:
    """Look at a file without reading it. Raises OSError."""
    status = status_with_change_time(file.path)
    return Snapshot(file, status, libc.created_ns(file.path, status))


class _Stream(io.BufferedReader):
    """Ends at the listed size, so that a run never gets ahead of a copy that `copytruncate` makes.

    That copy then begins with all the stored rows, and the next run recognizes it.
    """

    def __init__(self, path: str, size_bytes: int) -> None:
        super().__init__(open_shared(path))
        self._size_bytes = size_bytes
        self._last_bytes = b""
        self._last_at = 0

    def read1(self, size: int = -1, /) -> bytes:
        left = self._size_bytes - self.tell()
        if left <= 0:
            return b""
        chunk = super().read1(left if size < 0 else min(size, left))
        # A truncated file may have grown past this place again, and has other bytes before it.
        before = read_at(self.fileno(), len(self._last_bytes), self._last_at)
        if not chunk or before != self._last_bytes:
            raise FileChanged(self.name)
        self._last_bytes = chunk[-_COMPARED_BYTES:]
        self._last_at = self.tell() - len(self._last_bytes)
        return chunk
