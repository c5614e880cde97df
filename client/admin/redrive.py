"""Redrive: dead letters go back to the topic they failed in, each of them once.

Owns which letters go, in what batches, as what records, and the order of send and settle. Must
not know who waits (`client.network.operations`).

    read letters ──▶ say that they may be sent ──▶ send them back ──▶ settle them
                     (the redrive's own group)     (acks=all)         (in its ledger)

Invariants:
    RV1 It ends at the ends that the partitions had when it began: what fails again and is parked
        again is not brought back again by the same run.
    RV2 A letter that is settled in the ledger is never sent again, one that `match` leaves out is
        not settled.
    RV3 A batch is numbered by what is in it: sent again, by this run or by the next one that cuts
        the same batch (blocks, and where a killed run had come to), it is stored once.
    RV4 What interrupts a run lets it end the batch under way first; a batch of which nobody knows
        whether it was stored is not left behind as settled, nor as never sent.
    RV5 Key, value and the headers of the original are kept, byte for byte.
    RV6 A letter that the topic cannot take (it is too large, or the topic was made again with fewer
        partitions) stays where it is, is told of, and holds up no other.
    RV7 What fails at one partition, of the topic or of its dead letters, ends the work on that one
        alone. It is raised when the others are done.

Source: KIP-98 (what is numbered is stored once).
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
"""A batch never goes past a multiple of this offset."""
BATCH_BYTES = 256 * 1024
BATCHES_PER_SECOND = 4
"""At a given rate, at least so many, so that they come evenly."""

Match = Callable[[DeadLetter], object]
OnProgress = Callable[[int, int], object]
"""(letters looked at, letters in all)."""


class Limits(NamedTuple):
    """What a redrive is told, and what the topic takes."""

    match: Match | None
    rate: float | None
    partitions: int
    max_batch_bytes: int


class Counts:
    """What became of the letters of all dead-letter topics looked at. See `RedriveResult`."""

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
        """Letters of a partition stay, or may."""
        if not isinstance(self.faults.get(number), OutcomeUnknown):
            self.faults[number] = error

    def raise_faults(self, topic: str, *, dry_run: bool) -> None:
        """RV7. A doubt goes before the rest: it says how the next run is to be made."""
        if self.faults:
            error = max(self.faults.values(), key=lambda one: isinstance(one, OutcomeUnknown))
            names = some_of([f"{topic}-{number}" for number in sorted(self.faults)])
            done = f"{self.redriven} record(s) {'would go' if dry_run else 'went'} back"
            raise reworded(error, about=f"{done}; not done with {names}")

    def refuse(self, letters: int, why: str) -> None:
        """The topic cannot take so many more; `why` ends with what to do."""
        self.refused += letters
        self.why = self.why or why

    def looked_at(self, letters: int) -> None:
        """So many more."""
        self._looked_at += letters
        if letters and self._on_progress is not None:
            refuse_unrun("on_progress", self._on_progress(self._looked_at, self._total))

    def result(self) -> RedriveResult:
        """As it is now."""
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
    """One run over one dead-letter topic."""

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
        """Nothing is asked yet. `member` None: a dry run; `clock`: monotonic ms."""
        self._box = box
        self._member = member
        self._limits = limits
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._wall_ms = wall_ms
        self.unsure: set[int] = set()
        """Partitions to which a batch was sent of which nobody knows what became of it."""
        self._away: Faults = {}
        self._has_failed = False
        """Whether that ended the work on the last partition: it may have taken long."""
        self._counts = counts
        self._due_ms = clock()

    def run(self, ends: Ends, kept: Sequence[Kept], away: Faults) -> Steps[None]:
        """Go through partitions of letters; `away`: those of the topic that are not to be tried."""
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
                f"letters of {self._box.name}-{number} were deleted meanwhile; run it again"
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
                yield from self._member.wait(0)  # it may ask another service
        return chosen

    def _is_ours(self, letter: DeadLetter) -> bool:
        box = self._box
        return (letter.topic, letter.group_id) == (box.topic, box.group_id) and (
            letter.partition == letter.record.partition
        )

    def _batches(
        self, number: int, letters: list[DeadLetter]
    ) -> Iterator[tuple[list[DeadLetter], bytes]]:
        """What the topic takes (RV6): letters that go together, and their batch."""
        if number < self._limits.partitions:
            for lot in self._lots(letters):
                yield from self._fitting(lot)
        elif letters:
            topic = self._box.topic
            self._counts.refuse(
                len(letters),
                f"topic {topic!r} has no partition {number} by now; "
                f"ringlog topic add-partitions {topic} {self._box.partitions}",
            )

    def _fitting(self, letters: list[DeadLetter]) -> Iterator[tuple[list[DeadLetter], bytes]]:
        """A batch that the topic takes; several, or a packed one, where it takes none so large."""
        largest = self._limits.max_batch_bytes
        batch = self._batch(letters)
        if len(batch) > largest and len(letters) == 1:
            batch = self._batch(letters, compression="lz4")  # as it may have come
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
                f"the letter at offset {record.offset} of {record.topic}-{record.partition} has "
                f"{len(batch)} bytes, headers of the redrive included, and topic {topic!r} takes "
                f"{largest}; ringlog topic alter {topic} --config max.message.bytes={len(batch)}",
            )

    def _lots(self, letters: list[DeadLetter]) -> Iterator[list[DeadLetter]]:
        """Letters that are to go together."""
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
        """Send a batch and settle it. True: nothing more of this partition can be settled."""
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
            # Interrupted: it may have been stored. The same once more is stored once (RV4).
            outcome = yield from self._send(number, letters, batch, handed_end)
            if isinstance(outcome, RinglogError):
                raise outcome  # noqa: B904  it is not caused by the interrupt
            raise
        if isinstance(outcome, RinglogError):
            self._fail(number, outcome)
            return True
        if self._limits.rate is not None:
            due_ms = max(self._clock(), self._due_ms)
            self._due_ms = due_ms + round(1_000 * len(letters) / self._limits.rate)
        # A run that leaves nothing out only closes gaps.
        is_full = outcome and bool(counts.unmatched or counts.strange or counts.refused)
        if is_full:
            counts.stopped = (
                f"too many letters of {self._box.name}-{number} were left out between those that "
                "were brought back; redrive or purge them"
            )
        return is_full

    def _send(
        self, number: int, letters: list[DeadLetter], batch: bytes, handed_end: int
    ) -> Steps[bool | RinglogError]:
        """Returns whether the ledger is full, or what has failed at the leader."""
        topic, member = self._box.topic, self._member
        assert member is not None, "no dry run"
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
                    f"{refusal.cause}; letters from offset {letters[0].record.offset} of "
                    f"{self._box.name}-{number} may be back",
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
    """Producer id of a batch of letters: the same for the same letters and `mark` of the ledger."""
    record = letters[0].record
    offsets = ",".join(str(letter.record.offset) for letter in letters)
    what = f"{box.topic_uuid.hex()}:{record.partition}:{offsets}:{mark}"
    digest = hashlib.blake2b(what.encode(), digest_size=8, person=b"redrive").digest()
    return int.from_bytes(digest, "big") >> 1


def redriven_headers(letter: DeadLetter) -> list[tuple[str, bytes | None]]:
    """Headers of the original, then how often it came back, from where, and its first time."""
    own = [pair for pair in letter.headers if not pair[0].startswith(PREFIX)]
    before = dict(letter.headers)
    record = letter.record
    place = f"{record.topic}-{record.partition}@{record.offset}"
    first = before.get(TIMESTAMP) or str(letter.timestamp_ms).encode()
    count = _count(before.get(COUNT)) + 1
    return [*own, (COUNT, str(count).encode()), (FROM, place.encode()), (TIMESTAMP, first)]


def _is_yes(said: object) -> bool:
    """What `match` gave. Raises InvalidArgument: an answer that is yet to come, and always true."""
    refuse_unrun("match", said)
    if inspect.isawaitable(said):
        raise InvalidArgument(
            f"match gave a {type(said).__name__}, and nobody would await it",
            hint="give a function that returns True or False itself",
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
