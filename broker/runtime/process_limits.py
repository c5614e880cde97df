"""What the process may take: open files, connections that fit below them, memory, time to end.

Owns the arithmetic and the calls that set the limits. Must not know peers or logs.

Invariants:
    PL1 The connections that are kept leave descriptors for log files, threads and the broker's own
        sockets. ZeroMQ accepts before anybody counts, so a burst can take all for a moment: then
        files wait (FD7 of `storage.fs.descriptors`) and links to brokers are dialled again.
    PL2 Signals are heard, and an end is forced, without the main thread and without a reader of
        standard error.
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
"""Descriptors for sockets, pipes, directories, state files and connections over the cap."""

PEER_FILES = 192
"""The same for other brokers, up to 64: a connection from each, one to it and its monitor."""

ARENAS = 2
_M_ARENA_MAX = -8  # of malloc.h
_STANDARD_ERROR = 2


def limit_arenas() -> None:
    """Let all threads share `ARENAS` places from which malloc gives memory (mallopt(3)).

    glibc otherwise keeps one for each thread, and what is free in one serves no other. Measured
    over ten minutes of mixed load: 1.07 times the memory without this, 0.99 times with it. Call
    it before threads start. Without glibc nothing happens.
    """
    mallopt = libc.function("mallopt")
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, ARENAS)


def hear_signals(numbers: Collection[int], hear: Callable[[int], None]) -> None:
    """From now on call `hear` with each of these signals, on a thread of its own.

    A handler would run on the main thread, which may be in a call that does not return.
    """
    heard, told = socket.socketpair()

    def listen() -> None:
        while came := heard.recv(64):
            # The same twice at once is one, as for a handler: `timeout` sends it so.
            for number in dict.fromkeys(came):
                if number in numbers:
                    hear(number)

    told.settimeout(0)  # a signal waits for nobody
    signal.set_wakeup_fd(told.detach(), warn_on_full_buffer=False)
    for number in numbers:
        signal.signal(number, lambda *_: None)
    threading.Thread(target=listen, name="ringlog-signals", daemon=True).start()


def end_process_in(wait_s: float, last_words: Callable[[], None] = lambda: None) -> None:
    """End this process if it is still there after `wait_s`: with exit code 1, or by SIGALRM."""
    timer = threading.Timer(wait_s, lambda: _end_by_force(last_words))
    timer.daemon = True
    late_s = wait_s + stdio.LAST_WORDS_S + 0.5
    # The last resort needs nothing of this process.
    signal.alarm(math.ceil(late_s + 0.5))
    with contextlib.suppress(RuntimeError):  # no thread is to be had
        timer.start()
        # The timer needs the interpreter, which a call into C may keep. This does not, but it
        # first writes where each thread is, and so needs a standard error that takes it.
        faulthandler.dump_traceback_later(late_s, exit=True, file=_STANDARD_ERROR)


def _end_by_force(last_words: Callable[[], None]) -> None:
    sys.stderr.write("ringlog broker: the stop took longer than stop_timeout_ms; ended by force\n")
    last_words()
    stdio.drain()
    os._exit(1)


def raise_file_limit() -> int:
    """Raise this process's limit on open files as far as allowed; gives the limit in force."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return soft
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError):
        return soft  # not allowed here: the cap on connections follows the lower limit
    return hard


def open_files_limit() -> int:
    """The limit on open files in force."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def connection_cap(config: BrokerConfig, open_files_limit: int) -> int:
    """Connections this broker keeps: `max_connections`, or what the file limit leaves.

    Raises:
        ConfigError: the limit leaves too few.
    """
    left = open_files_limit - config.max_open_files - RESERVED_FILES
    if config.zookeeper:
        left -= PEER_FILES
    if open_files_limit == resource.RLIM_INFINITY or left >= config.max_connections:
        return config.max_connections
    if left < MIN_CONNECTIONS:
        raise ConfigError(
            f"the limit of {open_files_limit} open files leaves no room for connections beside "
            f"max_open_files = {config.max_open_files}",
            hint="raise it (ulimit -n 4096), or lower max_open_files",
        )
    return left
