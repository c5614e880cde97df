"""A directory as an object store. Objects are created durably and atomically, and never changed."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from ringlog.storage.fs.cross_platform import flush_path
from ringlog.storage.types import Buffer

CHUNK_BYTES = 512 << 10


class ObjectFolder:
    """Stores each object as the file that its key names. Methods raise OSError."""

    keeps_versions = False

    def __init__(self, path: str) -> None:
        self._root = Path(path)

    def create(self, key: str, data: Buffer) -> bool:
        """Store an object. Return False, and change nothing, if the key is taken."""
        try:
            return self._create(self._root / key, data)
        except FileNotFoundError:  # `delete` on another thread has removed the empty folder
            return self._create(self._root / key, data)

    def _create(self, path: Path, data: Buffer) -> bool:
        _make_directory(path.parent)
        with tempfile.NamedTemporaryFile(prefix=f"{path.name}.", dir=path.parent) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            try:
                os.link(file.name, path)
            except FileExistsError:
                return False
        flush_path(path.parent)
        return True

    def read(self, key: str) -> Buffer:
        """Return an object, or raise FileNotFoundError."""
        return (self._root / key).read_bytes()

    def read_range(self, key: str, position: int, size_bytes: int) -> Buffer:
        """Return a part of an object, or less at its end. Raises FileNotFoundError."""
        with (self._root / key).open("rb") as file:
            left_bytes = os.fstat(file.fileno()).st_size - file.seek(position)
            return file.read(max(0, min(size_bytes, left_bytes)))

    def chunks(self, key: str) -> Iterator[Buffer]:
        """Yield an object in pieces, from the disk and not the page cache where that can be had."""
        with (self._root / key).open("rb", buffering=0) as file:
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            while chunk := file.read(CHUNK_BYTES):
                yield chunk

    def under(self, prefix: str, after: str = "") -> Iterator[str]:
        """Yield a folder's keys after `after` in order, including files that a crash has left."""
        keys = []
        with suppress(FileNotFoundError), os.scandir(self._root / prefix) as entries:
            for entry in entries:
                slash = "/" if entry.is_dir(follow_symlinks=False) else ""
                keys.append(f"{prefix}/{entry.name}{slash}")
        for key in sorted(keys):
            if key.endswith("/") and (key > after or after.startswith(key)):
                yield from self.under(key[:-1], after)
            elif key > after:
                yield key

    def unordered(self, prefix: str) -> Iterator[str]:
        """Yield the keys in a folder without subfolders, in any order and in little memory."""
        with suppress(FileNotFoundError), os.scandir(self._root / prefix) as entries:
            for entry in entries:
                yield f"{prefix}/{entry.name}"

    def folders(self) -> list[str]:
        """Return the names of the top folders."""
        return [path.name for path in self._root.iterdir() if path.is_dir()]

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects, and the folders that become empty."""
        for key in keys:
            (self._root / key).unlink(missing_ok=True)
        for folder in {(self._root / key).parent for key in keys}:
            with suppress(FileNotFoundError):
                flush_path(folder)
            with suppress(OSError):
                for empty in (folder, *folder.parents):
                    if empty == self._root:
                        break
                    empty.rmdir()


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir(0o700, exist_ok=True)
        flush_path(path.parent)
