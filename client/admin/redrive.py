"""Redrive: send each pending dead letter back to its source topic.

Progress is stored as the acks of a dedicated consumer group. Each batch goes through these steps:

    read dead letters ──▶ report the offset up to ──▶ produce them ──▶ ack them in
                          which they may be sent      (acks=all)       the redrive group

- A run stops at the end offsets that it saw at the start. A record that fails again is not redriven
  again by the same run.
- An acked dead letter is never sent again. One that `match` excludes is not acked.
- A record with several pending dead letters is sent once (`client.admin.repeated_letters`).
- A discard is a run that acks the chosen dead letters without sending them.
- The producer id of a batch is a hash of its dead letters' offsets, so the broker deduplicates a
  resent batch as it does for an idempotent producer (KIP-98). For this to work across runs, batches
  end at reproducible offsets: multiples of `BLOCK`, and the offset that a killed run had reported.
- An interrupted run finishes its current batch first. A batch with an unknown outcome is recorded
  neither as acked nor as unsent.
- The original key, value and headers are preserved byte for byte. The redrive's own headers are
  left out if the record would otherwise exceed the topic's size limit.
- A dead letter that the topic cannot accept is reported and left in place, and does not block the
  others. This happens if it is too large, or if the topic was recreated with fewer partitions.
- In a compacted topic, a dead letter is also left in place unless it is the latest record of its
  key. Sending it would replace the newer value or undo a deletion. A one-group copy does not
  count as newer than its original.
- An error in a source or dead-letter partition stops only that partition. It is raised after the
  other partitions are done.
"""

import hashlib
import inspect
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ringlog.client.admin.dead_letter_topic import (
    DeadLetterTopic,
    FetchedRecords,
    OffsetBounds,
    PartitionErrors,
    PlainTopic,
    RedrivenOffsets,
    fetch_records,
    try_list_offset_bounds,
)
from ringlog.client.admin.redrive_member import SESSION_MS, PartitionCheckpoint, RedriveMember
from ringlog.client.admin.repeated_letters import (
    CORRECTS,
    RepeatedLetters,
    failed_record,
    original_value_hash,
)
from ringlog.client.errors import (
    InvalidArgument,
    NotAuthorized,
    OffsetOutOfRange,
    OutcomeUnknown,
    QuotaExceeded,
    RinglogError,
    error_from,
    reworded,
    some_of,
)
from ringlog.client.group_info import DeadLetter, RedriveResult
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.requests import UNKNOWN_OUTCOME, AtLeader, Response
from ringlog.client.protocol.group_admin import RedriveRequest
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.client.record import SET_BY_BROKER, origin_header
from ringlog.client.runtime.config import check_callback_result
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH, ONE_GROUP_HEADER
from ringlog.storage.shell import shell_command

log = logging.getLogger("ringlog.client")

PREFIX = "ringlog.redrive."
COUNT = PREFIX + "count"
FROM = PREFIX + "from"
TIMESTAMP = PREFIX + "timestamp_ms"
BLOCK = 64
"""A batch never crosses an offset that is a multiple of this number."""
BATCH_BYTES = 256 * 1024
BATCHES_PER_SECOND = 4
"""Minimum number of batches per second in a rate-limited run, to spread the records evenly."""
QUOTA_PAUSE_MS = 100
FALLBACKS = (
    *((True, "lz4"), (False, None), (False, "lz4"), (False, "gzip")),
    *((False, "zstd"), (False, "snappy")),  # last, because release 0.1.0 cannot read them
)
"""How to encode a record that is too large, in order: (with redrive headers, compression)."""

Match = Callable[[DeadLetter], object]
OnProgress = Callable[[int, int], object]
"""Progress callback, called with (dead letters examined, total dead letters)."""


class RedriveOptions(NamedTuple):
    """The caller's redrive options, and the source topic's partition count and batch size limit."""

    match: Match | None
    rate: float | None = None
    partitions: int = 0
    max_batch_bytes: int = 0
    only_this_group: bool = False
    is_compacted: bool = False
    has_append_time: bool = False
    discards: bool = False
    new_value: bytes | None = None
    """The value to send in place of the dead letter's own."""
    is_by_broker: bool = False
    """Whether a broker makes the copies, which the right `redrive` allows."""

    def for_topic(self, partitions: int, config: Mapping[str, str]) -> "RedriveOptions":
        """Return these options with what they need of the source topic."""
        return self._replace(
            partitions=partitions,
            max_batch_bytes=int(config["max.message.bytes"]),
            is_compacted="compact" in config.get("cleanup.policy", ""),
            has_append_time=config.get("message.timestamp.type") == "LogAppendTime",
        )

    @property
    def least_right(self) -> str:
        """The operation on the source topic that sending the copies needs."""
        is_harmless = self.only_this_group and self.new_value is None and not self.is_compacted
        return "redrive" if is_harmless else "write"


class RedriveTotals:
    """Running totals of one redrive across all dead-letter topics. See `RedriveResult`."""

    __slots__ = (
        "_examined",
        "_on_progress",
        "_total",
        "already_redriven",
        "duplicates",
        "errors",
        "foreign",
        "redriven",
        "refusal_reason",
        "refused",
        "stopped",
        "unmatched",
    )  # fmt: skip

    def __init__(self, total: int, on_progress: OnProgress | None) -> None:
        self._total = total
        self._on_progress = on_progress
        self._examined = 0
        self.redriven = self.unmatched = self.already_redriven = self.foreign = self.refused = 0
        self.duplicates = 0
        self.stopped = self.refusal_reason = ""
        self.errors: PartitionErrors = {}

    def fail(self, number: int, error: RinglogError) -> None:
        """Record the error of a partition. An earlier OutcomeUnknown is never replaced."""
        if not isinstance(self.errors.get(number), OutcomeUnknown):
            self.errors[number] = error

    def raise_errors(self, topic: str, verb: str) -> None:
        """Raise one error that names all failed partitions, if there are any.

        OutcomeUnknown takes priority, because its hint says how the next run must be made.
        """
        if self.errors:
            error = max(self.errors.values(), key=lambda one: isinstance(one, OutcomeUnknown))
            names = some_of([f"{topic}-{number}" for number in sorted(self.errors)])
            done = f"{verb} {self.redriven} record(s)"
            raise reworded(error, about=f"{done}; could not finish {names}")

    def refuse(self, letters: int, why: str) -> None:
        """Count dead letters that the topic cannot accept. `why` gives the cause and the remedy."""
        self.refused += letters
        self.refusal_reason = self.refusal_reason or why

    def add_examined(self, letters: int) -> None:
        """Count examined dead letters and call the progress callback."""
        self._examined += letters
        if letters and self._on_progress is not None:
            check_callback_result("on_progress", self._on_progress(self._examined, self._total))

    def result(self) -> RedriveResult:
        """Return the current totals."""
        return RedriveResult(
            self.redriven,
            self.unmatched,
            self.already_redriven,
            self.foreign,
            self.stopped,
            self.refused,
            self.refusal_reason,
            self.duplicates,
        )


class Redrive:
    """One redrive run over one dead-letter topic."""

    def __init__(
        self,
        dlq: DeadLetterTopic,
        member: RedriveMember | None,
        limits: RedriveOptions,
        totals: RedriveTotals,
        *,
        timeout_ms: int,
        clock: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        """Prepare a run. `member` is None for a dry run, and `clock` returns monotonic ms."""
        self._dlq = dlq
        self._member = member
        self._options = limits
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._wall_ms = wall_ms
        self.in_doubt: set[int] = set()
        """Partitions with a batch that was sent but is not known to be stored or rejected."""
        self._unavailable: PartitionErrors = {}
        self._has_failed = False
        """True if the previous partition failed, possibly slowly enough to expire the session."""
        self._totals = totals
        self._latest: dict[bytes | None, tuple[tuple[int, int], ...]] | None = None
        """The (offset, timestamp) of each key's latest record and one-group copies, once read."""
        self._due_ms = clock()
        self._has_named_quota = False
        self._repeated = RepeatedLetters()
        self._covered: set[int] = set()
        """The later dead letters of the records that were chosen in the current partition."""

    def run(
        self,
        ends: OffsetBounds,
        checkpoints: Sequence[PartitionCheckpoint],
        unavailable: PartitionErrors,
    ) -> Steps[None]:
        """Redrive each partition. `unavailable` holds the source partitions not to send to."""
        self._unavailable = unavailable
        for number, (start, end) in ends.items():
            if self._has_failed and self._member is not None:
                self._has_failed = False
                try:
                    checkpoints = (yield from self._member.rejoin()) or checkpoints
                except RinglogError as error:
                    for left in (one for one in ends if one >= number):
                        self._fail(left, error)
                    return
            yield from self._redrive_partition(number, start, end, checkpoints[number])

    def _fail(self, number: int, error: RinglogError) -> None:
        if isinstance(error, OffsetOutOfRange):
            self._totals.stopped = (
                f"dead letters in {self._dlq.name}-{number} were deleted during the "
                "redrive; run it again"
            )
        else:
            self._has_failed = True
            self._totals.fail(number, error)

    def _redrive_partition(
        self, number: int, start: int, end: int, checkpoint: PartitionCheckpoint
    ) -> Steps[None]:
        at = min(end, max(start, checkpoint.brought.committed))
        self._totals.already_redriven += at - start
        self._totals.add_examined(at - start)
        self._latest = None
        try:
            fetched = yield from self._find_repeats(number, at, end, checkpoint.brought)
        except RinglogError as error:
            self._fail(number, error)
            return
        while at < end:
            stop = min(end, (at // BLOCK + 1) * BLOCK)
            if at < checkpoint.careful_until < stop:
                stop = checkpoint.careful_until
            try:
                fetched = yield from self._fetch_until(number, fetched, stop)
                if self._options.is_compacted and number < self._options.partitions:
                    yield from self._read_latest(number)
            except RinglogError as error:
                self._fail(number, error)
                return
            gaps = sorted({*range(at, stop)} - {one.offset for one in fetched.records})
            if gaps and self._member is not None:  # or they would count as pending forever
                yield from self._member.ack(number, gaps, at)
            chosen = yield from self._choose(fetched, stop, checkpoint.brought)
            fetched = FetchedRecords(
                [one for one in fetched.records if one.offset >= stop], fetched.end
            )
            for letters, batch in self._batches(number, chosen):
                if (yield from self._redrive_batch(number, letters, batch, stop)):
                    return
            self._totals.add_examined(stop - at)
            if self._member is not None:
                yield from self._member.wait(0)
            at = stop

    def _fetch_until(
        self, number: int, fetched: FetchedRecords, stop: int
    ) -> Steps[FetchedRecords]:
        while fetched.end < stop:
            more = yield from fetch_records(
                self._dlq, {number: fetched.end}, self._timeout_ms, self._keep_alive
            )
            fetched = FetchedRecords(fetched.records + more[number].records, more[number].end)
        return fetched

    def _find_repeats(
        self, number: int, at: int, end: int, redriven: RedrivenOffsets
    ) -> Steps[FetchedRecords]:
        """Read the partition to fill `_repeated`. Return the first fetch, which is often all."""
        self._repeated = RepeatedLetters()
        self._covered.clear()
        first = None
        while at < end:
            if first is not None and self._member is not None:
                yield from self._member.wait(0)
            fetched = yield from self._fetch_until(number, FetchedRecords([], at), at + 1)
            for letter in filter(None, map(DeadLetter.of, fetched.records)):
                offset = letter.record.offset
                if offset < end and offset not in redriven and self._dlq.owns(letter):
                    self._repeated.add(letter)
            first = first or fetched
            at = fetched.end
        return first or FetchedRecords([], at)

    def _read_latest(self, number: int) -> Steps[None]:
        """Read a compacted source partition to fill `_latest`, unless that was already done."""
        if self._latest is not None:
            return
        source = PlainTopic(self._dlq.topic, topic_uuid=b"", partitions=self._dlq.partitions)
        # A newer value may be behind an unfinished transaction, so wait for that too.
        bounds, errors = yield from try_list_offset_bounds(
            source.name, b"", [number], self._timeout_ms
        )
        if errors:
            raise errors[number]
        (at, end), self._latest = bounds[number], {}
        while at < end:
            fetched = yield from fetch_records(
                source, {number: at}, self._timeout_ms, self._keep_alive
            )
            records, at, copies = fetched[number]
            for one in records:
                earlier = self._latest.get(one.key, ()) if one.offset in copies else ()
                self._latest[one.key] = (*earlier, (one.offset, one.timestamp))
            if self._member is not None:
                yield from self._member.wait(0)

    def _choose(
        self, fetched: FetchedRecords, stop: int, redriven: RedrivenOffsets
    ) -> Steps[list[DeadLetter]]:
        chosen = []
        totals, match = self._totals, self._options.match
        for record in fetched.records:
            if record.offset >= stop:
                break
            if record.offset in self._covered:
                continue
            letter = DeadLetter.of(record)
            if record.offset in redriven:
                totals.already_redriven += 1
            elif letter is None or not self._dlq.owns(letter):
                totals.foreign += 1
            elif match is not None and not _is_match(match(letter)):
                totals.unmatched += 1
            elif self._is_latest(letter):
                chosen.append(self._repeated.corrected(letter))
                self._covered.update(self._repeated.offsets_of(letter)[1:])
            elif record.offset == self._repeated.offsets_of(letter)[-1]:  # no copy is the latest
                totals.refuse(
                    1,
                    f"topic {letter.topic!r} is compacted, and the record at offset "
                    f"{letter.offset} of partition {letter.partition} is no longer the latest of "
                    "its key; remove such dead letters with ringlog dlq purge, or discard them",
                )
            if match is not None and self._member is not None:
                yield from self._member.wait(0)  # heartbeat if due, because `match` may be slow
        return chosen

    def _is_latest(self, letter: DeadLetter) -> bool:
        # The timestamp tells the record from one at the same offset of a recreated topic.
        place = letter.offset, letter.timestamp_ms
        return self._latest is None or place in self._latest.get(letter.record.key, ())

    def _batches(
        self, number: int, letters: list[DeadLetter]
    ) -> Iterator[tuple[list[DeadLetter], bytes]]:
        """Yield (dead letters, encoded batch) pairs, and count what the topic cannot accept."""
        if self._options.discards and letters:
            yield letters, b""
        elif number < self._options.partitions:
            for chunk in self._chunks(letters):
                yield from self._split_to_fit(chunk)
        elif letters:
            topic = self._dlq.topic
            self._totals.refuse(
                len(letters),
                f"topic {topic!r} no longer has partition {number}; run "
                + shell_command("ringlog topic add-partitions", topic, self._dlq.partitions),
            )

    def _split_to_fit(self, letters: list[DeadLetter]) -> Iterator[tuple[list[DeadLetter], bytes]]:
        """Yield batches within the topic's size limit, splitting or compressing as needed."""
        largest = self._options.max_batch_bytes
        generation = self._generation(letters)
        batch = encode_copies(self._dlq, letters, self._options, generation, self._wall_ms())
        if len(batch) <= largest:
            yield letters, batch
        elif len(letters) > 1:
            half = len(letters) // 2
            yield from self._split_to_fit(letters[:half])
            yield from self._split_to_fit(letters[half:])
        else:
            topic, record = self._dlq.topic, letters[0].record
            self._totals.refuse(
                1,
                f"the dead letter at offset {record.offset} of "
                f"{record.topic}-{record.partition} is {len(batch)} bytes, "
                f"but the limit of topic {topic!r} is {largest}; run "
                + shell_command(
                    "ringlog topic alter", topic, config=f"max.message.bytes={len(batch)}"
                ),
            )

    def _chunks(self, letters: list[DeadLetter]) -> Iterator[list[DeadLetter]]:
        """Split dead letters into chunks, limited by `BATCH_BYTES` and by the rate."""
        rate = self._options.rate
        limit = BLOCK if rate is None else max(1, int(rate / BATCHES_PER_SECOND))
        batch: list[DeadLetter] = []
        size_bytes = 0
        for letter in letters:
            letter_bytes = size_of(letter)
            if batch and (len(batch) >= limit or size_bytes + letter_bytes > BATCH_BYTES):
                yield batch
                batch, size_bytes = [], 0
            batch.append(letter)
            size_bytes += letter_bytes
        if batch:
            yield batch

    def _redrive_batch(
        self, number: int, letters: list[DeadLetter], batch: bytes, handed_end: int
    ) -> Steps[bool]:
        """Produce and ack one batch. Return True if work on this partition must stop."""
        member, totals = self._member, self._totals
        if member is None:
            self._count(letters)
            return False
        if number in self._unavailable:
            self._fail(number, self._unavailable[number])
            return True
        yield from member.wait(self._due_ms)
        yield from member.ack(number, (), handed_end)
        try:
            outcome = yield from self._send(number, letters, batch, handed_end)
        except (GeneratorExit, RinglogError):
            raise
        except BaseException:
            # The interrupted batch may have been stored. Resend it to find out; the broker
            # deduplicates it.
            outcome = yield from self._send(number, letters, batch, handed_end)
            if isinstance(outcome, RinglogError):
                raise outcome  # noqa: B904  the error is not caused by the interrupt
            raise
        if isinstance(outcome, RinglogError):
            self._fail(number, outcome)
            return True
        if self._options.rate is not None:
            due_ms = max(self._clock(), self._due_ms)
            self._due_ms = due_ms + round(1_000 * len(letters) / self._options.rate)
        # The coordinator limits the number of gaps between acked ranges. A run that skips nothing
        # only closes gaps, so it can continue at the limit.
        is_full = outcome and bool(totals.unmatched or totals.foreign or totals.refused)
        if is_full:
            totals.stopped = (
                f"too many dead letters in {self._dlq.name}-{number} were skipped "
                "between redriven ones; redrive or purge the skipped ones"
            )
        return is_full

    def _send(
        self, number: int, letters: list[DeadLetter], batch: bytes, handed_end: int
    ) -> Steps[bool | RinglogError]:
        """Produce a batch and ack its dead letters.

        Returns:
            The error if the produce request failed. Otherwise, whether the coordinator's limit on
                unacked ranges has been reached.
        """
        member = self._member
        assert member is not None, "a dry run sends nothing"
        offsets = sorted(offset for one in letters for offset in self._repeated.offsets_of(one))
        if self._options.discards:
            is_full = yield from member.ack(number, offsets, handed_end)
            self._count(letters)
            return is_full
        was_sent = number in self.in_doubt
        self.in_doubt.add(number)
        response = yield from self._produce(number, letters, batch)
        error, body = response.error, response.body
        if error is None and isinstance(body, ProduceResponse) and (info := body.results[0].error):
            error = error_from(info)
        if isinstance(error, NotAuthorized) and self._options.least_right == "redrive":
            hint = re.sub(r"(acl allow .*) write$", r"\1 redrive", error.hint)
            error = reworded(error, hint=hint)
        if error is not None:
            if was_sent or response.lost or isinstance(error, UNKNOWN_OUTCOME):
                return OutcomeUnknown(
                    f"{error.cause}; the dead letters from offset "
                    f"{letters[0].record.offset} of {self._dlq.name}-{number} may have "
                    "been redriven",
                    hint="run it again with the same options: the same batch is not stored twice",
                )
            self.in_doubt.remove(number)
            return error
        is_full = yield from member.ack(number, offsets, handed_end)
        self.in_doubt.remove(number)
        self._count(letters)
        return is_full

    def _count(self, letters: list[DeadLetter]) -> None:
        self._totals.redriven += len(letters)
        self._totals.duplicates += sum(len(self._repeated.offsets_of(one)) - 1 for one in letters)

    def _generation(self, letters: list[DeadLetter]) -> str:
        return "" if self._member is None else self._member.generations[letters[0].record.partition]

    def _keep_alive(self, until_ms: int = 0) -> Steps[None]:
        if self._member is not None:
            yield from self._member.wait(until_ms)

    def _produce(self, number: int, letters: list[DeadLetter], batch: bytes) -> Steps[Response]:
        """Send a batch, for as long as only the user's quota refuses it."""
        dlq = self._dlq
        timeout_ms = min(self._timeout_ms, SESSION_MS)  # a quota holds it for half of this
        body = ProduceRequest(ACKS_ALL, timeout_ms, [ProducePartition(dlq.topic, b"", number)])
        request: RequestSpec = (AtLeader(dlq.topic, number), body, (batch,))
        if self._options.is_by_broker:
            offsets = [self._repeated.offset_of_content(one) for one in letters]
            generation = self._generation(letters)
            asked = RedriveRequest(dlq.topic, number, dlq.name, dlq.topic_uuid, offsets, generation)
            request = (AtLeader(dlq.topic, number), asked)
        is_lost = False
        while True:
            (response,) = yield SendRequests([request], self._timeout_ms)
            is_lost |= response.lost
            if not isinstance(response.error, QuotaExceeded):
                return replace(response, lost=is_lost)
            if not self._has_named_quota:
                self._has_named_quota = True
                log.warning("the redrive waits: %s", response.error.cause)
            yield from self._keep_alive(self._clock() + QUOTA_PAUSE_MS)


def encode_copies(
    dlq: DeadLetterTopic,
    letters: list[DeadLetter],
    options: RedriveOptions,
    generation: str,
    now_ms: int,
) -> bytes:
    """Return the batch that redrives these dead letters. It may exceed the topic's limit."""
    encode = partial(_encode_batch, dlq, letters, options, generation, now_ms)
    batch = encode(compression=None, has_history=True)
    # A single record may have been compressed, or have left no space for more headers.
    for has_history, compression in FALLBACKS if len(letters) == 1 else ():
        if len(batch) > options.max_batch_bytes:
            batch = min(batch, encode(compression=compression, has_history=has_history), key=len)
    return batch


def _encode_batch(
    dlq: DeadLetterTopic,
    letters: list[DeadLetter],
    options: RedriveOptions,
    generation: str,
    now_ms: int,
    *,
    compression: str | None,
    has_history: bool,
) -> bytes:
    stored_ms = SET_BY_BROKER if options.has_append_time else now_ms
    headers = [
        [*redriven_headers(one), origin_header(failed_record(one), stored_ms)]
        if has_history
        else _own_headers(one)
        for one in letters
    ]
    for letter, pairs in zip(letters, headers, strict=True):
        is_corrected = options.new_value is not None or CORRECTS in dict(letter.headers)
        if has_history and is_corrected:
            pairs.append((CORRECTS, original_value_hash(letter)))
    values = [letter.record.value for letter in letters]
    if (new_value := options.new_value) is not None:
        values = [new_value] * len(letters)
        generation += f":{hashlib.blake2b(new_value).hexdigest()}"  # it repeats no other batch
    if options.only_this_group:
        # Use other producer ids, so that this epoch cannot fence a later ordinary redrive.
        generation += ":one group"
        headers = [[*one, (ONE_GROUP_HEADER, dlq.group_id.encode())] for one in headers]
    return encode_batch(
        values,
        keys=[letter.record.key for letter in letters],
        headers=headers,
        timestamps=now_ms,
        compression=compression,
        producer_id=batch_producer_id(dlq, letters, generation),
        producer_epoch=ONE_GROUP_EPOCH if options.only_this_group else 0,
        base_sequence=0,
    )


def batch_producer_id(dlq: DeadLetterTopic, letters: Sequence[DeadLetter], generation: str) -> int:
    """Return a batch's producer id, a hash of its dead letters' positions and `generation`."""
    record = letters[0].record
    offsets = ",".join(str(letter.record.offset) for letter in letters)
    what = f"{dlq.topic_uuid.hex()}:{record.partition}:{offsets}:{generation}"
    digest = hashlib.blake2b(what.encode(), digest_size=8, person=b"redrive").digest()
    return int.from_bytes(digest, "big") >> 1


def redriven_headers(letter: DeadLetter) -> list[tuple[str, bytes | None]]:
    """Return the original headers plus the redrive count, origin and original timestamp."""
    own = _own_headers(letter)
    before = dict(letter.headers)
    record = letter.record
    place = f"{record.topic}-{record.partition}@{record.offset}"
    first = before.get(TIMESTAMP) or str(letter.timestamp_ms).encode()
    count = _parse_count(before.get(COUNT)) + 1
    return [*own, (COUNT, str(count).encode()), (FROM, place.encode()), (TIMESTAMP, first)]


def _own_headers(letter: DeadLetter) -> list[tuple[str, bytes | None]]:
    return [pair for pair in letter.headers if not pair[0].startswith(PREFIX)]


def _is_match(result: object) -> bool:
    """Convert the result of `match` to a bool.

    Raises:
        InvalidArgument: The result is an awaitable or a generator, which would always be true.
    """
    check_callback_result("match", result)
    if inspect.isawaitable(result):
        raise InvalidArgument(
            f"match returned a {type(result).__name__}, which would never be awaited",
            hint="pass a synchronous function that returns True or False",
        )
    return bool(result)


def _parse_count(text: bytes | None) -> int:
    return int(text) if text is not None and text.isdigit() and len(text) < 10 else 0


def size_of(letter: DeadLetter) -> int:
    """Return the bytes of a dead letter's key, value and headers."""
    record = letter.record
    return (
        len(record.key or b"")
        + len(record.value or b"")
        + sum(len(name) + len(value or b"") for name, value in record.headers)
    )
