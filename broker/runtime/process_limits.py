"""Process-wide setup: file and connection limits, malloc arenas, signals and forced exit.

The connection limit leaves enough file descriptors for log files and the broker's own sockets.
ZeroMQ accepts connections before the broker can count them, however, so a burst can briefly use up
all descriptors. Opening a file then waits (see `storage.fs.descriptors`), and connections to other
brokers are retried.

Signal handling and the forced exit work even if the main thread is stuck or nothing reads stderr.
"""

import contextlib
import faulthandler
import math
import os
import resource
import signal
import socket
import sys
import threading
from collections.abc import Callable, Collection

from ringlog.broker.config.broker import MIN_CONNECTIONS, BrokerConfig, ConfigError
from ringlog.broker.runtime import stdio
from ringlog.storage.fs import libc

RESERVED_FILES = 128
"""File descriptors reserved for sockets, pipes, directories, state files and excess connections."""

PEER_FILES = 192
"""File descriptors reserved for other brokers, which take 10 each. More need a higher limit."""

ARENAS = 2
MMAP_THRESHOLD_BYTES = 4 << 20
TRIM_THRESHOLD_BYTES = 16 << 20
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # from malloc.h
_STANDARD_ERROR = 2
_MACOS_OPEN_MAX = 10_240
"""A soft limit that macOS accepts. Its hard limit is infinite, but it may refuse that value."""


def limit_arenas() -> None:
    """Limit glibc's malloc to `ARENAS` arenas (see mallopt(3)). Call this before starting threads.

    By default each thread gets its own arena, and memory freed in one cannot be reused by another.
    Over ten minutes of mixed load, memory use changed by a factor of 1.07 without this limit and
    0.99 with it. Without glibc, this function does nothing.

    Each arena also keeps some free memory. By default it would return the buffers of a few requests
    to the system, and the next requests would pay a page fault for every 4 KiB.
    """
    mallopt = libc.function("mallopt")
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, ARENAS)
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def handle_signals(numbers: Collection[int], handler: Callable[[int], None]) -> None:
    """Start a thread that calls `handler` whenever one of the given signals arrives.

    An ordinary signal handler would run on the main thread, which may be stuck in a system call.
    """
    reader, writer = socket.socketpair()

    def listen() -> None:
        while received := reader.recv(64):
            # Merge duplicates that arrive together, as Python does for ordinary handlers. The
            # `timeout` command sends its signal twice.
            for number in dict.fromkeys(received):
                if number in numbers:
                    handler(number)

    writer.settimeout(0)  # the wakeup descriptor must be non-blocking
    signal.set_wakeup_fd(writer.detach(), warn_on_full_buffer=False)
    for number in numbers:
        signal.signal(number, lambda *_: None)
    threading.Thread(target=listen, name="ringlog-signals", daemon=True).start()


def force_exit_after(wait_s: float, before_exit: Callable[[], None] = lambda: None) -> None:
    """Terminate the process after `wait_s` seconds, with exit code 1 or, failing that, SIGALRM."""
    timer = threading.Timer(wait_s, lambda: _force_exit(before_exit))
    timer.daemon = True
    late_s = wait_s + stdio.DRAIN_TIMEOUT_S + 0.5
    # SIGALRM is the last resort, because it needs no cooperation from this process.
    signal.alarm(math.ceil(late_s + 0.5))
    with contextlib.suppress(RuntimeError):  # raised if no thread can be started
        timer.start()
        # The timer needs the GIL, which a C call may hold. faulthandler does not need it, but
        # prints all stacks before exiting, so it blocks if stderr does.
        faulthandler.dump_traceback_later(late_s, exit=True, file=_STANDARD_ERROR)


def _force_exit(before_exit: Callable[[], None]) -> None:
    sys.stderr.write(stdio.error_line("the stop took longer than stop_timeout_ms; ended by force"))
    before_exit()
    stdio.drain()
    os._exit(1)


def raise_file_limit() -> int:
    """Raise the soft limit on open files to the hard limit, and return the resulting limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return soft
    for wanted in (hard, _MACOS_OPEN_MAX) if soft < _MACOS_OPEN_MAX < hard else (hard,):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return wanted
    return soft  # not permitted, so the connection limit is derived from the soft limit


def open_files_limit() -> int:
    """Return the current soft limit on open files."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def connection_cap(config: BrokerConfig, open_files_limit: int) -> int:
    """Return `max_connections`, lowered if necessary to fit the limit on open files.

    Raises:
        ConfigError: The limit leaves fewer than `MIN_CONNECTIONS` file descriptors.
    """
    left = open_files_limit - config.max_open_files - RESERVED_FILES
    if config.zookeeper:
        left -= PEER_FILES
    if open_files_limit == resource.RLIM_INFINITY or left >= config.max_connections:
        return config.max_connections
    if left < MIN_CONNECTIONS:
        raise ConfigError(
            f"the limit of {open_files_limit} open files leaves too few for "
            f"connections, with max_open_files = {config.max_open_files}",
            hint="raise the limit (ulimit -n 4096), or lower max_open_files",
        )
    return left
