"""Metadata lookups for the topics that a producer sends to.

- Each topic has at most one lookup in progress. It continues after its callers have timed out, so a
  later `send` finds the topic however small `max_block_ms` is.
- A caller that has time left is not failed by a lookup that started before its call, unless no
  broker is reachable. It starts a new lookup instead.
- A lookup is reported as a broker problem only after `LEADER_CHECK_MS`, or if no broker is
  reachable.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from ringlog.client.errors import (
    AuthenticationFailed,
    DeadlineExceeded,
    LeaderNotAvailable,
    NoBrokerReachable,
    NotAuthorized,
    RinglogError,
    own_copy,
)
from ringlog.client.health import Health
from ringlog.client.network.engine import Host, monotonic_ms
from ringlog.client.network.requests import ANY_BROKER, LEADER_CHECK_MS, Request, Response
from ringlog.client.producer.batching.accumulator import Topic
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.runtime.future import Completion

FRESH_MS = 1_000
"""How long a lookup's result is reused for callers that cannot wait for a new lookup."""

MAX_CACHED = 1024
"""Maximum number of cached lookup results, since topic names may come from untrusted input."""


class TopicLookup(Completion):
    """A metadata lookup for one topic."""

    __slots__ = ("ended_ms", "is_sent", "name", "outcome", "request", "started_ms")

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.started_ms = self.ended_ms = monotonic_ms()
        self.is_sent = False
        self.outcome: Topic | RinglogError | None = None
        self.request: Request | None = None
        """The metadata request, while it is in progress."""

    @property
    def is_final(self) -> bool:
        """True if a caller that joined late would gain nothing by starting a new lookup."""
        return not self.done or isinstance(self.outcome, NoBrokerReachable)


class TopicLookups:
    """A producer's topic lookups. Thread-safe and lock-free, since signal handlers may send."""

    def __init__(
        self, client: Host, max_block_ms: int, learn: Callable[[str, Response], Topic]
    ) -> None:
        """Create an empty set of lookups.

        `learn(name, answer)` runs on the I/O thread. It returns the topic or raises the response's
        error.
        """
        self.in_progress: dict[str, TopicLookup] = {}
        self._last: OrderedDict[str, TopicLookup] = OrderedDict()
        self._client = client
        self._max_block_ms = max_block_ms
        self._learn = learn

    def join(self, name: str) -> tuple[TopicLookup, bool]:
        """Start or join the lookup of a topic. Return it, and True if this call started it."""
        new = TopicLookup(name)
        lookup = self.in_progress.setdefault(name, new)
        try:
            # Every caller posts the request, in case Ctrl-C interrupted the first one here.
            self._client.post(partial(self._send, lookup))
        except RinglogError:
            if not lookup.is_sent:
                self.in_progress.pop(name, None)
            raise
        return lookup, lookup is new

    def topic_of(self, lookup: TopicLookup) -> Topic:
        """Return the topic for a caller that has finished waiting, or raise the lookup's error.

        If the lookup is still running, use a recent result or raise `DeadlineExceeded`.
        """
        last = lookup if lookup.done else self._last.get(lookup.name)
        if last is None or (last is not lookup and monotonic_ms() - last.ended_ms > FRESH_MS):
            raise self._timeout_error(lookup, last)
        if isinstance(last.outcome, RinglogError):
            raise own_copy(last.outcome)
        assert last.outcome is not None, "a completed lookup has no result"
        return last.outcome

    def health(self) -> Health | None:
        """Return a health report if a lookup is delayed, or None."""
        for lookup in list(self.in_progress.values()):
            if (problem := self._problem(lookup)) is not None:
                return Health("waiting", lookup.started_ms, problem.cause, problem.hint)
        return None

    def _timeout_error(self, lookup: TopicLookup, last: TopicLookup | None) -> DeadlineExceeded:
        text = f"no metadata for topic {lookup.name!r} within max_block_ms = {self._max_block_ms}"
        if (problem := self._problem(lookup)) is not None:
            return DeadlineExceeded(f"{text}: {problem.cause}", hint=problem.hint)
        if last is not None and isinstance(last.outcome, RinglogError):
            text += (
                f"; the previous lookup failed {monotonic_ms() - last.ended_ms} ms ago: "
                f"{last.outcome.cause}"
            )
            if isinstance(last.outcome, AuthenticationFailed | NotAuthorized):
                return DeadlineExceeded(text, hint=last.outcome.hint)  # waiting would not help
        return DeadlineExceeded(
            text, hint="the lookup continues in the background; send again, or raise max_block_ms"
        )

    def _problem(self, lookup: TopicLookup) -> RinglogError | None:
        error, waited_ms = (
            self._client.network.unreachable_error,
            monotonic_ms() - lookup.started_ms,
        )
        if error is not None or waited_ms < LEADER_CHECK_MS:
            return error
        refusal = None if (request := lookup.request) is None else request.last_error
        if isinstance(refusal, LeaderNotAvailable):
            return refusal  # the topic is being created
        return DeadlineExceeded(
            f"no metadata response for topic {lookup.name!r} for {waited_ms} ms",
            hint="the brokers or the network are slow or unresponsive; check `ringlog "
            "cluster status`",
        )

    # -- Called from the I/O thread --

    def recover(self) -> None:
        """Resend the lookups that were lost when an exception interrupted the event loop."""
        for lookup in dict.fromkeys([*self.in_progress.values(), *self._last.values()]):
            if lookup.done:
                lookup.notify()
                continue
            lookup.is_sent = False
            self._send(lookup, monotonic_ms())

    def _send(self, lookup: TopicLookup, now_ms: int) -> None:
        if not lookup.is_sent:
            lookup.is_sent = True
            request = lookup.request = Request(
                ANY_BROKER,
                MetadataRequest([lookup.name], for_use=True, purpose="write"),
                timeout_ms=max(self._max_block_ms, self._client.config.request_timeout_ms),
                on_done=partial(self._on_response, lookup),
            )
            self._client.network.submit(request, now_ms)

    def _on_response(self, lookup: TopicLookup, response: Response, now_ms: int) -> None:
        try:
            lookup.outcome = self._learn(lookup.name, response)
        except RinglogError as error:
            lookup.outcome = error.with_traceback(None)
        lookup.ended_ms, lookup.request = now_ms, None
        for old in list(self._last.values()):
            # Drop expired results, which would keep a deleted topic's batches in memory.
            if isinstance(old.outcome, Topic) and old.done and now_ms - old.ended_ms > FRESH_MS:
                del self._last[old.name]
        self._last[lookup.name] = lookup
        self._last.move_to_end(lookup.name)
        if len(self._last) > MAX_CACHED:
            self._last.popitem(last=False)
        self.in_progress.pop(lookup.name, None)
        lookup.complete()
