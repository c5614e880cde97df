"""Where the partitions that groups read begin and end, as their leaders say.

Owns what is known, and the questions to leaders that keep it fresh. Must not know groups, nor
how a question travels (`broker.network.internal_client`).

Invariants:
    EN1 Ends are never taken from a member, only from a leader. They come down only by the word
        of a leader of a later epoch: one that was replaced without knowing takes nothing back.
    EN2 One question at a time waits at each leader; a busy leader is asked again after a pause,
        so that the cost does not grow with the rate of records. Once another leads, that one is
        asked, whatever waits at the one before: it may hang.
    EN3 A leader that does not answer, or is not known, costs its own partitions their freshness
        and nothing else.
    EN4 What is known may be old. Who must not err on it asks anew: that answer is one which a
        majority has confirmed after the question.
    EN5 That a log has come back shorter is said only on such an answer.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from ringlog.broker.network.internal_client import Courier
from ringlog.broker.runtime.interface import Timer
from ringlog.client.errors import BrokerError, ErrorCode, ErrorInfo
from ringlog.client.network.requests import Answer, AtBroker, AtLeader
from ringlog.client.protocol.leader_epochs import NO_EPOCH, EpochOffsets, end_of, has_lost
from ringlog.client.protocol.messages import (
    LATEST,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.client.protocol.replicas import (
    LostRange,
    PartitionEnds,
    WatchedPartition,
    WatchEndsRequest,
    WatchEndsResponse,
)

WAIT_MS = 5_000
"""How long a leader holds a question back while nothing changes."""

PAUSE_MS = 25
"""Between an answer and the next question."""

FAILED_PAUSE_MS = 500
ASK_TIMEOUT_MS = 3 * WAIT_MS + 5_000

ANEW_TIMEOUT_MS = 3_000
"""How long somebody waits for the answer to `EndsBook.ask_anew`."""

LEADERLESS_TIMEOUT_MS = 300
"""The same where nobody leads, for a client that asks again: less than its shortest attempt."""

GLANCE_MS = 1_500
"""How long somebody waits in `EndsBook.when_known`: time for a second and a third question."""

LASTING_MS = 2_000
"""So long a leader has been silent when that is more than an election."""

_NO_LEADER = ErrorInfo(0, "nobody leads it", "")

Key = tuple[bytes, int]
"""(topic UUID, partition)."""

OnEnds = Callable[[Key], None]


class NewEnd(NamedTuple):
    """Where a partition ends, and the epoch of the leader that says so."""

    offset: int
    epoch: int


NewEnds = Mapping[Key, NewEnd | ErrorInfo]
"""Where partitions end, or why nobody can tell."""


class Ends(NamedTuple):
    """What is readable: [`log_start`, `high_watermark`)."""

    log_start: int
    high_watermark: int


class Clock(Protocol):
    """What of `broker.runtime.interface.Shell` is needed."""

    def monotonic_ms(self) -> int:
        """Milliseconds."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Call back then."""


LeadersOf = Callable[[str, bytes], Sequence[int | ErrorInfo]]
"""(topic, UUID) -> by partition, as this broker knows it: the leader's id, or why none leads."""


class _Watched:
    """One partition."""

    __slots__ = ("asked_of", "ends", "epoch", "error", "error_ms", "is_doubted", "listeners",
                 "lost", "partition", "short_of", "starts", "told_end", "told_epoch", "topic",
                 "uuid")  # fmt: skip

    def __init__(self, topic: str, uuid: bytes, partition: int) -> None:
        self.topic = topic
        self.uuid = uuid
        self.partition = partition
        self.ends: Ends | None = None
        self.epoch = NO_EPOCH
        """Of the leader whose log `ends` and `starts` are of."""
        self.starts: EpochOffsets = ()
        self.error: ErrorInfo | None = None
        self.error_ms = 0
        """Since when there is one."""
        self.lost: Sequence[LostRange] = ()
        self.asked_of: int | None = None
        """Broker at which a question about it waits."""
        self.told_end: int | None = None
        """High watermark of the last answer, also where that is lower than one before."""
        self.told_epoch = NO_EPOCH
        """Likewise."""
        self.is_doubted = False
        """Whether its end is being asked anew."""
        self.short_of: int | None = None
        """An offset that its log was confirmed not to reach."""
        self.listeners: set[OnEnds] = set()

    @property
    def key(self) -> Key:
        return self.uuid, self.partition


class EndsBook:
    """See the module. One per broker, on the reactor thread."""

    def __init__(self, clock: Clock, courier: Courier, leaders_of: LeadersOf) -> None:
        self._clock = clock
        self._courier = courier
        self._leaders_of = leaders_of
        self._watched: dict[Key, _Watched] = {}
        self._timer: Timer | None = None
        self._due_ms = 0

    def known(self, key: Key) -> Ends | None:
        """What is known of a watched partition."""
        row = self._watched.get(key)
        return row.ends if row is not None else None

    def epoch(self, key: Key) -> int | None:
        """Leader epoch of what is known; None: nothing is. `NO_EPOCH`: its leader tells none."""
        row = self._watched.get(key)
        return row.epoch if row is not None and row.ends is not None else None

    def end_of(self, key: Key, epoch: int) -> int | None:
        """Where an epoch ends in the log of that leader; None: it is not known to."""
        row = self._watched.get(key)
        return None if row is None else end_of(row.starts, epoch)

    def has_lost(self, key: Key, read: EpochOffsets) -> bool:
        """Whether that log has lost any of what was `read`.

        Not while one of an earlier epoch answers: all that it serves might be refused.
        """
        row = self._watched.get(key)
        return row is not None and row.told_epoch == row.epoch and has_lost(row.starts, read)

    def trouble(self, key: Key) -> ErrorInfo | None:
        """Why nothing newer is known, if that is so."""
        row = self._watched.get(key)
        return row.error if row is not None else None

    def lasting_trouble(self, key: Key) -> ErrorInfo | None:
        """The same, once it has lasted `LASTING_MS`."""
        row = self._watched.get(key)
        if row is None or self._clock.monotonic_ms() < row.error_ms + LASTING_MS:
            return None
        return row.error

    def damage_at(self, key: Key, offset: int) -> ErrorInfo | None:
        """The damage that who reads on from `offset` is answered with, if that is so."""
        row = self._watched.get(key)
        if row is None:
            return None
        if row.error is not None and row.error.code == ErrorCode.PARTITION_DAMAGED:
            return row.error
        if row.ends is None or offset < 0:
            return None
        at = max(offset, row.ends.log_start)
        return next((one.error for one in row.lost if one.start <= at < one.end), None)

    def end_below(self, key: Key, offset: int) -> int | None:
        """Where a watched partition ends, if that is below an `offset` that it had reached.

        None too while that is not sure (EN5): its leader is asked, and a later call tells.
        """
        row = self._watched.get(key)
        if row is None or row.told_end is None:
            return None
        if offset <= row.told_end:
            row.short_of = None
            return None
        if row.short_of == offset:
            return row.told_end

        def answered(ends: NewEnds) -> None:
            end = ends[key]
            row.is_doubted = False
            row.short_of = offset if isinstance(end, NewEnd) and end.offset < offset else None

        if not row.is_doubted:
            row.is_doubted = True
            self.ask_anew({key: row.topic}, answered)
        return None

    def watch(self, topic: str, uuid: bytes, partition: int, on_ends: OnEnds) -> None:
        """Follow a partition; `on_ends(key)` is called after each change. Idempotent."""
        key = (uuid, partition)
        row = self._watched.get(key)
        if row is None:
            row = self._watched[key] = _Watched(topic, uuid, partition)
            self._ask_within(0)
        row.listeners.add(on_ends)

    def forget(self, keys: Iterable[Key], on_ends: OnEnds) -> None:
        """Follow no longer what nobody else follows."""
        for key in keys:
            row = self._watched.get(key)
            if row is not None:
                row.listeners.discard(on_ends)
                if not row.listeners:
                    del self._watched[key]

    def when_known(self, asked: Mapping[Key, str], then: Callable[[], None]) -> None:
        """Follow partitions, named with their topics, until `then` has had a look at them.

        That is once all are known, at once if they are, and after `GLANCE_MS` at the latest.
        Nobody waits for a leader that is known not to answer.
        """
        missing = {key for key in asked if self.known(key) is None and self.trouble(key) is None}
        if not missing:
            then()
            return

        def heard(key: Key) -> None:
            missing.discard(key)
            if not missing:
                timer.cancel()
                look()

        def look() -> None:
            try:
                then()
            finally:
                self.forget(asked, heard)

        timer = self._clock.call_at(self._clock.monotonic_ms() + GLANCE_MS, look)
        for key, topic in asked.items():
            self.watch(topic, *key, heard)

    def ask_anew(
        self,
        asked: Mapping[Key, str],
        on_ends: Callable[[NewEnds], None],
        *,
        is_patient: bool = True,
    ) -> None:
        """Where partitions, named with their topics, end by now (EN4), watched or not.

        `is_patient`: whether an election is waited for.
        """
        ends: dict[Key, NewEnd | ErrorInfo] = {}

        def answered(topic: str, keys: list[Key], answer: Answer) -> None:
            if isinstance(answer.body, ListOffsetsResponse):
                rows = answer.body.results
                ends.update(
                    (key, row.error or NewEnd(row.offset, row.leader_epoch))
                    for key, row in zip(keys, rows, strict=True)
                )
                if any(row.error is not None for row in rows):
                    self._courier.refresh([topic])
            else:
                error = answer.error
                why = ErrorInfo(0, "no answer came" if error is None else error.cause)
                ends.update(dict.fromkeys(keys, why))
                if isinstance(error, BrokerError):
                    ends[keys[0]] = error.info()  # it was sent by this one: the others may be sound
            if len(ends) == len(asked):
                on_ends(ends)

        leader_of = self._finder()
        questions: dict[tuple[str, int | Key], list[Key]] = {}
        for key, topic in asked.items():
            leader = leader_of(topic, key)
            questions.setdefault((topic, leader if isinstance(leader, int) else key), []).append(
                key
            )
        for (topic, who), keys in questions.items():
            waits = is_patient or isinstance(who, int)
            self._courier.ask(
                AtLeader(topic, keys[0][1]),
                ListOffsetsRequest([ListOffsetsPartition(topic, *key, LATEST) for key in keys]),
                timeout_ms=ANEW_TIMEOUT_MS if waits else LEADERLESS_TIMEOUT_MS,
                on_done=partial(answered, topic, keys),
            )

    def on_leaders_changed(self) -> None:
        """Somebody else may lead by now what is followed."""
        leader_of = self._finder()
        for row in self._watched.values():
            if row.asked_of is not None and row.asked_of != leader_of(row.topic, row.key):
                row.asked_of = None
                self._ask_within(0)

    # -- asking ------------------------------------------------------------------------------

    def _ask_within(self, pause_ms: int) -> None:
        due_ms = self._clock.monotonic_ms() + pause_ms
        if self._timer is not None:
            if self._due_ms <= due_ms:
                return
            self._timer.cancel()
        self._due_ms = due_ms
        self._timer = self._clock.call_at(due_ms, self._ask)

    def _ask(self) -> None:
        """A question to each leader about what no question waits for."""
        self._timer = None
        by_leader: dict[int, list[_Watched]] = {}
        is_leaderless = False
        leader_of = self._finder()
        for row in self._watched.values():
            if row.asked_of is None:
                leader = leader_of(row.topic, row.key)
                if isinstance(leader, ErrorInfo):
                    is_leaderless = True
                    self._note(row, leader)
                else:
                    by_leader.setdefault(leader, []).append(row)
        for leader, rows in by_leader.items():
            self._ask_leader(leader, rows)
        if is_leaderless:
            self._ask_within(FAILED_PAUSE_MS)

    def _finder(self) -> Callable[[str, Key], int | ErrorInfo]:
        """Finds leaders, and looks up each topic once."""
        found: dict[bytes, Sequence[int | ErrorInfo]] = {}

        def leader_of(topic: str, key: Key) -> int | ErrorInfo:
            uuid, partition = key
            if uuid not in found:
                found[uuid] = self._leaders_of(topic, uuid)
            return found[uuid][partition] if partition < len(found[uuid]) else _NO_LEADER

        return leader_of

    def _ask_leader(self, leader: int, rows: list[_Watched]) -> None:
        partitions = []
        for row in rows:
            row.asked_of = leader
            ends = row.ends or Ends(-1, -1)
            partitions.append(
                WatchedPartition(row.topic, row.uuid, row.partition, *ends, row.told_epoch)
            )
        # What nothing is known of, or what failed, is not held up by what does not change.
        wait_ms = WAIT_MS if all(row.ends and row.error is None for row in rows) else 0

        def answered(answer: Answer) -> None:
            self._answered(leader, rows, answer)

        self._courier.ask(
            AtBroker(leader),
            WatchEndsRequest(partitions, wait_ms),
            timeout_ms=ASK_TIMEOUT_MS,
            on_done=answered,
        )

    def _answered(self, leader: int, rows: list[_Watched], answer: Answer) -> None:
        waiting = [row for row in rows if row.asked_of == leader]
        for row in waiting:
            row.asked_of = None
        told: dict[_Watched, PartitionEnds] = {}
        if isinstance(answer.body, WatchEndsResponse):
            told = {
                rows[one.index]: one for one in answer.body.changed if 0 <= one.index < len(rows)
            }
            for row in {*waiting, *told}:
                self._note(row, told[row].error if row in told else None)
            for row in waiting:
                row.lost = told[row].lost if row in told else ()
        else:
            for row in waiting:
                self._note(row, ErrorInfo(0, str(answer.error), ""))
        changed = [row for row, one in told.items() if one.error is None and self._learn(row, one)]
        has_failed = answer.body is None or any(one.error is not None for one in told.values())
        self._ask_within(FAILED_PAUSE_MS if has_failed else PAUSE_MS)
        for row in changed:
            for listener in tuple(row.listeners):
                listener(row.key)

    def _note(self, row: _Watched, error: ErrorInfo | None) -> None:
        if row.error is None:
            row.error_ms = self._clock.monotonic_ms()
        row.error = error

    def _learn(self, row: _Watched, found: PartitionEnds) -> bool:
        before = (row.ends, row.epoch)
        row.told_end, row.told_epoch = found.high_watermark, found.leader_epoch
        told = Ends(found.log_start, found.high_watermark)
        known = row.ends or told
        is_later = found.leader_epoch > row.epoch
        if is_later and told.high_watermark < known.high_watermark:
            row.ends = told
        else:
            row.ends = Ends(*map(max, told, known))
        if found.leader_epoch == NO_EPOCH or (found.starts and found.leader_epoch >= row.epoch):
            row.epoch, row.starts = found.leader_epoch, found.starts
        return (row.ends, row.epoch) != before
