"""Standard output and standard error of a broker's process, written by threads of their own.

Owns what waits for a reader, and the wait for it at the end. Must not know what is told.

The streams are replaced, not the handler of the log: warnings and the tracebacks of threads come
this way too. And who writes holds no lock of a handler or a buffer, for which the end of the
interpreter would wait.

Invariants:
    OU1 Who writes or flushes never waits for a reader, and hears of no error.
    OU2 What leaves keeps its order, also over both streams where they are one file.
    OU3 Of more than `MAX_BYTES` that wait the oldest are dropped, so that last words stay. Lines
        that were dropped, or that the file refused, are counted in their place.
    OU4 The end of the process waits for what is left, `LAST_WORDS_S` at most.
"""

import atexit
import collections
import io
import os
import select
import sys
import threading
import time
from typing import TextIO

MAX_BYTES = 1 << 20
LAST_WORDS_S = 1.0


class Outlet(io.TextIOBase):
    """Stands for a stream as long as the process lives. Any thread."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream  # kept: its end would free the descriptor for a file of data
        self._fd = stream.fileno()
        self._waiting: collections.deque[bytes] = collections.deque()
        self._waiting_bytes = 0
        self._dropped = 0
        self._is_writing = False
        # Reentrant: the garbage collector may have something to tell amid all of this.
        self._changed = threading.Condition(threading.RLock())
        threading.Thread(target=self._run, name="ringlog-outlet", daemon=True).start()

    def write(self, text: str) -> int:
        """Take the text for later."""
        data = text.encode(self._stream.encoding, "backslashreplace")
        with self._changed:
            self._waiting.append(data)
            self._waiting_bytes += sys.getsizeof(data)
            while self._waiting_bytes > MAX_BYTES and len(self._waiting) > 1:
                self._dropped += self._take().count(b"\n")
            self._changed.notify_all()
        return len(text)

    def wait(self, timeout_s: float) -> bool:
        """Until nothing is left to write, `timeout_s` at most; whether that is so."""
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
                # Many at once, to keep up with a busy reactor; but no more than a pipe takes in
                # one piece, for others may write to it too.
                while self._waiting and len(data) + len(self._waiting[0]) <= select.PIPE_BUF:
                    data += self._take()
            if lost and not self._send(b"ringlog broker: %d lines are lost here\n" % lost):
                lost = 0
            lost += self._send(data).count(b"\n")

    def _send(self, data: bytes) -> bytes:
        """Write, however long it takes; gives what was refused."""
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:  # whoever shares it has made it so
                select.select([], [self._fd], [])
            except OSError:  # the reader is gone, or the disk is full
                break
        return data


def divert() -> None:
    """Put outlets in the place of `sys.stdout` and `sys.stderr`, for good."""
    is_one_file = os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    sys.stderr = Outlet(sys.stderr)
    sys.stdout = sys.stderr if is_one_file else Outlet(sys.stdout)
    atexit.register(drain)


def drain(timeout_s: float = LAST_WORDS_S) -> None:
    """Wait until both have written all, `timeout_s` at most. Call it before `os._exit`."""
    end_s = time.monotonic() + timeout_s  # noqa: TID251  the process ends by the real clock
    for stream in (sys.stderr, sys.stdout):
        if isinstance(stream, Outlet):
            stream.wait(end_s - time.monotonic())  # noqa: TID251  as above
