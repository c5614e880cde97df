"""A simulated client process that runs the production session and agents.

This module replaces the loop that `client.network.io_thread` runs on a thread. Like that loop, it
performs all work that is due after each event.
"""

import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol, cast

from ringlog import __version__
from ringlog.client.network.io_thread import Agent, Client
from ringlog.client.network.network_client import NetworkClient
from ringlog.client.network.pool import Close, Completed, Effect, Open, Send
from ringlog.client.network.requests import Request
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.client_network import ClientNetwork, Connection
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.network import Frames
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action

REQUEST_TIMEOUT_MS = 6_000


class ClientObserver(Protocol):
    """Receives unexpected exceptions from simulated clients."""

    def on_client_bug(self, client: "ClientProcess", error: Exception) -> None:
        """Report an unexpected exception in a client."""


class ClientProcess(Process):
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
        super().__init__(name, events, clock)
        self.rng = rng
        self.config = ClientConfig(
            tuple(net.brokers), client_id=name, request_timeout_ms=REQUEST_TIMEOUT_MS
        )
        self.network = NetworkClient(self.config, rng, client_version=__version__)
        self.forked = False
        self.on_idle: Callable[[], bool] = lambda: False
        """Application hook, called when the I/O loop is idle. Returning True reruns the loop."""
        self._net = net
        self._observer = observer
        self._agents: list[Agent] = []
        self._inbox: deque[Callable[[int], None]] = deque()
        self._connections: dict[str, Connection] = {}
        self._attempts: dict[str, int] = {}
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
        try:
            action(argument)
            due_ms = self._run_until_idle()
            while self.on_idle():
                due_ms = self._run_until_idle()
        except Exception as error:  # noqa: BLE001  any exception is a bug in the client
            self._observer.on_client_bug(self, error)
            return
        if due_ms is not None:
            due_us = self.clock.due_us(due_ms)
            if self._wake_us < 0 or due_us < self._wake_us:
                self._wake_us = due_us
                self.later_at(due_us, Kind.TIMER, self._wake, due_us)

    def _wake(self, _: object) -> None:
        self._wake_us = -1

    def _run_until_idle(self) -> int | None:
        session, now_ms = self.network, self.clock.monotonic_ms()
        while True:
            while self._inbox:
                self._inbox.popleft()(now_ms)
            due_ms = session.next_deadline_ms()
            if due_ms is not None and due_ms <= now_ms:
                session.on_deadline(now_ms)
            deadlines = [agent.tick(now_ms) for agent in self._agents]
            effects = session.take_effects()
            for effect in effects:
                self._execute(effect, now_ms)
            # As in `Engine`, the agents do not run again just because they sent something.
            if all(isinstance(effect, Send) for effect in effects) and not self._inbox:
                deadlines.append(session.next_deadline_ms())
                return min((when for when in deadlines if when is not None), default=None)

    def _execute(self, effect: Effect, now_ms: int) -> None:
        match effect:
            case Send(address, frames):
                self._send(address, frames)
            case Completed(request, answer):
                request.on_done(answer, now_ms)
            case Open(address):
                self._open(address)
            case Close(address):
                self._close(address)

    # -- connections -------------------------------------------------------------------------

    def _send(self, address: str, frames: Sequence[Buffer]) -> None:
        connection = self._connections.get(address)
        if connection is not None:
            self.events.record_output(bytes(frames[0]), f"-> {address}")
            connection.to_broker.send([bytes(frame) for frame in frames])

    def _open(self, address: str) -> None:
        attempt = self._attempts[address] = self._attempts.get(address, 0) + 1

        def on_open(connection: Connection) -> None:
            if self._attempts[address] != attempt:
                self._net.close(connection)
                return
            self._connections[address] = connection
            self.network.on_opened(address)

        def on_close(reason: str) -> None:
            if self._attempts[address] == attempt:
                self._connections.pop(address, None)
                self.network.on_closed(address, reason, self.clock.monotonic_ms())

        def read(frames: Frames) -> None:
            if self._attempts[address] == attempt:
                self.network.on_message(address, frames, self.clock.monotonic_ms())

        self._net.connect(self, address, read, on_open, on_close)

    def _close(self, address: str) -> None:
        self._attempts[address] = self._attempts.get(address, 0) + 1
        connection = self._connections.pop(address, None)
        if connection is not None:
            self._net.close(connection)
