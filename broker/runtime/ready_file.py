"""The file that tells a launcher that the broker is ready, and at which address.

The file is created atomically. It exists only while the broker serves requests, or after a crash.
"""

from collections.abc import Callable

from ringlog.storage.fs.local import RealDirectory


class ReadyFile:
    """The ready file at `path`. If `path` is empty, the methods do nothing."""

    def __init__(self, path: str, keep_trying: Callable[[], bool] = lambda: False) -> None:
        parent, _, self._name = path.rpartition("/")
        # "/ready" is in the root directory, and "ready" in the working directory.
        parent = parent or ("/" if path.startswith("/") else ".")
        self._directory = RealDirectory(parent, keep_trying=keep_trying)

    def check(self) -> None:
        """Raise StorageError now if `announce` could not create the file."""
        if self._name:
            temporary = f"{self._name}.tmp"
            self._directory.open(temporary, create=True).close()
            self._directory.unlink(temporary)

    def announce(self, text: str) -> None:
        """Create the file with `text` as its only line. May raise StorageError."""
        if not self._name:
            return
        temporary = f"{self._name}.tmp"
        file = self._directory.open(temporary, create=True)
        try:
            file.truncate(0)
            file.pwrite([f"{text}\n".encode()], 0)
        finally:
            file.close()
        self._directory.rename(temporary, self._name)

    def remove(self) -> None:
        """Remove the file if it exists. May raise StorageError."""
        if self._name:
            self._directory.unlink(self._name)
