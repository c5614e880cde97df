"""What the process may take: open files, connections that fit below them, memory, time to end.

Owns the arithmetic and the calls that set the limits. Must not know sockets or logs.

Invariants:
    PL1 The connections that are kept leave descriptors for log files, threads and the broker's own
        sockets. ZeroMQ accepts before anybody counts, so a burst can take all for a moment: then
        files wait (FD7 of `storage.descriptors`) and links to brokers are dialled again.
"""

import faulthandler
import os
import resource
import threading

from ringlog.broker.config import MIN_CONNECTIONS, BrokerConfig, ConfigError
from ringlog.storage import libc

RESERVED_FILES = 128
"""Descriptors for sockets, pipes, directories, state files and connections not yet counted."""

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


def end_process_in(wait_s: float) -> None:
    """End this process with exit code 1 if it is still there after `wait_s`."""
    timer = threading.Timer(wait_s, lambda: os._exit(1))
    timer.daemon = True
    timer.start()
    # The timer needs the interpreter, which a call into C may keep. This does not, but it first
    # writes where each thread is, and so needs a standard error that takes it.
    faulthandler.dump_traceback_later(wait_s + 1, exit=True, file=_STANDARD_ERROR)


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
