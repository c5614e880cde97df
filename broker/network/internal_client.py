"""The broker's internal client, through which group coordinators reach partition leaders.

It uses the ordinary client protocol, so leaders need no special handling for coordinators. It does
not use the addresses that are advertised to clients, which may work only from another network. It
reaches this broker at its bound address, and the others at their peer listeners
(`broker.cluster.relay` chooses the paths).

Each request's callback runs exactly once, on the reactor thread, and never inside `request`. The
underlying client is created on first use.

The client follows leaders itself: any error that shows a moved leader refreshes its metadata. The
error of a single partition is still returned at once, so that callers can report it and retry.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.network.connections import COORDINATOR_ID
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import NoBrokerReachable, RinglogError
from ringlog.client.network.io_thread import Client
from ringlog.client.network.paths import Paths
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
        retry: bool = True,
    ) -> None:
        """Send a request, with `retry` until the timeout, and pass the result to `on_done`."""

    def set_paths(self, paths: Paths) -> None:
        """Say how to reach the brokers from now on."""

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
        retry: bool = True,
    ) -> None:
        """Post a NoBrokerReachable error to `on_done`."""
        del route, body, frames, timeout_ms, retry
        answer = Response(error=NoBrokerReachable("this broker has no internal client"), sent=False)
        self._runtime.post(partial(on_done, answer))

    def set_paths(self, paths: Paths) -> None:
        """Do nothing."""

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
        """`bootstrap` returns the bootstrap addresses, with this broker's first."""
        self._runtime = shell
        self._bootstrap = bootstrap
        self._credentials = credentials
        self._client: Client | None = None
        self._paths = Paths()
        self._followers: list[Client] = []
        """The clients that follow `set_paths`."""
        self._closed = False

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
        """Send a request, with `retry` until the timeout, and post the result to `on_done`."""

        def answered(answer: Response, _now_ms: int) -> None:
            self._runtime.post(partial(on_done, answer))

        request = Request(route, body, frames, timeout_ms=timeout_ms, on_done=answered, retry=retry)
        try:
            self._ensure_client().submit(request)
        except RinglogError as error:
            self._runtime.post(partial(on_done, Response(error=error, sent=False)))

    def set_paths(self, paths: Paths) -> None:
        """Say how to reach the brokers from now on."""
        self._paths = paths
        for client in self._followers:
            try:
                client.post(partial(client.network.set_paths, paths))
            except RinglogError:  # it is closed or could not start, so it has no thread
                client.network.metadata.paths = paths

    def close(self) -> None:
        """Close the client without waiting for it, since the process is about to exit."""
        self._closed = True
        if self._client is not None:
            self._client.close(0)

    def new_client(self) -> Client:
        """Return a blocking client that takes the same paths. The caller closes it."""
        config = ClientConfig(
            tuple(self._bootstrap()), client_id=COORDINATOR_ID, credentials=self._credentials
        )
        client = Client(config)
        client.network.metadata.paths = self._paths  # its thread has not started yet
        self._followers.append(client)
        return client

    def _ensure_client(self) -> Client:
        if self._client is None:
            self._client = self.new_client()
            if self._closed:
                self._client.close(0)
        return self._client


def own_address(listen: str) -> str:
    """Return the address at which a broker reaches its own listener: loopback for a wildcard."""
    host, _, port = listen.rpartition(":")
    if not Endpoint(host.strip("[]"), 0).is_wildcard:
        return listen
    # ZeroMQ's IPv6 wildcard also accepts IPv4, and a container may have no IPv6 loopback.
    return f"127.0.0.1:{port}"
