"""A background thread that writes the log records of the clients' I/O threads.

Log handlers belong to the application and may block on a disk or a lock. One may even send a record
through the client that is logging. An I/O thread therefore never runs a handler, and queues its log
records instead. Other threads log as usual.

Queued records keep their order, timestamp and thread name. When `MAX_LINES` are waiting, new ones
are dropped, so that a stuck handler neither exhausts memory nor delays the client.
"""

import atexit
import contextlib
import contextvars
import logging
import queue
import sys
import threading

from ringlog._logs import contain_errors
from ringlog.client.runtime import forks
from ringlog.client.runtime.green import is_green

MAX_LINES = 1_000
EXIT_S = 1.0
"""How long to wait at exit for the queued log records to be written."""

log = contain_errors(logging.getLogger("ringlog.client"))
events_log = contain_errors(logging.getLogger("ringlog.client.group"))
"""Has a member's joins and partitions, so that a program can turn on only these."""

_is_io_thread = contextvars.ContextVar("is_io_thread", default=False)
"""Unlike a `threading.local` from before gevent's patching, this is separate for each greenlet."""


class _Writer:
    """The log queue and its writer thread, which starts with the first record.

    The methods must be reentrant, because the garbage collector can run a `__del__` that logs at
    any point.
    """

    def __init__(self) -> None:
        self.is_green = is_green()
        self._lines: queue.SimpleQueue[logging.LogRecord | threading.Event] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def enqueue(self, line: logging.LogRecord) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="ringlog-log", daemon=True)
            # This check and assignment are atomic under the GIL (see `batching.batch`).
            if self._thread is None:
                self._thread = thread
                try:
                    thread.start()
                except RuntimeError:
                    self._thread = None  # stays queued until the next record or `wait`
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
            logging.getLogger(line.name).callHandlers(line)
        except Exception:  # noqa: BLE001 report the failure and keep the writer running
            sys.excepthook(*sys.exc_info())

    def wait(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for all queued records to be written."""
        if self._thread is not None:
            written = threading.Event()
            self._lines.put(written)
            written.wait(timeout)
            return
        # There is no writer thread, so write the records on this one.
        with contextlib.suppress(queue.Empty):
            for _ in range(self._lines.qsize()):
                self._write(self._lines.get_nowait())


_writer = _Writer()


def enter_io_thread() -> None:
    """Mark the calling thread as an I/O thread, whose log records are queued."""
    global _writer  # noqa: PLW0603  waiting in a native queue would block every greenlet
    if is_green() and not _writer.is_green:
        _writer = _Writer()
    _is_io_thread.set(True)


def is_io_thread() -> bool:
    """Return True if the caller runs on the I/O thread of any client."""
    return _is_io_thread.get()


def flush(timeout: float = EXIT_S) -> None:
    """Wait up to `timeout` seconds for the queued log records to be written."""
    _writer.wait(timeout)


def _queue_if_io_thread(line: logging.LogRecord) -> bool:
    if not _is_io_thread.get():
        return True
    _writer.enqueue(line)
    return False


def _after_fork_in_child() -> None:
    global _writer  # noqa: PLW0603  the parent's writer thread does not survive the fork
    _writer = _Writer()
    _is_io_thread.set(False)


log.addFilter(_queue_if_io_thread)
events_log.addFilter(_queue_if_io_thread)
forks.in_child(_after_fork_in_child)
atexit.register(flush)
