"""What a Kafka request handler works with: its `Call` and the `Gateway`.

A handler is a coroutine `async def handle(request, call)` that returns the response. It runs on the
reactor thread without asyncio, and may await only a `Pending`. It is never resumed inside the call
that completes the `Pending`, so it cannot re-enter the core. A handler reports errors in its
response. If it raises, its connection is closed and the broker keeps running.

`Call.native` and `Call.forward` enforce the user's ACLs. A handler that reads or changes the
broker's state in any other way must first call `Call.require` or `Call.allows`.
"""

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, cast

import msgspec

from ringlog.broker.cluster.context import Context
from ringlog.broker.core import BrokerCore
from ringlog.broker.handlers.admin.topics import MAX_TIMEOUT_MS
from ringlog.broker.kafka import schema
from ringlog.broker.kafka.codec import RequestHeader
from ringlog.broker.network.dispatch import WRITING_APIS
from ringlog.broker.runtime.coroutines import Pending
from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.broker.runtime.fair_queue import FairQueue
from ringlog.broker.runtime.interface import Handler as NativeHandler
from ringlog.broker.runtime.metrics import RequestMetrics
from ringlog.broker.security import permissions
from ringlog.client.errors import (
    BrokerError,
    BrokerStopping,
    NotAuthorized,
    RequestTimedOut,
    own_copy,
)
from ringlog.client.network.requests import API_OF, Response, Route
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.credentials import BROKER
from ringlog.registry.access import Operation, Resource
from ringlog.registry.model import RegistryState, TopicInfo
from ringlog.storage.types import Buffer

DEFAULT_TIMEOUT_MS = 30_000

MAX_THROTTLE_MS = 1_000
"""The longest pause that a client is asked to make, so that a raised quota takes effect soon."""


class Disconnect(Exception):
    """Closes the connection of the request being handled. The message gives the reason."""


class Task(msgspec.Struct):
    """A request that has begun, and then its response."""

    version: int
    correlation_id: int
    size_bytes: int
    overlaps: bool = False
    """Whether the Produce requests behind it may begin. Others always wait."""
    coroutine: Coroutine[Any, None, schema.Message | None] | None = None
    response: list[Buffer] | None = None


class Client(Protocol):
    """The connection that a request arrived on."""

    sender: bytes
    """A unique identifier."""
    serial: int
    """Higher for a newer connection."""
    host: str
    """The client's IP address."""
    is_open: bool
    is_encrypted: bool
    is_external: bool
    """Whether the client connected to `kafka_external_listen`."""
    user: str
    """The user who has logged in, or empty."""
    is_ending: bool
    """Set by a handler to close the connection after its response."""
    state: dict[str, Any]
    """What handlers remember about this connection, under keys of their choice."""

    @property
    def available_bytes(self) -> int:
        """The number of record bytes that a response may have now."""

    def has_hung_up(self) -> bool:
        """Return True if the connection is closed, even if `is_open` does not show it yet."""

    def finish(self, task: Task, response: list[Buffer]) -> None:
        """End a task with its encoded response. This never raises or begins another request."""

    def resume_later(self, task: Task) -> None:
        """Run the task's coroutine in the connection's next turn."""

    def allow_overlap(self, task: Task) -> None:
        """Let the Produce requests behind the task begin."""


class NativeReply[M: Message](Pending[M]):
    """The `Reply` that a native handler gets. Awaiting it gives the body or raises BrokerError."""

    __slots__ = ("_api_key", "_began_s", "_client", "_metrics", "frames")

    def __init__(
        self, client: Client, metrics: RequestMetrics | None = None, api_key: int = -1
    ) -> None:
        super().__init__()
        self._metrics, self._api_key = metrics, api_key
        self._began_s = metrics.clock_s() if metrics else 0.0
        self._client = client
        self.frames: Sequence[Buffer] = ()
        """The response's payload frames."""

    @property
    def sender(self) -> bytes:
        """The identifier of the connection."""
        return self._client.sender

    @property
    def user(self) -> str:
        """The user who has logged in, or empty."""
        return self._client.user

    @property
    def is_connected(self) -> bool:
        """False once the connection is closed."""
        return self._client.is_open

    @property
    def available_bytes(self) -> int:
        """The number of record bytes that the response may have now."""
        return self._client.available_bytes

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        """Complete the request."""
        self.frames = frames
        if self._metrics:
            self._metrics.add(self._api_key, None, body, self._began_s)
        self.complete(cast("M", body))

    def send_interim(self, body: Message, frames: Sequence[Buffer]) -> bool:
        """Refuse, because a Kafka request has exactly one response."""
        del body, frames
        return False

    def fail(self, error: BrokerError) -> None:
        """Fail the request."""
        if self._metrics:
            self._metrics.add(self._api_key, error.info(), None, self._began_s)
        # The core may fail many requests with one instance, which must not collect tracebacks.
        self.complete(None, own_copy(error))


class Gateway:
    """The broker, as the handlers of all connections see it."""

    def __init__(self, context: Context, core: BrokerCore) -> None:
        self.context = context
        self.core = core
        self.handlers = core.handlers()
        self.workers = FairQueue(context.runtime, threads=1)
        self.login_workers = FairQueue(context.runtime, threads=1)
        """Runs TLS handshakes and password checks, so that a flood of them delays nothing else."""
        self.authorizer = context.authorizer
        self.requires_login = context.authorizer is not None
        self.is_switching = bool(context.config.broker_key) and not self.requires_login
        """Whether TLS and the login are optional, because the cluster is switching to keys."""
        self.stopping = False
        """Whether a shutdown has begun, after which native write requests are rejected."""
        self.is_abandoned = False
        """Whether the core has been abandoned, after which no request may reach it."""
        self._indexed: RegistryState | None = None
        self._by_uuid: dict[bytes, TopicInfo] = {}

    def topic_by_uuid(self, topic_uuid: bytes) -> TopicInfo | None:
        """Return the topic with this UUID, which Kafka calls the topic id."""
        view = self.context.registry.view()
        if view is not self._indexed:
            self._indexed = view
            self._by_uuid = {topic.topic_uuid: topic for topic in view.topics.values()}
        return self._by_uuid.get(topic_uuid)


class Call:
    """One Kafka request in progress."""

    __slots__ = ("client", "gateway", "header", "user")

    def __init__(self, gateway: Gateway, client: Client, header: RequestHeader) -> None:
        self.user = client.user
        self.gateway = gateway
        self.client = client
        self.header = header

    def allows(self, operation: Operation, resource: Resource, name: str = "") -> bool:
        """Return True if the user has a right. Use this to filter, since nothing is audited."""
        authorizer = self.gateway.authorizer
        return authorizer is None or authorizer.allows(self.user, operation, resource, name)

    def require(self, operation: Operation, resource: Resource, name: str = "") -> None:
        """Raise NotAuthorized, and audit it, unless the user has a right."""
        if self.gateway.authorizer is not None:
            self.gateway.authorizer.require(self.user, operation, resource, name)

    def refused_topics(self, operation: Operation, names: Iterable[str]) -> set[str]:
        """Return the topics on which the user lacks a right, and audit them."""
        refused = set()
        for name in set(names) if self.gateway.requires_login else ():
            try:
                self.require(operation, Resource.TOPIC, name)
            except NotAuthorized:
                refused.add(name)
        return refused

    def topic_by_uuid(self, topic_uuid: bytes) -> TopicInfo | None:
        """Return the topic with this id, unless the user may not see it."""
        topic = self.gateway.topic_by_uuid(topic_uuid)
        is_visible = topic and self.allows(Operation.DESCRIBE, Resource.TOPIC, topic.name)
        return topic if is_visible else None

    def throttle_time_ms(self, direction: str) -> int:
        """Return how long the client should pause because of the user's quota, `in` or `out`."""
        throttle = self.gateway.context.quotas.throttle(self.user, direction)
        return 0 if throttle is None else min(throttle.delay_ms(), MAX_THROTTLE_MS)

    def as_broker(self) -> Call:
        """Return a copy for work that the broker does with its own rights."""
        call = Call(self.gateway, self.client, self.header)
        call.user = BROKER
        return call

    def native[M: Message](self, request: Message, response: type[M]) -> NativeReply[M]:
        """Start a native request on this broker. `response` is the type of its response."""
        del response
        gateway, key = self.gateway, API_OF[type(request)]
        reply: NativeReply[M] = NativeReply(self.client, gateway.core.metrics.requests, key)
        try:
            if gateway.is_abandoned or (gateway.stopping and key in WRITING_APIS):
                raise BrokerStopping("the broker is shutting down", hint="try again in a moment")
            handler: NativeHandler = gateway.handlers[key]
            if gateway.authorizer is not None:
                handler = partial(permissions.serve, gateway.authorizer, self.user, handler)
            handler(request, [], reply, gateway.context.runtime.now_ms())
        except Exception as error:
            if not is_known(error):
                raise
            reply.fail(broker_error(error))
        return reply

    def forward[M: Message](
        self, route: Route, request: Message, response: type[M], timeout_ms: int
    ) -> Pending[M]:
        """Start a native request on the broker that `route` selects, retrying until the timeout.

        That broker sees only this broker's key, so the user's request is checked and audited here.
        """
        authorizer = self.gateway.authorizer
        record = permissions.audit_entry(authorizer, self.user, request) if authorizer else None
        pending: Pending[M] = Pending()

        def finish(body: M | None, error: BrokerError | None) -> None:
            if record is not None:
                record(error)
            pending.complete(body, error)

        def answered(answer: Response) -> None:
            error = answer.error
            if error is None and isinstance(answer.body, response):
                finish(answer.body, None)
            elif isinstance(error, BrokerError) and not answer.lost:
                finish(None, error)
            else:
                cause = f"the outcome of the forwarded request is unknown: {error}"
                finish(None, RequestTimedOut(cause))

        try:
            if authorizer is not None:
                permissions.check(authorizer, self.user, request)
        except NotAuthorized as error:
            finish(None, error)
            return pending
        self.gateway.context.internal_client.request(
            route, request, timeout_ms=timeout_ms, on_done=answered
        )
        return pending

    def next_turn(self) -> Pending[None]:
        """Let the broker do other work, between the costly rows of a long request."""
        return self.sleep_until(0)

    def sleep_until(self, monotonic_ms: int) -> Pending[None]:
        """Complete at this time, and no earlier than the broker's next turn."""
        pending: Pending[None] = Pending()
        self.gateway.context.runtime.call_at(monotonic_ms, lambda: pending.complete(None))
        return pending

    def on_worker[T](self, job: Callable[[], T], queue: FairQueue | None = None) -> Pending[T]:
        """Start `job` on a worker thread. Connections take turns."""
        pending: Pending[T] = Pending()
        (queue or self.gateway.workers).run(NativeReply(self.client), lambda: job, pending.complete)
        return pending


Handler = Callable[[Any, Call], Coroutine[Any, None, schema.Message | None]]
"""Handles a request and returns its response, or None if the client expects none."""

Handlers = Mapping[type[schema.Message], Handler]
"""Handlers by request class."""


def timeout_of(requested_ms: int) -> int:
    """Return the timeout for a native request.

    To Kafka, 0 or less means "start, but do not wait for the result". Waiting is a better answer.
    """
    return min(requested_ms, MAX_TIMEOUT_MS) if requested_ms > 0 else DEFAULT_TIMEOUT_MS
