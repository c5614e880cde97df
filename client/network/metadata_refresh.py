"""When metadata is asked for: several wishes, one request, a pace that thousands can keep.

Owns which topics are wanted and when the next request may begin. Must not know how it is sent,
nor the clock.

Invariants:
    RE1 One request at a time; a wish that comes meanwhile begins the next one.
    RE2 Requests begin at least half of `retry_backoff_ms` after the end of the one before. While
        they bring nothing new they keep the pace of the second pause for `ELECTION_QUESTIONS`, and
        no longer than `ELECTION_MS`, about as long as an election takes, so that the new leader is
        found soon after it announces itself. Then the pause doubles, with jitter, up to
        `retry_backoff_max_ms`: a client that waits for a leader that does not come asks once or
        twice a second, whatever hangs on it.
    RE3 After the loss of a connection that stood, the next one is put off by a random part of
        `LOSS_SPREAD` x `retry_backoff_ms`: all clients of a broker lose it at the same time, and
        must not come to the others at the same time. The pace begins anew.
    RE4 A request names at most `NAMES_AT_ONCE` topics, those that have waited longest.
"""

import random
from collections.abc import Callable, Iterable
from itertools import islice

from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.timers import TimedCall, Timers

LOSS_SPREAD = 2

NAMES_AT_ONCE = 4_000
"""So many of the longest names fit into `wire.MAX_HEADER_BYTES`."""

ELECTION_QUESTIONS = 30
"""At 50 to 100 ms each: somewhat more than two seconds, the longest election timeout."""

ELECTION_MS = 3000
"""For answers that take long themselves: brokers that are busy are not asked more often for it."""

Ask = Callable[[list[str], int], None]
"""(topics, now_ms): send one metadata request; `on_ended` is called when it has ended."""


class Refresher:
    """See the module. Driven by the session that owns it."""

    __slots__ = (
        "_ask",
        "_asking",
        "_backoff",
        "_election_end_ms",
        "_in_vain",
        "_next_ms",
        "_paced",
        "_rng",
        "_timer",
        "_timers",
        "_wanted",
        "_wishes",
    )

    def __init__(self, backoff: Backoff, rng: random.Random, timers: Timers, ask: Ask) -> None:
        self._backoff = backoff
        self._rng = rng
        self._timers = timers
        self._ask = ask
        self._wanted: dict[str, None] = {}
        self._wishes = False
        self._asking = False
        self._next_ms = 0
        self._in_vain = 0
        self._paced = 0
        self._election_end_ms = 0
        self._timer: TimedCall | None = None

    def want(self, topics: Iterable[str], now_ms: int) -> None:
        """Ask for `topics`, and for the brokers, as soon as may be."""
        self._wanted.update(dict.fromkeys(topics))
        self._wishes = True
        self._start(now_ms)

    def on_learned(self, *, is_new: bool) -> None:
        """An answer came, to whatever request, with something new in it or not."""
        self._in_vain = 0 if is_new else self._in_vain + 1

    def on_ended(self, now_ms: int) -> None:
        """The request ended, answered or not."""
        self._asking = False
        attempts = self._in_vain + 1
        if self._in_vain > 0:
            attempts = max(2, attempts - self._count_paced(now_ms))
        pause_ms = self._backoff.pause_ms(attempts, self._rng)
        self._next_ms = max(self._next_ms, now_ms + pause_ms)
        if self._wishes:
            self._start(now_ms)

    def _count_paced(self, now_ms: int) -> int:
        """How many of the questions in vain count as those of an election, this one too."""
        if self._in_vain == 1:
            self._paced, self._election_end_ms = 0, now_ms + ELECTION_MS
        if self._paced < ELECTION_QUESTIONS and now_ms < self._election_end_ms:
            self._paced += 1
        return self._paced

    def on_lost(self, now_ms: int) -> None:
        """A connection that stood was lost."""
        self._in_vain = 0
        spread_ms = self._rng.randint(0, LOSS_SPREAD * self._backoff.first_ms)
        self._next_ms = max(self._next_ms, now_ms + spread_ms)

    def _start(self, now_ms: int) -> None:
        if self._asking:
            return
        if now_ms >= self._next_ms:
            topics = sorted(islice(self._wanted, NAMES_AT_ONCE))
            for topic in topics:
                del self._wanted[topic]
            self._asking, self._wishes = True, bool(self._wanted)
            self._ask(topics, now_ms)
        elif self._timer is None:
            self._timer = self._timers.at(self._next_ms, self._due)

    def _due(self, now_ms: int) -> None:
        self._timer = None
        if self._wishes:
            self._start(now_ms)
