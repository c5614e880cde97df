"""The socket calls that differ on Windows, which has `select` but no `poll`.

`client.aio.readers` makes up for what Windows' default event loop lacks.
"""

import errno
import os
import select
import struct
import sys
import time
from collections.abc import Callable, Sequence

HAS_DIRECT_CONNECTIONS = sys.platform != "win32"
"""Waiting for a direct connection needs `select.poll`, `os.dup` of a socket and `add_reader`."""

DISCARD_ON_CLOSE = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
"""The SO_LINGER value that makes the kernel discard unsent data on close."""


def wait_until_connected(descriptors: Sequence[int], wait_s: float) -> list[int]:
    """Wait up to `wait_s`, and return the descriptors that connected or failed, in order."""
    if sys.platform != "win32":
        poll = select.poll()
        for descriptor in descriptors:
            poll.register(descriptor, select.POLLOUT)
        ready = [descriptor for descriptor, _ in poll.poll(wait_s * 1000)]
    elif descriptors:
        _, connected, failed = select.select([], descriptors, descriptors, wait_s)
        ready = connected + failed
    else:
        time.sleep(wait_s)  # noqa: TID251 Windows' `select` refuses to wait for nothing
        ready = []
    return [descriptor for descriptor in descriptors if descriptor in ready]


def wait_until_readable(descriptors: Sequence[int], wait_s: float | None) -> None:
    """Wait up to `wait_s` until one of these sockets, of which there must be one, is readable."""
    if sys.platform == "win32":
        select.select(descriptors, [], [], wait_s)
    else:  # `select` would refuse descriptors above 1,023
        poll = select.poll()
        for descriptor in descriptors:
            poll.register(descriptor, select.POLLIN)
        poll.poll(None if wait_s is None else wait_s * 1000)


def poll_function(descriptor: int) -> Callable[[int], list[tuple[int, int]]]:
    """Return a function that waits some milliseconds for a direct connection to be readable."""
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "Windows has no direct connections")
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return poll.poll


def socket_error_text(code: int) -> str:
    """Describe a socket's error code in lower case."""
    if code == errno.ECONNREFUSED:
        return "connection refused"  # `client.network.connections.pool` looks for these words
    if sys.platform == "win32" and code >= 10_000:  # `strerror` does not know Winsock's codes
        import ctypes

        return ctypes.FormatError(code).rstrip(". ").lower()
    return os.strerror(code).lower()
