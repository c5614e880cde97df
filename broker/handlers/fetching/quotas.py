"""Apply users' byte rates to Fetch. Only Produce, in `produce_admission`, is also throttled.

A fetch waits until the user is within their rate, but only for as long as it would wait for
records. Then it is answered without records. It is charged for the bytes that it returns. It gets
interim responses only while the user is within their rate.
"""

import logging
from collections.abc import Sequence
from functools import partial

import msgspec

from ringlog.broker.cluster.context import Context
from ringlog.broker.handlers.fetching.fetch import FetchHandler
from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.broker.runtime.interface import Reply
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.broker.runtime.quotas import Resume, Throttle, Turn
from ringlog.client.protocol.messages import FetchRequest, FetchResponse, Message
from ringlog.storage.types import Buffer

MIN_FETCH_WAIT_MS = 100
"""Even a fetch that asks not to wait does so for this long, so that its client cannot spin."""

_log = logging.getLogger("ringlog.broker.handlers.quotas")


class _ChargedFetch(ObservedReply):
    """Charges the returned records to a throttle."""

    def __init__(self, reply: Reply, throttle: Throttle, *, is_held: bool) -> None:
        super().__init__(reply)
        self._throttle = throttle
        self._is_held = is_held

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        self._throttle.charge(sum(map(len, frames)))
        if self._is_held and isinstance(body, FetchResponse):
            body.held_by_quota = self._throttle.rate()
        super().send(body, frames)

    def send_interim(self, body: Message, frames: Sequence[Buffer]) -> bool:
        if self._throttle.delay_ms() or not self._reply.send_interim(body, frames):
            return False
        self._throttle.charge(sum(map(len, frames)))
        return True


class ThrottledFetch:
    """The Fetch handler behind the users' throttles."""

    def __init__(self, context: Context, fetch: FetchHandler) -> None:
        self._runtime = context.runtime
        self._config = context.config
        self._quotas = context.quotas
        self._fetch = fetch
        self._log = LimitedLog(_log)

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
            charged = _ChargedFetch(reply, throttle, is_held=not turn.passed)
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
