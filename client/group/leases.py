"""Taking records to process in mode `shared`.

Owns when more are asked for, and that they go back where `client.group.stock` says so. Must not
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
"""

from collections.abc import Callable, Collection, Iterator, Mapping

from ringlog.client.fetcher import Lost
from ringlog.client.group.held import Held
from ringlog.client.group.holding import Holding
from ringlog.client.group.line import Ask, Line
from ringlog.client.group.member import Key
from ringlog.client.group.ranges import Wanted
from ringlog.client.group.stock import Stock
from ringlog.client.group_messages import GIVEN_BACK, AcquireRequest, AcquireResponse, HeldRanges
from ringlog.client.portions import PORTION_BYTES, size_of
from ringlog.client.requests import Answer
from ringlog.storage.types import TopicPartition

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
