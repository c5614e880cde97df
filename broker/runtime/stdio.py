"""Non-blocking stdout and stderr for the broker process, written by background threads.

The streams themselves are replaced, and not just the log handler, so that warnings and thread
tracebacks are covered too. The background threads also hold no handler or buffer lock that
interpreter shutdown would wait for.

- Writing and flushing never block and never report an I/O error.
- Output stays in order, also across the two streams if they are the same file.
- When more than `MAX_BYTES` are buffered, the oldest output is dropped, so that the final error
  message survives. Lines that were dropped or could not be written are replaced by a count.
- At exit, the process waits up to `DRAIN_TIMEOUT_S` for the remaining output.
"""

import atexit
import collections
import io
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from typing import TextIO

MAX_BYTES = 1 << 20
DRAIN_TIMEOUT_S = 1.0

_format_error: Callable[[str], str] = "ringlog broker: {}".format


class BackgroundWriter(io.TextIOBase):
    """A thread-safe replacement for a text stream, used for the rest of the process's life."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream  # keep it open, or a data file could reuse its descriptor
        self._fd = stream.fileno()
        self._waiting: collections.deque[bytes] = collections.deque()
        self._waiting_bytes = 0
        self._dropped = 0
        self._is_writing = False
        # Reentrant, because the garbage collector may print a warning while the lock is held.
        self._changed = threading.Condition(threading.RLock())
        threading.Thread(target=self._run, name="ringlog-outlet", daemon=True).start()

    def write(self, text: str) -> int:
        """Buffer `text` for the background thread."""
        data = text.encode(self._stream.encoding, "backslashreplace")
        with self._changed:
            self._waiting.append(data)
            self._waiting_bytes += sys.getsizeof(data)
            while self._waiting_bytes > MAX_BYTES and len(self._waiting) > 1:
                self._dropped += self._take().count(b"\n")
            self._changed.notify_all()
        return len(text)

    def wait(self, timeout_s: float) -> bool:
        """Wait until all output is written. Return False if `timeout_s` passes first."""
        with self._changed:
            return self._changed.wait_for(
                lambda: not (self._waiting or self._is_writing), timeout_s
            )

    def _take(self) -> bytes:
        data = self._waiting.popleft()
        self._waiting_bytes -= sys.getsizeof(data)
        return data

    def _run(self) -> None:
        lost = 0
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._waiting)
                self._is_writing = True
                lost, self._dropped = lost + self._dropped, 0
                data = self._take()
                # Combine writes to keep up with a busy reactor, but stay within PIPE_BUF so that
                # the write is atomic on a pipe shared with other processes.
                while self._waiting and len(data) + len(self._waiting[0]) <= select.PIPE_BUF:
                    data += self._take()
            if lost and not self._send(error_line(f"{lost} log lines were dropped").encode()):
                lost = 0
            lost += self._send(data).count(b"\n")

    def _send(self, data: bytes) -> bytes:
        """Write `data`, blocking if necessary. Return the part that could not be written."""
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:  # another process made the shared file non-blocking
                select.select([], [self._fd], [])
            except OSError:  # the reader is gone, or the disk is full
                break
        return data


def error_line(text: str) -> str:
    """Return the line for an error that is printed without going through the log."""
    return _format_error(text) + "\n"


def install(format_error: Callable[[str], str] | None = None) -> None:
    """Permanently replace `sys.stdout` and `sys.stderr` with non-blocking streams.

    `format_error` replaces the plain-text format of `error_line`.
    """
    global _format_error  # noqa: PLW0603  process-wide, like the streams
    _format_error = format_error or _format_error
    is_one_file = os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    sys.stderr = BackgroundWriter(sys.stderr)
    sys.stdout = sys.stderr if is_one_file else BackgroundWriter(sys.stdout)
    atexit.register(drain)


def drain(timeout_s: float = DRAIN_TIMEOUT_S) -> None:
    """Wait up to `timeout_s` for buffered output to be written. Call this before `os._exit`."""
    end_s = time.monotonic() + timeout_s  # noqa: TID251  process exit uses the real clock
    for stream in (sys.stderr, sys.stdout):
        if isinstance(stream, BackgroundWriter):
            stream.wait(end_s - time.monotonic())  # noqa: TID251  as above
