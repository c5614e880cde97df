"""Who of several handlers begins with what: the side of `run` that knows neither threads nor loops.

Owns when a handler may begin, who is idle, and what ended all of it. Whose turn a record has is
`client.fetch.prefetch`'s. Called with the lock of the consumer held. Must not know what a handler
does.

Invariants:
    CW1 Nothing is begun once the run is over, the consumer closes, or its session may have ended;
        nor while there is something to attend to, as a revocation or a failure that others of the
        partition wait for: what was not begun goes back first.
    CW2 Whoever is idle is woken when there may be something for them, one at a time: who begins
        with a record wakes the next while there are more.
    CW3 A handler that does not end is gone round, as `client.group.processing_limits` says.
    CW4 A record that no deserializer took does not fail while `run` waits to raise that. If it
        raises something else, the record comes again, and no attempt counts.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from operator import attrgetter
from typing import Protocol

from ringlog.client.errors import DeserializationFailed
from ringlog.client.fetch.prefetch import Ahead, Turn
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import MAX_ATTEMPTS, Limits, hanging, limits_of
from ringlog.client.group.watchdog import give_leases_away, partitions_to_keep, report_hanging
from ringlog.client.network.operations import Changed
from ringlog.client.protocol.groups import Hanging
from ringlog.client.record import Record
from ringlog.client.runtime.log_throttle import Pace
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

serving: ContextVar[Ahead | None] = ContextVar("serving", default=None)
"""What the handler takes from in which this runs, or that began the task in which this runs; and so
for whatever else of the application's closing waits for."""


class Bell(Protocol):
    """A semaphore, of threads or of a loop."""

    def release(self) -> None:
        """Let one who waits go on."""


class Crew:
    """See the module. One per `run`."""

    def __init__(
        self, core: GroupCore, ahead: Ahead, changed: Changed, bell: Bell, size: int
    ) -> None:
        """`size` handlers that take from `ahead`; who is idle waits for `bell`."""
        self.changed = changed
        self.is_over = False
        self.error: BaseException | None = None
        """What ended it, if that has to be raised."""
        self._core = core
        self._ahead = ahead
        self._bell = bell
        self._size = core.member.handlers = size
        self._settings = core.member.in_force
        self._limits = limits_of(self._settings)
        self._told = Pace(at_once=5)
        self._idle = 0
        self._look_ms = 0
        """Nobody is late before that."""
        self._left_behind = ahead.in_hand
        """What handlers of an earlier `run` have not ended."""
        core.stock.handlers, core.stock.list_size = size + len(self._left_behind), 0

    def enter(self) -> None:
        """A thread or task begins, in which handlers of this crew will run."""
        serving.set(self._ahead)

    def next(self, before: Turn | None, now_ms: int) -> Turn | None:
        """What a handler begins with after `before`; None: it is over, or idle from now on."""
        core, ahead = self._core, self._ahead
        if self.is_over or not core.may_begin(now_ms):
            turn = None
            self.leave(before)
        else:
            limits = self._in_force()
            turn = ahead.next(
                before,
                lambda record: core.held.begin(record, now_ms, limits),
                now_ms,
                in_sequence=core.is_in_sequence,
            )
        if turn is None:
            self._idle += not self.is_over
        elif ahead:
            self.wake_one()
        if not ahead or core.member.hanging is not None:
            # The reader has to look for more, or to say that a handler has ended.
            self.changed.notify_all()
        return turn

    def leave(self, before: Turn | None) -> None:
        """A handler has ended, perhaps before its time, and asks for nothing more."""
        if before is not None:
            self._ahead.done(before)
            self.changed.notify_all()

    def let_go(self, before: Turn | None) -> None:
        """The same, amid its record: that comes again, as if nobody had begun with it."""
        self.leave(before)
        if before is not None:
            self.give_back(before.record)

    def give_back(self, record: Record) -> None:
        """A record comes again, and before later ones of its partition that nobody has begun."""
        behind = self._ahead.drop({TopicPartition(record.topic, record.partition)})
        self._core.give_back([record, *behind])

    @contextmanager
    def putting_off(self, error: BaseException | None) -> Iterator[None]:
        """`run` raises `error` behind this block, unless that raises (CW4). Without the lock."""
        if not isinstance(error, DeserializationFailed):
            yield
            return
        try:
            with self.changed:
                self._core.held.set_unheard(error.record, is_unheard=True)
            yield
            with self.changed:
                self._core.held.set_unheard(error.record, is_unheard=False)
        except BaseException:
            with self.changed:
                self.give_back(error.record)  # nobody hears of it: the next call does
            raise

    def tell(self, record: Record, error: BaseException, now_ms: int, *, counts: bool) -> None:
        """A handler has raised: only the log gets the traceback. Called without the lock.

        `counts`: the nack was taken; the record had no other verdict, and was still this member's.
        """
        with self.changed:
            settings = self._core.member.in_force
            most = settings.max_attempts or MAX_ATTEMPTS
            is_last = counts and record.attempt >= most and settings.dead_letter_topic != ""
            times = self._told.count((record.topic, type(error), is_last), now_ms)
        if times:
            others = f" (and for {times - 1} more records before)" if times > 1 else ""
            # No more than that: whether it is parked, the coordinator has yet to decide.
            fate = f", the last by max_attempts={most}" if is_last else ""
            text = "%s-%d: the handler raised at offset %d, attempt %d%s%s"
            place = record.topic, record.partition, record.offset
            log.warning(text, *place, record.attempt, fate, others, exc_info=error)

    def look(self, now_ms: int) -> int:
        """Go round handlers that do not end; returns when to look again."""
        member = self._core.member
        if now_ms < self._look_ms and member.hanging is None:
            return self._look_ms
        limits = self._in_force()
        late: list[Turn] = []
        due = [now_ms + limits.late_ms]
        for turn in self._ahead.in_hand:
            late_ms, lost_ms = self._late_ms(turn, limits), turn.since_ms + limits.lost_ms
            if late_ms <= now_ms:
                late.append(turn)
                if limits.is_lost(turn.since_ms, now_ms):
                    self._ahead.let_by(turn)
            due += (late_ms, lost_ms)
        self._look_ms = min(when for when in due if when > now_ms)
        own = [turn for turn in late if all(turn is not one for one in self._left_behind)]
        found = self._hanging(late, limits) if len(own) == self._size else None
        if found != member.hanging:
            report_hanging(member, found, is_first=member.hanging is None)
            self._core.held.wants_turn = True
        return self._look_ms

    def _hanging(self, late: list[Turn], limits: Limits) -> Hanging:
        """What is said of it; in mode `shared` the others get what nobody has begun at once."""
        core = self._core
        give_leases_away(core, self._ahead, also_delivered=False)
        in_flight = (record for _, record, _ in late if core.held.late_ms(record) is not None)
        first = min(late, key=attrgetter("since_ms"))
        return hanging(first.record, partitions_to_keep(core, in_flight), limits.late_ms)

    def patience_ms(self, now_ms: int) -> int:
        """How long a handler that is not late yet may take; 0: nobody is to be waited for."""
        limits = self._in_force()
        times = (self._late_ms(turn, limits) - now_ms for turn in self._ahead.in_hand)
        return max(0, max(times, default=0))

    @property
    def is_closed(self) -> bool:
        """Whether the consumer has ended: no verdict counts any more."""
        return self._core.held.is_over

    @property
    def busy(self) -> int:
        """How many handlers have not ended."""
        return self._ahead.running

    def _in_force(self) -> Limits:
        """Made once for each word of the coordinator, and not for each record."""
        settings = self._core.member.in_force
        if settings is not self._settings:
            self._settings, self._limits = settings, limits_of(settings)
        return self._limits

    def _late_ms(self, turn: Turn, limits: Limits) -> int:
        late_ms = self._core.held.late_ms(turn.record)
        return turn.since_ms + limits.late_ms if late_ms is None else late_ms

    def wake_one(self) -> None:
        """Have one who is idle look again."""
        if self._idle:
            self._idle -= 1
            self._bell.release()

    def end(self, error: BaseException | None = None) -> None:
        """Nothing more is begun; the first `error` is kept."""
        self.is_over = True
        self.error = self.error or error
        self._core.member.hangs(None)
        self._core.member.handlers = 1
        self._core.stock.handlers = 0
        while self._idle:
            self.wake_one()
        self.changed.notify_all()
