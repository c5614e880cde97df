"""Which partitions to ask whom, and what to do with the answers: the consumer's core.

Owns positions and buffers; whose turn it is, `client.fetch.fetcher` says, who is asked,
`client.fetch.fetcher`, and who gets how much room, `client.fetch.requests`; what was passed is
`client.fetch.partition_state`'s. Sans-IO: `turn` gives the requests that are due, `on_answer` takes
what
became of one. Must not know sockets, threads or how records are decoded. Its owner guards it with
one lock.

Invariants:
    FE1 Every offset from a slot's position on is fetched once, in order: a slot has at most one
        request on its way, and `fetch_from` moves only by an answer to that request.
    FE2 What is buffered and what is asked for stay within `buffer_bytes`; over it goes only what
        makes the first batch of an answer fit. What is buffered of a paused partition makes
        room for the others, as do a third chunk, and a second that is larger than its share by now.
    FE3 A position never jumps in silence: each jump is an event or an error. A start at
        the earliest that lost a race is no jump: nothing was read yet.
    FE4 An error halts its own partition and is raised once; the others go on.
    FE5 A topic that was deleted and made again is never read on by the old one's positions:
        it halts, until a seek or a new assignment asks for the new one. One that was granted is
        tried again whatever a broker says of it: only its coordinator takes it back.
    FE6 A partition whose leader moved is asked for at the new one at once, at most `MAX_HOPS`
        times without a pause; one whose leader is silent or gone holds up no other. An answer
        that is `PATIENCE_MS` late is waited for no more once a newer leader is known.
    FE7 A fetch says of which epoch the batch before its offset was, so that a log in which
        another one stands there refuses it (LogDiverged) instead of going on with other records.
    FE8 While a fetch that was given up is on its way, new ones wait `SHORT_WAIT_MS` at
        most: each keeps its room until it is answered, and two long ones would leave none.

Source: Kafka's fetcher for the idea of one request over many partitions; several may be on
their way here, over disjoint partitions, so that one that waits for an idle partition never
holds up a busy one.

Which broker a fetcher asks for a partition, and what it does while it knows none.

Owns what a fetcher has heard against the metadata, and which topics it wants looked up again. Must
not know positions, buffers, or how long a pause is.

Invariants:
    FLE1 What a refusal says, and that a topic is doubted, reaches the metadata by `correct`: an
         answer is taken in without it.
    FLE2 The topic of a partition that finds no leader is looked up again, after each answer anew,
         until one is found or the partition halts.
    FLE3 A pause is cut short, and a late answer given up, only for another broker than the one that
         was asked.

Which partition hands out next: the one that has had the fewest records.

Owns the order of turns between partitions, and what each has had. Must not know requests, batches
or how many records a turn has. Guarded by the lock of the fetcher's owner.

Invariants:
    TU1 Partitions that have records get equal shares, counted in records, give or take one turn:
        however they were written, and however long a turn is.
    TU2 One that has nothing, or holds back, saves up nothing for later.
    TU3 Among equals it goes round.
    TU4 What is taken back does not count: else the last of each take would never get anywhere.

Source: start-time fair queueing (Goyal, Vin and Cheng, 1996).
"""

import random
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ringlog.client.errors import (
    BrokerError,
    CorruptRecord,
    NotLeader,
    OffsetOutOfRange,
    RinglogError,
    StaleTopic,
    UnknownTopic,
    error_from,
)
from ringlog.client.fetch.partition_state import (
    CORRUPT_HINT,
    GONE,
    NO_OFFSET,
    Chunk,
    Kept,
    Slot,
    SlotState,
)
from ringlog.client.fetch.requests import (
    FetchLimits,
    Outgoing,
    Room,
    fetch_request,
    in_requests,
    look_request,
)
from ringlog.client.network.metadata import NO_LEADER, MetadataCache
from ringlog.client.network.redirects import MAX_HOPS, learn
from ringlog.client.network.requests import PATIENCE_MS, Answer, AtLeader
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    FetchResponse,
    FetchResult,
    ListOffsetsResponse,
    ListOffsetsResult,
)
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.errors import CorruptBatch
from ringlog.storage.types import TopicPartition


class Leaders:
    """See the module. One for each fetcher, under its lock."""

    def __init__(self) -> None:
        self.stale_topics: set[str] = set()
        """Topics whose metadata should be asked for again."""
        self._doubted: set[str] = set()
        """Topics of which nothing known is believed any more."""
        self._refused: list[tuple[Slot, NotLeader]] = []
        """Partitions that a broker does not lead: what it says is learned in the next turn."""

    def doubt(self, topic: str) -> None:
        """Believe nothing that is known of a topic."""
        self._doubted.add(topic)

    def on_error(self, slot: Slot, error: RinglogError) -> None:
        """The broker that was asked has refused a partition, or was not reached."""
        slot.seeks_leader = not isinstance(error, BrokerError) or error.refresh_metadata
        if isinstance(error, NotLeader):
            self._refused.append((slot, error))
        elif slot.seeks_leader:
            # The broker may be gone, and lead nothing any more.
            self.stale_topics.add(slot.partition.topic)

    def correct(self, metadata: MetadataCache) -> None:
        """Bring into `metadata` what was heard since the last time."""
        while self._doubted:
            metadata.forget(self._doubted.pop())
        for slot, error in self._refused:
            if not learn(metadata, AtLeader(*slot.partition), error, refused_by=slot.asked_of):
                self.stale_topics.add(slot.partition.topic)
        self._refused.clear()

    def ask_again(self, slots: Iterable[Slot]) -> None:
        """Metadata came: what still seeks its leader wants the next answer."""
        for slot in slots:
            if slot.seeks_leader and slot.state is not SlotState.HALTED:
                self.stale_topics.add(slot.partition.topic)

    def gives_up(self, slot: Slot, metadata: MetadataCache) -> bool:
        """Whether the late answer of a slot is waited for no longer: another leads since."""
        leader = metadata.leader(*slot.partition)
        is_newer = metadata.leader_epoch(*slot.partition) > slot.asked_epoch
        if not is_newer or leader in {NO_LEADER, slot.asked_of}:
            self.stale_topics.add(slot.partition.topic)
            return False
        slot.version += 1
        slot.fetching = False
        return True

    def find(self, slot: Slot, metadata: MetadataCache) -> int | RinglogError:
        """The broker to ask, or why there is none just now; NO_LEADER: the slot was halted."""
        topic, number = slot.partition
        view = metadata.topic(topic)
        missing = metadata.missing(topic)
        if view is None and missing is not None and not slot.is_granted:
            slot.halt(error_from(missing))
            return NO_LEADER
        leader = metadata.leader(topic, number)
        is_other = slot.is_granted and view is not None and view.topic_uuid != slot.topic_uuid
        if view is None or leader < 0 or is_other:
            refusal = None if is_other else metadata.refusal(topic, number, slot.look)
            if refusal is not None:
                if not slot.is_granted:
                    slot.halt(refusal)
                    return NO_LEADER
                slot.tell_once(refusal)
            self.stale_topics.add(topic)
            slot.asked_of = NO_LEADER
            slot.seeks_leader = True
            why: RinglogError | None = metadata.trouble(topic, number)
            if why is None or (refusal is None and not why.retriable):
                why = _no_leader(slot.partition)  # what is known may be old
            return error_from(missing) if missing else why
        if slot.asked_of == NO_LEADER:
            slot.seeks_leader = False  # there was none; now there is, and it is asked
        if not slot.topic_uuid:
            slot.topic_uuid = view.topic_uuid
        slot.note_leader(view.partitions[number].leader_epoch)
        return leader


def ends_pause(slot: Slot, now_ms: int, metadata: MetadataCache) -> bool:
    """Whether a slot need not wait: its time has come, or another broker leads by now."""
    if now_ms >= slot.not_before_ms:
        slot.hops = 0
        return True
    leader = metadata.leader(*slot.partition)
    if leader in {NO_LEADER, slot.asked_of} or slot.hops >= MAX_HOPS:
        return False
    slot.hops += 1
    return True


def _no_leader(partition: TopicPartition) -> RinglogError:
    return NotLeader(f"no leader of {partition} is known", hint="it is looked up again")


class Turns:
    """See the module. One per fetcher; whoever hands records out adds them to `Slot.had`."""

    def __init__(self, slots: Collection[Slot]) -> None:
        """Among `slots`, a view that follows the assignment."""
        self._slots = slots
        self._place = 0
        self._level = 0
        """What the last one had had when its turn began."""

    def in_turn(self) -> list[Slot]:
        """All slots, starting after the one that had the last turn."""
        slots = list(self._slots)
        start = self._place % len(slots) if slots else 0
        return slots[start:] + slots[:start]

    def next(self) -> Slot | None:
        """Whose turn begins now; None: nobody has anything to hand out."""
        found, steps = None, 0
        for step, slot in enumerate(self.in_turn(), 1):
            if slot.chunks and not slot.holds_back and (found is None or slot.had < found.had):
                found, steps = slot, step
                if slot.had <= self._level:
                    break
        if found is not None:
            self._place += steps
            self._level = found.had = max(found.had, self._level)
        return found

    def put_last(self, slot: Slot) -> None:
        """One that does not get on has had nothing, and would have every turn: others go first."""
        slot.had = max((one.had for one in self._slots), default=0) + 1

    def take_back(self, slot: Slot, count: int) -> None:
        """Nobody has seen so many of its records: it has not had them, nor lost its place (TU4)."""
        if count:
            slot.had -= count
            self._level = min(self._level, slot.had)


RESETS = {"earliest": EARLIEST, "latest": LATEST, "none": None}
"""`auto_offset_reset` -> what to look for."""

OWNER = "owner"
"""In the place of a reset: a gap halts its partition, whose owner sees to it; nobody is told."""

SHORT_WAIT_MS = 100


class Lost(NamedTuple):
    """Records that could not be read: [`from_offset`, `to_offset`) is gone."""

    partition: TopicPartition
    from_offset: int
    to_offset: int


class BehindEnd(NamedTuple):
    """`offset` lay behind the end of the log: nothing was lost, reading goes on at `end`."""

    partition: TopicPartition
    offset: int
    end: int


class Fetcher:
    """See the module."""

    def __init__(
        self, limits: FetchLimits, *, reset: str, backoff: Backoff, rng: random.Random
    ) -> None:
        self._limits = limits
        self._reset = reset
        self._backoff = backoff
        self._rng = rng
        self.slots: dict[TopicPartition, Slot] = {}
        self.pauses_all = False
        """Whether what `assign` adds is paused."""
        self.lost: list[Lost | BehindEnd] = []
        """Events not yet reported, oldest first."""
        self._leaders = Leaders()
        self.stale_topics = self._leaders.stale_topics
        """Topics whose metadata should be asked for again."""
        self.buffered_bytes = 0
        self.kept = Kept()
        self.finished = 0
        """How many chunks were handed out to their end."""
        self._batch_bytes = 0
        """Size of a batch that came lately."""
        self._transit_ms = 0
        """What the last answer with records took beyond its wait."""
        self._fetches: dict[int, Outgoing] = {}
        """Those on their way, by `id`."""
        self.turns = Turns(self.slots.values())

    @property
    def asked_bytes(self) -> int:
        """What the answers on their way may bring."""
        return sum(request.max_bytes for request in self._fetches.values())

    # -- Commands ------------------------------------------------------------------------

    def assign(self, partitions: Iterable[TopicPartition], target_ms: int) -> None:
        """Make `partitions` the assignment.

        New ones start at `target_ms`, others go on; those that were halted go on where they
        stood, in a topic that was made again at `target_ms`.
        """
        wanted = list(dict.fromkeys(partitions))
        for gone in self.slots.keys() - set(wanted):
            self._drop(self.slots.pop(gone))
        for partition in wanted:
            slot = self.slots.get(partition)
            if slot is None:
                slot = self.slots[partition] = Slot(partition)
                slot.look_for(target_ms)
                slot.paused = self.pauses_all
            elif slot.state is SlotState.HALTED:
                is_other = isinstance(slot.trouble, StaleTopic | UnknownTopic)
                if is_other or slot.position == NO_OFFSET:
                    self.look_for(slot, target_ms)
                else:
                    self.seek(slot, slot.position)

    def add(self, partition: TopicPartition, topic_uuid: bytes) -> Slot:
        """Take one more; whoever does gives it a start, and in a group a gate."""
        slot = self.slots[partition] = Slot(partition)
        slot.topic_uuid = topic_uuid
        return slot

    def remove(self, partition: TopicPartition) -> None:
        """Assign one partition less."""
        slot = self.slots.pop(partition, None)
        if slot is not None:
            self._drop(slot)

    def finder(self, targets: Mapping[TopicPartition, int]) -> "Fetcher":
        """Make one that only looks for EARLIEST, LATEST or a timestamp in each partition."""
        other = Fetcher(self._limits, reset=self._reset, backoff=self._backoff, rng=self._rng)
        for partition, target_ms in targets.items():
            slot = other.slots[partition] = Slot(partition)
            slot.look_for(target_ms)
            slot.paused = True
        return other

    def look_for(self, slot: Slot, target_ms: int) -> None:
        """Seek to EARLIEST, LATEST or a timestamp."""
        self._start_anew(slot)
        slot.look_for(target_ms)

    def seek(self, slot: Slot, offset: int) -> None:
        """Seek to an offset; it is checked by the next fetch."""
        self._start_anew(slot)
        slot.start_at(offset)

    def rewind(self, slot: Slot, offset: int) -> None:
        """Go to an offset of the same topic; what is still here of it is not fetched again."""
        if slot.state is not SlotState.READY:
            self._drop(slot)
        slot.has_gone_back |= offset < slot.position
        run = self.kept.take(slot, offset)
        buffered = sum(len(chunk.data) for chunk in slot.chunks)
        more_bytes = sum(len(one.data) for one in run) - buffered
        if run:
            slot.go_to(offset, run)
        else:
            slot.start_at(offset)
        self.buffered_bytes += more_bytes

    # -- Handing out ---------------------------------------------------------------------

    def next_chunk(self) -> Chunk | None:
        """The next buffered batches, partitions taking turns."""
        slot = self.turns.next()
        return None if slot is None else slot.chunks[0]

    @property
    def has_records(self) -> bool:
        """Whether `next_chunk` has one."""
        return any(slot.chunks and not slot.holds_back for slot in self.slots.values())

    def finish(self, chunk: Chunk) -> None:
        """`chunk`, which is live, was handed out to its end: free its room."""
        slot = chunk.slot
        self.kept.add(slot, chunk.fetched)
        self.buffered_bytes -= len(chunk.data)
        del slot.chunks[0]  # no call from here on, and so no Ctrl-C
        self.finished += 1
        # The next chunk may begin behind a gap.
        slot.position = slot.chunks[0].offset if slot.chunks else slot.fetch_from

    def fail(self, slot: Slot, error: RinglogError) -> None:
        """What is buffered of a partition cannot be read: halt it where it stands."""
        self._drop(slot)
        slot.fetch_from = slot.position
        slot.halt(error)

    @property
    def has_error(self) -> bool:
        """Whether `take_error` has one, now or behind what is buffered."""
        return any(slot.error is not None for slot in self.slots.values())

    def take_error(self) -> RinglogError | None:
        """The next error to raise, once."""
        for slot in self.slots.values():
            # What was fetched before the error is handed out first.
            if slot.error is not None and not slot.chunks:
                error, slot.error = slot.error, None
                return error
        return None

    # -- Asking --------------------------------------------------------------------------

    def turn(self, now_ms: int, metadata: MetadataCache) -> list[Outgoing]:
        """Requests that are due; each of their slots counts as being asked for."""
        self._leaders.correct(metadata)
        looks: dict[int, list[Slot]] = {}
        fetches: dict[Slot, int] = {}
        late_ms = now_ms - PATIENCE_MS
        for slot in self.turns.in_turn():
            if slot.fetching and slot.asked_ms > late_ms:
                continue  # nearly all, of thousands perhaps
            if not self._due(slot, now_ms, metadata):
                continue
            leader = self._leaders.find(slot, metadata)
            if isinstance(leader, RinglogError):
                self._pause(slot, leader, now_ms)
            elif slot.state is SlotState.LOOKING:
                looks.setdefault(leader, []).append(slot)
            elif slot.state is SlotState.READY:
                fetches[slot] = leader
        due = [look_request(at, part) for at, slots in looks.items() for part in in_requests(slots)]
        if fetches:
            due += self._fetch(fetches)
        for slot in (slot for request in due for slot in request.slots):
            wait_ms = 0 if slot.state is SlotState.LOOKING else self._limits.max_wait_ms
            slot.asked_ms, slot.late_ms = now_ms, now_ms + wait_ms + PATIENCE_MS
            slot.silent_ms = slot.late_ms + 2 * self._transit_ms
        self.kept.fit(self._limits.buffer_bytes - self.buffered_bytes - self.asked_bytes)
        return due

    def _fetch(self, leaders: Mapping[Slot, int]) -> list[Outgoing]:
        """Requests for all of them that get room."""
        limits = self._limits
        if any(request.is_given_up for request in self._fetches.values()):
            limits = limits._replace(max_wait_ms=min(limits.max_wait_ms, SHORT_WAIT_MS))
        due = [
            fetch_request(leader, {slot: sizes[slot] for slot in part}, limits)
            for leader, sizes in self._room_for(leaders).grant().items()
            for part in in_requests(sizes)
        ]
        self._fetches.update((id(request), request) for request in due)
        return due

    def on_metadata(self) -> None:
        """An answer came: what still seeks its leader wants the next one."""
        self._leaders.ask_again(self.slots.values())

    def next_deadline_ms(self, now_ms: int) -> int | None:
        """When a partition that backs off is due again, or an answer is late."""
        halted = SlotState.HALTED
        going = (slot for slot in self.slots.values() if slot.state is not halted)
        waits = {slot.late_ms if slot.fetching else slot.not_before_ms for slot in going}
        return min((when for when in waits if when > now_ms), default=None)

    def _due(self, slot: Slot, now_ms: int, metadata: MetadataCache) -> bool:
        if slot.state is SlotState.HALTED:
            return False
        if slot.fetching and (now_ms < slot.late_ms or not self._leaders.gives_up(slot, metadata)):
            return False
        if slot.state is SlotState.READY and (slot.paused or slot.has_enough):
            return False
        return ends_pause(slot, now_ms, metadata)

    def _room_for(self, due: Mapping[Slot, int]) -> Room:
        """The room there is, once that was given up which others need more (FE2)."""
        room = self._room(due)
        if not room.is_short:
            return room
        before = self.buffered_bytes
        for slot in self.slots.values():
            # One that halted has an error to raise behind what is buffered.
            if not slot.chunks or slot.state is not SlotState.READY:
                continue
            if slot.paused:
                self._drop(slot)
                slot.fetch_from = slot.position
            while len(slot.chunks) > 2:
                self.buffered_bytes -= slot.drop_last()
            if len(slot.chunks) > 1 and room.is_too_large(slot, len(slot.chunks[-1].data)):
                self.buffered_bytes -= slot.drop_last()
        return room if self.buffered_bytes == before else self._room(due)

    def _room(self, due: Mapping[Slot, int]) -> Room:
        used_bytes = self.buffered_bytes + self.asked_bytes
        slots = self.slots.values()
        return Room(self._limits, slots, due, used_bytes=used_bytes, batch_bytes=self._batch_bytes)

    # -- Answers -------------------------------------------------------------------------

    def on_answer(self, request: Outgoing, answer: Answer, now_ms: int) -> None:
        """Take in what became of a request, which then is no longer under way."""
        self._fetches.pop(id(request), None)
        body, error = answer.body, answer.error
        rows: list[FetchResult] | list[ListOffsetsResult] = []
        if isinstance(body, FetchResponse | ListOffsetsResponse):
            rows = body.results
        wanted = len(request.body.partitions)
        if error is None and len(rows) != wanted:
            error = CorruptRecord(f"{answer.address} answered {len(rows)} of {wanted} partitions")
        for place, slot in enumerate(request.slots):
            if slot.version != request.versions[place]:
                continue
            slot.fetching = False
            if error is not None:
                self._on_error(slot, error, now_ms)
            elif isinstance(body, ListOffsetsResponse):
                self._on_found(slot, body.results[2 * place : 2 * place + 2], now_ms)
            elif isinstance(body, FetchResponse):
                self._on_fetched(slot, body.results[place], answer, now_ms)

    def _on_fetched(self, slot: Slot, row: FetchResult, answer: Answer, now_ms: int) -> None:
        slot.high_watermark, slot.log_start = row.high_watermark, row.log_start
        if row.error is None:
            slot.get_on()
            if row.frame >= 0:
                self._transit_ms = max(0, now_ms - slot.asked_ms - self._limits.max_wait_ms)
            self._on_data(slot, row, answer)
            return
        error = error_from(row.error)
        if isinstance(error, OffsetOutOfRange):
            self._on_out_of_range(slot, error, now_ms)
        else:
            self._on_error(slot, error, now_ms)

    def _on_data(self, slot: Slot, row: FetchResult, answer: Answer) -> None:
        if row.frame < 0:
            return
        if row.frame >= len(answer.frames):
            slot.halt(CorruptRecord(f"{answer.address} names a frame it did not send"))
            return
        data = memoryview(answer.frames[row.frame])
        try:
            slot.take_in(data)
        except CorruptBatch as problem:
            slot.halt(_corrupt(slot, str(problem)))
            return
        self.buffered_bytes += len(data)
        self._batch_bytes = slot.batch_bytes

    def _on_found(self, slot: Slot, rows: list[ListOffsetsResult], now_ms: int) -> None:
        end, found = rows
        info = end.error or found.error
        if info is not None:
            self._on_error(slot, error_from(info), now_ms)
        else:
            slot.found_at(found.offset, end.offset)

    def _on_out_of_range(self, slot: Slot, error: OffsetOutOfRange, now_ms: int) -> None:
        if slot.is_fresh:
            slot.look_for(slot.target_ms)
            self._pause(slot, error, now_ms)
            return
        reset = RESETS.get(self._reset)
        if reset is None or min(slot.log_start, slot.high_watermark) < 0:
            slot.halt(error)
            if self._reset == OWNER:
                slot.error = None
            return
        if slot.fetch_from > slot.high_watermark:
            # Not the start, whatever the reset: that would hand out everything once more.
            target = slot.high_watermark
            self.lost.append(BehindEnd(slot.partition, slot.fetch_from, target))
        else:
            target = slot.log_start if reset == EARLIEST else slot.high_watermark
            self.lost.append(Lost(slot.partition, slot.fetch_from, target))
        # Records fetched before stay: they lie below the gap, and the position follows them.
        slot.fetch_from = target
        if not slot.chunks:
            slot.position = target
        slot.get_on()

    def _on_error(self, slot: Slot, error: RinglogError, now_ms: int) -> None:
        self._leaders.on_error(slot, error)
        if slot.is_granted and isinstance(error, BrokerError):
            slot.tell_once(error)
            self._pause(slot, error, now_ms)
        elif isinstance(error, StaleTopic) and slot.state is SlotState.LOOKING:
            # No position of the old topic was given out: it is looked for in the new one.
            self._leaders.doubt(slot.partition.topic)
            slot.topic_uuid = b""
            self._pause(slot, error, now_ms)
        elif error.retriable and not isinstance(error, StaleTopic):
            self._pause(slot, error, now_ms)
        else:
            slot.halt(error)

    def _pause(self, slot: Slot, error: RinglogError, now_ms: int) -> None:
        slot.attempts += 1
        slot.back_off(error, now_ms + self._backoff.pause_ms(slot.attempts, self._rng))

    def _start_anew(self, slot: Slot) -> None:
        self._drop(slot)
        if not slot.is_granted:
            slot.topic_uuid = b""
        if isinstance(slot.trouble, GONE):
            # Whoever tries it again wants what is known of the topic asked for again.
            self._leaders.doubt(slot.partition.topic)

    def _drop(self, slot: Slot) -> None:
        self.kept.forget(slot)
        self.buffered_bytes -= sum(len(chunk.data) for chunk in slot.chunks)
        slot.chunks.clear()
        slot.version += 1
        slot.fetching = False


def _corrupt(slot: Slot, what: str) -> CorruptRecord:
    return CorruptRecord(
        f"{slot.partition} at offset {slot.fetch_from}: {what}",
        hint=CORRUPT_HINT,
    )
