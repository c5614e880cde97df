"""Taking records out, waiting for them, and reporting events: what `poll` and iteration share.

Owns the order of it, which thread's turn it is, and the records an iteration is ahead with. Must
not know assignments, or what a seek means.

Invariants:
    PO1 One thread at a time takes records out; the others wait no longer than their own time.
    PO2 Events are reported before a record is taken out, one by one and without a lock: what a
        callback raises comes out of the call, and loses no record and no other event.
    PO3 An error is raised only when nothing can be handed out before it.
    PO4 Who takes records out wakes the IO thread if that made room, if none are left, or if the
        group would not hear of it soon. Not else: a turn costs as much as 300 records.
    PO5 What comes again is taken first, unless it has filled the take before: else records that
        keep failing would starve all others.
    PO6 Records that are passed over are work like any: between two takes of them the time of the
        call is looked at, and an event loop runs.
    PO7 An event whose callback is cancelled, or struck by Ctrl-C, is reported again: the caller
        cannot tell that from a wait that was, and a seek in `on_assign` would be left out. After
        `MAX_CUTS` in a row it is given up, and the next call raises: it may never fit.
"""

import logging
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Protocol

from ringlog.client.consumer.config import Deserializer
from ringlog.client.consumer.record_decoder import HandOut
from ringlog.client.errors import InvalidArgument, reworded
from ringlog.client.fetch.deserializing import TAKE_MS, Deserializing
from ringlog.client.fetch.fetcher import BehindEnd, Fetcher, Lost
from ringlog.client.fetch.io_driver import Callback, FetchAgent
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group_info import for_group
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import Until, Waits, is_cut, tell
from ringlog.client.record import Record

log = logging.getLogger("ringlog.client")

ITERATION_RECORDS = 500
"""How many records an iteration takes out at once."""
MAX_CUTS = 3
BREATH_MS = 5
"""PO6: enough for the rounds of a loop that a new connection takes."""


def never() -> bool:
    """Stands for an iteration that ends with its consumer."""
    return False


class GroupSide(Protocol):
    """What a group has to say to whoever polls."""

    @property
    def attention(self) -> bool:
        """Whether there is something to attend to."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing can come of it."""

    def turns_soon(self, now_ms: int) -> bool:
        """Whether it takes note in good time, unasked, of what was taken out; the lock is held."""

    def attend(self, ahead: Ahead, *, again: bool) -> Waits[None]:
        """Take one thing up, with the lock held; what is returned is gone through without it.

        `again`: whether it is put back if it is cut short (PO7).
        """

    def nudge(self) -> None:
        """Nothing was taken out, and somebody waits: have it looked again where that may help."""

    def waited(self, time_ms: int) -> None:
        """Somebody has waited so long in vain, and goes."""


class Poller:
    """See the module. One per consumer."""

    def __init__(
        self,
        agent: FetchAgent,
        *,
        key: Deserializer | None,
        value: Deserializer | None,
        on_lost: Callable[[Lost], object] | None,
        check_open: Callable[[], None],
        fails: bool = True,
    ) -> None:
        """Take from the agent's fetcher.

        Args:
            agent: drives the fetcher.
            key: makes keys of bytes.
            value: makes values of bytes.
            on_lost: is told of gaps.
            check_open: raises when there is nothing to wait for any more.
            fails: whether an error of a deserializer is raised.
        """
        self.ahead = Ahead()
        self.on_assign: Callback | None = None
        """Told of partitions that a subscribed topic gained."""
        self.last_record_ms = monotonic_ms()
        self._agent = agent
        self._fetcher = agent.fetcher
        self.deserializing = Deserializing()
        self.was_slow = False
        """Whether deserializers used up the time of the last take: much may have changed since."""
        self._cuts = 0
        self._was_crowded = False
        """Whether what comes again has filled the last take (PO5)."""
        self.deserializes = key is not None or value is not None
        self._make = partial(
            HandOut,
            lock=agent.changed,
            key=key,
            value=value,
            fails=fails,
            deserializing=self.deserializing,
        )
        self._sources = [(agent.fetcher, self._make(agent.fetcher))]
        self.group: GroupSide | None = None
        self._group_id = "GROUP"
        self._presence: AbstractContextManager[None] = nullcontext()
        self._on_lost = on_lost or _warn_lost
        self._check_open = check_open
        self._taking = threading.RLock()
        """Comes before `agent.changed`."""

    def poll(
        self, max_records: int, until_ms: int, note: Callable[[bool], object] | None = None
    ) -> Waits[list[Record]]:
        """Up to `max_records` records; none when time was up.

        `note`: called with True before records of it are taken out, with False behind that.
        """
        records: list[Record] = []

        def take() -> int:
            with self._agent.changed:
                records.extend(self.ahead.take(max_records))
            if records or note is None:
                return len(records) or self._take(max_records, records.extend)
            note(True)  # noqa: FBT003 begins
            try:
                return self._take(max_records, records.extend)
            finally:
                note(False)  # noqa: FBT003 ends

        try:
            yield from self._wait_for(take, until_ms)
        except BaseException:
            self.ahead.put_back(records)  # Ctrl-C comes at any moment
            raise
        return records

    def join(
        self,
        group: "GroupSide",
        group_id: str,
        ranges: Fetcher,
        presence: AbstractContextManager[None],
    ) -> None:
        """Report what a group has to say, and take what it reads in `ranges` before the rest.

        Whoever waits for records does so in `presence`.
        """
        self.group, self._group_id = group, group_id
        self._presence = presence
        self._sources.insert(0, (ranges, self._make(ranges)))

    def fill(self, until_ms: int, is_over: Callable[[], bool] = never) -> Waits[None]:
        """Take records for `ahead`, unless it has some, time is up or nobody wants any more."""

        def take() -> int:
            with self._agent.changed:
                if self.ahead:
                    return 1
            return self._take(ITERATION_RECORDS, self.ahead.extend)

        return self._wait_for(take, until_ms, is_over)

    def on_forked(self) -> None:
        """In the child of a fork: the lock may be held by nobody that lives."""
        self.ahead.take(sys.maxsize)  # the parent's
        self.deserializing.now = None
        self._taking = threading.RLock()

    def _take(self, most: int, sink: Callable[[list[Record]], object]) -> int:
        count, until_ms = 0, monotonic_ms() + TAKE_MS if self.deserializes else sys.maxsize
        try:
            self.ahead.is_taking = True
            sources = self._sources[::-1] if self._was_crowded else self._sources
            self._was_crowded = False
            for fetcher, hand_out in sources:
                count += hand_out.take(most - count, sink, raises=not count, until_ms=until_ms)
                self.was_slow = monotonic_ms() >= until_ms
                if count and (self.was_slow or count >= most):
                    self._was_crowded = fetcher is not self._fetcher
                    break
        finally:
            self.ahead.is_taking = False
        return count

    def _wait_for(
        self, take: Callable[[], int], until_ms: int, is_over: Callable[[], bool] = never
    ) -> Waits[None]:
        """Call `take` until it took something, time is up or it is over."""
        self._check_open()
        with self._presence:
            self._refuse_idle()
            yield from self._go_on(take, until_ms, is_over)

    def _go_on(
        self, take: Callable[[], int], until_ms: int, is_over: Callable[[], bool]
    ) -> Waits[None]:
        began_ms = monotonic_ms()
        while True:
            self._check_open()
            yield from self.report()
            finished, passed_over = self._fetcher.finished, self.deserializing.passed_over
            count = self._in_turn(take, until_ms)
            has_passed = self.deserializing.passed_over != passed_over
            if count or has_passed:
                self._got_on(has_made_room=self._fetcher.finished != finished)
            if count is None or count:
                return
            with self._agent.changed:
                self._check_open()
                if self.group is not None:
                    self.group.nudge()
                has_more = self._has_events or any(one.has_records for one, _ in self._sources)
                if not has_more:
                    self._raise_error()
                elif not has_passed:
                    continue
                if (now_ms := monotonic_ms()) >= until_ms or is_over():
                    if self.group is not None and not has_more:
                        self.group.waited(now_ms - began_ms)
                    return
                yield Until(now_ms + BREATH_MS if has_more else until_ms)

    def _got_on(self, *, has_made_room: bool) -> None:
        """Records were taken out, or passed over (PO4)."""
        self.last_record_ms = monotonic_ms()
        if has_made_room or self._needs_turn():
            self._agent.wake()

    def _raise_error(self) -> None:
        for fetcher, _ in self._sources:
            if (error := fetcher.take_error()) is not None:
                hint = for_group(error.hint, self._group_id)
                raise error if hint == error.hint else reworded(error, hint=hint)

    def _in_turn(self, take: Callable[[], int], until_ms: int) -> int | None:
        """PO1. None: another thread was slow to decode, and time is up."""
        left_ms = max(0, until_ms - monotonic_ms())
        try:
            return take() if self._taking.acquire(timeout=left_ms / 1000) else None
        finally:
            try:  # noqa: SIM105 Ctrl-C could come in front of it then
                self._taking.release()
            except RuntimeError:
                pass  # it was not taken

    def _needs_turn(self) -> bool:
        """PO4, but for room."""
        with self._agent.changed:
            is_awaited = self.group is not None and not self.group.turns_soon(self.last_record_ms)
            return is_awaited or not self._fetcher.has_records

    def _refuse_idle(self) -> None:
        """Not while waiting: another thread may be between two assignments."""
        with self._agent.changed:
            is_idle = not self._fetcher.slots and not self._agent.subscribed
            if is_idle and (self.group is None or self.group.is_idle):
                raise InvalidArgument(
                    "nothing is assigned to this consumer, so nothing can come",
                    hint="call subscribe(topics) or assign(partitions) first",
                )

    @property
    def _has_events(self) -> bool:
        if self.group is not None and self.group.attention:
            return True
        return bool(self._lost or self._agent.gained)

    @property
    def _lost(self) -> list[Lost | BehindEnd] | None:
        """Those of the first fetcher that has met gaps."""
        for fetcher, _ in self._sources:
            if fetcher.lost:
                return fetcher.lost
        return None

    def report(self) -> Waits[None]:
        """Tell of every event there is."""
        while True:
            self._refuse_cuts()
            again = self._cuts + 1 < MAX_CUTS
            put_back: Callable[[], object] = never  # a group sees to its own
            with self._agent.changed:
                if self.group is not None and self.group.attention:
                    telling = self.group.attend(self.ahead, again=again)
                elif lost := self._lost:
                    event = lost.pop(0)
                    put_back = partial(lost.insert, 0, event)
                    telling = tell(
                        partial(self._on_lost, event)
                        if isinstance(event, Lost)
                        else partial(_warn_behind_end, event)
                    )
                elif gained := self._agent.gained:
                    put_back = partial(gained.extend, tuple(gained))
                    telling = tell(partial(self.on_assign or _nobody, list(gained)))
                    gained.clear()
                else:
                    return
            try:
                yield from telling
            except BaseException as error:
                self._cuts = self._cuts + 1 if is_cut(error) else 0
                if is_cut(error) and again:
                    with self._agent.changed:
                        put_back()
                        self._agent.changed.notify_all()
                raise
            self._cuts = 0

    def _refuse_cuts(self) -> None:
        if self._cuts >= MAX_CUTS:
            self._cuts = 0
            raise InvalidArgument(
                f"on_assign, on_revoke or on_lost was cancelled {MAX_CUTS} times in a row with the "
                "call that ran it, and is given up for that event",
                hint="leave the call more time, or use poll(timeout), which cuts none short",
            )


def _nobody(_partitions: object) -> None:
    """Stands for a callback that was not given."""


def _warn_lost(event: Lost) -> None:
    log.warning("%s: offsets %d to %d (exclusive) were deleted before they were read", *event)


def _warn_behind_end(event: BehindEnd) -> None:
    log.warning("%s: offset %d lies behind the end, reading goes on at %d", *event)
