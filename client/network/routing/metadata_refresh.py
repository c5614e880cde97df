"""Coalescing and rate limiting of metadata requests.

- Only one request is in flight. Topics wanted during that time go into the next request, up to
  `MAX_TOPICS_PER_REQUEST`, oldest first.
- A request starts at least half of `retry_backoff_ms` after the previous one ended.
- While responses bring no change, the delay stays at the second backoff step for about the length
  of an election, so that a new leader is found quickly. It then doubles, with jitter, up to
  `retry_backoff_max_ms`. A client without a leader thus ends up polling once or twice a second.
- After an established connection is lost, the backoff resets and the next request is delayed by a
  random part of `LOSS_SPREAD * retry_backoff_ms`. All clients of a broker lose it at the same
  moment, and should not hit the other brokers together.
"""

import random
from collections.abc import Callable, Iterable
from itertools import islice

from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.timers import TimedCall, Timers

LOSS_SPREAD = 2

MAX_TOPICS_PER_REQUEST = 4_000
"""This many topic names of maximum length fit in `framing.MAX_HEADER_BYTES`."""

ELECTION_POLLS = 30
"""The number of fast polls. At 50 to 100 ms each, they outlast the 2 s maximum election timeout."""

ELECTION_MS = 3000
"""The time limit for fast polling, so that slow responses from busy brokers do not prolong it."""

SendMetadataRequest = Callable[[list[str], int], None]
"""Sends a metadata request for (topics, now_ms). Its owner calls `on_ended` when it completes."""


class MetadataRefresher:
    """Decides when a `NetworkClient` sends metadata requests."""

    __slots__ = (
        "_backoff",
        "_election_end_ms",
        "_election_polls",
        "_in_flight",
        "_is_pending",
        "_next_ms",
        "_rng",
        "_send_request",
        "_timer",
        "_timers",
        "_unchanged_responses",
        "_wanted",
    )

    def __init__(
        self,
        backoff: Backoff,
        rng: random.Random,
        timers: Timers,
        send_request: SendMetadataRequest,
    ) -> None:
        self._backoff = backoff
        self._rng = rng
        self._timers = timers
        self._send_request = send_request
        self._wanted: dict[str, None] = {}
        self._is_pending = False
        self._in_flight = False
        self._next_ms = 0
        self._unchanged_responses = 0
        self._election_polls = 0
        self._election_end_ms = 0
        self._timer: TimedCall | None = None

    def schedule(self, topics: Iterable[str], now_ms: int) -> None:
        """Schedule a refresh of `topics` and the broker list as soon as the rate limit allows."""
        self._wanted.update(dict.fromkeys(topics))
        self._is_pending = True
        self._start(now_ms)

    def on_response(self, *, is_new: bool) -> None:
        """Record whether a metadata response, to any request, changed the cache."""
        self._unchanged_responses = 0 if is_new else self._unchanged_responses + 1

    def on_ended(self, now_ms: int) -> None:
        """Record that the refresh completed or failed, and schedule the next one if needed."""
        self._in_flight = False
        attempts = self._unchanged_responses + 1
        if self._unchanged_responses > 0:
            attempts = max(2, attempts - self._count_election_poll(now_ms))
        delay_ms = self._backoff.delay_ms(attempts, self._rng)
        self._next_ms = max(self._next_ms, now_ms + delay_ms)
        if self._is_pending:
            self._start(now_ms)

    def _count_election_poll(self, now_ms: int) -> int:
        """Count this unchanged response, and return how many are exempt from the backoff."""
        if self._unchanged_responses == 1:
            self._election_polls, self._election_end_ms = 0, now_ms + ELECTION_MS
        if self._election_polls < ELECTION_POLLS and now_ms < self._election_end_ms:
            self._election_polls += 1
        return self._election_polls

    def on_lost(self, now_ms: int) -> None:
        """Reset the backoff and add a random delay after losing an established connection."""
        self._unchanged_responses = 0
        spread_ms = self._rng.randint(0, LOSS_SPREAD * self._backoff.first_ms)
        self._next_ms = max(self._next_ms, now_ms + spread_ms)

    def _start(self, now_ms: int) -> None:
        if self._in_flight:
            return
        if now_ms >= self._next_ms:
            topics = sorted(islice(self._wanted, MAX_TOPICS_PER_REQUEST))
            for topic in topics:
                del self._wanted[topic]
            self._in_flight, self._is_pending = True, bool(self._wanted)
            self._send_request(topics, now_ms)
        elif self._timer is None:
            self._timer = self._timers.at(self._next_ms, self._due)

    def _due(self, now_ms: int) -> None:
        self._timer = None
        if self._is_pending:
            self._start(now_ms)
