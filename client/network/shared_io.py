"""Many consumers on one I/O thread and a few connections.

A `SharedClient` is one consumer's view of a *lane*, which is an engine with one connection to each
broker. The *hub* is the I/O thread that drives all lanes.

- A broker answers the requests of a connection in any order, so a long poll delays no other
  request. It does count towards `max_session_requests`, which is why a lane has few clients.
- Members of one group get different lanes while there are enough. A connection's pings keep only
  one member of a group alive while a job holds the GIL.
- A connection has only one fetch session, so the clients of a lane send ordinary fetches.
- A client's agents run only after its own events, so an idle client costs the others nothing.
- The hub starts with its first client, and stops with its last.
"""

import contextlib
import sys
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import cast

from ringlog.client.errors import BrokerError, RinglogError
from ringlog.client.network.connections.traffic import TransferState
from ringlog.client.network.engine import Engine, closed_error
from ringlog.client.network.io_thread import Client
from ringlog.client.network.network_client import NetworkClient
from ringlog.client.network.requests import Request, Response
from ringlog.client.protocol.groups import FAILING, LEAVING, GroupHeartbeatRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.future import Completion
from ringlog.client.runtime.signal_safe import RLock

MAX_CLIENTS = 32
"""Clients per lane. Each has up to about five requests pending, and the default limit is 256."""
FEW_CLIENTS, FEW_LANES = 4, 16
"""The first lanes get few clients each, which suits even the lowest `max_session_requests`."""
LONG_POLL_MS = 20_000
"""How long the broker may still hold the requests of a client that has closed.

The longest are a held fetch (`HOLD_MS`) and an acquire (`ACQUIRE_WAIT_MS`).
"""
PING_MS = 1_000

_NEVER_MS = sys.maxsize


class SharedIo:
    """Creates clients that share I/O. Those with the same addresses must have the same key."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._hub: _Hub | None = None
        self.gave_up_ms = -_NEVER_MS
        """When a consumer last closed without reaching the brokers."""

    def open(self, config: ClientConfig, group_id: str | None) -> Client:
        """Return a client that connects on first use. The caller must close it."""
        with self._lock:
            hub = self._hub
            if hub is not None and hub.config.bootstrap != config.bootstrap:
                hub = None  # `ringlog.testing` has moved this client, and others may have stayed
            if hub is None or not hub.users or hub.is_over:
                hub = self._hub = _Hub(replace(config, ping_ms=min(config.ping_ms, PING_MS)))
            client = SharedClient(config, hub, group_id, self._release)
            hub.users.add(client)
            return client

    def _release(self, client: SharedClient, timeout: float | None) -> None:
        with self._lock:
            client.hub.users.discard(client)
            is_last = not client.hub.users
        if is_last:
            client.hub.close(timeout)


class _Hub(Client):
    """The I/O thread. It has no connections of its own, and runs the lanes as its only agent."""

    def __init__(self, config: ClientConfig) -> None:
        super().__init__(config)
        self.users: set[SharedClient] = set()
        self.lanes: list[_Lane] = []
        self.attach(self)

    @property
    def is_over(self) -> bool:
        return self._failure is not None or self.forked

    def choose_lane(self, client: SharedClient, now_ms: int) -> _Lane:
        def crowding(lane: _Lane) -> tuple[bool, int]:
            groups = {other.group_id for other in lane.clients} - {None}
            return client.group_id in groups, len(lane.clients)

        lane = min((one for one in self.lanes if one.has_room(now_ms)), key=crowding, default=None)
        if lane is None or (len(self.lanes) < FEW_LANES and crowding(lane) >= (False, FEW_CLIENTS)):
            lane = _Lane(client.config, self)
            self.lanes.append(lane)
        return lane

    def tick(self, now_ms: int) -> int | None:
        due_ms = min([lane.run(now_ms) for lane in self.lanes], default=_NEVER_MS)
        return None if due_ms == _NEVER_MS else due_ms

    def on_client_ended(self, error: RinglogError) -> None:
        for lane in list(self.lanes):
            for client in list(lane.clients):
                client.end(error, 0)

    def _on_ready(self, ready: Mapping[object, int], now_ms: int) -> None:
        for lane in self.lanes:
            lane.read(ready, now_ms)


class _Lane(Client):
    """A client that uses the hub's thread, poller and ZeroMQ context instead of its own."""

    def __init__(self, config: ClientConfig, hub: _Hub) -> None:
        super().__init__(config)
        self._hub = hub
        self._poller, self._wake_out = hub._poller, hub._wake_out  # noqa: SLF001 same base class
        self._transport_factory = hub._transport_factory  # noqa: SLF001 same base class
        self.clients: list[SharedClient] = []
        self.due_ms = 0
        self._vacated_ms: deque[int] = deque()
        """For each closed client, when the broker will have answered its last long poll."""
        self._metadata_seen = 0
        self.attach(self)

    def has_room(self, now_ms: int) -> bool:
        while self._vacated_ms and self._vacated_ms[0] <= now_ms:
            self._vacated_ms.popleft()
        return len(self.clients) + len(self._vacated_ms) < MAX_CLIENTS

    def remove(self, client: SharedClient, now_ms: int, *, reconnect: bool) -> None:
        self.clients.remove(client)
        self._vacated_ms.append(now_ms + LONG_POLL_MS)
        self.due_ms = 0
        if not self.clients:
            self._hub.lanes.remove(self)
            Engine._end(self, closed_error())  # noqa: SLF001 the hub's sockets must stay open
        elif reconnect:
            for address in list(self._transports):
                self._drop(address, PING_MS)
                self.network.on_closed(address, "a group member could not leave", now_ms)

    def run(self, now_ms: int) -> int:
        if self.due_ms <= now_ms or self._inbox:
            due_ms = self._run_due(now_ms)
            self.due_ms = _NEVER_MS if due_ms is None else due_ms
        return self.due_ms

    def read(self, ready: Mapping[object, int], now_ms: int) -> None:
        if any(one.dealer in ready or one.monitor in ready for one in self._transports.values()):
            self.due_ms = 0
            self._on_ready(ready, now_ms)

    def tick(self, now_ms: int) -> int | None:
        seen, self._metadata_seen = self._metadata_seen, self.network.metadata_responses
        for client in self.clients:
            if client.due_ms <= now_ms or seen != self._metadata_seen:
                client.step(now_ms)
        return min([client.due_ms for client in self.clients], default=None)

    def on_client_ended(self, error: RinglogError) -> None:
        """Do nothing, because a lane ends after its last client."""

    def _transit(self, address: str, now_ms: int) -> TransferState:
        found = super()._transit(address, now_ms)
        for client in self.clients:
            client._last_transfer_ms = self._last_transfer_ms  # noqa: SLF001 same base class
        return found


class _Requests:
    """One client's view of a `NetworkClient`, which knows the requests that are its own."""

    has_completions = False  # those of other clients would not make this one's agents run again

    def __init__(self, network: NetworkClient, on_event: Callable[[], None]) -> None:
        self.network = network
        self.is_leaving = False
        """Whether the broker has yet to confirm that the group member has left."""
        self._on_event = on_event
        self._pending: dict[Request, Callable[[Response, int], None]] = {}

    def __getattr__(self, name: str) -> object:
        return getattr(self.network, name)

    def submit(self, request: Request, now_ms: int) -> None:
        self._pending[request] = request.on_done
        request.on_done = partial(self._on_done, request)
        self.is_leaving |= _leaves_group(request)
        self.network.submit(request, now_ms)

    def _on_done(self, request: Request, response: Response, now_ms: int) -> None:
        if (on_done := self._pending.pop(request, None)) is not None:
            if self.is_leaving and _leaves_group(request):
                self.is_leaving = not isinstance(response.error, BrokerError | None)
            self._on_event()
            on_done(response, now_ms)

    def withdraw_all(self, error: RinglogError, now_ms: int) -> list[Callable[[], None]]:
        """Stop the pending requests, and return the calls that fail them with `error`."""
        pending, self._pending = self._pending, {}
        for request in pending:
            self.network.withdraw(request)
        return [
            partial(on_done, Response(error=error, sent=one.sent, lost=one.sent), now_ms)
            for one, on_done in pending.items()
        ]


def _leaves_group(request: Request) -> bool:
    body = request.body
    return isinstance(body, GroupHeartbeatRequest) and body.member_epoch in {LEAVING, FAILING}


class SharedClient(Client):
    """A client whose agents run on the hub's thread, and whose requests go through a lane."""

    def __init__(
        self,
        config: ClientConfig,
        hub: _Hub,
        group_id: str | None,
        release: Callable[[SharedClient, float | None], None],
    ) -> None:
        super().__init__(config)
        self.hub = hub
        self.group_id = group_id
        self.due_ms = 0
        """When the agents must run next."""
        self._release = release
        self._lane: _Lane | None = None
        self._unconnected = self.network
        """Stands in for the lane's network client before the first call, and after the end."""
        self._requests = _Requests(self.network, self._run_soon)
        self.network = cast("NetworkClient", self._requests)
        self._ended = Completion()

    def post(self, fn: Callable[[int], None], after_ms: int = 0) -> None:
        """See `Client.post`."""
        if self._thread is None and self._failure is None:
            self.hub._start()  # noqa: SLF001 same base class
            self._thread = self.hub._thread  # noqa: SLF001 same base class
        if self._failure is not None and not self.forked:
            raise self._failure.with_traceback(None)
        self.hub.post(partial(self._call, fn), after_ms)

    def close(self, timeout: float | None = None) -> None:
        """Fail this client's pending requests with ClientClosed. Idempotent."""
        if self.forked:
            return
        if self._thread is None:
            super().close()
        else:
            self._stopping = True
            with contextlib.suppress(RinglogError):  # the hub has stopped, and ended its clients
                self.hub.post(partial(self.end, closed_error()))
                if not (self.is_io_thread or sys.is_finalizing()):
                    self._ended.wait(timeout)
        self._release(self, timeout)

    # -- Called on the I/O thread -----------------------------------------------------------

    def _call(self, fn: Callable[[int], None], now_ms: int) -> None:
        if self.hub.is_over:
            self.end(self.hub._failure or closed_error(), now_ms)  # noqa: SLF001 same base class
        if self._failure is not None:
            self._inbox.append(fn)
            self._drain_inbox()
            return
        if self._lane is None:
            self._lane = self.hub.choose_lane(self, now_ms)
            self._lane.clients.append(self)
            self._requests.network = self._lane.network
        self._run_soon()
        fn(now_ms)

    def _run_soon(self) -> None:
        self.due_ms = 0
        if self._lane is not None:
            self._lane.due_ms = 0

    def step(self, now_ms: int) -> None:
        """Run the agents."""
        deadlines = [agent.tick(now_ms) for agent in self._agents]
        self.due_ms = min([when for when in deadlines if when is not None], default=_NEVER_MS)

    def end(self, error: RinglogError, now_ms: int) -> None:
        """Leave the lane, and fail all pending and future requests with `error`."""
        if self._failure is not None:
            return
        self._failure = error
        failures = self._requests.withdraw_all(error, now_ms)
        self._requests.network = self._unconnected
        if (lane := self._lane) is not None:
            self._lane = None
            # The connection's pings would keep a member alive whose leave request was lost.
            reconnect = self._requests.is_leaving
            failures.append(partial(lane.remove, self, now_ms, reconnect=reconnect))
        for call in failures:
            self._call_logging_errors(call)
        Engine._end(self, error)  # noqa: SLF001 it has no sockets of its own
        self._ended.complete()
