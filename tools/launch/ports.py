"""Find free loopback TCP ports for servers that must restart on the same port."""

import random
import socket
from pathlib import Path

HOST = "127.0.0.1"
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_LOWEST = 10_000
_ATTEMPTS = 1_000

_allocated: set[int] = set()
"""Ports already returned by `free_port`. Their servers may not be listening yet."""

_share = (0, 1)
"""(index, count): this process takes ports from one of `count` equal shares of the range."""


def first_ephemeral_port() -> int:
    """Return the lowest port that the kernel assigns to outgoing connections."""
    try:
        return int(_RANGE.read_text().split()[0])
    except OSError, ValueError:
        return 32_768


def restrict_to_share(number: int, count: int) -> None:
    """Make `free_port` use only share `number` (counted from 0) of `count` equal port ranges.

    A port stays unbound between `free_port` and the start of its server. Giving each concurrent
    process its own share keeps them from choosing the same port during that time.
    """
    global _share  # noqa: PLW0603  process-wide state
    assert 0 <= number < count
    _share = (number, count)


def free_port() -> int:
    """Return an unused port outside the ephemeral port range.

    An ephemeral port is unsafe for a server that restarts. While the server is down, a reconnecting
    client can be assigned that port as its source port. The client then connects to itself, and the
    server can no longer bind.

    Raises:
        OSError: No free port was found.
    """
    highest = first_ephemeral_port() - 1
    if highest - _LOWEST < 1_000:  # nearly all ports are ephemeral on this machine
        highest = 65_535
    number, count = _share
    size = (highest - _LOWEST + 1) // count
    lowest = _LOWEST + number * size
    choice = random.SystemRandom()
    for _ in range(_ATTEMPTS):
        port = choice.randrange(lowest, lowest + size)
        if port not in _allocated and is_free(port):
            _allocated.add(port)
            return port
    raise OSError(f"no free port from {lowest} to {lowest + size - 1} on {HOST}")


def is_free(port: int, host: str = HOST) -> bool:
    """Return True if a server could bind the port now. Connections in TIME_WAIT are ignored."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError:
        return False
    return True
