"""The client inside a simulated broker: how its coordinators ask the leaders of other partitions.

Owns one client per life of the broker, and the way of its answers back. Must not know what is
asked, nor why.

Invariants:
    SCO1 Each question is answered at most once, as an event of the broker of its own, and never
        to another life of it (`broker.network.internal_client`, CO1).
    SCO2 The client shares the broker's place, clock and pauses, and dies with it.
"""

import random
from collections.abc import Sequence
from functools import partial

from ringlog.broker.network.internal_client import OnAnswer
from ringlog.client.network.requests import Answer, Request, Route
from ringlog.client.protocol.messages import Message
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.client_network import ClientNet
from ringlog.tools.simulator.cluster.client_process import BugWatcher, ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.process import Process

HAND_OVER_US = 20
"""From one thread of a broker to another."""


class SimulatedCourier:
    """See the module (`broker.network.internal_client.Courier`)."""

    def __init__(
        self, broker: Process, net: ClientNet, rng: random.Random, watcher: BugWatcher
    ) -> None:
        self._broker = broker
        self._net = net
        self._rng = rng
        self._watcher = watcher
        self._client: ClientProcess | None = None

    def ask(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnAnswer,
    ) -> None:
        """See `Courier`."""
        client, broker, life = self._started(), self._broker, self._broker.life

        def answered(answer: Answer, now_ms: int) -> None:
            del now_ms
            if broker.life == life:
                broker.later(HAND_OVER_US, Kind.CALL, partial(_tell, on_done), answer)

        request = Request(route, body, frames, timeout_ms=timeout_ms, on_done=answered)
        client.later(HAND_OVER_US, Kind.CALL, lambda _: client.submit(request))

    def refresh(self, topics: Sequence[str]) -> None:
        """See `Courier`."""
        client = self._client
        if client is not None:
            client.later(
                HAND_OVER_US,
                Kind.CALL,
                lambda _: client.post(lambda now_ms: client.session.refresh(topics, now_ms)),
            )

    def close(self) -> None:
        """See `Courier`."""
        if self._client is not None:
            self._client.vanish()
            self._client = None

    def pause(self) -> None:
        """The broker's process stands still."""
        if self._client is not None:
            self._client.pause()

    def go_on(self) -> None:
        """It goes on."""
        if self._client is not None:
            self._client.go_on()

    def _started(self) -> ClientProcess:
        if self._client is None:
            self._client = ClientProcess(
                self._broker.place,
                self._broker.events,
                self._broker.clock,
                net=self._net,
                rng=random.Random(self._rng.random()),  # noqa: S311  must be repeatable
                watcher=self._watcher,
            )
        return self._client


def _tell(on_done: OnAnswer, answer: Answer) -> None:
    on_done(answer)
