"""Host name resolution and TCP probes, which find a reachable endpoint for an address.

ZeroMQ does not report why a connection fails, so the client first probes with a plain socket to get
a useful reason. `probe_address` blocks, and the asyncio client drives `attempt` itself.

- Every IP address of a host is tried within the timeout. Probes start at intervals and overlap, so
  an unresponsive address does not block the next. The last gets at least a third of the time.
- The first address that accepts the connection wins, whether or not it is a broker.
- Endpoints that accepted a connection but never completed a handshake are tried last, starting with
  the least recently tried.
"""

import errno
import socket
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

from ringlog.client.clock import monotonic
from ringlog.client.network.cross_platform import socket_error_text, wait_until_connected
from ringlog.client.runtime.config import split_address

NO_ADDRESS = "the host name has no IP address"
GREETING_S, GREETING_POLL_S = 0.5, 0.005
_SIGNATURE = b"\xff" + bytes(7) + b"\x01\x7f\x03"
"""The start of a ZMTP 3 greeting, after which the other side sends all of its own (RFC 37)."""
_MECHANISM = slice(12, 32)

SHARES = 3
"""The last IP address gets 1/SHARES of the timeout, or more if there are fewer addresses."""

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]
"""One entry in the result of `socket.getaddrinfo`."""


class ProbeResult:
    """The result of a probe: a ZeroMQ endpoint, or None and the reason for the failure."""

    __slots__ = ("endpoint", "is_encrypted", "reason")

    def __init__(self, endpoint: str | None, reason: str = "") -> None:
        self.endpoint = endpoint
        self.reason = reason
        self.is_encrypted: bool | None = None
        """Whether the endpoint requires keys, or None if its greeting was not read."""


class ProbeState:
    """Identifies one probe and tracks whether it is resolving a name. Readable by any thread."""

    is_late = False
    """True if the probe was abandoned during the DNS lookup."""
    reads_greeting = False
    """True if the probe should find out whether the endpoint requires keys."""
    _is_resolving = False

    def is_resolving(self) -> bool:
        """Return True if the DNS lookup has started and has not succeeded."""
        return self._is_resolving

    @contextmanager
    def resolving(self, host: str) -> Iterator[None]:
        """Mark the block as a DNS lookup, unless `host` is an IP address."""
        self._is_resolving = ":" not in host and not host.replace(".", "").isdigit()
        yield  # no `finally`: a failed lookup ends the probe
        self._is_resolving = False


ConnectWait = tuple[list[int], float]
"""A request to wait until one of the descriptors is writable, for at most this many seconds."""


def probe_address(
    address: str,
    timeout_s: float,
    unverified: Sequence[str] = (),
    progress: ProbeState | None = None,
) -> ProbeResult:
    """Resolve `host:port` and probe its IP addresses.

    Blocks for the DNS lookup plus at most `timeout_s`. The endpoints in `unverified` are tried
    last.
    """
    host, port = split_address(address)
    try:
        with (progress or ProbeState()).resolving(host):
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return dns_failure(host, error)
    addresses = order_addresses(found, port, unverified)
    with closing(attempt(addresses, port, timeout_s, monotonic, progress)) as steps:
        while not isinstance(step := next(steps), ProbeResult):
            wait_until_connected(*step)
    return step


def attempt(
    addresses: Sequence[AddressInfo],
    port: int,
    timeout_s: float,
    clock_s: Callable[[], float],
    progress: ProbeState | None = None,
) -> Generator[ConnectWait | ProbeResult]:
    """Probe the given addresses with staggered, overlapping connects.

    Yields a `ConnectWait` whenever the caller must wait, and finally the result. The caller must
    then close the generator to release the sockets.
    """
    end_s = clock_s() + timeout_s
    shares = min(len(addresses), SHARES) or 1
    head_start_s = (timeout_s - timeout_s / shares) / max(1, len(addresses) - 1)
    left, reason = list(addresses), NO_ADDRESS
    probes: dict[int, tuple[socket.socket, ProbeResult]] = {}
    with ExitStack() as stack:
        while left or (probes and clock_s() < end_s):
            if left:
                family, kind, protocol, _, sockaddr = left.pop(0)
                try:
                    probe = stack.enter_context(socket.socket(family, kind, protocol))
                    _start_connect(probe, sockaddr)
                except OSError as error:
                    reason = connect_failure_reason(error, timeout_s)
                    continue
                probes[probe.fileno()] = probe, probe_success(sockaddr, port)
            yield list(probes), head_start_s if left else max(0, end_s - clock_s())
            for descriptor in wait_until_connected(list(probes), 0):
                probe, found = probes.pop(descriptor)
                code = probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if code == 0:
                    if progress is not None and progress.reads_greeting:
                        until_s = clock_s() + min(GREETING_S, timeout_s / 4)
                        found.is_encrypted = yield from _read_greeting(probe, until_s, clock_s)
                    yield found
                    return
                reason = socket_error_text(code)
    yield ProbeResult(None, connect_failure_reason(TimeoutError(), timeout_s) if probes else reason)


def _read_greeting(
    probe: socket.socket, until_s: float, clock_s: Callable[[], float]
) -> Generator[ConnectWait, None, bool | None]:
    """Return whether a connected ZeroMQ socket uses CURVE, or None if it does not say in time."""
    greeting = b""
    with suppress(OSError):
        probe.send(_SIGNATURE)
        while len(greeting) < _MECHANISM.stop and clock_s() < until_s:
            yield [], GREETING_POLL_S
            with suppress(BlockingIOError):
                if not (data := probe.recv(64)):
                    break
                greeting += data
    return {b"CURVE": True, b"NULL": False}.get(greeting[_MECHANISM].rstrip(b"\0"))


def _start_connect(probe: socket.socket, sockaddr: tuple[object, ...]) -> None:
    probe.setblocking(False)  # noqa: FBT003 standard library signature
    with suppress(BlockingIOError):
        probe.connect(sockaddr)


def order_addresses(
    found: Sequence[AddressInfo], port: int, unverified: Sequence[str]
) -> list[AddressInfo]:
    """Return `found` with the endpoints in `unverified` moved to the end, in that list's order."""
    ranks: dict[str | None, int] = {endpoint: rank for rank, endpoint in enumerate(unverified)}
    return sorted(found, key=lambda one: ranks.get(probe_success(one[4], port).endpoint, -1))


def dns_failure(host: str, error: Exception) -> ProbeResult:
    """Return the result for a failed DNS lookup."""
    if getattr(error, "errno", None) in {errno.EMFILE, errno.ENFILE}:
        return ProbeResult(None, _text(error).lower())  # a local limit, not a DNS problem
    return ProbeResult(None, f"the name {host!r} does not resolve ({_text(error)})")


def client_failure(error: Exception) -> ProbeResult:
    """Return the result for an attempt that ended with an exception in this process."""
    return ProbeResult(None, f"connecting raised {error!r} in the client")


def connect_failure_reason(error: OSError, timeout_s: float) -> str:
    """Return the failure reason for a connect error or timeout."""
    if isinstance(error, TimeoutError):
        return f"no connection within {timeout_s:g} s"
    return _text(error).lower() if error.errno is None else socket_error_text(error.errno)


def probe_success(sockaddr: Sequence[object], port: int) -> ProbeResult:
    """Return a successful result with the ZeroMQ endpoint of a socket address."""
    ip = ip_of(sockaddr)
    return ProbeResult(f"tcp://[{ip}]:{port}" if ":" in ip else f"tcp://{ip}:{port}")


def ip_of(sockaddr: Sequence[object]) -> str:
    """Return the IP of a socket address, including the interface if it is link-local."""
    match sockaddr:
        case ip, _, _, interface if interface:
            return f"{ip}%{interface}"
        case _:
            return str(sockaddr[0])


def _text(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
