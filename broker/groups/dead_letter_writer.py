"""Copies failed records to dead-letter topics, one at a time per group and partition.

Each copy takes these steps. The coordinator logs the state changes through `DeadLetterSource`.

1. If the dead-letter topic is missing or has too few partitions, ask the controller to create or
   grow it.
2. Fetch the record from its partition leader.
3. Commit a producer id, epoch and sequence number for the copy to the group log. Retries reuse
   them, so the copy is stored only once, even across coordinator failovers.
4. Produce the copy with acks=all. It has the record's exact key, value and headers, followed by the
   `ringlog.dlq.*` headers.
5. Mark the record finished.

A failed step is retried forever with backoff. `DeadLetterWriter.failure` reports the cause, and
also reports a request that is slow to be answered.

A record that retention deleted is reported as expired, not as dead-lettered. This happens only
below the log start offset, because all earlier records are skipped with it. A record from a later
leader epoch than the group's ledger is not copied, since it has reused the offset of a lost record.

Batches are decoded and encoded on a worker thread, because producers control how long that takes.

The idea of letting the broker write dead letters comes from KIP-1191.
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
"""Time after which an unanswered request is reported as a failure, although it keeps waiting."""
FIRST_PAUSE_MS = 100
LONGEST_PAUSE_MS = 5_000
COUNTER_BITS = 20
RANDOM_BITS = 43

T = TypeVar("T")


class Numbers(NamedTuple):
    """The idempotent-producer fields that let the leader deduplicate a retried copy."""

    producer_id: int
    producer_epoch: int
    sequence: int


class Letter(NamedTuple):
    """A record that is waiting to be copied to a dead-letter topic."""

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
    """The producer sequence logged for the copy, or None if none has been assigned."""
    has_topic: bool = True
    """Whether the dead-letter topic exists, has this partition and belongs to the group."""
    log_epoch: int = NO_EPOCH
    """The ledger's leader epoch. The failed record was written in this epoch or an earlier one."""


class Owner(Protocol):
    """The coordinator operations that the dead-letter writer needs."""

    def next_letter(self, group_id: str, topic_uuid: bytes, partition: int) -> Letter | None:
        """Return the next record of a partition to dead-letter, or None."""

    def number_copy(
        self, letter: Letter, numbers: Numbers, on_done: Callable[[RinglogError | None], None]
    ) -> None:
        """Log a copy's producer sequence, and call `on_done` when it commits or fails."""

    def parked(self, letter: Letter) -> None:
        """Record that the copy is stored. Raises BrokerError if this cannot be logged now."""

    def gone(self, letter: Letter, log_start: int) -> None:
        """Record that retention deleted the record. Raises BrokerError if not logged."""

    def unread(self, letter: Letter) -> None:
        """Report that the record could not be read. The writer retries unless it is stopped."""

    def troubled(self, group_id: str) -> None:
        """Report that a group's dead letters have started failing."""


class Clock(Protocol):
    """The clock and timer methods of `broker.runtime.interface.Runtime`."""

    def now_ms(self) -> int:
        """Return the wall-clock time in milliseconds since the Unix epoch."""

    def monotonic_ms(self) -> int:
        """Return the monotonic time in milliseconds."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Schedule `callback` for the given monotonic time."""


class Turns(Protocol):
    """Runs tasks on worker threads, taking turns between topics."""

    def run(
        self, topic: str, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Run `fn` on a worker thread, then pass its result or exception to `on_done`."""


class Parker:
    """Writes the dead letters of one coordinator, for one leadership term."""

    def __init__(self, clock: Clock, courier: Courier, turns: Turns, rng: random.Random) -> None:
        self.clock = clock
        self.courier = courier
        self.turns = turns
        self.is_dropped = False
        self._rng = rng
        self._copiers: dict[tuple[str, bytes, int], _Copier] = {}

    def look(self, owner: Owner, group_id: str, topic_uuid: bytes, partition: int) -> None:
        """Start copying a partition's pending dead letters, unless that is already in progress."""
        key = (group_id, topic_uuid, partition)
        if self.is_dropped or key in self._copiers:
            return
        copier = self._copiers[key] = _Copier(self, owner, key)
        copier.go_on()

    def trouble(self, group_id: str, topic_uuid: bytes, partition: int) -> RinglogError | None:
        """Return the error that is blocking a partition's dead letters, or None."""
        copier = self._copiers.get((group_id, topic_uuid, partition))
        return copier.trouble if copier is not None else None

    def drop(self) -> None:
        """Stop all copying permanently. The next coordinator resumes it."""
        self.is_dropped = True
        for copier in self._copiers.values():
            copier.stop()
        self._copiers.clear()

    def forget(self, group_id: str) -> None:
        """Stop a deleted group's copies, so they cannot affect a new group with the same id."""
        for key in [key for key in self._copiers if key[0] == group_id]:
            self.stop(*key)

    def stop(self, group_id: str, topic_uuid: bytes, partition: int) -> None:
        """Abandon a partition's copy in progress. `start` resumes from the logged state."""
        copier = self._copiers.pop((group_id, topic_uuid, partition), None)
        if copier is not None:
            copier.stop()

    def ended(self, key: tuple[str, bytes, int]) -> None:
        """Remove the copier of a partition that has no more pending dead letters."""
        self._copiers.pop(key, None)

    def new_producer_id(self) -> int:
        """Return a random producer id in the brokers' format, with the counter bits zero."""
        return self._rng.getrandbits(RANDOM_BITS) << COUNTER_BITS


class _Copier:
    """Copies the pending dead letters of one group and partition, one at a time."""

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
        """Whether to compress copies. Set once an uncompressed copy has been too large."""
        self._timer: Timer | None = None

    def go_on(self) -> None:
        """Start copying the next pending record, if there is one."""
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
        """Stop copying and ignore any outstanding responses."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _prepare(self, letter: Letter) -> None:
        """Ask the controller to create or grow the dead-letter topic, then read the record."""
        body = PrepareGroupRequest(
            letter.group_id, [letter.topic], letter.dead_letter_topic, STEP_TIMEOUT_MS
        )

        def prepared(answer: Answer) -> None:
            if answer.error is None:
                self._read(letter)
            else:
                name = letter.dead_letter_topic
                about = f"cannot create or grow dead-letter topic {name!r}"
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
            # The record was compacted away, or the leader does not know its high watermark yet.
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
        """Switch to a new producer id, after a sequence was skipped or the leader forgot it."""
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
            # The dead-letter topic was recreated or has forgotten this producer. There is no
            # evidence that it holds the copy, so write it again under a new producer id.
            self._take_new_producer()
            self._number(letter, record)
        except InvalidTimestamp as failure:
            # The brokers' clocks are far apart. Retry without a timestamp; the `parked_ms` header
            # still gives the time.
            self._is_timeless = True
            self._failed(letter, failure)
        except BatchTooLarge as failure:
            # The original was compressed, or the source topic's size limit has been raised.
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
            # Retry only the log append. A busy group log is no reason to write the copy again.
            self._tell(error)
            self._pause(partial(self._settle, log_it))
            return
        self.trouble = None
        self._pause_ms = FIRST_PAUSE_MS
        self.go_on()

    def _failed(self, letter: Letter, error: RinglogError) -> None:
        self._tell(error)
        if isinstance(error, BrokerError) and error.refresh_metadata:
            # The client refreshes metadata for request errors, but not for partition errors.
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
        """Run `fn` on a worker thread and pass its result to `then`, or retry if it raises."""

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
        f"the {who} has not responded for {SILENCE_MS // 1_000} s",
        hint="see ringlog cluster status",
    )


def _cannot_be(what: str, error: Exception) -> RinglogError:
    hint = error.hint if isinstance(error, StorageError) else ""
    return RinglogError(f"the record cannot be {what}: {error}", hint=hint)


def _refuse_another(letter: Letter, frame: Buffer) -> None:
    """Raise RinglogError if the log was truncated and a newer record now has the offset."""
    if len(frame) and NO_EPOCH < letter.log_epoch < read_header(frame).leader_epoch:
        raise RinglogError(
            f"the log has lost the record at offset {letter.offset}",
            hint="the group rewinds automatically once the leader reports where its log was "
            "truncated",
        )


def _record_at(offset: int, frame: Buffer) -> Record | None:
    """Return the record at `offset` in the first batch of a fetch response, or None."""
    records = decode_records(frame, from_offset=offset) if len(frame) else []
    return records[0] if records and records[0].offset == offset else None


def copy_of(
    record: Record, letter: Letter, numbers: Numbers, now_ms: int, compression: str | None = None
) -> bytes:
    """Encode the single-record batch to write to the dead-letter topic.

    `now_ms` must be the real wall-clock time. The group log's clock may be further ahead than
    partition leaders accept.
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
