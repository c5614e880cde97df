"""Finding out whether an address can be reached, and why not.

Owns one attempt to connect by blocking, for a thread of its own, and the texts of its failures,
which `aio.dialling` uses too. Must not know what is spoken there.

Invariants:
    DI1 Each failure has a reason that a person can act on: the name, the time, or what the
        operating system says. zmq tells none of them.
    DI2 An address that accepts connections, and at which no broker has answered, comes behind the
        others of its name: the one that was tried longest ago first.
"""

import errno
import os
import socket
from collections.abc import Sequence
from typing import Any

from ringlog.client.config import split_address

NO_ADDRESS = "the name has no address"
SHARES = 3
"""The time is cut into no more: each has to be enough for a connection."""

Place = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]
"""A row of `getaddrinfo`."""


class Dialled:
    """What became of dialling: a zmq endpoint, or the reason there is none."""

    __slots__ = ("endpoint", "reason")

    def __init__(self, endpoint: str | None, reason: str = "") -> None:
        self.endpoint = endpoint
        self.reason = reason


def dial(address: str, timeout_s: float, in_vain: Sequence[str] = ()) -> Dialled:
    """Resolve `host:port` and try each of its addresses; waits, a share of `timeout_s` each.

    `in_vain`: see `in_order`.
    """
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return unresolved(host, error)
    reason = NO_ADDRESS
    timeout_s /= min(len(found), SHARES) or 1
    for family, kind, protocol, _, place in in_order(found, port, in_vain):
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.settimeout(timeout_s)
                probe.connect(place)
        except OSError as error:
            reason = unconnected(error, timeout_s)
        else:
            return reached(family, place[0], port)
    return Dialled(None, reason)


def in_order(found: Sequence[Place], port: int, in_vain: Sequence[str]) -> list[Place]:
    """As they were found, but for the endpoints of `in_vain`: those last, in its order (DI2)."""
    ranks: dict[str | None, int] = {endpoint: rank for rank, endpoint in enumerate(in_vain)}
    return sorted(found, key=lambda one: ranks.get(reached(one[0], one[4][0], port).endpoint, -1))


def unresolved(host: str, error: Exception) -> Dialled:
    """What is said when a name has no answer."""
    if getattr(error, "errno", None) in {errno.EMFILE, errno.ENFILE}:
        return Dialled(None, _text(error).lower())  # no fault of the name
    return Dialled(None, f"the name {host!r} does not resolve ({_text(error)})")


def unconnected(error: OSError, timeout_s: float) -> str:
    """What is said when nothing connects at an address (a TimeoutError is one, too)."""
    if isinstance(error, TimeoutError):
        return f"no connection within {timeout_s:g} s"
    # asyncio puts a text of its own into the error.
    text = _text(error) if error.errno is None else os.strerror(error.errno)
    return text.lower()


def reached(family: int, ip: object, port: int) -> Dialled:
    """Where zmq is to connect."""
    host = f"[{ip}]" if family == socket.AF_INET6 else str(ip)
    return Dialled(f"tcp://{host}:{port}")


def _text(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
