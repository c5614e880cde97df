"""Acquire record leases in `shared` mode, and return those that are not being used.

No other member can process a leased record, so the *backlog* of leased but unstarted records is
kept small. Its target size is the number of records that the application started in the last two
periods, or the `max_records` of its `poll`. A period spent only waiting does not count, or a slow
coordinator would hold the target at one record.

Rules for acquire requests:

- At most one request is active, and none is sent while `ACQUIRE_RECORDS` records are unread.
- Each request lists the leases held, so the coordinator can repeat those whose response was lost. A
  member that holds too many to list must acknowledge some first.
- A member whose handlers hang requests nothing.
- Paused partitions are excluded, and pausing or resuming one replaces the waiting request. An
  unreadable partition counts as paused, since its leases would fill the backlog.
- A backlog is returned as a whole. Its partitions are excluded until the return is stored, so that
  the next lease starts with the oldest record.
- During poison-record isolation nothing is leased in advance. A crash before the application asks
  for more would be blamed on a record that it never saw.

The application is *inactive* once it has neither asked for nor started a record for a while, unless
it is still waiting for one. It becomes active again as soon as it does either.

- An inactive application's backlog is returned, and all of its partitions count as paused.
- An application that is blocked in a call never becomes inactive, because it is woken periodically
  to ask again.
- An application that polls rarely and without waiting still gets records. If its leases were
  returned before it came back, the next ones are kept for twice that interval. This allowance ends
  once it has waited a full period without receiving anything.
- Nothing is returned while a deserializer is running. A record that hangs or crashes the
  deserializer would otherwise move from member to member without an attempt being counted.

All state is guarded by the consumer's lock.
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
"""The processing rate is forgotten after this much idle time, as the workload may have changed."""

EXCESS = 4
"""The backlog is returned above this multiple of its target, which itself varies by a factor of 2.
"""


class Stock:
    """Decides how many unstarted records this member may have on lease."""

    def __init__(self) -> None:
        self.ahead = Ahead()
        """The consumer's prefetch queue, which counts towards the backlog."""
        self.list_size = 0
        """The `max_records` of the last `poll`, or 0 if records are consumed one at a time."""
        self.handlers = 0
        """The number of `run` handlers, or 0 without `run`. Nothing is leased while all are busy.
        """
        self.is_away = True
        self.wakes = False
        """Whether blocked calls must be woken to ask again. The code that wakes them resets it."""
        self._is_asked = False
        self._is_owed = False
        """Whether the application has asked for a record and not started one since."""
        self._count = 0
        self._arrived = 0
        self._begun = self._begun_before = 0
        """The number of records started in the current period and in the previous one."""
        self._period_ms = self._heard_ms = self._begun_ms = 0
        self._patience_ms = PATIENCE_MS
        self._waited_ms = 0
        """The total time that calls have waited since the last lease arrived."""

    def ask(self) -> bool:
        """Note that the application found no record. Return True to wake the I/O thread."""
        if self.ahead or 0 < self.handlers <= self.ahead.running:
            return False
        self._is_asked = True
        return self.is_away

    def waited(self, time_ms: int) -> None:
        """Note that a call waited `time_ms` and received no records."""
        self._waited_ms = 0 if self._count + self._arrived else self._waited_ms + time_ms
        if self._waited_ms >= PERIOD_MS:
            self._patience_ms = PATIENCE_MS  # it does wait, so needs no longer allowance

    def leased(self, count: int) -> None:
        """Note that leases for `count` records have arrived."""
        self._arrived += count
        self._waited_ms = 0

    def look(self, unread: int, now_ms: int) -> bool:
        """Update the backlog size. Return True if the caller must return the whole backlog.

        `unread` is the number of leased records that have not been prefetched yet.
        """
        stock = unread + len(self.ahead)
        self._listen(self._count + self._arrived - stock, now_ms)
        self._count, self._arrived = stock, 0
        is_excess = False
        if now_ms >= self._period_ms + PERIOD_MS:
            self._end_period(now_ms)
            is_excess = stock > EXCESS * self._measure
        if self.ahead.is_taking:
            self._heard_ms, self.is_away = now_ms, False  # a deserializer may be running
        elif self.is_away or is_excess:
            self._count = 0
        return stock > self._count

    @property
    def room(self) -> int:
        """The number of records to request. It is 0 until half are used, to save requests."""
        return 0 if 2 * self._count > self._measure else self._measure - self._count

    @property
    def due_ms(self) -> int | None:
        """The time at which `update` must next be called, or None."""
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
                self._patience_ms = twice_ms  # the last leases were returned before it polled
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
    """Sends acquire requests and passes the leased ranges to the range readers."""

    def __init__(self, line: Line, held: Held, on_lost: Callable[[Lost], None]) -> None:
        """`on_lost` receives the deleted ranges that the coordinator reports."""
        self.stock = Stock()
        self._held = held
        self._on_lost = on_lost
        self._line = line
        self._life = 0
        self._without: set[Key] = set()
        self._under_way = self._has_asked = False

    def forget(self) -> None:
        """Ignore the leases in the outstanding response, which are obsolete or will be repeated."""
        self._life += 1
        self._under_way = False

    def turn(
        self,
        asks: list[Ask],
        holdings: Mapping[TopicPartition, Holding],
        now_ms: int,
        paused: Collection[TopicPartition] = (),
    ) -> bool:
        """Return an excess backlog, and request more leases if the backlog is low.

        Returns:
            True if the threads waiting for records must be woken.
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
        # Keep a partition excluded until its returned leases are stored, so that they come first.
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
        # An inactive member sends a request with every partition paused, to cancel the waiting one.
        return self._has_asked or not self.stock.is_away

    def _ask(self, asks: list[Ask], holdings: Mapping[TopicPartition, Holding], most: int) -> None:
        hand = ((one.key, one.in_hand) for one in holdings.values())
        held_ranges = [HeldRanges(*key, ranges) for key, ranges in hand if ranges]
        if sum(map(size_of, held_ranges)) > PORTION_BYTES:
            return
        self._under_way = self._has_asked = True
        member, life = self._line.member, self._life
        body = AcquireRequest(
            member.group_id,
            member.member_id,
            member.epoch,
            most,
            member.wait_ms,
            held_ranges,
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
    """Return the leases of unreadable partitions to the group, and yield those partitions."""
    for partition, holding in holdings.items():
        if holding.reading is not None and holding.reading.is_unreadable:
            holding.reading.give_away()
            yield partition


def _gives_back(holding: Holding) -> bool:
    return any(one.kind == GIVEN_BACK for one in holding.failing)
