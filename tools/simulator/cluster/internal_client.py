"""The client inside a simulated broker, which coordinators use to reach partition leaders.

The client shares the broker's network name and clock, pauses with it and dies with it. Each
response is delivered at most once, as a separate event of the broker, and never after the broker
has restarted.
"""

import random
from collections.abc import Sequence
from functools import partial

from ringlog.broker.network.internal_client import OnResponse
from ringlog.client.network.paths import Paths
from ringlog.client.network.requests import Request, Response, Route
from ringlog.client.protocol.messages import Message
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.client_process import ClientObserver, ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.links.client_network import ClientNetwork
from ringlog.tools.simulator.cluster.process import Process

THREAD_HANDOFF_US = 20
"""The time to pass a call from one thread of a broker to another."""


class SimulatedInternalClient:
    """Implements the broker's `InternalClient` interface on a simulated client process."""

    def __init__(
        self, broker: Process, net: ClientNetwork, rng: random.Random, observer: ClientObserver
    ) -> None:
        self._broker = broker
        self._net = net
        self._rng = rng
        self._observer = observer
        self._client: ClientProcess | None = None
        self._paths = Paths()

    def request(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
        retry: bool = True,
    ) -> None:
        """Send a request and call `on_done` with the response, as an event of the broker."""
        client, broker, generation = self._ensure_client(), self._broker, self._broker.generation

        def answered(answer: Response, now_ms: int) -> None:
            del now_ms
            if broker.generation == generation:
                broker.later(
                    THREAD_HANDOFF_US, Kind.CALL, partial(_deliver_response, on_done), answer
                )

        request = Request(route, body, frames, timeout_ms=timeout_ms, on_done=answered, retry=retry)
        client.later(THREAD_HANDOFF_US, Kind.CALL, lambda _: client.submit(request))

    def set_paths(self, paths: Paths) -> None:
        """Follow the relays. A simulated broker serves all requests at its client address."""
        self._paths = paths._replace(addresses={})
        if (client := self._client) is not None:
            change = partial(client.network.set_paths, self._paths)
            client.later(THREAD_HANDOFF_US, Kind.CALL, lambda _: client.post(change))

    def close(self) -> None:
        """Close the client and drop its pending requests."""
        if self._client is not None:
            self._client.kill()
            self._client = None

    def pause(self) -> None:
        """Pause the client together with its broker."""
        if self._client is not None:
            self._client.pause()

    def resume(self) -> None:
        """Resume the client together with its broker."""
        if self._client is not None:
            self._client.resume()

    def _ensure_client(self) -> ClientProcess:
        if self._client is None:
            self._client = ClientProcess(
                self._broker.name,
                self._broker.events,
                self._broker.clock,
                net=self._net,
                rng=random.Random(self._rng.random()),  # noqa: S311  must be repeatable
                observer=self._observer,
            )
            self._client.network.metadata.paths = self._paths
        return self._client


def _deliver_response(on_done: OnResponse, answer: Response) -> None:
    on_done(answer)
