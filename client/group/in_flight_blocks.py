"""What is handed out of one partition, in blocks of records, and the verdicts to be sent.

Owns the marks that verdicts leave, the time each record has, and the ranges to settle. Must not
know other partitions, requests, or threads.

A `Block` is a run of records handed out together, without a gap between their offsets, with one
byte per record. A verdict writes that byte: one step of the interpreter, so `ack` takes no lock.
Everything else is called with the lock of the consumer held.

Invariants:
    HN1 Every mark is reported exactly once: as acked, as failed, or not at all when the record
        was taken back before anybody saw it, or comes again behind a reset of the group.
    HN2 A block never changes its place or size: whoever found it may write to it.
"""

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ringlog.client.group.poll_timeout import Listing
from ringlog.client.group.previous_grants import Past
from ringlog.client.protocol.groups import GIVEN_BACK, Failure
from ringlog.client.protocol.leader_epochs import EpochsRead
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

OPEN, ACKED, FAILED, TAKEN = range(4)
"""Marks: without a verdict, acked, failed, and acked or taken back and told of."""

NOT_SEEN = "its consumer did not get to it"

_ACKED_RUNS = re.compile(b"%c+" % ACKED)
OPEN_RUNS = re.compile(b"%c+" % OPEN)


class Allowance(NamedTuple):
    """The time that one record was given for itself."""

    late_ms: int
    """Until then it is all right."""
    until_ms: int
    """Then it fails."""
    kind: int
    """As what."""
    time_ms: int
    """How much it was in all."""


class Block:
    """See the module."""

    __slots__ = (
        "attempt",
        "base",
        "extended",
        "generation",
        "is_spoiled",
        "is_unheard",
        "keys",
        "listing",
        "marks",
        "number",
        "of_ranges",
        "partition",
        "seen",
        "serial",
        "size",
        "sizes",
        "topic",
    )

    def __init__(
        self,
        partition: TopicPartition,
        base: int,
        size: int,
        *,
        attempt: int,
        serial: int,
        listing: Listing | None,
        of_ranges: bool,
    ) -> None:
        self.topic, self.number = partition
        self.partition = partition
        self.base = base
        """Offset of its first record."""
        self.size = size
        self.marks = bytearray(size)
        self.attempt = attempt
        self.generation = 0
        """See `Record`."""
        self.serial = serial
        """Place in the order of handing out."""
        self.listing = listing
        self.of_ranges = of_ranges
        """Whether it was read as a range of its own: a retry, a lease."""
        self.seen: list[tuple[int, int]] = []
        """(how many records were seen by then, ms): when the application got them."""
        self.extended: dict[int, Allowance] = {}
        """By place in the block."""
        self.keys: list[bytes | None] = []
        """As they are stored, where a deserializer makes others of them."""
        self.sizes: list[int] = []
        """Likewise the bytes of each record."""
        self.is_spoiled = False
        """Whether no deserializer took its only record: that failed, unless a verdict comes."""
        self.is_unheard = False
        """Whether `run` has yet to raise that: until then it has no time, and has not failed."""

    def place_of(self, record: Record) -> int:
        """Place of a record in it; -1: not here."""
        place = record.offset - self.base
        here = 0 <= place < self.size and record.partition == self.number
        return place if here and record.topic == self.topic else -1

    def take(self, offset: int) -> bool:
        """Take a record back; False: it has a verdict."""
        place = offset - self.base
        is_open = self.marks[place] == OPEN
        if is_open:
            self.marks[place] = TAKEN
            if self.listing is not None:
                self.listing.has_gaps = True
        return is_open

    def note_progress(self, reached: tuple[int, int], now_ms: int) -> None:
        """How far the application is with it; of a list only verdicts tell that."""
        if self.listing is not None or self.is_unheard:
            return
        seen = self.count_seen(reached)
        if seen > (self.seen[-1][0] if self.seen else 0):
            self.seen.append((seen, now_ms))

    def count_seen(self, reached: tuple[int, int]) -> int:
        """How many of its records the application got, that has `reached` (serial, count)."""
        serial, count = reached
        if self.listing is not None:
            return self.size if self.listing.is_returned else 0
        if self.is_spoiled or self.serial < serial:
            return self.size
        return count if self.serial == serial else 0

    def overrun(self, now_ms: int) -> Iterator[tuple[int, Allowance]]:
        """(place, what it was given) of records whose own time is over; each is told once.

        But for those of a list: that one's time is `client.group.poll_timeout`'s.
        """
        for place, allowance in list(self.extended.items()):
            if self.marks[place] != OPEN:
                del self.extended[place]
            elif self.listing is None and allowance.until_ms <= now_ms:
                del self.extended[place]
                yield place, allowance

    def expired(self, now_ms: int, timeout_ms: int) -> Iterator[tuple[int, int]]:
        """Places [start, end) of others that were seen too long ago; each is told once."""
        start = 0
        while self.seen and self.seen[0][1] + timeout_ms <= now_ms:
            end = self.seen.pop(0)[0]
            yield from self._open_runs(start, end)
            start = end

    def is_late(self, now_ms: int, timeout_ms: int) -> bool:
        """Whether one of them, or of its list, is about to be told as late."""
        listing, end = self.listing, 0
        if listing is None:
            end = max((count for count, ms in self.seen if ms + timeout_ms <= now_ms), default=0)
        elif not (listing.goes_on or listing.is_stuck) and listing.since_ms + timeout_ms <= now_ms:
            end = 0 if self.extended else self.size
        return not self.is_spoiled and any(self._open_runs(0, end))

    def begin_anew(self, now_ms: int) -> None:
        """The time of what is seen counts from now."""
        self.seen = [(count, now_ms) for count, _ in self.seen[-1:]]
        if self.listing is not None:
            self.listing.since_ms = max(self.listing.since_ms, now_ms)

    def passed_over(self, serial: int, place: int) -> Iterator[tuple[int, int]]:
        """Places [start, end) of those that were left open before a place of block `serial`."""
        if self.serial <= serial:
            yield from self._open_runs(0, place if self.serial == serial else self.size)

    def _open_runs(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Places in [start, end) without a verdict, but for those with time of their own."""
        for run in OPEN_RUNS.finditer(bytes(self.marks), start, end):
            first = run.start()
            for place in sorted(self.extended):
                if first <= place < run.end():
                    if place > first:
                        yield first, place
                    first = place + 1
            if first < run.end():
                yield first, run.end()


class Handed:
    """What is handed out of one partition, and the verdicts to be sent."""

    __slots__ = ("acked", "blocks", "end", "epochs", "failures", "partition", "past")

    def __init__(self, partition: TopicPartition, past: Past | None = None) -> None:
        self.partition = partition
        self.past = past or Past()
        self.blocks: list[Block] = []
        self.acked: list[int] = []
        """Flat ranges to be sent, in the order of the verdicts."""
        self.failures: list[Failure] = []
        self.end = 0
        """First offset behind all that was ever handed out."""
        self.epochs = EpochsRead()
        """Which records its offsets stand for."""

    @property
    def has_open(self) -> bool:
        """Whether a record waits for its verdict."""
        return any(OPEN in block.marks for block in self.blocks)

    def is_open(self, offset: int) -> bool:
        """Whether the record there waits for its verdict."""
        places = ((block, offset - block.base) for block in self.blocks)
        return any(0 <= at < block.size and block.marks[at] == OPEN for block, at in places)

    def listed_behind(self, offset: int) -> Iterator[tuple[Block, int]]:
        """Records behind `offset` that a `poll` returned, with their blocks."""
        for block in self.blocks:
            if block.listing is not None:
                for at in range(max(block.base, offset + 1), block.base + block.size):
                    yield block, at

    def unseen(self, reached: tuple[int, int]) -> Iterator[int]:
        """Of each block of the main path the first offset that the application has yet to get."""
        for block in self.blocks:
            place = block.marks.find(OPEN, block.count_seen(reached))
            while place in block.extended:  # a handler has begun with it
                place = block.marks.find(OPEN, place + 1)
            if place >= 0 and not block.of_ranges:
                yield block.base + place

    def open_retries(self) -> Iterator[tuple[int, int]]:
        """(offset, attempt) of what was read as a range of its own and waits for its verdict."""
        for block in self.blocks:
            if block.of_ranges:
                for run in OPEN_RUNS.finditer(bytes(block.marks)):
                    yield from ((block.base + at, block.attempt) for at in range(*run.span()))

    @property
    def has_open_retry(self) -> bool:
        """Whether there is one."""
        return any(block.of_ranges and OPEN in block.marks for block in self.blocks)

    @property
    def has_verdicts(self) -> bool:
        """Whether something is to be sent."""
        return bool(self.acked or self.failures)

    @property
    def is_settled(self) -> bool:
        """Whether nothing is open, and nothing is to be sent."""
        return not (self.blocks or self.acked or self.failures)

    def unsettled(self) -> list[int]:
        """Flat ranges that wait for their verdict, or were acknowledged and not sent."""
        flat = list(self.acked)
        for block in self.blocks:
            for runs in (OPEN_RUNS, _ACKED_RUNS):
                for run in runs.finditer(bytes(block.marks)):
                    flat += (block.base + run.start(), block.base + run.end())
        return flat

    def collect(self) -> bool:
        """Turn acks into ranges to be sent, and forget blocks that are through.

        Returns whether there was one.
        """
        found = False
        through = False
        for block in self.blocks:
            marks = block.marks
            if ACKED in marks:
                found = True
                for run in _ACKED_RUNS.finditer(bytes(marks)):
                    start, end = run.span()
                    self.add_acked(block.base + start, block.base + end)
                    marks[start:end] = bytes((TAKEN,)) * (end - start)
                    if block.listing is not None:
                        block.listing.note_verdict(block.serial, end - 1)
            # Asked again: a verdict may have come in between.
            through |= OPEN not in marks and ACKED not in marks
        if through:
            self.blocks = [one for one in self.blocks if OPEN in one.marks or ACKED in one.marks]
        return found

    def forget(self, start: int, end: int) -> None:
        """Offsets [start, end) were settled otherwise, or come anew: these deliveries are over."""
        for block in self.blocks:
            if start < block.base + block.size and block.base < end:
                first, last = max(0, start - block.base), end - block.base
                open_marks = block.marks[first:last]
                block.marks[first:last] = open_marks.replace(bytes((OPEN,)), bytes((TAKEN,)))

    def checkpoint(self) -> Callable[[], None]:
        """What takes back all that is handed out from now on, while the lock stays held."""
        blocks, acked, failures = len(self.blocks), self.acked.copy(), len(self.failures)

        def undo() -> None:
            for block in self.blocks[blocks:]:
                block.marks[:] = bytes((TAKEN,)) * block.size
            self.acked, self.failures = acked, self.failures[:failures]

        return undo

    def tell_spoiled(self) -> None:
        """The application hears of the record just handed out, which no deserializer took.

        That says nothing of those before it: they may wait for a handler.
        """
        self.blocks[-1].is_spoiled = True

    def add_acked(self, start: int, end: int) -> None:
        """Offsets [start, end) are settled."""
        if self.acked and self.acked[-1] == start:
            self.acked[-1] = end
        else:
            self.acked += (start, end)

    def find(self, record: Record) -> Block | None:
        """The block of this delivery of a record; None: it is through, or not from here."""
        for block in reversed(self.blocks):
            if block.place_of(record) >= 0 and block.generation == record.generation:
                # An older one has ended, by its time: what is said of it now is no word on this.
                return block if block.attempt == record.attempt else None
        return None

    def fail(
        self, block: Block, start: int, end: int, kind: int, reason: str, delay_ms: int = -1
    ) -> None:
        """Places [start, end) of a block, all open, failed."""
        first, last = block.base + start, block.base + end
        failure = Failure(first, last, kind, delay_ms, reason, block.attempt)
        # No call between these two, and so no Ctrl-C.
        block.marks[start:end] = bytes((FAILED,)) * (end - start)
        self.failures.append(failure)

    def pass_on(self, start: int, end: int, attempt: int) -> None:
        """Offsets [start, end) were never handed out here: another member may have them."""
        last = self.failures[-1] if self.failures else None
        if last and (last.kind, last.end, last.attempt) == (GIVEN_BACK, start, attempt):
            last.end = end
        else:
            self.failures.append(Failure(start, end, GIVEN_BACK, -1, NOT_SEEN, attempt))

    def give_back(self, block: Block) -> None:
        """Nobody got to what is open in a block: it comes again, and no attempt counts."""
        for run in list(OPEN_RUNS.finditer(bytes(block.marks))):
            self.fail(block, *run.span(), GIVEN_BACK, NOT_SEEN)
