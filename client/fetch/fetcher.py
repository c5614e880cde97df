"""The fetcher: tracks each partition's position, builds requests and buffers the responses.

`Fetcher` does no I/O. `build_requests` returns the requests that are due, and `on_response` takes
their results. The caller guards it with one lock. As in Kafka, one request covers many partitions.
Several requests for disjoint partitions can be in flight at once, so a long poll on an idle
partition never delays a busy one.

- Every offset from a partition's position on is fetched once, in order. A partition has at most one
  current request, and only the response to that request advances `fetch_from`.
- Buffered and requested bytes stay within `buffer_bytes`, except that a response always includes
  its first batch.
- Any skipped offsets are reported as an event or an error. If the start offset is deleted before
  the first fetch, it is simply looked up again, because nothing has been read yet.
- A fatal error halts only its own partition and is raised once.
- A position is never carried over to a recreated topic. The partition halts until a seek or a new
  assignment. A partition assigned by a group coordinator is retried after any broker error, because
  only the coordinator can revoke it.
- A partition follows a leader change immediately, up to `MAX_HOPS` times between backoffs. An
  overdue request is abandoned once a newer leader is known. An unresponsive leader does not delay
  the partitions of other brokers.
- A fetch includes the leader epoch of the previous batch. A broker whose log has diverged responds
  with `LogDiverged` instead of returning different records.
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
    """Finds the leader for each partition and collects the topics that need fresh metadata.

    Responses are handled without access to the metadata cache, so corrections are queued until
    `update_metadata`. A leaderless partition requests another refresh after every metadata
    response, until it has a leader or halts.
    """

    def __init__(self) -> None:
        self.stale_topics: set[str] = set()
        """Topics whose metadata should be refreshed."""
        self._doubted: set[str] = set()
        """Topics to remove from the metadata cache."""
        self._refused: list[tuple[Slot, NotLeader]] = []
        """`NotLeader` errors whose leader hints have not been applied to the metadata yet."""

    def doubt(self, topic: str) -> None:
        """Schedule a topic's cached metadata to be discarded."""
        self._doubted.add(topic)

    def on_error(self, slot: Slot, error: RinglogError) -> None:
        """Record a broker or connection error, which may mean that the leader has changed."""
        slot.seeks_leader = not isinstance(error, BrokerError) or error.refresh_metadata
        if isinstance(error, NotLeader):
            self._refused.append((slot, error))
        elif slot.seeks_leader:
            # The broker may be down and no longer be the leader.
            self.stale_topics.add(slot.partition.topic)

    def correct(self, metadata: MetadataCache) -> None:
        """Apply the queued invalidations and leader hints to the metadata cache."""
        while self._doubted:
            metadata.forget(self._doubted.pop())
        for slot, error in self._refused:
            if not learn(metadata, AtLeader(*slot.partition), error, refused_by=slot.asked_of):
                self.stale_topics.add(slot.partition.topic)
        self._refused.clear()

    def ask_again(self, slots: Iterable[Slot]) -> None:
        """Request another metadata refresh for the partitions that still need a leader."""
        for slot in slots:
            if slot.seeks_leader and slot.state is not SlotState.HALTED:
                self.stale_topics.add(slot.partition.topic)

    def gives_up(self, slot: Slot, metadata: MetadataCache) -> bool:
        """Abandon an overdue request and return True if another broker is now the leader.

        Otherwise request a metadata refresh.
        """
        leader = metadata.leader(*slot.partition)
        is_newer = metadata.leader_epoch(*slot.partition) > slot.asked_epoch
        if not is_newer or leader in {NO_LEADER, slot.asked_of}:
            self.stale_topics.add(slot.partition.topic)
            return False
        slot.version += 1
        slot.fetching = False
        return True

    def find(self, slot: Slot, metadata: MetadataCache) -> int | RinglogError:
        """Return the partition's leader, or an error that explains why there is none yet.

        On a fatal error, halt the partition and return `NO_LEADER`.
        """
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
                why = _no_leader(slot.partition)  # the cached error may be stale
            return error_from(missing) if missing else why
        if slot.asked_of == NO_LEADER:
            slot.seeks_leader = False  # a leader has been found
        if not slot.topic_uuid:
            slot.topic_uuid = view.topic_uuid
        slot.note_leader(view.partitions[number].leader_epoch)
        return leader


def ends_pause(slot: Slot, now_ms: int, metadata: MetadataCache) -> bool:
    """Return True if the partition's backoff has expired or a new leader cuts it short."""
    if now_ms >= slot.not_before_ms:
        slot.hops = 0
        return True
    leader = metadata.leader(*slot.partition)
    if leader in {NO_LEADER, slot.asked_of} or slot.hops >= MAX_HOPS:
        return False
    slot.hops += 1
    return True


def _no_leader(partition: TopicPartition) -> RinglogError:
    return NotLeader(
        f"no leader is known for {partition}", hint="the consumer is refreshing its metadata"
    )


class Turns:
    """Chooses the partition to deliver from next: the one that has delivered the fewest records.

    This is start-time fair queueing (Goyal, Vin and Cheng, 1996). Partitions with buffered records
    get equal shares, counted in records, whatever their batch sizes. Ties are broken round-robin.
    An empty or paused partition accumulates no credit.

    The caller adds the records that it delivers to `FetchState.delivered`.
    """

    def __init__(self, slots: Collection[Slot]) -> None:
        """Create a scheduler over a live view of the assigned partitions."""
        self._slots = slots
        self._place = 0
        self._level = 0
        """The virtual time: the last chosen partition's delivered count when it was chosen."""

    def in_turn(self) -> list[Slot]:
        """Return all partitions in round-robin order, starting after the last one chosen."""
        slots = list(self._slots)
        start = self._place % len(slots) if slots else 0
        return slots[start:] + slots[:start]

    def next(self) -> Slot | None:
        """Choose the next partition to deliver from, or return None if none has records."""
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
        """Move a partition to the back, so that one that keeps failing cannot starve the rest."""
        slot.had = max((one.had for one in self._slots), default=0) + 1

    def take_back(self, slot: Slot, count: int) -> None:
        """Credit a partition for `count` records that were returned without being delivered.

        Otherwise a partition whose records are always returned would never make progress.
        """
        if count:
            slot.had -= count
            self._level = min(self._level, slot.had)


RESETS = {"earliest": EARLIEST, "latest": LATEST, "none": None}
"""The offset to look up for each value of `auto_offset_reset`."""

OWNER = "owner"
"""Reset policy that halts a partition on an out-of-range offset without raising an error.

The component that owns the fetcher handles the gap itself.
"""

SHORT_WAIT_MS = 100


class Lost(NamedTuple):
    """The offsets from `from_offset` up to `to_offset` (exclusive) that could not be read.

    Records in this range were deleted, or skipped by the offset reset that followed.
    """

    partition: TopicPartition
    from_offset: int
    to_offset: int


class BehindEnd(NamedTuple):
    """Event for an `offset` beyond the log end. Nothing was lost, and reading resumes at `end`."""

    partition: TopicPartition
    offset: int
    end: int


class Fetcher:
    """Fetches and buffers record batches for a set of partitions, without doing any I/O."""

    def __init__(
        self, limits: FetchLimits, *, reset: str, backoff: Backoff, rng: random.Random
    ) -> None:
        self._limits = limits
        self._reset = reset
        self._backoff = backoff
        self._rng = rng
        self.slots: dict[TopicPartition, Slot] = {}
        self.pauses_all = False
        """True if newly assigned partitions start paused."""
        self.lost: list[Lost | BehindEnd] = []
        """Offset resets that have not been reported to the application yet, oldest first."""
        self._leaders = Leaders()
        self.stale_topics = self._leaders.stale_topics
        """Topics whose metadata should be refreshed."""
        self.buffered_bytes = 0
        self.kept = Kept()
        self.finished = 0
        """Total number of chunks that have been fully consumed."""
        self._batch_bytes = 0
        """Size of a recent batch, used as an estimate for partitions that have had none."""
        self._transit_ms = 0
        """Time that the last non-empty response took beyond the fetch's maximum wait."""
        self._fetches: dict[int, Outgoing] = {}
        """In-flight fetch requests, by `id()`."""
        self.turns = Turns(self.slots.values())

    @property
    def asked_bytes(self) -> int:
        """Total bytes requested by the in-flight fetches."""
        return sum(request.max_bytes for request in self._fetches.values())

    # -- Assignment and seeking --

    def assign(self, partitions: Iterable[TopicPartition], target_ms: int) -> None:
        """Replace the assignment with `partitions`.

        New partitions start at `target_ms` and existing ones keep their positions. A halted
        partition resumes at its position, or at `target_ms` if it has none or its topic was deleted
        or recreated.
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
        """Add a partition. The caller must set its start position and, in a group, its gate."""
        slot = self.slots[partition] = Slot(partition)
        slot.topic_uuid = topic_uuid
        return slot

    def remove(self, partition: TopicPartition) -> None:
        """Remove a partition from the assignment and discard its buffered data."""
        slot = self.slots.pop(partition, None)
        if slot is not None:
            self._drop(slot)

    def finder(self, targets: Mapping[TopicPartition, int]) -> "Fetcher":
        """Create a fetcher that only looks up each partition's target offset and never fetches.

        A target is `EARLIEST`, `LATEST` or a timestamp.
        """
        other = Fetcher(self._limits, reset=self._reset, backoff=self._backoff, rng=self._rng)
        for partition, target_ms in targets.items():
            slot = other.slots[partition] = Slot(partition)
            slot.look_for(target_ms)
            slot.paused = True
        return other

    def look_for(self, slot: Slot, target_ms: int) -> None:
        """Seek to `EARLIEST`, `LATEST` or a timestamp."""
        self._start_anew(slot)
        slot.look_for(target_ms)

    def seek(self, slot: Slot, offset: int) -> None:
        """Seek to an offset, which the next fetch validates."""
        self._start_anew(slot)
        slot.start_at(offset)

    def rewind(self, slot: Slot, offset: int) -> None:
        """Move to an offset in the same topic, reusing buffered and cached data if possible."""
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

    # -- Delivery --

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk to deliver from, alternating fairly between partitions."""
        slot = self.turns.next()
        return None if slot is None else slot.chunks[0]

    @property
    def has_records(self) -> bool:
        """True if `next_chunk` would return a chunk."""
        return any(slot.chunks and not slot.holds_back for slot in self.slots.values())

    def finish(self, chunk: Chunk) -> None:
        """Release a partition's current chunk after it is consumed, and advance the position."""
        slot = chunk.slot
        self.kept.add(slot, chunk.fetched)
        self.buffered_bytes -= len(chunk.data)
        del slot.chunks[0]  # no calls after this line, so Ctrl-C cannot interrupt the update
        self.finished += 1
        # There may be a gap in the offsets before the next chunk.
        slot.position = slot.chunks[0].offset if slot.chunks else slot.fetch_from

    def fail(self, slot: Slot, error: RinglogError) -> None:
        """Halt a partition at its position and discard its buffered data, which is unreadable."""
        self._drop(slot)
        slot.fetch_from = slot.position
        slot.halt(error)

    @property
    def has_error(self) -> bool:
        """True if a partition has an error to raise, now or after its buffered records."""
        return any(slot.error is not None for slot in self.slots.values())

    def take_error(self) -> RinglogError | None:
        """Remove and return the next error to raise, or None."""
        for slot in self.slots.values():
            # Records fetched before the error are delivered first.
            if slot.error is not None and not slot.chunks:
                error, slot.error = slot.error, None
                return error
        return None

    # -- Requests --

    def turn(self, now_ms: int, metadata: MetadataCache) -> list[Outgoing]:
        """Return the requests that are due, and mark their partitions as in flight."""
        self._leaders.correct(metadata)
        looks: dict[int, list[Slot]] = {}
        fetches: dict[Slot, int] = {}
        late_ms = now_ms - PATIENCE_MS
        for slot in self.turns.in_turn():
            if slot.fetching and slot.asked_ms > late_ms:
                continue  # the common case, so keep it cheap for thousands of partitions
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
        """Build fetch requests for the partitions that get buffer space.

        An abandoned fetch keeps its space reserved until it completes. While one is in flight, new
        fetches use a short wait, since two long polls could reserve the whole buffer.
        """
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
        """Request another metadata refresh if a partition still needs a leader."""
        self._leaders.ask_again(self.slots.values())

    def next_deadline_ms(self, now_ms: int) -> int | None:
        """Return the next time at which a backoff ends or a response becomes overdue, or None."""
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
        """Return the fetch budget, evicting buffered data first if space is short.

        This evicts all data of paused partitions, chunks beyond the second, and a second chunk that
        exceeds the partition's current share.
        """
        room = self._room(due)
        if not room.is_short:
            return room
        before = self.buffered_bytes
        for slot in self.slots.values():
            # A halted partition keeps its data, which must be delivered before its error.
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

    # -- Responses --

    def on_answer(self, request: Outgoing, answer: Answer, now_ms: int) -> None:
        """Handle the response to a request, or its failure."""
        self._fetches.pop(id(request), None)
        body, error = answer.body, answer.error
        rows: list[FetchResult] | list[ListOffsetsResult] = []
        if isinstance(body, FetchResponse | ListOffsetsResponse):
            rows = body.results
        wanted = len(request.body.partitions)
        if error is None and len(rows) != wanted:
            error = CorruptRecord(
                f"the response from {answer.address} has results for {len(rows)} of "
                f"{wanted} partitions"
            )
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
            slot.halt(
                CorruptRecord(f"the response from {answer.address} refers to a missing frame")
            )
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
            # Ignore the reset policy here: going to the log start would redeliver everything.
            target = slot.high_watermark
            self.lost.append(BehindEnd(slot.partition, slot.fetch_from, target))
        else:
            target = slot.log_start if reset == EARLIEST else slot.high_watermark
            self.lost.append(Lost(slot.partition, slot.fetch_from, target))
        # Keep the buffered records, which precede the gap. The position jumps after them.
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
            # The partition has no position in the old topic, so look it up in the new one.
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
            # The topic may exist again, so do not trust the cached metadata.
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
