"""Taking records to process in mode `shared`.

Owns when more are asked for, and that they go back where `client.group.leases` says so. Must not
know how they are read.

Invariants:
    LS1 At most one request is under way, and none while `ACQUIRE_RECORDS` are leased and not
        handed out: what one member sits on, no other can process.
    LS2 Each request says what is in hand: leases whose answer was lost are told again.
    LS3 A member whose handlers hang asks for nothing, nor does one that has too many records in
        hand to name them in one request: it gets more when it has given verdicts.
    LS4 Nothing is asked for of a paused partition. A request that waits is replaced by another when
        one is paused or resumed. For an application that is away all are paused.
    LS5 A stock goes back as a whole, and nothing is asked for until that is stored: so what comes
        next is the oldest of it.
    LS6 Behind a crash nothing is asked for ahead: it may be a lot, and a death before the
        application asks would be held against a record that it has never seen.
    LS7 A partition that cannot be read is as if paused: its leases would fill the stock.

How many records a member of mode `shared` may have in stock: leased, and not begun.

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

from collections.abc import Callable, Collection, Iterator, Mapping

from ringlog.client.fetch.fetcher import Lost
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.coordinator_client import Ask, Line
from ringlog.client.group.in_flight import Held
from ringlog.client.group.membership import Key
from ringlog.client.group.range_reader import Wanted
from ringlog.client.network.requests import Answer
from ringlog.client.protocol.chunking import PORTION_BYTES, size_of
from ringlog.client.protocol.groups import GIVEN_BACK, AcquireRequest, AcquireResponse, HeldRanges
from ringlog.storage.types import TopicPartition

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


ACQUIRE_RECORDS = 500


class Leases:
    """See the module."""

    def __init__(self, line: Line, held: Held, on_lost: Callable[[Lost], None]) -> None:
        """Ask by `line`; `on_lost` gets the gaps that the coordinator tells of."""
        self.stock = Stock()
        self._held = held
        self._on_lost = on_lost
        self._line = line
        self._life = 0
        self._without: set[Key] = set()
        self._under_way = self._has_asked = False

    def forget(self) -> None:
        """Leases that still come count no more: they are of an old life, or are told again."""
        self._life += 1
        self._under_way = False

    def turn(
        self,
        asks: list[Ask],
        holdings: Mapping[TopicPartition, Holding],
        now_ms: int,
        paused: Collection[TopicPartition] = (),
    ) -> bool:
        """Give back what is too much, ask for more when there is little left.

        Returns:
            Whether who waits for records has to be woken.
        """
        stock = self.stock
        readings = [one.reading for one in holdings.values() if one.reading is not None]
        paused = {*paused, *_give_up_unreadable(holdings)}
        left = sum(one.count for one in readings)
        goes_back = stock.look(left, now_ms)
        if goes_back:
            self._held.give_away(stock.ahead.drop(holdings))
            for reading in readings:
                reading.give_away()
            left = 0
        self._pause(holdings, holdings if goes_back or stock.is_away else paused)
        is_ahead = left or stock.ahead or not self._held.is_asked
        is_wanted = stock.is_away or not (self._held.is_isolating and is_ahead)
        if is_wanted and stock.room and left < ACQUIRE_RECORDS and self._may_ask(holdings, now_ms):
            self._ask(asks, holdings, min(stock.room, ACQUIRE_RECORDS))
        wakes, stock.wakes = stock.wakes, False
        return wakes

    def _pause(
        self, holdings: Mapping[TopicPartition, Holding], paused: Collection[TopicPartition]
    ) -> None:
        without = {holdings[one].key for one in paused if one in holdings}
        # What was given back is to come before what follows it.
        without |= {
            one.key for one in holdings.values() if one.key in self._without and _gives_back(one)
        }
        if self._without != without:
            self._without = without
            self.forget()

    def _may_ask(self, holdings: Mapping[TopicPartition, Holding], now_ms: int) -> bool:
        is_hanging = self._line.member.hanging is not None
        if self._under_way or is_hanging or not holdings or now_ms < self._line.not_before_ms:
            return False
        # One that is away still asks, for nothing: that ends the request which waits.
        return self._has_asked or not self.stock.is_away

    def _ask(self, asks: list[Ask], holdings: Mapping[TopicPartition, Holding], most: int) -> None:
        hand = ((one.key, one.in_hand) for one in holdings.values())
        held = [HeldRanges(*key, ranges) for key, ranges in hand if ranges]
        if sum(map(size_of, held)) > PORTION_BYTES:
            return
        self._under_way = self._has_asked = True
        member, life = self._line.member, self._life
        body = AcquireRequest(
            member.group_id,
            member.member_id,
            member.epoch,
            most,
            member.wait_ms,
            held,
            tuple(sorted(self._without)),
            member.handlers,
        )

        def on_answer(answer: Answer, now_ms: int) -> None:
            for gap in answer.body.gaps if isinstance(answer.body, AcquireResponse) else ():
                self._on_lost(Lost(TopicPartition(gap.topic, gap.partition), gap.start, gap.end))
            if life == self._life:
                self._under_way = False
                self._on_answer(answer, holdings, now_ms)

        asks.append(self._line.ask(body, on_answer, held_ms=member.wait_ms))

    def _on_answer(
        self, answer: Answer, holdings: Mapping[TopicPartition, Holding], now_ms: int
    ) -> None:
        if not isinstance(answer.body, AcquireResponse):
            self._line.on_error(answer, now_ms)
            return
        self._held.is_isolating = answer.body.is_isolating
        for one in answer.body.ranges:
            holding = holdings.get(TopicPartition(one.topic, one.partition))
            reading = None if holding is None else holding.reading
            if reading is not None and reading.topic_uuid == one.topic_uuid:
                reading.want(Wanted(one.start, one.end, one.attempt))
                self.stock.leased(one.end - one.start)


def _give_up_unreadable(holdings: Mapping[TopicPartition, Holding]) -> Iterator[TopicPartition]:
    """LS7: these, whose leases go back."""
    for partition, holding in holdings.items():
        if holding.reading is not None and holding.reading.is_unreadable:
            holding.reading.give_away()
            yield partition


def _gives_back(holding: Holding) -> bool:
    return any(one.kind == GIVEN_BACK for one in holding.failing)
