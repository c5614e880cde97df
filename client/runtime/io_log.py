"""Log lines of IO threads, written by a thread of their own.

Owns the way from an IO thread to the handlers of the log. Must not know what is told.

A handler belongs to the application, and may wait: for a disk, a lock, or for a record that it
sends through the very client whose IO thread has something to tell.

Invariants:
    IL1 An IO thread never runs a handler. Every other thread logs as usual.
    IL2 Lines keep their order, time and thread. Of more than `MAX_LINES` that wait the newest are
        dropped: a log that hangs costs neither memory nor records.
"""

import atexit
import contextlib
import logging
import os
import queue
import sys
import threading

MAX_LINES = 1_000
EXIT_S = 1.0
"""How long the end of the program waits for what is still to be written."""

log = logging.getLogger("ringlog.client")

_here = threading.local()


class _Writer:
    """The thread, from the first line on.

    A `__del__` that the garbage collector runs may have something to tell amid all of this.
    """

    def __init__(self) -> None:
        self._lines: queue.SimpleQueue[logging.LogRecord | threading.Event] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def give(self, line: logging.LogRecord) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="ringlog-log", daemon=True)
            # In one piece: see `batch`.
            if self._thread is None:
                self._thread = thread
                try:
                    thread.start()
                except RuntimeError:
                    self._thread = None  # the line waits for the next one, or for `wait`
        if self._lines.qsize() < MAX_LINES:
            self._lines.put(line)

    def _run(self) -> None:
        while True:
            self._write(self._lines.get())

    def _write(self, line: logging.LogRecord | threading.Event) -> None:
        if isinstance(line, threading.Event):
            line.set()
            return
        try:
            log.callHandlers(line)
        except Exception:  # noqa: BLE001 a handler that fails is told of, and tried again
            sys.excepthook(*sys.exc_info())

    def wait(self, timeout: float) -> None:
        """Until all is written that was given, `timeout` seconds at most."""
        if self._thread is not None:
            written = threading.Event()
            self._lines.put(written)
            written.wait(timeout)
            return
        # No thread could be started for them.
        with contextlib.suppress(queue.Empty):
            for _ in range(self._lines.qsize()):
                self._write(self._lines.get_nowait())


_writer = _Writer()


def enter_io_thread() -> None:
    """The calling thread is an IO thread from now on."""
    _here.is_io = True


def flush(timeout: float = EXIT_S) -> None:
    """Wait until the lines of IO threads are written, `timeout` seconds at most."""
    _writer.wait(timeout)


def _passes(line: logging.LogRecord) -> bool:
    if not getattr(_here, "is_io", False):
        return True
    _writer.give(line)
    return False


def _after_fork_in_child() -> None:
    global _writer  # noqa: PLW0603  one for the process: the parent's thread is not here
    _writer = _Writer()
    _here.is_io = False


log.addFilter(_passes)
os.register_at_fork(after_in_child=_after_fork_in_child)
atexit.register(flush)
