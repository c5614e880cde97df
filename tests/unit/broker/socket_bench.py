"""Test harness that runs a real reactor on loopback sockets, one iteration at a time."""

import contextlib
import select
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.network.reactor import Reactor

ANY_PORT = Endpoint("127.0.0.1", 0)
TIMEOUT_S = 20
"""The real-time limit for each wait, in seconds. Only a failing test reaches it."""

LONG_TIMEOUTS: dict[str, Any] = {
    "handshake_timeout_ms": 30_000,
    "heartbeat_interval_ms": 20_000,
    "peer_heartbeat_interval_ms": 10_000,
}
"""Timeouts too long to expire in a test, because ZeroMQ and the kernel use the real clock."""


def is_closed_by_peer(connection: socket.socket) -> bool:
    """Return True if the peer has closed the connection, without blocking."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


class SocketBench:
    """A reactor whose event loop and monotonic clock are driven by the test.

    Resources that are added to `stack` are closed before the reactor.
    """

    def __init__(self, stack: contextlib.ExitStack, config: BrokerConfig) -> None:
        self.stack = stack
        self.config = config
        self.now_ms = 0
        self.reactor = Reactor(config)
        self.sockets: list[zmq.Socket[bytes]] = []
        """All sockets created through the reactor's `make_socket`."""
        stack.callback(self._close)
        stack.enter_context(mock.patch.object(self.reactor, "monotonic_ms", self._clock))
        stack.enter_context(mock.patch.object(self.reactor, "make_socket", self._make))
        self._context = stack.enter_context(zmq.Context())

    def _clock(self) -> int:
        return self.now_ms

    def _make(self, kind: int) -> zmq.Socket[bytes]:
        self.sockets.append(Reactor.make_socket(self.reactor, kind))
        return self.sockets[-1]

    def _close(self) -> None:
        assert all(sock.closed for sock in self.sockets), (
            "an open socket would block reactor.close()"
        )
        assert not any(sock in self.reactor._poller for sock in self.sockets)
        assert not self.reactor._watched
        self.reactor.close()

    def run_iteration(self, after_ms: int = 0) -> None:
        """Advance the clock by `after_ms` and run one non-blocking event-loop iteration."""
        self.now_ms += after_ms
        self.reactor.post(lambda: None)
        self.reactor._run_iteration()

    def until(self, condition: Callable[[], object], step_ms: int = 0) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline_s, "timed out waiting for the condition"
            time.sleep(0.001)
            self.run_iteration(step_ms)

    def external_socket(self, kind: int) -> zmq.Socket[bytes]:
        """Create a ZeroMQ socket outside the reactor, to act as a client or peer."""
        sock: zmq.Socket[bytes] = self.stack.enter_context(self._context.socket(kind))
        sock.linger, sock.reconnect_ivl = 0, -1
        sock.rcvtimeo = sock.sndtimeo = TIMEOUT_S * 1000
        return sock

    def dealer(self, endpoint: Endpoint) -> zmq.Socket[bytes]:
        sock = self.external_socket(zmq.DEALER)
        sock.connect(f"tcp://{endpoint}")
        return sock

    def raw_connection(self, endpoint: Endpoint) -> socket.socket:
        return self.stack.enter_context(socket.create_connection((endpoint.host, endpoint.port)))

    def refusing_endpoint(self) -> Endpoint:
        """Reserve a loopback port that refuses connections for the rest of the test."""
        held = self.stack.enter_context(socket.socket())
        held.bind(("127.0.0.1", 0))
        return Endpoint(*held.getsockname())


@contextlib.contextmanager
def socket_bench(**settings: int) -> Iterator[SocketBench]:
    with contextlib.ExitStack() as stack:
        yield SocketBench(stack, BrokerConfig(**(LONG_TIMEOUTS | settings)))
