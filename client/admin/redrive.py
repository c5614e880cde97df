"""Redrive: send each dead letter back to its source topic exactly once.

Progress is stored as the acks of a dedicated consumer group. Each batch goes through these steps:

    read dead letters ──▶ report the offset up to ──▶ produce them ──▶ ack them in
                          which they may be sent      (acks=all)       the redrive group

- A run stops at the end offsets that it saw at the start. A record that fails again is not redriven
  again by the same run.
- An acked dead letter is never sent again. One that `match` excludes is not acked.
- The producer id of a batch is a hash of its dead letters' offsets, so the broker deduplicates a
  resent batch as it does for an idempotent producer (KIP-98). For this to work across runs, batches
  end at reproducible offsets: multiples of `BLOCK`, and the offset that a killed run had reported.
- An interrupted run finishes its current batch first. A batch with an unknown outcome is recorded
  neither as acked nor as unsent.
- The original key, value and headers are preserved byte for byte.
- A dead letter that the topic cannot accept is reported and left in place, and does not block the
  others. This happens if it is too large, or if the topic was recreated with fewer partitions.
- An error in a source or dead-letter partition stops only that partition. It is raised after the
  other partitions are done.
"""

import hashlib
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ringlog.client.admin.dead_letter_topic import (
    Brought,
    Ends,
    Faults,
    LetterBox,
    Piece,
    read_pieces,
)
from ringlog.client.admin.redrive_member import Kept, RedriveMember
from ringlog.client.errors import (
    InvalidArgument,
    OffsetOutOfRange,
    OutcomeUnknown,
    RinglogError,
    error_from,
    reworded,
    some_of,
)
from ringlog.client.group_info import DeadLetter, RedriveResult
from ringlog.client.network.operations import Ask, Steps
from ringlog.client.network.requests import UNKNOWN_OUTCOME, AtLeader
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.client.runtime.config import refuse_unrun
from ringlog.storage.records.codec import encode_batch

PREFIX = "ringlog.redrive."
COUNT = PREFIX + "count"
FROM = PREFIX + "from"
TIMESTAMP = PREFIX + "timestamp_ms"
BLOCK = 64
"""A batch never crosses an offset that is a multiple of this number."""
BATCH_BYTES = 256 * 1024
BATCHES_PER_SECOND = 4
"""Minimum number of batches per second in a rate-limited run, to spread the records evenly."""

Match = Callable[[DeadLetter], object]
OnProgress = Callable[[int, int], object]
"""Progress callback, called with (dead letters examined, total dead letters)."""


class Limits(NamedTuple):
    """The caller's redrive options, and the source topic's partition count and batch size limit."""

    match: Match | None
    rate: float | None
    partitions: int
    max_batch_bytes: int


class Counts:
    """Running totals of one redrive across all dead-letter topics. See `RedriveResult`."""

    __slots__ = (
        "_looked_at", "_on_progress", "_total", "already", "faults", "redriven", "refused",
        "stopped", "strange", "unmatched", "why",
    )  # fmt: skip

    def __init__(self, total: int, on_progress: OnProgress | None) -> None:
        self._total = total
        self._on_progress = on_progress
        self._looked_at = 0
        self.redriven = self.unmatched = self.already = self.strange = self.refused = 0
        self.stopped = self.why = ""
        self.faults: Faults = {}

    def fail(self, number: int, error: RinglogError) -> None:
        """Record the error of a partition. An earlier OutcomeUnknown is never replaced."""
        if not isinstance(self.faults.get(number), OutcomeUnknown):
            self.faults[number] = error

    def raise_faults(self, topic: str, *, dry_run: bool) -> None:
        """Raise one error that names all failed partitions, if there are any.

        OutcomeUnknown takes priority, because its hint says how the next run must be made.
        """
        if self.faults:
            error = max(self.faults.values(), key=lambda one: isinstance(one, OutcomeUnknown))
            names = some_of([f"{topic}-{number}" for number in sorted(self.faults)])
            done = f"{'would redrive' if dry_run else 'redrove'} {self.redriven} record(s)"
            raise reworded(error, about=f"{done}; could not finish {names}")

    def refuse(self, letters: int, why: str) -> None:
        """Count dead letters that the topic cannot accept. `why` gives the cause and the remedy."""
        self.refused += letters
        self.why = self.why or why

    def looked_at(self, letters: int) -> None:
        """Count examined dead letters and call the progress callback."""
        self._looked_at += letters
        if letters and self._on_progress is not None:
            refuse_unrun("on_progress", self._on_progress(self._looked_at, self._total))

    def result(self) -> RedriveResult:
        """Return the current totals."""
        return RedriveResult(
            self.redriven,
            self.unmatched,
            self.already,
            self.strange,
            self.stopped,
            self.refused,
            self.why,
        )


class Redrive:
    """One redrive run over one dead-letter topic."""

    def __init__(
        self,
        box: LetterBox,
        member: RedriveMember | None,
        limits: Limits,
        counts: Counts,
        *,
        timeout_ms: int,
        clock: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        """Prepare a run. `member` is None for a dry run, and `clock` returns monotonic ms."""
        self._box = box
        self._member = member
        self._limits = limits
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._wall_ms = wall_ms
        self.unsure: set[int] = set()
        """Partitions with a batch that was sent but is not known to be stored or rejected."""
        self._away: Faults = {}
        self._has_failed = False
        """True if the previous partition failed, possibly slowly enough to expire the session."""
        self._counts = counts
        self._due_ms = clock()

    def run(self, ends: Ends, kept: Sequence[Kept], away: Faults) -> Steps[None]:
        """Redrive each partition. `unavailable` holds the source partitions not to send to."""
        self._away = away
        for number, (start, end) in ends.items():
            if self._has_failed and self._member is not None:
                self._has_failed = False
                try:
                    kept = (yield from self._member.rejoin()) or kept
                except RinglogError as error:
                    for left in (one for one in ends if one >= number):
                        self._fail(left, error)
                    return
            yield from self._partition(number, start, end, kept[number])

    def _fail(self, number: int, error: RinglogError) -> None:
        if isinstance(error, OffsetOutOfRange):
            self._counts.stopped = (
                f"dead letters in {self._box.name}-{number} were deleted during the "
                "redrive; run it again"
            )
        else:
            self._has_failed = True
            self._counts.fail(number, error)

    def _partition(self, number: int, start: int, end: int, known: Kept) -> Steps[None]:
        at = min(end, max(start, known.brought.committed))
        self._counts.already += at - start
        self._counts.looked_at(at - start)
        piece = Piece([], at)
        while at < end:
            stop = min(end, (at // BLOCK + 1) * BLOCK)
            if at < known.careful_until < stop:
                stop = known.careful_until
            while piece.end < stop:
                try:
                    more = yield from read_pieces(self._box, {number: piece.end}, self._timeout_ms)
                except RinglogError as error:
                    self._fail(number, error)
                    return
                piece = Piece(piece.records + more[number].records, more[number].end)
            chosen = yield from self._choose(piece, stop, known.brought)
            piece = Piece([one for one in piece.records if one.offset >= stop], piece.end)
            for letters, batch in self._batches(number, chosen):
                if (yield from self._bring_back(number, letters, batch, stop)):
                    return
            self._counts.looked_at(stop - at)
            if self._member is not None:
                yield from self._member.wait(0)
            at = stop

    def _choose(self, piece: Piece, stop: int, brought: Brought) -> Steps[list[DeadLetter]]:
        chosen = []
        counts, match = self._counts, self._limits.match
        for record in piece.records:
            if record.offset >= stop:
                break
            letter = DeadLetter.of(record)
            if record.offset in brought:
                counts.already += 1
            elif letter is None or not self._is_ours(letter):
                counts.strange += 1
            elif match is not None and not _is_yes(match(letter)):
                counts.unmatched += 1
            else:
                chosen.append(letter)
            if match is not None and self._member is not None:
                yield from self._member.wait(0)  # heartbeat if due, because `match` may be slow
        return chosen

    def _is_ours(self, letter: DeadLetter) -> bool:
        box = self._box
        return (letter.topic, letter.group_id) == (box.topic, box.group_id) and (
            letter.partition == letter.record.partition
        )

    def _batches(
        self, number: int, letters: list[DeadLetter]
    ) -> Iterator[tuple[list[DeadLetter], bytes]]:
        """Yield (dead letters, encoded batch) pairs, and count what the topic cannot accept."""
        if number < self._limits.partitions:
            for lot in self._lots(letters):
                yield from self._fitting(lot)
        elif letters:
            topic = self._box.topic
            self._counts.refuse(
                len(letters),
                f"topic {topic!r} no longer has partition {number}; run ringlog topic "
                f"add-partitions {topic} {self._box.partitions}",
            )

    def _fitting(self, letters: list[DeadLetter]) -> Iterator[tuple[list[DeadLetter], bytes]]:
        """Yield batches within the topic's size limit, splitting or compressing as needed."""
        largest = self._limits.max_batch_bytes
        batch = self._batch(letters)
        if len(batch) > largest and len(letters) == 1:
            batch = self._batch(letters, compression="lz4")  # the original may have been compressed
        if len(batch) <= largest:
            yield letters, batch
        elif len(letters) > 1:
            half = len(letters) // 2
            yield from self._fitting(letters[:half])
            yield from self._fitting(letters[half:])
        else:
            topic, record = self._box.topic, letters[0].record
            self._counts.refuse(
                1,
                f"the dead letter at offset {record.offset} of "
                f"{record.topic}-{record.partition} is {len(batch)} bytes including the "
                f"redrive headers, but the limit of topic {topic!r} is {largest}; run "
                f"ringlog topic alter {topic} --config max.message.bytes={len(batch)}",
            )

    def _lots(self, letters: list[DeadLetter]) -> Iterator[list[DeadLetter]]:
        """Split dead letters into chunks, limited by `BATCH_BYTES` and by the rate."""
        rate = self._limits.rate
        most = BLOCK if rate is None else max(1, int(rate / BATCHES_PER_SECOND))
        batch: list[DeadLetter] = []
        size_bytes = 0
        for letter in letters:
            letter_bytes = _size_of(letter)
            if batch and (len(batch) >= most or size_bytes + letter_bytes > BATCH_BYTES):
                yield batch
                batch, size_bytes = [], 0
            batch.append(letter)
            size_bytes += letter_bytes
        if batch:
            yield batch

    def _bring_back(
        self, number: int, letters: list[DeadLetter], batch: bytes, handed_end: int
    ) -> Steps[bool]:
        """Produce and ack one batch. Return True if work on this partition must stop."""
        member, counts = self._member, self._counts
        if member is None:
            counts.redriven += len(letters)
            return False
        if number in self._away:
            self._fail(number, self._away[number])
            return True
        yield from member.wait(self._due_ms)
        yield from member.settle(number, (), handed_end)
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
        if self._limits.rate is not None:
            due_ms = max(self._clock(), self._due_ms)
            self._due_ms = due_ms + round(1_000 * len(letters) / self._limits.rate)
        # The coordinator limits the number of gaps between acked ranges. A run that skips nothing
        # only closes gaps, so it can continue at the limit.
        is_full = outcome and bool(counts.unmatched or counts.strange or counts.refused)
        if is_full:
            counts.stopped = (
                f"too many dead letters in {self._box.name}-{number} were skipped "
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
        topic, member = self._box.topic, self._member
        assert member is not None, "a dry run sends nothing"
        body = ProduceRequest(ACKS_ALL, self._timeout_ms, [ProducePartition(topic, b"", number)])
        was_sent = number in self.unsure
        self.unsure.add(number)
        (answer,) = yield Ask([(AtLeader(topic, number), body, (batch,))], self._timeout_ms)
        refusal = answer.error
        if refusal is None and (info := answer.expect(ProduceResponse).results[0].error):
            refusal = error_from(info)
        if refusal is not None:
            if was_sent or answer.lost or isinstance(refusal, UNKNOWN_OUTCOME):
                return OutcomeUnknown(
                    f"{refusal.cause}; the dead letters from offset "
                    f"{letters[0].record.offset} of {self._box.name}-{number} may have "
                    "been redriven",
                    hint="run it again with the same options: the same batch is not stored twice",
                )
            self.unsure.remove(number)
            return refusal
        offsets = [letter.record.offset for letter in letters]
        is_full = yield from member.settle(number, offsets, handed_end)
        self.unsure.remove(number)
        self._counts.redriven += len(letters)
        return is_full

    def _batch(self, letters: list[DeadLetter], compression: str | None = None) -> bytes:
        mark = "" if self._member is None else self._member.marks[letters[0].record.partition]
        return encode_batch(
            [letter.record.value for letter in letters],
            keys=[letter.record.key for letter in letters],
            headers=[redriven_headers(letter) for letter in letters],
            timestamps=self._wall_ms(),
            compression=compression,
            producer_id=number_of(self._box, letters, mark),
            producer_epoch=0,
            base_sequence=0,
        )


def number_of(box: LetterBox, letters: Sequence[DeadLetter], mark: str) -> int:
    """Return a batch's producer id, a hash of its dead letters' positions and `generation`."""
    record = letters[0].record
    offsets = ",".join(str(letter.record.offset) for letter in letters)
    what = f"{box.topic_uuid.hex()}:{record.partition}:{offsets}:{mark}"
    digest = hashlib.blake2b(what.encode(), digest_size=8, person=b"redrive").digest()
    return int.from_bytes(digest, "big") >> 1


def redriven_headers(letter: DeadLetter) -> list[tuple[str, bytes | None]]:
    """Return the original headers plus the redrive count, origin and original timestamp."""
    own = [pair for pair in letter.headers if not pair[0].startswith(PREFIX)]
    before = dict(letter.headers)
    record = letter.record
    place = f"{record.topic}-{record.partition}@{record.offset}"
    first = before.get(TIMESTAMP) or str(letter.timestamp_ms).encode()
    count = _count(before.get(COUNT)) + 1
    return [*own, (COUNT, str(count).encode()), (FROM, place.encode()), (TIMESTAMP, first)]


def _is_yes(said: object) -> bool:
    """Convert the result of `match` to a bool.

    Raises:
        InvalidArgument: The result is an awaitable or a generator, which would always be true.
    """
    refuse_unrun("match", said)
    if inspect.isawaitable(said):
        raise InvalidArgument(
            f"match returned a {type(said).__name__}, which would never be awaited",
            hint="pass a synchronous function that returns True or False",
        )
    return bool(said)


def _count(text: bytes | None) -> int:
    return int(text) if text is not None and text.isdigit() and len(text) < 10 else 0


def _size_of(letter: DeadLetter) -> int:
    record = letter.record
    return (
        len(record.key or b"")
        + len(record.value or b"")
        + sum(len(name) + len(value or b"") for name, value in record.headers)
    )
