"""Open batches to acknowledged ones: when each leaves, in what order, and how it ends.

Owns linger, pipelining and sending again, the lanes, their pauses, and every end of a batch. Must
not know threads, sockets or the clock; the records' columns it takes once, when a batch leaves.

    on_opened, on_hurry, on_hurry_all, on_producer_id, on_no_producer_id, on_produced,
    on_metadata, on_deadline, then turn -> take_effects()

The driver executes: `Produce` (send once to that broker, then `on_produced`), `Withdraw` (then
`on_produced` at once), `WantProducerId`, `WantMetadata`, `Closed` (the batch holds this many
bytes), `Ended` (call `batch.finish`).

Invariants:
    R1  Every batch ends exactly once, at the latest at its deadline. It takes records for a tenth
        of its time at most.
    R2  Well: a broker has said so. Badly but not DeliveryUnknown: no attempt can have stored it.
        DeliveryUnknown: some attempt left, and nobody has said what became of it.
    R3  With idempotence the records of a partition are stored in the order given, each at most
        once: sequences follow `lane`, and while a batch must be sent again nothing new is.
    R4  A batch leaves at once when somebody waits for it, when nothing is under way to its
        partition or when it is full; else when it has lingered. Either only when the link to its
        leader has room (`produce_requests`): until then it is not encoded and has no sequence.
    R5  A partition whose leader moved goes on at the new one as soon as every answer of the old
        one is in, or is waited for no longer (`leader_watch`), from its first unfinished batch
        on. A partition that waits for its leader, or for an answer of it, holds up no other:
        one whose batch shares that answer goes on, as far as `lane` lets it (L6).
    R6  Of a core that was cut short only the batches and the lanes' ids count. What may have left
        goes again byte for byte, so that a broker knows it; the rest follows under a new epoch.
    R7  The lane of a deleted topic goes once it is empty. Lanes that are made later begin above its
        epoch: the broker that called it deleted may have been behind, and the log remember.
    POU1 Whatever a batch that may be stored ends badly for, it ends as DeliveryUnknown.
    POU2 With `acks=0` nothing is stored twice: without a sequence only what was refused goes again.
    POU3 A record that a broker refuses fails alone, unless an earlier attempt may be stored whole.
    POU4 A batch that is not stored and ends for lack of time ends as DeliveryExpired.
"""

import random
from collections import deque
from collections.abc import Iterable, Iterator

from ringlog.client.errors import (
    BatchTooLarge,
    BrokerError,
    DeadlineExceeded,
    InternalError,
    OutOfOrderSequence,
    ProducerFenced,
    RinglogError,
    error_from,
)
from ringlog.client.network.metadata import NO_LEADER, MetadataCache
from ringlog.client.network.requests import PATIENCE_MS, UNKNOWN_OUTCOME, Answer
from ringlog.client.producer import leader_watch
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.effects import (
    Closed,
    Effect,
    Ended,
    Produce,
    WantMetadata,
    WantProducerId,
    Withdraw,
)
from ringlog.client.producer.failures import (
    cut_short,
    expired,
    lost_its_place,
    outcome_unknown,
    too_late,
)
from ringlog.client.producer.partition_queue import MAX_EPOCH, Lane
from ringlog.client.producer.requests import Outlet
from ringlog.client.producer.split import of_the_record, sift, split_ahead, split_batch, too_large
from ringlog.client.protocol.messages import ProduceResponse
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.timers import TimedCall, Timers
from ringlog.storage.records.codec import seal_batch
from ringlog.storage.types import NO_PRODUCER_ID

BATCHES_A_TIMEOUT = 10
"""A batch takes records for this part of `delivery_timeout_ms`. With more of them, a trickle to
many partitions would fill `buffer_memory` in an outage."""

EMPTY_SLOT_GRACE_MS = 100
"""After this long a slot that was taken and not written is left out of its batch."""

TURN_BYTES = 256 * 1024
"""A partition that has given this much in one turn waits for the next: what is encoded leaves, and
the broker works on it, while the rest is encoded."""


class ProducerCore:
    """See the module. One thread at a time."""

    def __init__(
        self,
        config: ProducerConfig,
        metadata: MetadataCache,
        rng: random.Random,
        *,
        backoff: Backoff,
        request_timeout_ms: int,
    ) -> None:
        """Begin with nothing.

        Args:
            config: the producer's settings.
            metadata: shared with the session, which keeps it fresh.
            rng: for jitter.
            backoff: pause between attempts.
            request_timeout_ms: of one attempt.
        """
        self.lanes: dict[tuple[str, int], Lane] = {}
        self._config = config
        self._metadata = metadata
        self._rng = rng
        self._backoff = backoff
        self._look: dict[Lane, None] = {}
        """May have something to send."""
        self._in_use: dict[Lane, None] = {}
        """At least those with a batch. The others are at rest: metadata is nothing to them."""
        self._timers = Timers()
        self._effects: list[Effect] = []
        self.max_message_bytes: int | None = None
        """Largest batch a broker takes in, once one has said so."""
        self._request_timeout_ms = request_timeout_ms
        self.outlets: dict[int, Outlet] = {}
        """By broker id."""
        self._rest: dict[Lane, None] = {}
        """May have more to send in the next turn."""
        self._leaderless: dict[Lane, None] = {}
        self._waiting_for_id: dict[Lane, None] = {}
        self._producer: tuple[int, int] | None = None
        self._asked_for_id = False
        self._patience: TimedCall | None = None

    # -- events -----------------------------------------------------------------------------

    def on_opened(self, batch: Batch, now_ms: int) -> None:
        """A batch takes records; the one before it in its partition takes no more. Idempotent."""
        if batch.known:
            return
        batch.known = True
        lane = self._lane(batch.topic, batch.partition)
        if lane.open is not None:
            lane.queue.append(lane.open)
        lane.open = batch
        self._set_closing(lane, batch)
        if not lane.idle:
            linger_ms = batch.opened_ms + self._config.linger_ms
            self._timers.at(max(linger_ms, now_ms), lambda _: self._look_at(lane))
        self._look[lane] = None

    def on_hurry(self, batch: Batch, now_ms: int) -> None:
        """Somebody waits for `batch`, perhaps before whoever opened it could say so."""
        self.on_opened(batch, now_ms)
        batch.hurried = True
        self._look[self._lane(batch.topic, batch.partition)] = None

    def on_hurry_all(self) -> None:
        """Somebody waits for everything."""
        for lane in self.lanes.values():
            if lane.open is not None:
                lane.open.hurried = True
                self._look[lane] = None

    def on_producer_id(self, producer_id: int, epoch: int) -> None:
        """An id came."""
        self._asked_for_id = False
        self._producer = (producer_id, epoch)
        self._look.update(self._waiting_for_id)
        self._waiting_for_id.clear()

    def on_no_producer_id(self, error: RinglogError, now_ms: int) -> None:
        """No id came; ask again after a pause. Batches wait until their deadline."""
        self._asked_for_id = False
        waiting, self._waiting_for_id = self._waiting_for_id, {}
        for lane in waiting:
            self._pause(lane, error, now_ms)

    def on_metadata(self, now_ms: int) -> None:
        """The metadata may have changed."""
        waiting, self._leaderless = self._leaderless, {}
        self._look.update(waiting)
        for outlet in self.outlets.values():
            self._look = outlet.release() | self._look
        for lane in list(self._in_use):
            if lane.not_before_ms > now_ms:
                if leader_watch.has_moved(lane, self._metadata):
                    lane.not_before_ms = now_ms
                    self._look[lane] = None
                elif lane.seeks_leader and not lane.idle:
                    self._want_metadata(lane)
            elif not lane.unfinished and self._metadata.topic(lane.topic) is not None:
                del self._in_use[lane]
            for carrier in leader_watch.given_up(lane, self._metadata, now_ms):
                self._effects.append(Withdraw(carrier))

    def forget_deleted(self, *, also_at_rest: bool) -> None:
        """R7. Call when the metadata may have changed, and every effect is carried out.

        `also_at_rest`: a topic has gone since the last call.
        """
        for lane in list(self.lanes.values() if also_at_rest else self._in_use):
            if self._metadata.topic(lane.topic) is None and not lane.unfinished:
                del self.lanes[lane.topic, lane.partition]
                self._in_use.pop(lane, None)
                if self._producer is not None and self._producer[0] == lane.producer_id:
                    epoch = max(self._producer[1], lane.epoch + 1)
                    self._producer = (lane.producer_id, epoch) if epoch <= MAX_EPOCH else None

    def on_produced(self, produce: Produce, answer: Answer, now_ms: int) -> None:
        """A request ended."""
        self.outlets[produce.broker_id].on_ended(produce, answer, now_ms)
        results = answer.body.results if isinstance(answer.body, ProduceResponse) else []
        for index, batch in enumerate(produce.batches):
            lane = self._lane(batch.topic, batch.partition)
            batch.outstanding = False
            carrier, batch.carrier = batch.carrier, None
            self._look[lane] = None
            if batch not in lane.in_flight:
                # Its deadline has passed meanwhile.
                continue
            if carrier is not None and carrier.frame_limit_bytes:
                self._fit(lane, batch, carrier.frame_limit_bytes)
            elif answer.error is not None:
                if not isinstance(answer.error, BrokerError):
                    batch.unknown = batch.unknown or answer.sent
                self._failed(lane, batch, answer.error, produce.broker_id, now_ms)
            elif index >= len(results):
                batch.unknown = True
                error = InternalError("the broker's answer leaves out a batch")
                self._failed(lane, batch, error, produce.broker_id, now_ms)
            elif (info := results[index].error) is not None:
                refusal = error_from(info)
                self._note_limit(lane, refusal, results[index].limit)
                if not self._sift(lane, batch, refusal, results[index].limit):
                    self._failed(lane, batch, refusal, produce.broker_id, now_ms)
            else:
                self._stored(lane, batch, results[index].base_offset, now_ms)

    def abandon(self, error: RinglogError) -> None:
        """End everything: what may be stored as unknown, the rest with `error`."""
        for lane in self.lanes.values():
            self._end_all(lane, error)

    def shed(self, lane: Lane, batch: Batch, error: RinglogError) -> None:
        """End a batch before its deadline."""
        batch.close()
        self._end(lane, batch, error)

    def take_over(self, lanes: dict[tuple[str, int], Lane], batches: Iterable[Batch]) -> None:
        """Go on behind a core that was cut short anywhere (R6); `batches`: all, oldest first."""
        self.lanes, self._in_use = lanes, dict.fromkeys(lanes.values())
        for lane in lanes.values():
            lane.open, lane.queue, lane.in_flight = None, deque(), []
            lane.not_before_ms, lane.waits_for = 0, NO_LEADER
            lane.new_epoch = self._config.enable_idempotence
        for whole in batches:
            lane = self._lane(whole.topic, whole.partition)
            self._look[lane] = None
            for batch in _undivided(whole):
                batch.close()
                batch.known, batch.outstanding, batch.carrier = True, False, None
                batch.unknown = batch.sent_ms >= 0
                (lane.in_flight if batch.unknown else lane.queue).append(batch)
                self._set_deadline(lane, batch)
                if batch.unknown and not self._may_repeat(lane):
                    self._end(lane, batch, cut_short())

    def _may_repeat(self, lane: Lane) -> bool:
        """Whether what may be stored can go again as it is: see POU2."""
        if self._config.enable_idempotence:
            return lane.producer_id != NO_PRODUCER_ID
        return self._config.wire_acks != 0

    def next_deadline_ms(self) -> int | None:
        """When `on_deadline`, or `turn`, wants to be called."""
        return 0 if self._rest else self._timers.next_ms()

    def on_deadline(self, now_ms: int) -> None:
        """Do what is due."""
        self._timers.run(now_ms)

    def take_effects(self) -> list[Effect]:
        """What the driver has to do now, in order; empties the list."""
        effects, self._effects = self._effects, []
        return effects

    @property
    def unfinished(self) -> Iterable[Batch]:
        """Every batch that has not ended."""
        return (batch for lane in self.lanes.values() for batch in lane.unfinished)

    # -- sending ----------------------------------------------------------------------------

    def turn(self, now_ms: int, wall_ms: int) -> None:
        """Send whatever may leave now. Call after every round of events.

        Args:
            now_ms: monotonic clock.
            wall_ms: milliseconds since 1970: timestamp of records that were given none.
        """
        self._look.update(self._rest)
        self._rest.clear()
        for outlet in self.outlets.values():
            if outlet.waiting and outlet.has_room:
                self._look = outlet.release() | self._look
        while self._look:
            lanes, self._look = self._look, {}
            for lane in lanes:
                leader = self._leader(lane)
                if leader == NO_LEADER or now_ms < lane.not_before_ms:
                    continue
                if self._advance(lane, self._outlet(leader), now_ms, wall_ms):
                    lane.sent_to, lane.sent_epoch = leader, lane.leader_epoch
                    if self._patience is None:
                        self._patience = self._timers.at(now_ms + PATIENCE_MS, self._look_for_late)
        for outlet in self.outlets.values():
            self._effects += outlet.requests(now_ms, self.max_message_bytes)

    def _outlet(self, broker_id: int) -> Outlet:
        outlet = self.outlets.get(broker_id)
        if outlet is None:
            outlet = Outlet(broker_id, self._config, self._metadata, self._request_timeout_ms)
            self.outlets[broker_id] = outlet
        return outlet

    def _leader(self, lane: Lane) -> int:
        if lane.idle and lane.open is None:
            return NO_LEADER
        missing = self._metadata.missing(lane.topic)
        if missing is not None:
            self._end_all(lane, error_from(missing))
            return NO_LEADER
        leader = self._metadata.leader(lane.topic, lane.partition)
        if leader != NO_LEADER:
            lane.look.forget()
            leader_watch.note_epoch(lane, self._metadata, self._config.wire_acks)
            return leader
        refusal = self._metadata.refusal(lane.topic, lane.partition, lane.look)
        if refusal is not None:
            lane.look.forget()
            self._end_all(lane, refusal)
        else:
            self._leaderless[lane] = None
            self._want_metadata(lane)
        return NO_LEADER

    def _advance(self, lane: Lane, outlet: Outlet, now_ms: int, wall_ms: int) -> bool:
        """Give `outlet` what may leave of the lane; returns whether there was any."""
        if lane.draining or not self._has_identity(lane):
            return False
        if not outlet.has_room:
            if lane.queue or lane.open is not None or lane.must_resend:
                outlet.hold(lane)
            return False
        # A log that does not know the producer takes any first sequence: the second batch, too,
        # should the first be refused. So the first one goes alone until it is acknowledged.
        is_known = not self._config.enable_idempotence or lane.is_proven(now_ms)
        limit = self._config.in_flight if is_known else 1
        # Whole, whatever room there is: a new epoch waits for the answer to each of them.
        sending = lane.to_resend(limit) if lane.must_resend else []
        for again in sending:
            outlet.add(again)
        size_bytes = 0
        while not lane.new_epoch and lane.span < limit:
            if size_bytes >= TURN_BYTES or not outlet.has_room:
                # Not `hold`: it has had its turn, and comes behind those who wait.
                self._rest[lane] = None
                break
            batch = self._next_batch(lane, now_ms, wall_ms)
            if batch is None:
                break
            lane.in_flight.append(batch)
            lane.number(batch)
            sending.append(batch)
            outlet.add(batch)
            size_bytes += len(batch.payload)
        for batch in sending:
            batch.outstanding = True
            batch.sent_ms = now_ms
        return bool(sending)

    def _look_for_late(self, now_ms: int) -> None:
        """Answers that are late make it look whether their leaders still lead."""
        self._patience = None
        waiting = [lane for lane in self.lanes.values() if lane.awaits_answer]
        if topics := leader_watch.late_topics(waiting, now_ms):
            # Who stands behind them has sent nothing that could be late.
            held = {lane.topic for outlet in self.outlets.values() for lane in outlet.waiting}
            self._effects.append(WantMetadata(tuple(sorted(held.union(topics)))))
        if waiting:
            self._patience = self._timers.at(now_ms + PATIENCE_MS, self._look_for_late)

    def _has_identity(self, lane: Lane) -> bool:
        """Settle under which producer id and epoch the lane goes on; False: wait for an id."""
        if not self._config.enable_idempotence:
            return True
        if lane.producer_id != NO_PRODUCER_ID:
            if not lane.new_epoch or lane.in_doubt:
                return True
            for batch in lane.overtaken:
                self._end(lane, batch, lost_its_place(lane, self._config.wire_acks))
            if lane.bump_epoch():
                return True
            # That was the last epoch of the id.
            self._producer = None
        if self._producer is not None:
            lane.use_producer(*self._producer)
            return True
        self._waiting_for_id[lane] = None
        if not self._asked_for_id:
            self._asked_for_id = True
            self._effects.append(WantProducerId())
        return False

    def _next_batch(self, lane: Lane, now_ms: int, wall_ms: int) -> Batch | None:
        """Take the next batch that may leave, encoded."""
        if not lane.queue:
            batch = lane.open
            if batch is None or not lane.releases(batch, now_ms, self._config.linger_ms):
                return None
            batch.close()
            lane.open = None
            lane.queue.append(batch)
        batch = lane.queue[0]
        if batch.body is None and not self._encode(lane, batch, now_ms, wall_ms):
            return None
        size_bytes = batch.encoded().batch_size_bytes
        if size_bytes > (limit_bytes := self.max_message_bytes or size_bytes):
            self._make_fit(lane, batch, limit_bytes)
            return self._next_batch(lane, now_ms, wall_ms)
        view = self._metadata.topic(lane.topic)
        if view is not None and size_bytes > view.max_batch_bytes > 0:
            # Before it leaves: once an attempt is unanswered it cannot be divided any more.
            batch.seal(seal_batch(batch.encoded()))
            if parts := split_ahead(batch, view.max_batch_bytes, self._config.compression):
                self._queue_parts(lane, batch, parts)
                return self._next_batch(lane, now_ms, wall_ms)
        lane.queue.popleft()
        return batch

    def _make_fit(self, lane: Lane, batch: Batch, limit_bytes: int) -> None:
        """Put halves in the place of a batch that no connection would carry, or end it."""
        batch.seal(seal_batch(batch.encoded()))
        if parts := split_batch(batch, self._config.compression):
            self._queue_parts(lane, batch, parts)
        else:
            self._end(lane, batch, too_large(batch, limit_bytes))

    def _queue_parts(self, lane: Lane, first: Batch, parts: tuple[Batch, ...]) -> None:
        lane.queue.popleft()
        lane.queue.extendleft(reversed(parts))
        self._replace_deadline(lane, first, parts)

    def _encode(self, lane: Lane, batch: Batch, now_ms: int, wall_ms: int) -> bool:
        columns = batch.take_columns(wall_ms)
        if columns is None:
            # A thread stands between taking a slot and writing it: it is about to.
            if batch.empty_since_ms is None:
                batch.empty_since_ms = now_ms
            if now_ms - batch.empty_since_ms < EMPTY_SLOT_GRACE_MS:
                self._timers.at(now_ms + 1, lambda _: self._look_at(lane))
                return False
            columns = batch.give_up_empty(wall_ms)
        if not columns.values:
            lane.queue.remove(batch)
            self._ended(batch, -1, None)
            self._look[lane] = None
            return False
        size_bytes = batch.encode(columns, self._config.compression)
        self._effects.append(Closed(batch, size_bytes))
        return True

    # -- outcomes ---------------------------------------------------------------------------

    def _stored(self, lane: Lane, batch: Batch, base_offset: int, now_ms: int) -> None:
        lane.stored(batch, now_ms)
        self._ended(batch, base_offset, None)

    def _failed(
        self, lane: Lane, batch: Batch, error: RinglogError, broker_id: int, now_ms: int
    ) -> None:
        if isinstance(error, UNKNOWN_OUTCOME):
            batch.unknown = True
        if batch.unknown and self._config.wire_acks == 0 and not self._config.enable_idempotence:
            self._end(lane, batch, error)
        elif isinstance(error, OutOfOrderSequence) and self._config.enable_idempotence:
            # Before the first in flight nothing of ours is missing: the numbers themselves are
            # off. Behind another one it only has to wait for that one.
            lane.new_epoch = lane.new_epoch or batch is lane.in_flight[0]
            if lane.new_epoch and batch.unknown:
                # It cannot be stored under its number now, nor safely under another: an attempt
                # that got lost may still arrive.
                self._end(lane, batch, error)
            elif lane.new_epoch:
                self._pause(lane, error, now_ms)
        elif leader_watch.follows(lane, batch, error, broker_id, self._metadata) or self._split(
            lane, batch, error
        ):
            return
        elif error.retriable:
            self._try_again(lane, batch, error, broker_id, now_ms)
        else:
            if isinstance(error, ProducerFenced):
                # Somebody writes under a newer epoch of this id: leave it to them.
                lane.epoch = MAX_EPOCH
            if isinstance(error, BrokerError) and error.refresh_metadata:
                # A topic that was made again may have fewer partitions.
                self._want_metadata(lane)
            self._end(lane, batch, error)

    def _try_again(
        self, lane: Lane, batch: Batch, error: RinglogError, broker_id: int, now_ms: int
    ) -> None:
        leader_watch.note_failure(lane, error, broker_id)
        if lane.seeks_leader:
            self._want_metadata(lane)
        if not leader_watch.goes_on(lane, batch, error, self._metadata):
            self._pause(lane, error, now_ms)

    def _pause(self, lane: Lane, error: RinglogError, now_ms: int) -> None:
        if now_ms >= lane.not_before_ms:
            lane.failures += 1
            pause_ms = self._backoff.pause_ms(lane.failures, self._rng)
            lane.not_before_ms = now_ms + pause_ms
            lane.hops = 0
            self._timers.at(lane.not_before_ms, lambda _: self._look_at(lane))
        lane.last_error = error

    def _note_limit(self, lane: Lane, error: RinglogError, limit: int) -> None:
        """Ask anew when a refusal shows that `max.message.bytes` was altered."""
        view = self._metadata.topic(lane.topic)
        if isinstance(error, BatchTooLarge) and view and 0 < limit != view.max_batch_bytes:
            self._want_metadata(lane)

    def _sift(self, lane: Lane, batch: Batch, error: RinglogError, limit: int) -> bool:
        """End the records that a batch was refused for; the others take its place (POU3)."""
        parts = () if batch.unknown else sift(batch, error, limit, self._config.compression)
        if not parts:
            return False
        self._replace_in_flight(lane, batch, parts)
        self._end(lane, parts[-1], of_the_record(error, limit))
        return True

    def _split(self, lane: Lane, batch: Batch, error: RinglogError) -> bool:
        """Put two halves in the place of a batch that no broker takes whole."""
        if batch.unknown or not isinstance(error, BatchTooLarge):
            # An earlier attempt may be stored whole.
            return False
        parts = split_batch(batch, self._config.compression)
        if not parts:
            return False
        self._replace_in_flight(lane, batch, parts)
        return True

    def _fit(self, lane: Lane, batch: Batch, limit_bytes: int) -> None:
        """Divide, or end, what was numbered before its broker came with a lower limit."""
        if len(batch.payload) <= limit_bytes:
            return
        parts = () if batch.unknown else split_batch(batch, self._config.compression)
        if not parts:
            self._end(lane, batch, too_large(batch, limit_bytes))
            return
        self._replace_in_flight(lane, batch, parts)
        for part in parts:
            self._fit(lane, part, limit_bytes)

    def _replace_in_flight(self, lane: Lane, batch: Batch, parts: tuple[Batch, ...]) -> None:
        lane.replace(batch, parts)
        self._replace_deadline(lane, batch, parts)

    def _replace_deadline(self, lane: Lane, batch: Batch, parts: Iterable[Batch]) -> None:
        batch.cancel_deadline()
        for part in parts:
            self._set_deadline(lane, part)

    def _set_deadline(self, lane: Lane, batch: Batch) -> None:
        batch.timer = self._timers.at(batch.deadline_ms, lambda now: self._expire(lane, batch, now))

    def _set_closing(self, lane: Lane, batch: Batch) -> None:
        """Close it early in its time: who joined it later would have next to none of their own."""

        def close(now_ms: int) -> None:
            batch.close()
            if now_ms < batch.deadline_ms:
                self._set_deadline(lane, batch)
            else:
                self._expire(lane, batch, now_ms)

        open_ms = (batch.deadline_ms - batch.opened_ms) // BATCHES_A_TIMEOUT
        batch.timer = self._timers.at(batch.opened_ms + open_ms, close)

    def _expire(self, lane: Lane, batch: Batch, now_ms: int) -> None:
        self.shed(lane, batch, too_late(lane, batch, self._metadata, now_ms))

    def _end_all(self, lane: Lane, error: RinglogError) -> None:
        for batch in lane.unfinished:
            self.shed(lane, batch, error)

    def _end(self, lane: Lane, batch: Batch, error: RinglogError) -> None:
        """End a batch badly, wherever it stands."""
        if batch is lane.open:
            lane.open = None
        elif batch in lane.in_flight:
            lane.in_flight.remove(batch)
            # Its sequences are used up, and may or may not arrive.
            lane.new_epoch = self._config.enable_idempotence
        else:
            lane.queue.remove(batch)
        if batch.may_be_stored:
            error = outcome_unknown(error)
        elif isinstance(error, DeadlineExceeded):
            error = expired(error)
        self._ended(batch, -1, error)
        self._look[lane] = None

    def _ended(self, batch: Batch, base_offset: int, error: RinglogError | None) -> None:
        batch.cancel_deadline()
        self._effects.append(Ended(batch, base_offset, error))

    # -- lanes ------------------------------------------------------------------------------

    def _lane(self, topic: str, partition: int) -> Lane:
        key = (topic, partition)
        lane = self.lanes.get(key)
        if lane is None:
            lane = self.lanes[key] = Lane(topic, partition)
        self._in_use[lane] = None
        return lane

    def _look_at(self, lane: Lane) -> None:
        self._look[lane] = None

    def _want_metadata(self, lane: Lane) -> None:
        self._effects.append(WantMetadata((lane.topic,)))


def _undivided(batch: Batch) -> Iterator[Batch]:
    """Itself, or those of its parts that have not ended, in order."""
    for _, part in batch.parts:
        yield from _undivided(part)
    if not (batch.parts or batch.done):
        yield batch
