"""Metadata lookups for the topics that a producer sends to.

- Each topic has at most one lookup in progress. It continues after its callers have timed out, so a
  later `send` finds the topic however small `max_block_ms` is.
- A caller that has time left is not failed by a lookup that started before its call, unless no
  broker is reachable. It starts a new lookup instead.
- A lookup is reported as a broker problem only after `PATIENCE_MS`, or if no broker is reachable.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from ringlog.client.errors import (
    DeadlineExceeded,
    LeaderNotAvailable,
    NoBrokerReachable,
    RinglogError,
    own_copy,
)
from ringlog.client.health import Health
from ringlog.client.network.engine import Host, monotonic_ms
from ringlog.client.network.requests import ANY_BROKER, PATIENCE_MS, Answer, Request
from ringlog.client.producer.accumulator import Topic
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.runtime.future import Completion

FRESH_MS = 1_000
"""How long a lookup's result is reused for callers that cannot wait for a new lookup."""

MAX_KEPT = 1024
"""Maximum number of cached lookup results, since topic names may come from untrusted input."""


class LookUp(Completion):
    """A metadata lookup for one topic."""

    __slots__ = ("begun_ms", "ended_ms", "is_asked", "name", "outcome", "request")

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.begun_ms = self.ended_ms = monotonic_ms()
        self.is_asked = False
        self.outcome: Topic | RinglogError | None = None
        self.request: Request | None = None
        """The metadata request, while it is in progress."""

    @property
    def is_final(self) -> bool:
        """True if a caller that joined late would gain nothing by starting a new lookup."""
        return not self.done or isinstance(self.outcome, NoBrokerReachable)


class LookUps:
    """A producer's topic lookups. Thread-safe and lock-free, since signal handlers may send."""

    def __init__(
        self, client: Host, max_block_ms: int, learn: Callable[[str, Answer], Topic]
    ) -> None:
        """Create an empty set of lookups.

        `learn(name, answer)` runs on the I/O thread. It returns the topic or raises the response's
        error.
        """
        self.under_way: dict[str, LookUp] = {}
        self._last: OrderedDict[str, LookUp] = OrderedDict()
        self._client = client
        self._max_block_ms = max_block_ms
        self._learn = learn

    def join(self, name: str) -> tuple[LookUp, bool]:
        """Start or join the lookup of a topic. Return it, and True if this call started it."""
        new = LookUp(name)
        look = self.under_way.setdefault(name, new)
        try:
            # Every caller posts the request, in case Ctrl-C interrupted the first one here.
            self._client.post(partial(self._ask, look))
        except RinglogError:
            if not look.is_asked:
                self.under_way.pop(name, None)
            raise
        return look, look is new

    def topic_of(self, look: LookUp) -> Topic:
        """Return the topic for a caller that has finished waiting, or raise the lookup's error.

        If the lookup is still running, use a recent result or raise `DeadlineExceeded`.
        """
        last = look if look.done else self._last.get(look.name)
        if last is None or (last is not look and monotonic_ms() - last.ended_ms > FRESH_MS):
            raise self._not_yet(look, last)
        if isinstance(last.outcome, RinglogError):
            raise own_copy(last.outcome)
        assert last.outcome is not None, "a completed lookup has no result"
        return last.outcome

    def health(self) -> Health | None:
        """Return a health report if a lookup is delayed, or None."""
        for look in list(self.under_way.values()):
            if (trouble := self._trouble(look)) is not None:
                return Health("waiting", look.begun_ms, trouble.cause, trouble.hint)
        return None

    def _not_yet(self, look: LookUp, last: LookUp | None) -> DeadlineExceeded:
        text = f"no metadata for topic {look.name!r} within max_block_ms = {self._max_block_ms}"
        if (trouble := self._trouble(look)) is not None:
            return DeadlineExceeded(f"{text}: {trouble.cause}", hint=trouble.hint)
        if last is not None and isinstance(last.outcome, RinglogError):
            text += (
                f"; the previous lookup failed {monotonic_ms() - last.ended_ms} ms ago: "
                f"{last.outcome.cause}"
            )
        return DeadlineExceeded(
            text, hint="the lookup continues in the background; send again, or raise max_block_ms"
        )

    def _trouble(self, look: LookUp) -> RinglogError | None:
        error, waited_ms = self._client.session.out_of_reach, monotonic_ms() - look.begun_ms
        if error is not None or waited_ms < PATIENCE_MS:
            return error
        refusal = None if (request := look.request) is None else request.last_error
        if isinstance(refusal, LeaderNotAvailable):
            return refusal  # the topic is being created
        return DeadlineExceeded(
            f"no metadata response for topic {look.name!r} for {waited_ms} ms",
            hint="the brokers or the network are slow or unresponsive; check `ringlog "
            "cluster status`",
        )

    # -- Called from the I/O thread --

    def begin_anew(self) -> None:
        """Resend the lookups that were lost when an exception interrupted the event loop."""
        for look in dict.fromkeys([*self.under_way.values(), *self._last.values()]):
            if look.done:
                look.tell()
                continue
            look.is_asked = False
            self._ask(look, monotonic_ms())

    def _ask(self, look: LookUp, now_ms: int) -> None:
        if not look.is_asked:
            look.is_asked = True
            request = look.request = Request(
                ANY_BROKER,
                MetadataRequest([look.name], for_use=True),
                timeout_ms=max(self._max_block_ms, self._client.config.request_timeout_ms),
                on_done=partial(self._on_answer, look),
            )
            self._client.session.submit(request, now_ms)

    def _on_answer(self, look: LookUp, answer: Answer, now_ms: int) -> None:
        try:
            look.outcome = self._learn(look.name, answer)
        except RinglogError as error:
            look.outcome = error.with_traceback(None)
        look.ended_ms, look.request = now_ms, None
        for old in list(self._last.values()):
            # Drop expired results, which would keep a deleted topic's batches in memory.
            if isinstance(old.outcome, Topic) and old.done and now_ms - old.ended_ms > FRESH_MS:
                del self._last[old.name]
        self._last[look.name] = look
        self._last.move_to_end(look.name)
        if len(self._last) > MAX_KEPT:
            self._last.popitem(last=False)
        self.under_way.pop(look.name, None)
        look.complete()
