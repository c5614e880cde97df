"""Apply users' byte rates to Produce and Fetch. No other request is ever delayed by a quota.

- A produce request waits, before it is appended, until the user is within their rate. If that takes
  too long, it is rejected with QUOTA_EXCEEDED, and so are the connection's requests behind it.
- A fetch waits in the same way, but only for as long as it would wait for records. Then it is
  answered without records. It is charged for the bytes that it returns.
"""

import logging
from collections.abc import Sequence
from functools import partial

import msgspec

from ringlog.broker.cluster.context import Context
from ringlog.broker.handlers.fetch import FetchHandler
from ringlog.broker.handlers.produce import MAX_TIMEOUT_MS
from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.broker.runtime.quotas import Resume, Throttle, Turn
from ringlog.client.errors import QuotaExceeded
from ringlog.client.protocol.messages import FetchRequest, Message, ProduceRequest, ProduceResponse
from ringlog.storage.types import Buffer

EMPTY_PRODUCE_WAIT_MS = 5_000
"""The wait of a request that names no timeout, such as the producer's empty probe."""

MIN_FETCH_WAIT_MS = 100
"""Even a fetch that asks not to wait does so for this long, so that its client cannot spin."""

USER_SHARE = 8
"""One user's waiting requests may take `max_request_bytes` divided by this number."""

_log = logging.getLogger(__name__)


class _DelayedProduce(ObservedReply):
    """Tells the producer how long its request waited."""

    def __init__(self, reply: Reply, waited_ms: int) -> None:
        super().__init__(reply)
        self._waited_ms = waited_ms

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        assert isinstance(body, ProduceResponse)
        super().send(ProduceResponse(body.results, self._waited_ms), frames)


class _ChargedFetch(ObservedReply):
    """Charges the returned records to a throttle."""

    def __init__(self, reply: Reply, throttle: Throttle) -> None:
        super().__init__(reply)
        self._throttle = throttle

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        self._throttle.charge(sum(map(len, frames)))
        super().send(body, frames)


class ThrottledHandlers:
    """The Produce and Fetch handlers behind the users' throttles."""

    def __init__(self, context: Context, produce: Handler, fetch: FetchHandler) -> None:
        self._runtime = context.runtime
        self._config = context.config
        self._quotas = context.quotas
        self._produce = produce
        self._fetch = fetch
        self._log = LimitedLog(_log)

    def produce(
        self, request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Append the batches when the user's quota allows it."""
        throttle = self._quotas.throttle(reply.user, "in")
        if throttle is None:
            self._produce(request, frames, reply, now_ms)
            return
        # Waiting requests count towards max_request_bytes, and must leave room for other users.
        limit_bytes = self._config.max_request_bytes
        if throttle.waiting_bytes >= limit_bytes // USER_SHARE or (
            throttle.delay_ms() and self._quotas.waiting_bytes >= limit_bytes // 2
        ):
            raise _exceeded(reply.user, throttle)

        def resume(turn: Turn) -> None:
            if not turn.passed:
                raise _exceeded(reply.user, throttle)
            delayed = _DelayedProduce(reply, turn.waited_ms)
            self._produce(request, frames, delayed, self._runtime.now_ms())

        # Answer well before the client gives up, or it would send the batches a second time.
        wait_ms = min(request.timeout_ms, MAX_TIMEOUT_MS) // 2 or EMPTY_PRODUCE_WAIT_MS
        size_bytes = sum(map(len, frames))
        throttle.acquire(reply.sender, size_bytes, partial(self._resume, reply, resume), wait_ms)

    def fetch(
        self, request: FetchRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Return at most one second of the user's quota, or one batch, when the quota allows it."""
        throttle = self._quotas.throttle(reply.user, "out")
        if throttle is None:
            self._fetch.handle(request, frames, reply, now_ms)
            return

        def resume(turn: Turn) -> None:
            rest = msgspec.structs.replace(request, max_wait_ms=wait_ms - turn.waited_ms)
            allowed_bytes = (throttle.rate() or None) if turn.passed else 0
            charged = _ChargedFetch(reply, throttle)
            self._fetch.handle(rest, frames, charged, now_ms, allowed_bytes=allowed_bytes)

        wait_ms = min(request.max_wait_ms, self._config.fetch_max_wait_ms)
        then = partial(self._resume, reply, resume)
        throttle.acquire(reply.sender, 0, then, max(wait_ms, MIN_FETCH_WAIT_MS))

    def _resume(self, reply: Reply, resume: Resume, turn: Turn) -> None:
        """Run the rest of a handler. As in the dispatcher, an exception becomes the response."""
        try:
            resume(turn)
        except Exception as error:  # noqa: BLE001 no request may stop the broker
            if not is_known(error):
                text = "a throttled request failed; this is a bug of the broker, please report it"
                self._log.failure("handler failures", error, self._runtime.monotonic_ms(), text)
            if not reply.done:
                reply.fail(broker_error(error))


def _exceeded(user: str, throttle: Throttle) -> QuotaExceeded:
    return QuotaExceeded(
        f"user {user} is sending faster than the quota of {throttle.rate()} bytes per second",
        hint=f"send less, or run: ringlog quota set {user} --bytes-in RATE",
    )
