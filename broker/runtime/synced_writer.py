"""The thread that writes the journal's frames, so that they wait for no other disk work."""

import queue
import threading
from collections.abc import Callable
from functools import partial

from ringlog.broker.runtime.disk_probe import DiskWait
from ringlog.broker.runtime.workers import Post
from ringlog.storage.fs.interface import SyncedFile

OnWritten = Callable[[Exception | None], None]


class SyncedWriter:
    """Runs durable writes in order. Call its methods on the reactor thread."""

    def __init__(self, post: Post) -> None:
        self.wait = DiskWait()
        self._post = post
        # None tells the thread to exit.
        self._writes: queue.SimpleQueue[tuple[SyncedFile, bytes, int, OnWritten] | None]
        self._writes = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def write(self, file: SyncedFile, data: bytes, position: int, on_done: OnWritten) -> None:
        """Start a write. See `Runtime.write_synced`."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._serve, name="ringlog-journal", daemon=True)
            self._thread.start()
        self._writes.put((file, data, position, on_done))

    def close(self) -> None:
        """Finish the started writes and stop the thread."""
        if self._thread is not None:
            self._writes.put(None)
            self._thread.join()

    def _serve(self) -> None:
        while (write := self._writes.get()) is not None:
            file, data, position, on_done = write
            self.wait.restart()
            try:
                file.write(data, position)
            except Exception as error:  # noqa: BLE001  the callback handles it
                self._post(partial(on_done, error))
            else:
                self._post(partial(on_done, None))
            self.wait.end()
