"""Copies failed records to dead-letter topics, one batch at a time per group and partition.

`_Copier._copy` has the steps. If one fails, the batch starts again after a backoff, forever.
`DeadLetterWriter.failure` reports the cause, and also a request that is slow to be answered.

- A batch's offsets, producer id and epoch are committed to the group log before it is written.
  Retries reuse them, so each copy is stored only once, even across coordinator failovers.
- Each batch has its own producer epoch and starts at sequence 0. A retry lacks the records that
  were deleted meanwhile, so the leader may reject it as out of sequence. That can only mean that
  an earlier attempt was stored, and that attempt had all the remaining records.
- A record that retention deleted is reported as expired. One that compaction or a repair has
  removed is finished without a copy. A record from a later leader epoch than the group's ledger is
  not copied, since it has reused the offset of a lost record.

The idea of letting the broker write dead letters comes from KIP-1191.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.groups.dead_letters.batch import MAX_BATCH_BYTES, DeadLetterBatch, DeadLetters
from ringlog.broker.groups.state.commands import AnyLedgerCommand
from ringlog.broker.groups.state.ledger import CopySequence, Ledger
from ringlog.broker.network.internal_client import InternalClient
from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.broker.runtime.interface import Runtime
from ringlog.broker.runtime.topic_tasks import TopicQueues
from ringlog.client.errors import (
    InvalidTimestamp,
    OutOfOrderSequence,
    RinglogError,
    error_from,
    reworded,
)
from ringlog.client.network.partition_read import batches_in, partition_read
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader, Response, Route
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import PrepareGroupRequest
from ringlog.storage.errors import StorageError
from ringlog.storage.records.codec import EncodedRecords, seal_batch
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH
from ringlog.storage.types import NO_TIMESTAMP, Buffer

STEP_TIMEOUT_MS = 30_000
SLOW_RESPONSE_MS = 3_000
"""Time after which an unanswered request is reported as a failure, although it keeps waiting."""
INITIAL_BACKOFF_MS = 100
MAX_BACKOFF_MS = 5_000
LINGER_MS = 100
FEW_RECORDS = 200
"""While records keep failing, fewer than this wait `LINGER_MS` for more. A batch costs as much as
dozens of records."""
COUNTER_BITS = 20
RANDOM_BITS = 43
MAX_PRODUCER_EPOCH = ONE_GROUP_EPOCH - 1
"""With the next epoch, groups would skip a batch that begins with a redriven record."""

Key = tuple[str, bytes, int]
"""A group id, a topic UUID and a partition."""


class DeadLetterSource(Protocol):
    """The coordinator operations that the dead-letter writer needs."""

    on_read_failed: Callable[[DeadLetters], None]
    on_failure: Callable[[str], None]
    """Called with the id of a group whose dead letters have started failing."""

    def pending(self, group_id: str, topic_uuid: bytes, partition: int) -> DeadLetters | None:
        """Return the next records of a partition to dead-letter, or None."""

    def size_limits(self, letters: DeadLetters) -> tuple[int | None, int]:
        """Return the size limit of the dead-letter topic, and the one that its source calls for.

        The first is None unless the topic exists, has this partition and belongs to the group.
        """

    def log(self, letters: DeadLetters, decide: Callable[[Ledger], list[AnyLedgerCommand]]) -> None:
        """Log and apply the commands that `decide` returns. Raises BrokerError."""

    def committed(self) -> Pending[None]:
        """Wait until everything logged so far has committed. Raises BrokerError."""


class DeadLetterWriter:
    """Writes the dead letters of one coordinator, for one leadership term."""

    def __init__(
        self, runtime: Runtime, client: InternalClient, workers: TopicQueues, rng: random.Random
    ) -> None:
        self.runtime = runtime
        self.client = client
        self.workers = workers
        self.rng = rng
        self._is_dropped = False
        self._copiers: dict[Key, tuple[_Copier, Task]] = {}
        self._asking: dict[str, list[Pending[Response]]] = {}
        """The copiers that wait for each outstanding request to the controller."""

    def ask_controller(self, body: m.Message) -> Pending[Response]:
        """Send a request, unless an equal one is outstanding.

        Each partition of a topic needs the same change, which takes time for every partition.
        """
        key = repr(body)
        answer: Pending[Response] = Pending()
        waiting = self._asking.setdefault(key, [])
        waiting.append(answer)

        def on_done(response: Response) -> None:
            for one in self._asking.pop(key):
                one.complete(response)

        if len(waiting) == 1:
            self.client.request(
                AT_CONTROLLER, body, (), timeout_ms=STEP_TIMEOUT_MS, on_done=on_done
            )
        return answer

    def start(
        self, source: DeadLetterSource, group_id: str, topic_uuid: bytes, partition: int
    ) -> None:
        """Start copying a partition's pending dead letters, unless that is already in progress."""
        key = (group_id, topic_uuid, partition)
        if self._is_dropped or key in self._copiers:
            return
        copier = _Copier(self, source, key)

        async def run() -> None:
            await copier.run()
            if self._copiers.get(key) is entry:
                del self._copiers[key]

        entry = self._copiers[key] = copier, Task(run())
        entry[1].resume()

    def failure(self, group_id: str, topic_uuid: bytes, partition: int) -> RinglogError | None:
        """Return the error that is blocking a partition's dead letters, or None."""
        entry = self._copiers.get((group_id, topic_uuid, partition))
        return entry[0].failure if entry is not None else None

    def drop(self) -> None:
        """Stop all copying permanently. The next coordinator resumes it."""
        self._is_dropped = True
        for key in list(self._copiers):
            self.stop(*key)

    def forget(self, group_id: str) -> None:
        """Stop a deleted group's copies, so they cannot affect a new group with the same id."""
        for key in [key for key in self._copiers if key[0] == group_id]:
            self.stop(*key)

    def stop(self, group_id: str, topic_uuid: bytes, partition: int) -> None:
        """Abandon a partition's batch in progress. `start` resumes from the logged state."""
        if entry := self._copiers.pop((group_id, topic_uuid, partition), None):
            entry[1].cancel()


class _Copier:
    """Copies the pending dead letters of one group and partition."""

    def __init__(self, writer: DeadLetterWriter, source: DeadLetterSource, key: Key) -> None:
        self.failure: RinglogError | None = None
        self._writer = writer
        self._runtime = writer.runtime
        self._source = source
        self._key = key
        self._producer_id, self._epoch = 0, MAX_PRODUCER_EPOCH
        self._omits_timestamp = False

    async def run(self) -> None:
        """Copy batches until no record is pending."""
        backoff_ms = INITIAL_BACKOFF_MS
        while (letters := self._source.pending(*self._key)) is not None:
            try:
                await self._copy(letters)
            except RinglogError as error:
                self._report(error)
                await self._sleep(backoff_ms)
                backoff_ms = min(2 * backoff_ms, MAX_BACKOFF_MS)
            else:
                self.failure, backoff_ms = None, INITIAL_BACKOFF_MS
                if self._is_keeping_up(letters):
                    await self._sleep(LINGER_MS)

    def _is_keeping_up(self, copied: DeadLetters) -> bool:
        """Return True if a few more records have failed, all of them during the last copy."""
        following = self._source.pending(*self._key)
        if following is None or len(following.failures) >= FEW_RECORDS:
            return False
        return following.failures.keys().isdisjoint(copied.failures)

    async def _sleep(self, time_ms: int) -> None:
        slept: Pending[None] = Pending()
        await self._wait(slept, time_ms, partial(slept.complete, None))

    async def _copy(self, letters: DeadLetters) -> None:
        """Finish at least one of the records, or raise RinglogError."""
        source, name = self._source, letters.dead_letter_topic
        limit, wanted_limit = source.size_limits(letters)
        if limit is None:
            prepare = PrepareGroupRequest(letters.group_id, [letters.topic], name, STEP_TIMEOUT_MS)
            await self._ask_controller(prepare, f"create or grow dead-letter topic {name!r}")
            limit = source.size_limits(letters)[0] or wanted_limit
        batch = DeadLetterBatch(letters, limit)
        try:
            expired_end = await self._read(letters, batch)
        except RinglogError:
            source.on_read_failed(letters)
            raise
        if expired_end:
            source.log(letters, lambda ledger: ledger.skip_expired(expired_end))
        for is_lost, gone in batch.removed.items():
            skip = partial(Ledger.finish_copies, offsets=gone, is_stored=False, is_lost=is_lost)
            source.log(letters, skip)
        if expired_end or batch.removed:
            return
        # The group log's clock may be further ahead than partition leaders accept.
        now_ms = NO_TIMESTAMP if self._omits_timestamp else self._runtime.now_ms()
        encode = partial(batch.encode, now_ms, max(limit, wanted_limit))
        body = await self._on_worker(letters, "copied", encode)
        if body.batch_size_bytes > limit:
            raised = str(max(wanted_limit, body.batch_size_bytes))
            alter = m.AlterTopicRequest(name, {"max.message.bytes": raised}, STEP_TIMEOUT_MS)
            await self._ask_controller(alter, f"raise the size limit of {name!r}")
        offsets: list[int] = [copy.offset for copy in batch.copies]
        await self._write(letters, offsets, body, letters.numbers or self._new_numbers())
        source.log(letters, lambda ledger: ledger.finish_copies(offsets))

    async def _read(self, letters: DeadLetters, batch: DeadLetterBatch) -> int:
        """Fill the batch. Return the offset after its last record that has expired, or 0."""
        while unread := batch.unread:
            most = MAX_BATCH_BYTES if len(unread) > 1 else 1
            row = m.FetchPartition(
                letters.topic, letters.topic_uuid, letters.partition, unread[0], most
            )
            answer = await self._request(*partition_read(row))
            frame = batches_in(answer, unread[0])
            result = answer.expect(m.FetchResponse).results[0]
            if result.error is not None:  # the offset is below the log start
                return 1 + max(offset for offset in unread if offset < result.log_start)
            await self._on_worker(letters, "read", partial(batch.add, frame))
        return 0

    async def _write(
        self, letters: DeadLetters, offsets: list[int], body: EncodedRecords, numbers: CopySequence
    ) -> None:
        """Commit the batch's producer sequence, then store the batch with acks=all."""
        self._source.log(letters, lambda ledger: ledger.set_copy_sequence(offsets, numbers))
        await self._source.committed()
        data = seal_batch(
            body,
            producer_id=numbers.producer_id,
            producer_epoch=numbers.producer_epoch,
            base_sequence=numbers.sequence,
        )
        name, partition = letters.dead_letter_topic, letters.partition
        row = m.ProducePartition(name, b"", partition)
        produce = m.ProduceRequest(m.ACKS_ALL, STEP_TIMEOUT_MS, [row])
        answer = await self._request(AtLeader(name, partition), produce, (data,))
        try:
            if error := answer.expect(m.ProduceResponse).results[0].error:
                raise error_from(error)
        except OutOfOrderSequence:
            # An old group log may name another sequence than 0. Such a copy was not stored.
            if numbers.sequence:
                await self._write(letters, offsets, body, self._new_numbers())
        except InvalidTimestamp:
            # The brokers' clocks are far apart. The `parked_ms` header still gives the time.
            self._omits_timestamp = True
            raise

    def _new_numbers(self) -> CopySequence:
        self._epoch = (self._epoch + 1) % (MAX_PRODUCER_EPOCH + 1)
        if not self._epoch:  # take a random id in the brokers' format, with the counter bits zero
            self._producer_id = self._writer.rng.getrandbits(RANDOM_BITS) << COUNTER_BITS
        return CopySequence(self._producer_id, self._epoch, 0)

    async def _ask_controller(self, body: m.Message, action: str) -> None:
        response = await self._response(AT_CONTROLLER, self._writer.ask_controller(body))
        if error := response.error:
            raise reworded(error, about=f"cannot {action}")

    async def _request(
        self, route: Route, body: m.Message, frames: Sequence[Buffer] = ()
    ) -> Response:
        answer: Pending[Response] = Pending()
        self._writer.client.request(
            route, body, frames, timeout_ms=STEP_TIMEOUT_MS, on_done=answer.complete
        )
        return await self._response(route, answer)

    async def _response(self, route: Route, answer: Pending[Response]) -> Response:
        return await self._wait(answer, SLOW_RESPONSE_MS, lambda: self._report(_slow_error(route)))

    async def _on_worker[T](self, letters: DeadLetters, what: str, job: Callable[[], T]) -> T:
        result: Pending[T] = Pending()
        self._writer.workers.run(letters.topic, job, result.complete)
        try:
            return await result
        except RinglogError:
            raise
        except Exception as error:
            hint = error.hint if isinstance(error, StorageError) else ""
            raise RinglogError(f"the record cannot be {what}: {error}", hint=hint) from error

    async def _wait[T](self, pending: Pending[T], after_ms: int, then: Callable[[], None]) -> T:
        """Wait for `pending`, and call `then` if that takes `after_ms`."""
        timer = self._runtime.call_at(self._runtime.monotonic_ms() + after_ms, then)
        try:
            return await pending
        finally:
            timer.cancel()

    def _report(self, failure: RinglogError) -> None:
        is_new, self.failure = self.failure is None, failure
        if is_new:
            self._source.on_failure(self._key[0])


def _slow_error(route: Route) -> RinglogError:
    who = "controller"
    if isinstance(route, AtLeader):
        who = f"leader of {route.topic}-{route.partition}"
    return RinglogError(
        f"the {who} has not responded for {SLOW_RESPONSE_MS // 1_000} s",
        hint="see ringlog cluster status",
    )
