"""The broker's internal client, through which group coordinators reach partition leaders.

It uses the ordinary client protocol and the client listener, so leaders need no special handling
for coordinators. Each request's callback runs exactly once, on the reactor thread, and never inside
`request`. The underlying client is created on first use, so a broker without consumer groups has
none.

The client follows leaders itself: any error that shows a moved leader refreshes its metadata. The
error of a single partition is still returned at once, so that callers can report it and retry.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.network.connections import COORDINATOR_ID
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import NoBrokerReachable, RinglogError
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import Request, Response, Route
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.credentials import Credentials
from ringlog.storage.types import Buffer

OnResponse = Callable[[Response], None]


class InternalClient(Protocol):
    """Sends client requests to any broker, including this one."""

    def request(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
    ) -> None:
        """Send a request, retrying until the timeout, and pass the result to `on_done`."""

    def close(self) -> None:
        """Close the client. Pending requests either fail or never call back."""


class NullInternalClient:
    """An `InternalClient` that fails every request with NoBrokerReachable."""

    def __init__(self, shell: Runtime) -> None:
        self._runtime = shell

    def request(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
    ) -> None:
        """Post a NoBrokerReachable error to `on_done`."""
        del route, body, frames, timeout_ms
        answer = Response(error=NoBrokerReachable("this broker has no internal client"), sent=False)
        self._runtime.post(partial(on_done, answer))

    def close(self) -> None:
        """Do nothing."""


class NetworkInternalClient:
    """The `InternalClient` of a real broker, built on the client library."""

    def __init__(
        self,
        shell: Runtime,
        bootstrap: Callable[[], Sequence[str]],
        credentials: Credentials | None = None,
    ) -> None:
        """`bootstrap` is called once for the bootstrap addresses, with this broker's first."""
        self._runtime = shell
        self._bootstrap = bootstrap
        self._credentials = credentials
        self._client: Client | None = None
        self._closed = False

    def request(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
    ) -> None:
        """Send a request, retrying until the timeout, and post the result to `on_done`."""

        def answered(answer: Response, _now_ms: int) -> None:
            self._runtime.post(partial(on_done, answer))

        request = Request(route, body, frames, timeout_ms=timeout_ms, on_done=answered)
        try:
            self._ensure_client().submit(request)
        except RinglogError as error:
            self._runtime.post(partial(on_done, Response(error=error, sent=False)))

    def close(self) -> None:
        """Close the client without waiting for it, since the process is about to exit."""
        self._closed = True
        if self._client is not None:
            self._client.close(0)

    def _ensure_client(self) -> Client:
        if self._client is None:
            config = ClientConfig(
                tuple(self._bootstrap()), client_id=COORDINATOR_ID, credentials=self._credentials
            )
            self._client = Client(config)
            if self._closed:
                self._client.close(0)
        return self._client


def own_address(listen: str, advertise: str) -> str:
    """Return the internal client's bootstrap address: `listen`, or `advertise` for a wildcard."""
    host, _, _ = listen.rpartition(":")
    return advertise if host in {"0.0.0.0", "[::]", "::"} else listen  # noqa: S104 compared only
