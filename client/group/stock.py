"""How many records a member of mode `shared` may have in stock: leased, and not begun.

Owns that number, and whether the application is away. Must not know requests or partitions.
Guarded by the lock of the consumer.

What one member has in stock no other can process. So it is what the application began with in the
last two periods, or the list that its `poll` names. A period in which it only waited does not
count: else a slow coordinator would keep the stock at one record.

    state   left when
    AWAY    the application asks, or begins with a record: THERE
    THERE   it has done neither for its patience, and is owed nothing: AWAY

Invariants:
    SK1 Nothing is wanted for an application that is away, and its stock is too much.
    SK2 One that waits is not away, however long records take: it is woken to ask again.
    SK3 One that only looks in now and then, and never waits, gets records all the same: where they
        went back before it came, the next stay for twice that time. One that has waited a period
        in vain does not need that.
    SK4 Nothing goes back while a deserializer runs: the record that it hangs on, or dies of, would
        go from member to member, and no attempt would count.
"""

from ringlog.client.ahead import Ahead

PERIOD_MS = 500
PATIENCE_MS = 2 * PERIOD_MS
FORGET_MS = 5_000
"""What comes behind such a lull may be work of another kind."""

EXCESS = 4
"""So many times its measure a stock may be: the measure itself swings by two."""


class Stock:
    """See the module."""

    def __init__(self) -> None:
        self.ahead = Ahead()
        """The consumer's: that is stock too."""
        self.list_size = 0
        """What the last `poll` asked for; 0: records are taken one by one."""
        self.handlers = 0
        """Of `run`: while so many are busy, nobody asks. 0: there is no `run`."""
        self.is_away = True
        self.wakes = False
        """Whether who waits has to be woken (SK2); whoever does that resets it."""
        self._is_asked = False
        self._is_owed = False
        """Whether it has asked, and begun with nothing since."""
        self._count = 0
        self._arrived = 0
        self._begun = self._begun_before = 0
        """In this period, and in the one before."""
        self._period_ms = self._heard_ms = self._begun_ms = 0
        self._patience_ms = PATIENCE_MS
        self._waited_ms = 0
        """By all calls since the last lease."""

    def ask(self) -> bool:
        """The application found nothing to take; returns whether a turn has to hear of that."""
        if self.ahead or 0 < self.handlers <= self.ahead.running:
            return False
        self._is_asked = True
        return self.is_away

    def waited(self, time_ms: int) -> None:
        """A call has waited so long, and ends without a record."""
        self._waited_ms = 0 if self._count + self._arrived else self._waited_ms + time_ms
        if self._waited_ms >= PERIOD_MS:
            self._patience_ms = PATIENCE_MS  # SK3

    def leased(self, count: int) -> None:
        """So many records have come."""
        self._arrived += count
        self._waited_ms = 0

    def look(self, unread: int, now_ms: int) -> bool:
        """Take note of what is left; True: all of it has to go back, and counts as gone.

        `unread`: what is leased and not taken out.
        """
        stock = unread + len(self.ahead)
        self._listen(self._count + self._arrived - stock, now_ms)
        self._count, self._arrived = stock, 0
        is_excess = False
        if now_ms >= self._period_ms + PERIOD_MS:
            self._end_period(now_ms)
            is_excess = stock > EXCESS * self._measure
        if self.ahead.is_taking:
            self._heard_ms, self.is_away = now_ms, False  # SK4
        elif self.is_away or is_excess:
            self._count = 0
        return stock > self._count

    @property
    def room(self) -> int:
        """How many more to ask for; none before half is gone, so that requests are few."""
        return 0 if 2 * self._count > self._measure else self._measure - self._count

    @property
    def due_ms(self) -> int | None:
        """When to look again."""
        return None if self.is_away or self._is_starved else self._period_ms + PERIOD_MS

    @property
    def _measure(self) -> int:
        return max(1, self.list_size, self._begun + self._begun_before)

    @property
    def _is_starved(self) -> bool:
        return self._is_owed and not self._count

    def _listen(self, begun: int, now_ms: int) -> None:
        is_asked, self._is_asked = self._is_asked, False
        twice_ms = max(PATIENCE_MS, 2 * (now_ms - self._heard_ms))
        if begun > 0:
            self._begun += begun
            self._begun_ms, self._is_owed = now_ms, False
            self._patience_ms = min(self._patience_ms, twice_ms)
        elif is_asked:
            if self.is_away and self._is_owed:
                self._patience_ms = twice_ms  # SK3
            self._is_owed = True
        elif self.is_away or not self._is_starved:
            return
        self._heard_ms, self.is_away = now_ms, False

    def _end_period(self, now_ms: int) -> None:
        has_waited = self._is_owed and self._heard_ms >= self._period_ms
        if now_ms - self._begun_ms >= FORGET_MS:
            self._begun = self._begun_before = 0
        elif self._begun or not has_waited:
            self._begun, self._begun_before = 0, self._begun
        self._period_ms = now_ms
        self.wakes |= not (self.is_away or self._is_starved)
        self.is_away |= now_ms - self._heard_ms >= self._patience_ms
