"""A reactor on loopback that the test turns, with a clock that the test moves."""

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
PATIENCE_S = 20
"""Used up only by a test that fails."""

PATIENT: dict[str, Any] = {
    "handshake_timeout_ms": 30_000,
    "heartbeat_interval_ms": 20_000,
    "peer_heartbeat_interval_ms": 10_000,
}
"""ZeroMQ and the kernel go by the real clock: these times do not pass in a test."""


def is_ended(connection: socket.socket) -> bool:
    """Whether the other side has hung up by now."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


class SocketBench:
    """See the module. What is on `stack` is closed before the reactor."""

    def __init__(self, stack: contextlib.ExitStack, config: BrokerConfig) -> None:
        self.stack = stack
        self.config = config
        self.now_ms = 0
        self.reactor = Reactor(config)
        self.made: list[zmq.Socket[bytes]] = []
        """What the reactor was asked for."""
        stack.callback(self._close)
        stack.enter_context(mock.patch.object(self.reactor, "monotonic_ms", self._clock))
        stack.enter_context(mock.patch.object(self.reactor, "make_socket", self._make))
        self._context = stack.enter_context(zmq.Context())

    def _clock(self) -> int:
        return self.now_ms

    def _make(self, kind: int) -> "zmq.Socket[bytes]":
        self.made.append(Reactor.make_socket(self.reactor, kind))
        return self.made[-1]

    def _close(self) -> None:
        assert all(made.closed for made in self.made), "the reactor would wait for it for ever"
        assert not any(made in self.reactor._poller for made in self.made)
        assert not self.reactor._watched
        self.reactor.close()

    def turn(self, after_ms: int = 0) -> None:
        """One turn that does not wait."""
        self.now_ms += after_ms
        self.reactor.post(lambda: None)
        self.reactor._turn()

    def until(self, condition: Callable[[], object], step_ms: int = 0) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline_s, "it did not come about"
            time.sleep(0.001)
            self.turn(step_ms)

    def outside(self, kind: int) -> "zmq.Socket[bytes]":
        """A socket of somebody else's."""
        made: zmq.Socket[bytes] = self.stack.enter_context(self._context.socket(kind))
        made.linger, made.reconnect_ivl = 0, -1
        made.rcvtimeo = made.sndtimeo = PATIENCE_S * 1000
        return made

    def dealer(self, endpoint: Endpoint) -> "zmq.Socket[bytes]":
        made = self.outside(zmq.DEALER)
        made.connect(f"tcp://{endpoint}")
        return made

    def stranger(self, endpoint: Endpoint) -> socket.socket:
        return self.stack.enter_context(socket.create_connection((endpoint.host, endpoint.port)))

    def deaf_port(self) -> Endpoint:
        """Where nothing listens, nor will."""
        held = self.stack.enter_context(socket.socket())
        held.bind(("127.0.0.1", 0))
        return Endpoint(*held.getsockname())


@contextlib.contextmanager
def socket_bench(**settings: int) -> Iterator[SocketBench]:
    with contextlib.ExitStack() as stack:
        yield SocketBench(stack, BrokerConfig(**(PATIENT | settings)))
