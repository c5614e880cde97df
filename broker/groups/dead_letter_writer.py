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
A record that compaction or a repair has removed is finished without a copy.

Batches are decoded and encoded on a worker thread, because producers control how long that takes.

The idea of letting the broker write dead letters comes from KIP-1191.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol, TypeVar, cast

from ringlog.broker.network.internal_client import InternalClient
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
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader, Response, Route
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
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.codec import Record, decode_records, encode_batch
from ringlog.storage.records.compression import CODEC_LZ4, CODEC_NAMES
from ringlog.storage.types import NO_TIMESTAMP, Buffer

PREFIX = "ringlog.dlq."
STEP_TIMEOUT_MS = 30_000
SLOW_RESPONSE_MS = 3_000
"""Time after which an unanswered request is reported as a failure, although it keeps waiting."""
INITIAL_BACKOFF_MS = 100
MAX_BACKOFF_MS = 5_000
COUNTER_BITS = 20
RANDOM_BITS = 43

T = TypeVar("T")


class ProducerSequence(NamedTuple):
    """The idempotent-producer fields that let the leader deduplicate a retried copy."""

    producer_id: int
    producer_epoch: int
    sequence: int


class DeadLetter(NamedTuple):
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
    numbers: ProducerSequence | None
    """The producer sequence logged for the copy, or None if none has been assigned."""
    has_topic: bool = True
    """Whether the dead-letter topic exists, has this partition and belongs to the group."""
    log_epoch: int = NO_EPOCH
    """The ledger's leader epoch. The failed record was written in this epoch or an earlier one."""


class DeadLetterSource(Protocol):
    """The coordinator operations that the dead-letter writer needs."""

    def next_dead_letter(
        self, group_id: str, topic_uuid: bytes, partition: int
    ) -> DeadLetter | None:
        """Return the next record of a partition to dead-letter, or None."""

    def log_sequence(
        self,
        dead_letter: DeadLetter,
        numbers: ProducerSequence,
        on_done: Callable[[RinglogError | None], None],
    ) -> None:
        """Log a copy's producer sequence, and call `on_done` when it commits or fails."""

    def on_stored(self, dead_letter: DeadLetter) -> None:
        """Record that the copy is stored. Raises BrokerError if this cannot be logged now."""

    def on_expired(self, dead_letter: DeadLetter, log_start: int) -> None:
        """Note that retention deleted the record before it could be dead-lettered.

        Raises BrokerError if the change cannot be appended to the group log.
        """

    def on_removed(self, dead_letter: DeadLetter, *, is_lost: bool) -> None:
        """Note that compaction or, with `is_lost`, a repair has removed the record.

        Raises BrokerError if the change cannot be appended to the group log.
        """

    def on_read_failed(self, dead_letter: DeadLetter) -> None:
        """Report that the record could not be read. The writer retries unless it is stopped."""

    def on_failure(self, group_id: str) -> None:
        """Report that a group's dead letters have started failing."""


class Clock(Protocol):
    """The clock and timer methods of `broker.runtime.interface.Runtime`."""

    def now_ms(self) -> int:
        """Return the wall-clock time in milliseconds since the Unix epoch."""

    def monotonic_ms(self) -> int:
        """Return the monotonic time in milliseconds."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Schedule `callback` for the given monotonic time."""


class TopicWorkers(Protocol):
    """Runs tasks on worker threads, taking turns between topics."""

    def run(
        self, topic: str, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Run `fn` on a worker thread, then pass its result or exception to `on_done`."""


class DeadLetterWriter:
    """Writes the dead letters of one coordinator, for one leadership term."""

    def __init__(
        self, clock: Clock, client: InternalClient, workers: TopicWorkers, rng: random.Random
    ) -> None:
        self.clock = clock
        self.client = client
        self.workers = workers
        self.is_dropped = False
        self._rng = rng
        self._copiers: dict[tuple[str, bytes, int], _Copier] = {}

    def start(
        self, source: DeadLetterSource, group_id: str, topic_uuid: bytes, partition: int
    ) -> None:
        """Start copying a partition's pending dead letters, unless that is already in progress."""
        key = (group_id, topic_uuid, partition)
        if self.is_dropped or key in self._copiers:
            return
        copier = self._copiers[key] = _Copier(self, source, key)
        copier.copy_next()

    def failure(self, group_id: str, topic_uuid: bytes, partition: int) -> RinglogError | None:
        """Return the error that is blocking a partition's dead letters, or None."""
        copier = self._copiers.get((group_id, topic_uuid, partition))
        return copier.failure if copier is not None else None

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

    def remove_copier(self, key: tuple[str, bytes, int]) -> None:
        """Remove the copier of a partition that has no more pending dead letters."""
        self._copiers.pop(key, None)

    def new_producer_id(self) -> int:
        """Return a random producer id in the brokers' format, with the counter bits zero."""
        return self._rng.getrandbits(RANDOM_BITS) << COUNTER_BITS


class _Copier:
    """Copies the pending dead letters of one group and partition, one at a time."""

    __slots__ = (
        "_backoff_ms",
        "_codec",
        "_compress",
        "_is_stopped",
        "_key",
        "_omit_timestamp",
        "_producer_id",
        "_sequence",
        "_source",
        "_timer",
        "_writer",
        "failure",
    )  # fmt: skip

    def __init__(
        self, parker: DeadLetterWriter, owner: DeadLetterSource, key: tuple[str, bytes, int]
    ) -> None:
        self.failure: RinglogError | None = None
        self._writer = parker
        self._source = owner
        self._key = key
        self._backoff_ms = INITIAL_BACKOFF_MS
        self._producer_id = parker.new_producer_id()
        self._sequence = 0
        self._is_stopped = False
        self._omit_timestamp = False
        self._compress = False
        """Whether to compress copies. Set once an uncompressed copy has been too large."""
        self._codec = CODEC_LZ4
        """The codec for that: the original's, with which the record is known to fit."""
        self._timer: Timer | None = None

    def copy_next(self) -> None:
        """Start copying the next pending record, if there is one."""
        self._timer = None
        dead_letter = self._source.next_dead_letter(*self._key)
        if dead_letter is None:
            self._writer.remove_copier(self._key)
            return
        if dead_letter.has_topic:
            self._read(dead_letter)
        else:
            self._prepare(dead_letter)

    def stop(self) -> None:
        """Stop copying and ignore any outstanding responses."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _prepare(self, dead_letter: DeadLetter) -> None:
        """Ask the controller to create or grow the dead-letter topic, then read the record."""
        body = PrepareGroupRequest(
            dead_letter.group_id,
            [dead_letter.topic],
            dead_letter.dead_letter_topic,
            STEP_TIMEOUT_MS,
        )

        def prepared(answer: Response) -> None:
            if answer.error is None:
                self._read(dead_letter)
            else:
                name = dead_letter.dead_letter_topic
                about = f"cannot create or grow dead-letter topic {name!r}"
                self._failed(dead_letter, reworded(answer.error, about=about))

        self._request(AT_CONTROLLER, body, (), prepared)

    def _read(self, dead_letter: DeadLetter) -> None:
        target = FetchPartition(
            dead_letter.topic,
            dead_letter.topic_uuid,
            dead_letter.partition,
            dead_letter.offset,
            max_bytes=1,
        )
        self._request(
            AtLeader(dead_letter.topic, dead_letter.partition),
            FetchRequest(0, 0, 1, [target], reads_gaps=True),
            (),
            partial(self._on_read, dead_letter),
        )

    def _on_read(self, dead_letter: DeadLetter, answer: Response) -> None:
        try:
            result = answer.expect(FetchResponse).results[0]
            if result.error is not None and dead_letter.offset >= result.log_start:
                raise error_from(result.error)
            frame = answer.frames[result.frame] if result.frame >= 0 else b""
            _check_not_replaced(dead_letter, frame)
            header = read_header(frame) if len(frame) else None
            self._codec = (header and header.codec) or CODEC_LZ4
        except RinglogError as error:
            self._read_failed(dead_letter, error)
            return
        except StorageError as error:
            self._failed(dead_letter, _step_error("read", error))
            return
        find = partial(_record_at, dead_letter.offset, frame)
        self._run_on_worker(
            dead_letter,
            "read",
            find,
            partial(self._on_found, dead_letter, result.log_start, header),
        )

    def _on_found(
        self,
        dead_letter: DeadLetter,
        log_start: int,
        header: BatchHeader | None,
        record: Record | None,
    ) -> None:
        is_gap = header is not None and header.has_gaps
        if record is None and (is_gap or dead_letter.offset < log_start):
            if dead_letter.numbers is not None:
                self._take_new_producer()
            if header is not None and is_gap:
                self._finish(partial(self._source.on_removed, dead_letter, is_lost=header.is_lost))
            else:
                self._finish(partial(self._source.on_expired, dead_letter, dead_letter.offset + 1))
        elif record is None:
            # The leader does not know its high watermark yet.
            self._read_failed(
                dead_letter, RinglogError(f"offset {dead_letter.offset} could not be read")
            )
        elif dead_letter.numbers is None:
            self._assign_sequence(dead_letter, record)
        else:
            self._write(dead_letter, record, dead_letter.numbers)

    def _read_failed(self, dead_letter: DeadLetter, error: RinglogError) -> None:
        self._failed(dead_letter, error)
        self._source.on_read_failed(dead_letter)

    def _assign_sequence(self, dead_letter: DeadLetter, record: Record) -> None:
        numbers = ProducerSequence(self._producer_id, 0, self._sequence)
        self._source.log_sequence(
            dead_letter, numbers, partial(self._on_sequence_logged, dead_letter, record, numbers)
        )

    def _take_new_producer(self) -> None:
        """Switch to a new producer id, after a sequence was skipped or the leader forgot it."""
        self._producer_id = self._writer.new_producer_id()
        self._sequence = 0

    def _on_sequence_logged(
        self,
        dead_letter: DeadLetter,
        record: Record,
        numbers: ProducerSequence,
        error: RinglogError | None,
    ) -> None:
        if self._is_stopped:
            return
        if error is not None:
            self._failed(dead_letter, error)
            return
        self._sequence = numbers.sequence + 1
        self._write(dead_letter, record, numbers)

    def _write(self, dead_letter: DeadLetter, record: Record, numbers: ProducerSequence) -> None:
        now_ms = NO_TIMESTAMP if self._omit_timestamp else self._writer.clock.now_ms()
        compression = CODEC_NAMES[self._codec] if self._compress else None
        make = partial(encode_dead_letter, record, dead_letter, numbers, now_ms, compression)
        self._run_on_worker(dead_letter, "copied", make, partial(self._send, dead_letter, record))

    def _send(self, dead_letter: DeadLetter, record: Record, batch: bytes) -> None:
        target = ProducePartition(dead_letter.dead_letter_topic, b"", dead_letter.partition)
        self._request(
            AtLeader(dead_letter.dead_letter_topic, dead_letter.partition),
            ProduceRequest(ACKS_ALL, STEP_TIMEOUT_MS, [target]),
            (batch,),
            partial(self._on_written, dead_letter, record),
        )

    def _on_written(self, dead_letter: DeadLetter, record: Record, answer: Response) -> None:
        try:
            error = answer.expect(ProduceResponse).results[0].error
            if error is not None:
                raise error_from(error)
        except OutOfOrderSequence:
            # The dead-letter topic was recreated or has forgotten this producer. There is no
            # evidence that it holds the copy, so write it again under a new producer id.
            self._take_new_producer()
            self._assign_sequence(dead_letter, record)
        except InvalidTimestamp as failure:
            # The brokers' clocks are far apart. Retry without a timestamp; the `parked_ms` header
            # still gives the time.
            self._omit_timestamp = True
            self._failed(dead_letter, failure)
        except BatchTooLarge as failure:
            # The original was compressed, or the source topic's size limit has been raised.
            name = dead_letter.dead_letter_topic
            hint = f"ringlog topic alter {name} --config max.message.bytes=MORE"
            self._compress = True
            self._failed(dead_letter, BatchTooLarge(failure.cause, hint=hint))
        except RinglogError as failure:
            self._failed(dead_letter, failure)
        else:
            self._finish(partial(self._source.on_stored, dead_letter))

    def _finish(self, log_it: Callable[[], None]) -> None:
        try:
            log_it()
        except BrokerError as error:
            # Retry only the log append. A busy group log is no reason to write the copy again.
            self._report_failure(error)
            self._back_off(partial(self._finish, log_it))
            return
        self.failure = None
        self._backoff_ms = INITIAL_BACKOFF_MS
        self.copy_next()

    def _failed(self, dead_letter: DeadLetter, error: RinglogError) -> None:
        self._report_failure(error)
        if isinstance(error, BrokerError) and error.refresh_metadata:
            # The client refreshes metadata for request errors, but not for partition errors.
            self._writer.client.refresh([dead_letter.topic, dead_letter.dead_letter_topic])
        self._back_off(self.copy_next)

    def _back_off(self, then: Callable[[], None]) -> None:
        due_ms = self._writer.clock.monotonic_ms() + self._backoff_ms
        self._backoff_ms = min(2 * self._backoff_ms, MAX_BACKOFF_MS)
        self._timer = self._writer.clock.call_at(due_ms, then)

    def _report_failure(self, failure: RinglogError) -> None:
        is_new = self.failure is None
        self.failure = failure
        if is_new:
            self._source.on_failure(self._key[0])

    def _run_on_worker(
        self, dead_letter: DeadLetter, what: str, fn: Callable[[], T], then: Callable[[T], None]
    ) -> None:
        """Run `fn` on a worker thread and pass its result to `then`, or retry if it raises."""

        def done(result: T | None, error: Exception | None) -> None:
            if self._is_stopped:
                return
            if error is None:
                then(cast("T", result))
            else:
                self._failed(dead_letter, _step_error(what, error))

        self._writer.workers.run(dead_letter.topic, fn, done)

    def _request(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer],
        then: Callable[[Response], None],
    ) -> None:
        def answered(answer: Response) -> None:
            slow_timer.cancel()
            if not self._is_stopped:
                then(answer)

        clock = self._writer.clock
        self._timer = slow_timer = clock.call_at(
            clock.monotonic_ms() + SLOW_RESPONSE_MS,
            partial(self._report_failure, _slow_response_error(route)),
        )
        self._writer.client.request(
            route, body, frames, timeout_ms=STEP_TIMEOUT_MS, on_done=answered
        )


def _slow_response_error(route: Route) -> RinglogError:
    who = (
        f"leader of {route.topic}-{route.partition}"
        if isinstance(route, AtLeader)
        else "controller"
    )
    return RinglogError(
        f"the {who} has not responded for {SLOW_RESPONSE_MS // 1_000} s",
        hint="see ringlog cluster status",
    )


def _step_error(what: str, error: Exception) -> RinglogError:
    hint = error.hint if isinstance(error, StorageError) else ""
    return RinglogError(f"the record cannot be {what}: {error}", hint=hint)


def _check_not_replaced(dead_letter: DeadLetter, frame: Buffer) -> None:
    """Raise RinglogError if the log was truncated and a newer record now has the offset."""
    if len(frame) and NO_EPOCH < dead_letter.log_epoch < read_header(frame).leader_epoch:
        raise RinglogError(
            f"the log has lost the record at offset {dead_letter.offset}",
            hint="the group rewinds automatically once the leader reports where its log was "
            "truncated",
        )


def _record_at(offset: int, frame: Buffer) -> Record | None:
    """Return the record at `offset` in the first batch of a fetch response, or None."""
    records = decode_records(frame, from_offset=offset) if len(frame) else []
    return records[0] if records and records[0].offset == offset else None


def encode_dead_letter(
    record: Record,
    dead_letter: DeadLetter,
    numbers: ProducerSequence,
    now_ms: int,
    compression: str | None = None,
) -> bytes:
    """Encode the single-record batch to write to the dead-letter topic.

    `now_ms` must be the real wall-clock time. The group log's clock may be further ahead than
    partition leaders accept.
    """
    added = {
        "topic": dead_letter.topic,
        "partition": dead_letter.partition,
        "offset": dead_letter.offset,
        "timestamp_ms": record.timestamp,
        "group": dead_letter.group_id,
        "member": dead_letter.member_id,
        "attempts": dead_letter.attempts,
        "reason": dead_letter.reason,
        "parked_ms": dead_letter.parked_ms,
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
