"""A simulated client process: the production `Engine` on simulated time and connections."""

import random
from collections.abc import Callable, Sequence
from typing import Protocol, cast

from ringlog.client.network.connections.connection import read_response
from ringlog.client.network.connections.probe import ProbeState
from ringlog.client.network.connections.traffic import TransferState
from ringlog.client.network.connections.zmq_transport import Transport
from ringlog.client.network.engine import Agent, Engine
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import Request
from ringlog.client.protocol.messages import FetchResponse
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.links.client_network import ClientNetwork, Connection
from ringlog.tools.simulator.cluster.links.network import Frames
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action

REQUEST_TIMEOUT_MS = 6_000


class ClientObserver(Protocol):
    """Receives unexpected exceptions from simulated clients."""

    def on_client_bug(self, client: ClientProcess, error: Exception) -> None:
        """Report an unexpected exception in a client."""


class _Transport:
    """A simulated connection in place of a ZeroMQ one. `ClientNetwork` detects silence."""

    def __init__(self, net: ClientNetwork, connection: Connection) -> None:
        self._net, self._connection = net, connection

    def send(self, frames: Sequence[Buffer]) -> None:
        connection = self._connection
        connection.client.events.record_output(bytes(frames[0]), f"-> {connection.broker.name}")
        connection.to_broker.send([bytes(frame) for frame in frames])

    def transit(self, _now_ms: int) -> TransferState:
        return TransferState()

    def close(self, _linger_ms: int) -> None:
        self._net.close(self._connection)


def _is_pulse(frames: Frames) -> bool:
    # With no request in flight, only an interim response or a handshake is decoded.
    reply = read_response(frames, {}) if len(frames) == 1 else None
    return reply is not None and isinstance(reply.body, FetchResponse)


class ClientProcess(Process, Engine):
    """A client process. Agents use it in place of `client.network.io_thread.Client`."""

    def __init__(
        self,
        name: str,
        events: EventLoop,
        clock: Clock,
        *,
        net: ClientNetwork,
        rng: random.Random,
        observer: ClientObserver,
    ) -> None:
        Process.__init__(self, name, events, clock)
        config = ClientConfig(
            tuple(net.brokers), client_id=name, request_timeout_ms=REQUEST_TIMEOUT_MS
        )
        Engine.__init__(self, config, rng)
        self.rng = rng
        self.forked = False
        self.on_idle: Callable[[], bool] = lambda: False
        """Application hook, called when the I/O loop is idle. Returning True reruns the loop."""
        self._net = net
        self._observer = observer
        self._wake_us = -1

    @property
    def as_client(self) -> Client:
        """This object, cast to the `Client` type that agents expect."""
        return cast("Client", self)

    # -- interface for agents and applications -----------------------------------------------

    def attach(self, agent: Agent) -> None:
        """Add an agent to the I/O loop."""
        self._agents.append(agent)

    def post(self, call: Callable[[int], None]) -> None:
        """Queue a callback for the next iteration of the I/O loop."""
        self._inbox.append(call)

    def check_not_io_thread(self, what: str) -> None:
        """Do nothing, because a simulated client has no separate I/O thread."""

    def submit(self, request: Request) -> None:
        """Queue a request for sending."""
        self.post(lambda now_ms: self.network.submit(request, now_ms))

    def call(self, action: Callable[[], None]) -> None:
        """Run application code as an event of this client."""
        self.deliver(Kind.CALL, lambda _: action())

    def kill(self) -> None:
        """Exit abruptly. The operating system closes the client's connections."""
        self._net.on_client_exit(self)
        self.next_generation()

    # -- events ------------------------------------------------------------------------------

    def run_event(self, kind: Kind, action: Action, argument: object) -> None:
        """Run one event, then all the work that becomes due, and set the next timer."""
        if action == self._wake and argument != self._wake_us:
            return
        self.events.record_event(kind, self.name)
        generation = self.generation
        try:
            action(argument)
            if self.generation != generation:
                return  # the client has exited, and must neither reconnect nor set a timer
            due_ms = self._run_due(self.clock.monotonic_ms())
            while self._inbox or self.on_idle():
                due_ms = self._run_due(self.clock.monotonic_ms())
        except Exception as error:  # noqa: BLE001  any exception is a bug in the client
            self._observer.on_client_bug(self, error)
            return
        if due_ms is not None and self.generation == generation:
            due_us = self.clock.due_us(due_ms)
            if self._wake_us < 0 or due_us < self._wake_us:
                self._wake_us = due_us
                self.later_at(due_us, Kind.TIMER, self._wake, due_us)

    def _wake(self, _: object) -> None:
        self._wake_us = -1

    # -- connections -------------------------------------------------------------------------

    def _start_probe(self, address: str, token: ProbeState, unverified: Sequence[str]) -> None:
        del unverified
        transport: Transport | None = None

        def is_current() -> bool:
            return self._probes.get(address, self._transports.get(address)) is (transport or token)

        def on_open(connection: Connection) -> None:
            nonlocal transport
            if not is_current():
                self._net.close(connection)
                return
            del self._probes[address]
            transport = cast("Transport", _Transport(self._net, connection))
            self._transports[address] = transport
            self.network.on_opened(address)

        def on_close(reason: str) -> None:
            if is_current():
                self._drop(address)
                self.network.on_closed(address, reason, self.clock.monotonic_ms())

        def read(frames: Frames) -> None:
            if is_current() and not (_is_pulse(frames) and self._net.loses_pulse()):
                received = self._on_message(address, frames, self.clock.monotonic_ms())
                self._net.responses[f"{received.name.lower()} response"] += 1

        self._net.connect(self, address, read, on_open, on_close)

    def _unwatch(self, transport: Transport) -> None:
        """Do nothing, because messages arrive as events."""
