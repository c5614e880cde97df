"""Free TCP ports on loopback for servers that are killed and come back to the same port.

Owns: the choice of such a port. Must not know what listens there.
"""

import random
import socket
from pathlib import Path

HOST = "127.0.0.1"
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_LOWEST = 10_000
_ATTEMPTS = 1_000

_given: set[int] = set()
"""What this process was given: a server may not have got round to listening there yet."""

_share = (0, 1)
"""(number, of how many): the part of the range that this process takes ports from."""


def first_ephemeral_port() -> int:
    """The lowest port that the system gives to outgoing connections."""
    try:
        return int(_RANGE.read_text().split()[0])
    except (OSError, ValueError):
        return 32_768


def keep_to_share(number: int, count: int) -> None:
    """Give ports of one of `count` equal parts of the range from here on; the first is 0.

    Processes that look for ports at the same time take none of each other's then: between the look
    and the server that listens there is a while.
    """
    global _share  # noqa: PLW0603  one for the process, as `_given` is
    assert 0 <= number < count
    _share = (number, count)


def free_port() -> int:
    """A port on which nothing listens, outside the range of outgoing connections.

    Inside that range, a client that dials the port while its server is away may be given the
    same port for its own end: it then talks to itself, and the server finds the port taken.

    Raises:
        OSError: no free port was found.
    """
    highest = first_ephemeral_port() - 1
    if highest - _LOWEST < 1_000:  # a machine that gives nearly all ports to connections
        highest = 65_535
    number, count = _share
    size = (highest - _LOWEST + 1) // count
    lowest = _LOWEST + number * size
    choice = random.SystemRandom()
    for _ in range(_ATTEMPTS):
        port = choice.randrange(lowest, lowest + size)
        if port not in _given and is_free(port):
            _given.add(port)
            return port
    raise OSError(f"no free port from {lowest} to {lowest + size - 1} on {HOST}")


def is_free(port: int, host: str = HOST) -> bool:
    """Whether a server could listen there now; what old connections left does not count."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError:
        return False
    return True
