"""Finding out whether an address can be reached, and why not.

Owns one attempt to connect and the texts of its failures, which `aio.dialling` uses too, and
waiting for it by blocking, for a thread of its own. Must not know what is spoken there.

Invariants:
    DI1 Each failure has a reason that a person can act on: the name, the time, or what the
        operating system says. zmq tells none of them.
    DI2 An address that accepts connections, and at which no broker has answered, comes behind the
        others of its name: the one that was tried longest ago first.
    DI3 Every address of a name is dialled within the time, however many before it say nothing: the
        next is begun beside them. The last has a third of the time at least, for a slow link.
        The first that accepts the connection ends the attempt, whether a broker is there or not.
    DI4 Whoever loses patience can tell whether it is the look-up of a name that takes so long.
"""

import errno
import os
import select
import socket
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

from ringlog.client.runtime.config import split_address

NO_ADDRESS = "the name has no address"
SHARES = 3
"""The last address gets one share of the time (DI3); with fewer addresses the shares are fewer."""

Place = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]
"""A row of `getaddrinfo`."""


class Dialled:
    """What became of dialling: a zmq endpoint, or the reason there is none."""

    __slots__ = ("endpoint", "reason")

    def __init__(self, endpoint: str | None, reason: str = "") -> None:
        self.endpoint = endpoint
        self.reason = reason


class Progress:
    """How far one attempt is (DI4), and what it is known by. Any thread may read it."""

    is_late = False
    """Whether it was given up amid its look-up."""
    _is_looking_up = False

    def is_looking_up(self) -> bool:
        """Whether it has not got beyond the look-up of a name."""
        return self._is_looking_up

    @contextmanager
    def looking_up(self, host: str) -> Iterator[None]:
        """The block asks for the addresses of `host`; for a number nobody is asked."""
        self._is_looking_up = ":" not in host and not host.replace(".", "").isdigit()
        yield  # one that fails ends the attempt
        self._is_looking_up = False


Wait = tuple[list[int], float]
"""Until one of these descriptors can be written to, or so many seconds have passed."""


def dial(
    address: str, timeout_s: float, in_vain: Sequence[str] = (), progress: Progress | None = None
) -> Dialled:
    """Resolve `host:port` and try its addresses; waits, `timeout_s` at most behind the look-up.

    `in_vain`: see `in_order`.
    """
    host, port = split_address(address)
    try:
        with (progress or Progress()).looking_up(host):
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return unresolved(host, error)
    clock_s = time.monotonic  # noqa: TID251 this is the shell that waits
    with closing(attempt(in_order(found, port, in_vain), port, timeout_s, clock_s)) as steps:
        while not isinstance(step := next(steps), Dialled):
            _writable(*step)
    return step


def attempt(
    places: Sequence[Place], port: int, timeout_s: float, clock_s: Callable[[], float]
) -> Generator[Wait | Dialled, None, None]:
    """Dial `places` (DI3). Yields what to wait for, and at last the outcome; then close it."""
    end_s = clock_s() + timeout_s
    shares = min(len(places), SHARES) or 1
    head_start_s = (timeout_s - timeout_s / shares) / max(1, len(places) - 1)
    left, reason = list(places), NO_ADDRESS
    probes: dict[int, tuple[socket.socket, Dialled]] = {}
    with ExitStack() as stack:
        while left or (probes and clock_s() < end_s):
            if left:
                family, kind, protocol, _, place = left.pop(0)
                try:
                    probe = stack.enter_context(socket.socket(family, kind, protocol))
                    _begin(probe, place)
                except OSError as error:
                    reason = unconnected(error, timeout_s)
                    continue
                probes[probe.fileno()] = probe, reached(place, port)
            yield list(probes), head_start_s if left else max(0, end_s - clock_s())
            for descriptor in _writable(list(probes), 0):
                probe, found = probes.pop(descriptor)
                code = probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if code == 0:
                    yield found
                    return
                reason = os.strerror(code).lower()
    yield Dialled(None, unconnected(TimeoutError(), timeout_s) if probes else reason)


def _begin(probe: socket.socket, place: tuple[object, ...]) -> None:
    probe.setblocking(False)  # noqa: FBT003 the signature is the standard library's
    with suppress(BlockingIOError):
        probe.connect(place)


def _writable(descriptors: Sequence[int], wait_s: float) -> list[int]:
    """Those that have connected or failed, in their order, once there is one."""
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLOUT)
    ready = dict(poll.poll(wait_s * 1000))
    return [descriptor for descriptor in descriptors if descriptor in ready]


def in_order(found: Sequence[Place], port: int, in_vain: Sequence[str]) -> list[Place]:
    """As they were found, but for the endpoints of `in_vain`: those last, in its order (DI2)."""
    ranks: dict[str | None, int] = {endpoint: rank for rank, endpoint in enumerate(in_vain)}
    return sorted(found, key=lambda one: ranks.get(reached(one[4], port).endpoint, -1))


def unresolved(host: str, error: Exception) -> Dialled:
    """What is said when a name has no answer."""
    if getattr(error, "errno", None) in {errno.EMFILE, errno.ENFILE}:
        return Dialled(None, _text(error).lower())  # no fault of the name
    return Dialled(None, f"the name {host!r} does not resolve ({_text(error)})")


def unconnected(error: OSError, timeout_s: float) -> str:
    """What is said when nothing connects at an address (a TimeoutError is one, too)."""
    if isinstance(error, TimeoutError):
        return f"no connection within {timeout_s:g} s"
    return (_text(error) if error.errno is None else os.strerror(error.errno)).lower()


def reached(place: Sequence[object], port: int) -> Dialled:
    """Where zmq is to connect."""
    ip = ip_of(place)
    return Dialled(f"tcp://[{ip}]:{port}" if ":" in ip else f"tcp://{ip}:{port}")


def ip_of(place: Sequence[object]) -> str:
    """Of a socket address; a link-local one with its interface, without which it leads nowhere."""
    match place:
        case ip, _, _, interface if interface:
            return f"{ip}%{interface}"
        case _:
            return str(place[0])


def _text(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
