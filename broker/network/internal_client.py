"""A client inside the broker: how a coordinator asks the leaders of other partitions.

Owns one client and the way of its answers back to the reactor thread. Must not know what is
asked, nor why. It speaks the protocol of clients, over the listener of clients: a coordinator
reads and writes records as anybody else, and a leader need not know coordinators.

Invariants:
    CO1 Each question is answered exactly once, on the reactor thread, never inside `ask`.
    CO2 Nothing runs before the first question: a broker without groups has no client.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.network.connections import COORDINATOR_ID
from ringlog.broker.runtime.interface import Shell
from ringlog.client.errors import NoBrokerReachable, RinglogError
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import Answer, Request, Route
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import Buffer

OnAnswer = Callable[[Answer], None]


class Courier(Protocol):
    """Asks brokers, this one among them. The simulator has one of its own."""

    def ask(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnAnswer,
    ) -> None:
        """Ask, with retries until the deadline; `on_done` gets the answer or the error."""

    def refresh(self, topics: Sequence[str]) -> None:
        """Look up anew who leads: an answer about one partition of many said that others do."""

    def close(self) -> None:
        """Stop. What is under way is answered with an error, or not at all."""


class NoCourier:
    """Of a broker that can ask nobody (`Courier`): each answer says so."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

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
        del route, body, frames, timeout_ms
        answer = Answer(error=NoBrokerReachable("this broker asks nobody"), sent=False)
        self._shell.post(partial(on_done, answer))

    def refresh(self, topics: Sequence[str]) -> None:
        """See `Courier`."""

    def close(self) -> None:
        """See `Courier`."""


class ClientCourier:
    """See the module (`Courier`). One per broker."""

    def __init__(self, shell: Shell, bootstrap: Callable[[], Sequence[str]]) -> None:
        """`bootstrap`: addresses to start from, this broker's own first; asked once."""
        self._shell = shell
        self._bootstrap = bootstrap
        self._client: Client | None = None
        self._closed = False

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

        def answered(answer: Answer, _now_ms: int) -> None:
            self._shell.post(partial(on_done, answer))

        request = Request(route, body, frames, timeout_ms=timeout_ms, on_done=answered)
        try:
            self._started().submit(request)
        except RinglogError as error:
            self._shell.post(partial(on_done, Answer(error=error, sent=False)))

    def refresh(self, topics: Sequence[str]) -> None:
        """See `Courier`."""
        client = self._client
        if client is not None and not self._closed:
            client.post(lambda now_ms: client.session.refresh(topics, now_ms))

    def close(self) -> None:
        """See `Courier`. Does not wait: the process ends soon."""
        self._closed = True
        if self._client is not None:
            self._client.close(0)

    def _started(self) -> Client:
        if self._client is None:
            config = ClientConfig(tuple(self._bootstrap()), client_id=COORDINATOR_ID)
            self._client = Client(config)
            if self._closed:
                self._client.close(0)
        return self._client


def own_address(listen: str, advertise: str) -> str:
    """Where a client inside the broker finds it: the listener, unless that is every address."""
    host, _, _ = listen.rpartition(":")
    return advertise if host in {"0.0.0.0", "[::]", "::"} else listen  # noqa: S104 compared only
