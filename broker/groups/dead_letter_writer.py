"""Dead letters: copies of records that will not be delivered again, one after another.

Owns the steps of a copy and their order. Must not know groups, nor how a question travels; the
coordinator (`Owner`) writes what is decided into the log, and settles the record at the end.

    see to the topic ──▶ read the record ──▶ number the copy ──▶ write the copy ──▶ settle
    (the controller)     (its leader)        (logged, committed)  (its leader, acks=all)

Invariants:
    PK1 A copy is written only with numbers (producer id, epoch, sequence) that are committed, and
        again with the same however often: it is stored once, also over failovers in between.
    PK2 A record is settled only once its copy is stored on a majority.
    PK3 A copy holds the key, value and headers of the record, byte for byte; what is added stands
        behind them.
    PK4 A step that fails is tried again for ever, with a pause; meanwhile `trouble` says why, and
        so it does while nobody answers. A record that retention took is reported as gone, never as
        parked; nothing is gone but what lies below a log start, for all before it goes with it.
    PK5 A dead-letter topic that is not there, or has fewer partitions than its source by now, is
        made or grown by the controller before the copy: the first dead letter makes it.
    PK6 A record of a later epoch than its ledger is not the one that failed, and is not copied: it
        has taken the offset of one that the log has lost.
    PK7 Batches are opened and copies made on a worker: a client decides how long that takes.

Source: KIP-1191 (dead letters of share groups) for the idea of the broker as the writer.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol, TypeVar, cast

from ringlog.broker.network.internal_client import Courier
from ringlog.broker.runtime.interface import Timer
from ringlog.client.errors import (
    BatchTooLarge,
    BrokerError,
    InvalidTimestamp,
    OutOfOrderSequence,
    RinglogError,
    error_from,
    reworded,
)
from ringlog.client.network.requests import AT_CONTROLLER, Answer, AtLeader, Route
from ringlog.client.protocol.groups import PrepareGroupRequest
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    Message,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import Record, decode_records, encode_batch
from ringlog.storage.types import NO_TIMESTAMP, Buffer

PREFIX = "ringlog.dlq."
STEP_TIMEOUT_MS = 30_000
SILENCE_MS = 3_000
"""An answer that takes longer is trouble: it may yet come, or be an error after all."""
FIRST_PAUSE_MS = 100
LONGEST_PAUSE_MS = 5_000
COUNTER_BITS = 20
RANDOM_BITS = 43

T = TypeVar("T")


class Numbers(NamedTuple):
    """What makes a copy the same one when it is sent again."""

    producer_id: int
    producer_epoch: int
    sequence: int


class Letter(NamedTuple):
    """One record on its way to the dead letters."""

    topic: str
    topic_uuid: bytes
    partition: int
    offset: int
    group_id: str
    dead_letter_topic: str
    attempts: int
    reason: str
    member_id: str
    parked_ms: int
    numbers: Numbers | None
    """None: the copy was never numbered."""
    has_topic: bool = True
    """Whether the dead-letter topic is there, has that partition, and is the group's own."""
    log_epoch: int = NO_EPOCH
    """Of its ledger: the record was written in this epoch or before."""


class Owner(Protocol):
    """The coordinator."""

    def next_letter(self, group_id: str, topic_uuid: bytes, partition: int) -> Letter | None:
        """The first record of a ledger that is to be copied."""

    def number_copy(
        self, letter: Letter, numbers: Numbers, on_done: Callable[[RinglogError | None], None]
    ) -> None:
        """Log the numbers; `on_done` once that is committed, or never will be."""

    def parked(self, letter: Letter) -> None:
        """The copy is stored. Raises BrokerError: it cannot be logged now."""

    def gone(self, letter: Letter, log_start: int) -> None:
        """Retention took the record. Raises as `parked`."""

    def unread(self, letter: Letter) -> None:
        """The record could not be read; that is tried again, unless its copies are stopped."""

    def troubled(self, group_id: str) -> None:
        """Copies of a group do not get on, since now."""


class Clock(Protocol):
    """What of `broker.runtime.interface.Shell` is needed."""

    def now_ms(self) -> int:
        """Wall clock, milliseconds since 1970."""

    def monotonic_ms(self) -> int:
        """Milliseconds."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Call back then."""


class Turns(Protocol):
    """What of `broker.runtime.topic_tasks.TopicTurns` is needed."""

    def run(
        self, topic: str, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Call `fn` on a worker, then `on_done`."""


class Parker:
    """See the module. One per coordinator, for the time it coordinates."""

    def __init__(self, clock: Clock, courier: Courier, turns: Turns, rng: random.Random) -> None:
        self.clock = clock
        self.courier = courier
        self.turns = turns
        self.is_dropped = False
        self._rng = rng
        self._copiers: dict[tuple[str, bytes, int], _Copier] = {}

    def look(self, owner: Owner, group_id: str, topic_uuid: bytes, partition: int) -> None:
        """See that what a ledger has to park is being copied."""
        key = (group_id, topic_uuid, partition)
        if self.is_dropped or key in self._copiers:
            return
        copier = self._copiers[key] = _Copier(self, owner, key)
        copier.go_on()

    def trouble(self, group_id: str, topic_uuid: bytes, partition: int) -> RinglogError | None:
        """Why a ledger's copies do not get on, if that is so."""
        copier = self._copiers.get((group_id, topic_uuid, partition))
        return copier.trouble if copier is not None else None

    def drop(self) -> None:
        """Another broker goes on: take no further step."""
        self.is_dropped = True
        for copier in self._copiers.values():
            copier.stop()
        self._copiers.clear()

    def forget(self, group_id: str) -> None:
        """A group is deleted: what is under way for it is nothing to the next one of its name."""
        for key in [key for key in self._copiers if key[0] == group_id]:
            self.stop(*key)

    def stop(self, group_id: str, topic_uuid: bytes, partition: int) -> None:
        """Give up what is under way for a ledger; `look` begins anew, as after a failover."""
        copier = self._copiers.pop((group_id, topic_uuid, partition), None)
        if copier is not None:
            copier.stop()

    def ended(self, key: tuple[str, bytes, int]) -> None:
        """A ledger has nothing to copy any more."""
        self._copiers.pop(key, None)

    def new_producer_id(self) -> int:
        """Make one as brokers draw them: random, with room for a counter."""
        return self._rng.getrandbits(RANDOM_BITS) << COUNTER_BITS


class _Copier:
    """Copies of one ledger, one at a time."""

    __slots__ = (
        "_is_packed", "_is_stopped", "_is_timeless", "_key", "_owner", "_parker", "_pause_ms",
        "_producer_id", "_sequence", "_timer", "trouble",
    )  # fmt: skip

    def __init__(self, parker: Parker, owner: Owner, key: tuple[str, bytes, int]) -> None:
        self.trouble: RinglogError | None = None
        self._parker = parker
        self._owner = owner
        self._key = key
        self._pause_ms = FIRST_PAUSE_MS
        self._producer_id = parker.new_producer_id()
        self._sequence = 0
        self._is_stopped = False
        self._is_timeless = False
        self._is_packed = False
        """Whether copies are compressed: their records may have been."""
        self._timer: Timer | None = None

    def go_on(self) -> None:
        """Begin with the next record, if there is one."""
        self._timer = None
        letter = self._owner.next_letter(*self._key)
        if letter is None:
            self._parker.ended(self._key)
            return
        if letter.has_topic:
            self._read(letter)
        else:
            self._prepare(letter)

    def stop(self) -> None:
        """Take no further step."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _prepare(self, letter: Letter) -> None:
        """Have the controller see to the dead-letter topic, or say why it cannot (PK5)."""
        body = PrepareGroupRequest(
            letter.group_id, [letter.topic], letter.dead_letter_topic, STEP_TIMEOUT_MS
        )

        def prepared(answer: Answer) -> None:
            if answer.error is None:
                self._read(letter)
            else:
                name = letter.dead_letter_topic
                about = f"topic {name!r}, which takes the dead letters, cannot be made or grown"
                self._failed(letter, reworded(answer.error, about=about))

        self._ask(AT_CONTROLLER, body, (), prepared)

    def _read(self, letter: Letter) -> None:
        target = FetchPartition(
            letter.topic, letter.topic_uuid, letter.partition, letter.offset, max_bytes=1
        )
        self._ask(
            AtLeader(letter.topic, letter.partition),
            FetchRequest(0, 0, 1, [target]),
            (),
            partial(self._on_read, letter),
        )

    def _on_read(self, letter: Letter, answer: Answer) -> None:
        try:
            result = answer.expect(FetchResponse).results[0]
            if result.error is not None and letter.offset >= result.log_start:
                raise error_from(result.error)
            frame = answer.frames[result.frame] if result.frame >= 0 else b""
            _refuse_another(letter, frame)
        except RinglogError as error:
            self._unread(letter, error)
            return
        except StorageError as error:
            self._failed(letter, _cannot_be("read", error))
            return
        find = partial(_record_at, letter.offset, frame)
        self._work(letter, "read", find, partial(self._on_found, letter, result.log_start))

    def _on_found(self, letter: Letter, log_start: int, record: Record | None) -> None:
        if record is None and letter.offset < log_start:
            if letter.numbers is not None:
                self._take_new_producer()
            self._settle(partial(self._owner.gone, letter, letter.offset + 1))
        elif record is None:
            # Compaction took it, or the leader does not know its high watermark yet.
            self._unread(letter, RinglogError(f"offset {letter.offset} could not be read"))
        elif letter.numbers is None:
            self._number(letter, record)
        else:
            self._write(letter, record, letter.numbers)

    def _unread(self, letter: Letter, error: RinglogError) -> None:
        self._failed(letter, error)
        self._owner.unread(letter)

    def _number(self, letter: Letter, record: Record) -> None:
        numbers = Numbers(self._producer_id, 0, self._sequence)
        self._owner.number_copy(
            letter, numbers, partial(self._on_numbered, letter, record, numbers)
        )

    def _take_new_producer(self) -> None:
        """A number was used up without a copy, or nobody remembers the earlier ones."""
        self._producer_id = self._parker.new_producer_id()
        self._sequence = 0

    def _on_numbered(
        self, letter: Letter, record: Record, numbers: Numbers, error: RinglogError | None
    ) -> None:
        if self._is_stopped:
            return
        if error is not None:
            self._failed(letter, error)
            return
        self._sequence = numbers.sequence + 1
        self._write(letter, record, numbers)

    def _write(self, letter: Letter, record: Record, numbers: Numbers) -> None:
        now_ms = NO_TIMESTAMP if self._is_timeless else self._parker.clock.now_ms()
        compression = "lz4" if self._is_packed else None
        make = partial(copy_of, record, letter, numbers, now_ms, compression)
        self._work(letter, "copied", make, partial(self._send, letter, record))

    def _send(self, letter: Letter, record: Record, batch: bytes) -> None:
        target = ProducePartition(letter.dead_letter_topic, b"", letter.partition)
        self._ask(
            AtLeader(letter.dead_letter_topic, letter.partition),
            ProduceRequest(ACKS_ALL, STEP_TIMEOUT_MS, [target]),
            (batch,),
            partial(self._on_written, letter, record),
        )

    def _on_written(self, letter: Letter, record: Record, answer: Answer) -> None:
        try:
            error = answer.expect(ProduceResponse).results[0].error
            if error is not None:
                raise error_from(error)
        except OutOfOrderSequence:
            # The dead-letter topic was made anew, or has forgotten this producer: what is there
            # now does not hold the copy as far as anybody can tell.
            self._take_new_producer()
            self._number(letter, record)
        except InvalidTimestamp as failure:
            # The clocks of brokers are far apart: the letter says itself when it was parked.
            self._is_timeless = True
            self._failed(letter, failure)
        except BatchTooLarge as failure:
            # The record came compressed, or its topic takes larger ones than it did.
            name = letter.dead_letter_topic
            hint = f"ringlog topic alter {name} --config max.message.bytes=MORE"
            self._is_packed = True
            self._failed(letter, BatchTooLarge(failure.cause, hint=hint))
        except RinglogError as failure:
            self._failed(letter, failure)
        else:
            self._settle(partial(self._owner.parked, letter))

    def _settle(self, log_it: Callable[[], None]) -> None:
        try:
            log_it()
        except BrokerError as error:
            # It must not be copied anew only because the log is busy.
            self._tell(error)
            self._pause(partial(self._settle, log_it))
            return
        self.trouble = None
        self._pause_ms = FIRST_PAUSE_MS
        self.go_on()

    def _failed(self, letter: Letter, error: RinglogError) -> None:
        self._tell(error)
        if isinstance(error, BrokerError) and error.refresh_metadata:
            # Told of one partition, not of the request: the client has not followed it.
            self._parker.courier.refresh([letter.topic, letter.dead_letter_topic])
        self._pause(self.go_on)

    def _pause(self, then: Callable[[], None]) -> None:
        due_ms = self._parker.clock.monotonic_ms() + self._pause_ms
        self._pause_ms = min(2 * self._pause_ms, LONGEST_PAUSE_MS)
        self._timer = self._parker.clock.call_at(due_ms, then)

    def _tell(self, trouble: RinglogError) -> None:
        is_news = self.trouble is None
        self.trouble = trouble
        if is_news:
            self._owner.troubled(self._key[0])

    def _work(
        self, letter: Letter, what: str, fn: Callable[[], T], then: Callable[[T], None]
    ) -> None:
        """Go on with what a worker makes of `fn` (PK7)."""

        def done(result: T | None, error: Exception | None) -> None:
            if self._is_stopped:
                return
            if error is None:
                then(cast("T", result))
            else:
                self._failed(letter, _cannot_be(what, error))

        self._parker.turns.run(letter.topic, fn, done)

    def _ask(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer],
        then: Callable[[Answer], None],
    ) -> None:
        def answered(answer: Answer) -> None:
            patience.cancel()
            if not self._is_stopped:
                then(answer)

        clock = self._parker.clock
        self._timer = patience = clock.call_at(
            clock.monotonic_ms() + SILENCE_MS, partial(self._tell, _silence(route))
        )
        self._parker.courier.ask(route, body, frames, timeout_ms=STEP_TIMEOUT_MS, on_done=answered)


def _silence(route: Route) -> RinglogError:
    who = (
        f"leader of {route.topic}-{route.partition}"
        if isinstance(route, AtLeader)
        else "controller"
    )
    return RinglogError(
        f"the {who} has not answered for {SILENCE_MS // 1_000} s", hint="see ringlog cluster status"
    )


def _cannot_be(what: str, error: Exception) -> RinglogError:
    hint = error.hint if isinstance(error, StorageError) else ""
    return RinglogError(f"the record cannot be {what}: {error}", hint=hint)


def _refuse_another(letter: Letter, frame: Buffer) -> None:
    """Raise RinglogError if another record has taken the offset (PK6)."""
    if len(frame) and NO_EPOCH < letter.log_epoch < read_header(frame).leader_epoch:
        raise RinglogError(
            f"the log has lost the record at offset {letter.offset}",
            hint="the group goes back by itself once the leader says where its log parts",
        )


def _record_at(offset: int, frame: Buffer) -> Record | None:
    """Of the first batch of an answer."""
    records = decode_records(frame, from_offset=offset) if len(frame) else []
    return records[0] if records and records[0].offset == offset else None


def copy_of(
    record: Record, letter: Letter, numbers: Numbers, now_ms: int, compression: str | None = None
) -> bytes:
    """The batch of one record that is written to the dead-letter topic (PK3).

    `now_ms`, the wall clock, is its time: one of the log may lie ahead of what leaders take.
    """
    added = {
        "topic": letter.topic,
        "partition": letter.partition,
        "offset": letter.offset,
        "timestamp_ms": record.timestamp,
        "group": letter.group_id,
        "member": letter.member_id,
        "attempts": letter.attempts,
        "reason": letter.reason,
        "parked_ms": letter.parked_ms,
    }
    headers = [
        *record.headers,
        *((PREFIX + name, str(value).encode()) for name, value in added.items()),
    ]
    return encode_batch(
        [record.value],
        keys=[record.key],
        headers=[headers],
        timestamps=now_ms,
        compression=compression,
        producer_id=numbers.producer_id,
        producer_epoch=numbers.producer_epoch,
        base_sequence=numbers.sequence,
    )
