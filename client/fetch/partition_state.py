"""One assigned partition as the fetcher sees it.

Owns the state of a partition between two calls; `client.fetch.fetcher` owns the rules.

    state       left when
    LOOKING     the offset asked for (earliest, latest, a timestamp) is known
    READY       position known: fetched from, unless paused, full or backing off
    HALTED      an error that no waiting mends; left by a seek, or by assigning it again

Invariants:
    SL1 `position` <= `fetch_from`: what lies between is buffered or being handed out.
    SL2 `version` grows whenever a command changes what is fetched next; an answer to an older
        version changes nothing.

Stored batches that a partition has passed, kept so that going back costs no download.

Owns which are kept, and which of them follow each other. Must not know requests, or why anybody
goes back. Guarded by the lock of the fetcher's owner.

Invariants:
    FK1 Nothing is kept of a partition before it has gone back once.
    FK2 What is kept takes only room that nobody needs, and `MAX_BYTES` in `MAX_ANSWERS` at most;
        what was passed first goes first.
    FK3 Two answers are joined only if one was fetched as what follows the other: no gap is passed
        in silence, and no two logs are mixed.
"""

import enum
import sys
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from ringlog.client.errors import (
    LogDiverged,
    OffsetOutOfRange,
    RinglogError,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.network.metadata import NO_EPOCH, NO_LEADER, SecondLook
from ringlog.client.protocol.leader_epochs import EpochsRead
from ringlog.client.protocol.messages import LATEST
from ringlog.client.record import Record
from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import iter_batches, read_header
from ringlog.storage.types import TopicPartition

NO_OFFSET = -1

GONE = (StaleTopic, UnknownTopic, UnknownPartition)
"""What a broker says of a partition that is not there, or not any more."""

DIVERGED_ATTEMPTS = 30
"""Fetches that a log refuses before a member gives up hope in its coordinator: some 20 seconds."""

REST_MS = 5_000
"""For how long damage keeps a partition from lots and leases."""

ARRIVING_MS = 10_000
"""For how much longer an answer that is seen arriving may keep other partitions waiting."""

READ_ANEW = "if there is one of that name by now, subscribe again, or seek, to read it"

CORRUPT_HINT = (
    "nothing of it was handed out: seek there to read it again, or past it to leave it out"
)
"""Of batches that fail a check, and came as the broker sent them (`wire.check_seal`)."""


class SlotState(enum.Enum):
    """See the module's table."""

    LOOKING = enum.auto()
    READY = enum.auto()
    HALTED = enum.auto()


class Gate(Protocol):
    """Decides which records of a partition are handed out: a group's side of it.

    Called with the consumer's lock held. While `Slot.is_shut`, nothing is asked of it.
    """

    stamp: int
    """Grows whenever an earlier choice holds no more."""

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """Of the next records, in order: how many are dealt with, and those to hand out of them.

        None dealt with: the slot is shut when this returns.
        """

    def hand(self, records: list[Record], spoiled: list[tuple[Record, str]]) -> None:
        """Records that were chosen are handed out; `spoiled` ones cannot be, each with why."""

    def checkpoint(self) -> Callable[[], None]:
        """What undoes the next `hand` or `tell`, however far that came."""

    def tell(self, record: Record) -> None:
        """The next one that was chosen cannot be, and the application is told by an error."""


class Fetched(NamedTuple):
    """The batches of one answer."""

    data: memoryview
    base_offset: int = NO_OFFSET
    """Of the first: it may lie below the offset that was asked for."""
    read_from: tuple[int, int] = (NO_OFFSET, NO_EPOCH)
    """That offset, and what the fetch has said of the epoch of the batch before it."""
    read_to: tuple[int, int] = (NO_OFFSET, NO_EPOCH)
    """Where they end, and the epoch of the last."""


class Chunk:
    """Batches of one answer, and how far they were handed out."""

    __slots__ = ("batch", "data", "fetched", "index", "offset", "position_bytes", "slot")

    def __init__(self, slot: "Slot", offset: int, fetched: Fetched) -> None:
        self.slot = slot
        self.offset = offset
        """Where reading begins: records below it in the first batch are left out."""
        self.fetched = fetched
        self.data = fetched.data
        self.position_bytes = 0
        """Byte position of the next batch to decode."""
        self.batch: list[Record] = []
        """Records of the batch decoded last; those before `index` were handed out."""
        self.index = 0

    @property
    def is_live(self) -> bool:
        """Whether it is what its partition hands out next: no seek has dropped it."""
        return bool(self.slot.chunks) and self.slot.chunks[0] is self

    @property
    def is_done(self) -> bool:
        """Whether every record was handed out."""
        return self.index >= len(self.batch) and self.position_bytes >= len(self.data)

    def put_away(self) -> None:
        """Keep no decoded records: what is left of a batch is decoded again in its time."""
        offset, at_bytes = self.offset, self.position_bytes
        if self.index < len(self.batch):
            offset = self.batch[self.index].offset
            at_bytes = _place_of(self.data, offset)
        self.offset, self.position_bytes, self.batch, self.index = offset, at_bytes, [], 0


class Slot:
    """See the module. Guarded by the lock of the fetcher's owner."""

    __slots__ = (
        "ahead_until",
        "asked_bytes",
        "asked_epoch",
        "asked_ms",
        "asked_of",
        "attempts",
        "batch_bytes",
        "chunks",
        "epochs",
        "error",
        "fetch_from",
        "fetching",
        "found",
        "gate",
        "generation_of",
        "had",
        "has_gone_back",
        "high_watermark",
        "hops",
        "is_arriving",
        "is_fresh",
        "is_shut",
        "late_ms",
        "leader_epoch",
        "log_start",
        "look",
        "not_before_ms",
        "partition",
        "paused",
        "position",
        "read_to",
        "seeks_leader",
        "silent_ms",
        "state",
        "target_ms",
        "topic_uuid",
        "trouble",
        "version",
        "well_ms",
    )

    def __init__(self, partition: TopicPartition) -> None:
        self.partition = partition
        self.state = SlotState.HALTED
        self.position = self.fetch_from = NO_OFFSET
        self.target_ms = 0
        """What LOOKING looks for: EARLIEST, LATEST or a timestamp in ms."""
        self.found = NO_OFFSET
        """What the last look found: NO_OFFSET when no record is as young as its timestamp."""
        self.is_fresh = False
        """Whether nothing came yet since a look for a place that may move: if it is gone by
        the time it is fetched, it is looked for again."""
        self.topic_uuid = b""
        self.look = SecondLook()
        self.version = 0
        self.paused = self.has_gone_back = False
        self.gate: Gate | None = None
        self.generation_of: Callable[[int, int], int] | None = None
        """In a group: `Record.generation` of a batch, by its epoch and its base offset."""
        self.is_shut = False
        """Whether its gate lets nothing through just now; it is fetched from all the same."""
        # Whether it is asked for; whether that answer is amid or behind bytes that are coming.
        self.fetching = self.is_arriving = False
        self.ahead_until = sys.maxsize  # from there on nothing is fetched while it has a chunk
        # Its part of the request, while it is `fetching`; the largest batch of its last chunk.
        self.asked_bytes = self.batch_bytes = 0
        self.chunks: deque[Chunk] = deque()
        self.had = 0  # records that it has handed out, as `client.fetch.fetcher` counts them
        self.error: RinglogError | None = None
        """To be raised once."""
        self.trouble: RinglogError | None = None
        """Why it does not get on just now; None when it does."""
        self.attempts = self.not_before_ms = 0
        self.asked_of = NO_LEADER
        """Broker that was asked last; NO_LEADER: nobody could be."""
        # When it was asked for last, and last with a good answer; 0: never. When the answer is
        # late, and when a slow link does not explain that any more.
        self.asked_ms = self.well_ms = self.late_ms = self.silent_ms = 0
        # The epoch in which that broker led, and the newest of a leader that was heard of.
        self.asked_epoch = self.leader_epoch = NO_EPOCH
        self.seeks_leader = False
        """Whether it waits for a leader to be found."""
        self.read_to = (NO_OFFSET, NO_EPOCH)
        """Where what was fetched last ends, and the epoch of the batch that ends there."""
        self.epochs: EpochsRead | None = None
        """In a group: takes note of what is fetched, for the coordinator."""
        self.hops = 0  # pauses in a row that were cut short because another broker leads now
        self.high_watermark = self.log_start = NO_OFFSET

    @property
    def holds_back(self) -> bool:
        """Whether nothing of it may be handed out."""
        return self.paused or self.is_shut

    @property
    def has_lasting_trouble(self) -> bool:
        """Whether its trouble does not pass by itself: it may be of the very place it reads."""
        return self.trouble is not None and not self.trouble.retriable

    def is_unreadable(self, now_ms: int) -> bool:
        """Whether it has nothing, and a fetch is late or has failed; not for deleted records.

        Lasting trouble counts for `REST_MS`: another place may be wanted by then.
        """
        if self.chunks or isinstance(self.trouble, OffsetOutOfRange):
            return False
        if self.trouble is not None and (self.trouble.retriable or self.state is SlotState.HALTED):
            return True
        if self.fetching:
            return now_ms >= self.silent_ms + (ARRIVING_MS if self.is_arriving else 0)
        return self.has_lasting_trouble and now_ms < self.asked_ms + REST_MS

    @property
    def is_behind(self) -> bool:
        """Whether there may be more to fetch: its leader did not say that this is the end."""
        return self.fetch_from != self.high_watermark

    @property
    def has_enough(self) -> bool:
        """Two chunks: one being handed out, one ready behind it, unless that is not wanted soon."""
        return len(self.chunks) >= (2 if self.fetch_from < self.ahead_until else 1)

    @property
    def wants_one(self) -> bool:
        """Whether the next record is all that is wanted: one batch will do."""
        return self.ahead_until == self.fetch_from + 1

    @property
    def held_bytes(self) -> int:
        """What is buffered of it, and asked for."""
        held = self.asked_bytes if self.fetching else 0
        for chunk in self.chunks:
            held += len(chunk.data)
        return held

    @property
    def is_granted(self) -> bool:
        """Whether a group's coordinator says that it exists, in this life of its topic.

        A broker that does not know of it is behind, or the coordinator takes it back soon.
        """
        return self.gate is not None

    @property
    def epoch_before(self) -> int:
        """Epoch of the batch that was read before `fetch_from`; NO_EPOCH: not known."""
        end, epoch = self.read_to
        return epoch if end == self.fetch_from else NO_EPOCH

    def comes_to(self, offset: int) -> bool:
        """Whether reading on is the way there: it lies ahead, and not behind many chunks."""
        is_far = len(self.chunks) > 2 and offset >= self.chunks[2].offset
        return self.position <= offset and not (is_far and self.state is SlotState.READY)

    def take_in(self, data: memoryview) -> None:
        """Buffer the batches of an answer; they hold `fetch_from` or what comes after a gap.

        Raises:
            CorruptBatch: they are not whole batches, or not in ascending order from there on.
        """
        end_bytes, largest_bytes, next_offset, epoch = 0, 0, self.fetch_from, NO_EPOCH
        for position_bytes, header in iter_batches(data):
            overlaps = end_bytes > 0 and header.base_offset < next_offset
            if overlaps or header.next_offset <= next_offset:
                raise CorruptBatch(
                    f"a batch of offsets {header.base_offset} to {header.next_offset} (exclusive) "
                    f"where {next_offset} should follow"
                )
            next_offset, epoch = header.next_offset, header.leader_epoch
            largest_bytes = max(largest_bytes, header.size_bytes)
            end_bytes = position_bytes + header.size_bytes
        if end_bytes != len(data) or not end_bytes:
            raise CorruptBatch(f"{len(data)} bytes are no whole batches")
        read_from, read_to = (self.fetch_from, self.epoch_before), (next_offset, epoch)
        fetched = Fetched(data, read_header(data, 0).base_offset, read_from, read_to)
        self.chunks.append(Chunk(self, self.fetch_from, fetched))
        self.batch_bytes = largest_bytes
        self.fetch_from = next_offset
        self.read_to = read_to
        if self.epochs is not None:
            self.epochs.note(epoch, next_offset)
        self.is_fresh = False

    def go_to(self, offset: int, run: list[Fetched]) -> None:
        """Hand out from `offset` on; `run`: answers in a row, of which the first holds it."""
        # New chunks: whoever is amid one of the old ones finds that it is live no more.
        chunks = deque(Chunk(self, one.read_from[0], one) for one in run)
        chunks[0].offset = offset
        chunks[0].position_bytes = _place_of(run[0].data, offset)
        read_to = run[-1].read_to
        if read_to != (self.fetch_from, self.epoch_before):
            self.start_at(offset)  # else an answer on its way is still what follows
        self.chunks, self.position = chunks, offset
        self.fetch_from, self.read_to = read_to[0], read_to

    def drop_last(self) -> int:
        """Have the last chunk, which is not the first, fetched again; returns its size."""
        chunk = self.chunks.pop()
        self.fetch_from = chunk.offset
        self.read_to = chunk.fetched.read_from
        self.version += 1
        self.fetching = False
        return len(chunk.data)

    def note_leader(self, epoch: int) -> None:
        """A leader of that epoch is known: what an older one did does not count against it."""
        if epoch > self.leader_epoch:
            self.leader_epoch = epoch
            self.attempts = 0

    def look_for(self, target_ms: int) -> None:
        """Start over at the first record with that timestamp, or EARLIEST, or LATEST."""
        self._restart(SlotState.LOOKING)
        self.target_ms = target_ms
        self.position = self.fetch_from = NO_OFFSET

    def start_at(self, offset: int) -> None:
        """Start over at `offset`."""
        self._restart(SlotState.READY)
        self.position = self.fetch_from = offset

    def found_at(self, offset: int, end: int) -> None:
        """The look ended: at `offset`, or with NO_OFFSET at `end`, which was asked for first."""
        self.start_at(end if offset == NO_OFFSET else offset)
        self.found = offset
        # What LATEST stands for does not move: records behind it that go are lost.
        self.is_fresh = offset != NO_OFFSET and self.target_ms != LATEST

    def halt(self, error: RinglogError) -> None:
        """Stop for good; the error is raised once."""
        if isinstance(error, GONE) and self.position != NO_OFFSET:
            # What helps with the topic that was read may harm one that has its name by now.
            error = type(error)(error.cause, hint=READ_ANEW)
        self.state = SlotState.HALTED
        self.error = self.trouble = error

    def tell_once(self, error: RinglogError) -> None:
        """Have an error raised that only somebody can mend, once, though it is tried again.

        That it is not there is none: who granted it takes it back, or the broker is behind.
        Nor is a log that has lost what was read: who granted it hears of that, and grants it anew.
        """
        if isinstance(error, LogDiverged) and self.epochs is not None:
            self.epochs.is_doubted = True
            if self.attempts == DIVERGED_ATTEMPTS:
                self.error = error
            return
        is_told = type(self.trouble) is type(error)
        if not (is_told or error.retriable or isinstance(error, GONE)):
            self.error = error

    def back_off(self, error: RinglogError, not_before_ms: int) -> None:
        """Try again later."""
        self.trouble = error
        self.not_before_ms = not_before_ms

    def get_on(self) -> None:
        """An answer came: forget the trouble."""
        self.trouble = None
        self.well_ms = self.asked_ms
        self.seeks_leader = False
        self.attempts = 0
        self.not_before_ms = 0
        self.look.forget()

    def _restart(self, state: SlotState) -> None:
        self.state = state
        self.version += 1
        self.fetching = False
        self.read_to = (NO_OFFSET, NO_EPOCH)
        self.is_fresh = False
        self.chunks.clear()
        self.error = None
        self.get_on()


def _place_of(data: memoryview, offset: int) -> int:
    """Byte position of the batch that holds `offset`, or follows it."""
    return next(at for at, header in iter_batches(data) if offset < header.next_offset)


MAX_BYTES = 16 << 20
MAX_ANSWERS = 256
"""They may have a few bytes each."""


class Kept:
    """See the module. One per fetcher."""

    def __init__(self) -> None:
        self._answers: deque[tuple[Slot, Fetched]] = deque(maxlen=MAX_ANSWERS)

    @property
    def size_bytes(self) -> int:
        """Of all partitions."""
        return sum(len(one.data) for _, one in self._answers)

    def add(self, slot: Slot, fetched: Fetched) -> None:
        """A partition has passed these batches."""
        if slot.has_gone_back:
            self._answers.append((slot, fetched))

    def take(self, slot: Slot, offset: int) -> list[Fetched]:
        """What a partition has buffered or passed, from the answer that holds `offset` on.

        The rest of what it has buffered is passed.
        """
        buffered = [chunk.fetched for chunk in slot.chunks]
        every = [one for owner, one in self._answers if owner is slot] + buffered
        by_start = {one.read_from: one for one in every}
        holding = [one for one in every if one.base_offset <= offset < one.read_to[0]]
        run = holding[-1:] if offset >= slot.log_start else []
        while run and run[-1].read_to in by_start:
            run.append(by_start[run[-1].read_to])
        for one in buffered:
            self.add(slot, one)
        taken = set(map(id, run))
        left = (row for row in self._answers if id(row[1]) not in taken)
        self._answers = deque(left, MAX_ANSWERS)
        return run

    def forget(self, slot: Slot) -> None:
        """Keep nothing that a partition has passed so far."""
        if slot.has_gone_back:
            self._answers = deque((row for row in self._answers if row[0] is not slot), MAX_ANSWERS)

    def fit(self, free_bytes: int) -> None:
        """So much of the buffer is neither used nor asked for."""
        over_bytes = self.size_bytes - min(free_bytes, MAX_BYTES)
        while over_bytes > 0 and self._answers:
            over_bytes -= len(self._answers.popleft()[1].data)
