"""The producer's state machine: linger, pipelining, retries and the completion of batches.

`Sender` does no I/O and reads no clock. Its driver reports events through the `on_*` methods, calls
`run_once`, and then performs the actions from `take_effects`. The driver must report each `Produce`
back through `on_produced`, immediately if it is withdrawn.

Sending:

- A batch is sent when it is full, a caller waits for it, its partition has nothing in flight, or
  `linger_ms` has passed. It is encoded and gets a sequence number only when the leader's send
  window has space.
- With idempotence, a partition's records are stored in order and at most once. No new batch is sent
  while an earlier one needs a retry.
- When the leader changes, sending resumes from the first unfinished batch once all requests to the
  old leader have completed or been abandoned. A partition that is waiting for its leader does not
  block others, even those that share a request with it.

Completion:

- Every batch completes exactly once, at the latest at its deadline. It succeeds only if a broker
  acknowledges it.
- A failed batch that may be stored gets `DeliveryUnknown`, whatever the cause. Any other error
  means that it is definitely not stored. For a timeout that error is `DeliveryExpired`.
- A record that the broker rejects fails alone, and the rest of its batch is retried, unless an
  earlier attempt may have stored the whole batch.
- With `acks=0` nothing is stored twice: without idempotence, only explicitly rejected batches are
  retried.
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
"""A batch accepts records for `delivery_timeout_ms` divided by this number.

With a larger divisor, a trickle of records to many partitions would fill `buffer_memory` with small
batches during an outage.
"""

EMPTY_SLOT_GRACE_MS = 100
"""How long to wait for a claimed slot to be written before sending its batch without it."""

TURN_BYTES = 256 * 1024
"""Bytes after which a partition yields until the next event-loop iteration.

The broker can then process the first batches while the rest are being encoded.
"""


class ProducerCore:
    """Decides when batches are sent, retried and completed. Not thread-safe."""

    def __init__(
        self,
        config: ProducerConfig,
        metadata: MetadataCache,
        rng: random.Random,
        *,
        backoff: Backoff,
        request_timeout_ms: int,
    ) -> None:
        """Create a sender with no batches.

        Args:
            config: The producer's settings.
            metadata: The cache that the network client keeps up to date.
            rng: Source of backoff jitter.
            backoff: The delay between attempts.
            request_timeout_ms: Timeout of one attempt.
        """
        self.lanes: dict[tuple[str, int], Lane] = {}
        self._config = config
        self._metadata = metadata
        self._rng = rng
        self._backoff = backoff
        self._look: dict[Lane, None] = {}
        """Partition queues that may have something to send."""
        self._in_use: dict[Lane, None] = {}
        """Partition queues that may have batches. Metadata updates skip the others."""
        self._timers = Timers()
        self._effects: list[Effect] = []
        self.max_message_bytes: int | None = None
        """The brokers' message size limit, or None if it is not known yet."""
        self._request_timeout_ms = request_timeout_ms
        self.outlets: dict[int, Outlet] = {}
        """The channel to each broker, by broker ID."""
        self._rest: dict[Lane, None] = {}
        """Partition queues that yielded and continue in the next event-loop iteration."""
        self._leaderless: dict[Lane, None] = {}
        self._waiting_for_id: dict[Lane, None] = {}
        self._producer: tuple[int, int] | None = None
        self._asked_for_id = False
        self._patience: TimedCall | None = None

    # -- Events --

    def on_opened(self, batch: Batch, now_ms: int) -> None:
        """Register a new open batch and queue its partition's previous one. Idempotent."""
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
        """Skip the linger time of a batch, which may not have been registered yet."""
        self.on_opened(batch, now_ms)
        batch.hurried = True
        self._look[self._lane(batch.topic, batch.partition)] = None

    def on_hurry_all(self) -> None:
        """Skip the linger time of all open batches."""
        for lane in self.lanes.values():
            if lane.open is not None:
                lane.open.hurried = True
                self._look[lane] = None

    def on_producer_id(self, producer_id: int, epoch: int) -> None:
        """Store a new producer ID and resume the partitions that were waiting for it."""
        self._asked_for_id = False
        self._producer = (producer_id, epoch)
        self._look.update(self._waiting_for_id)
        self._waiting_for_id.clear()

    def on_no_producer_id(self, error: RinglogError, now_ms: int) -> None:
        """Back off after a failed producer ID request. Batches keep waiting until they expire."""
        self._asked_for_id = False
        waiting, self._waiting_for_id = self._waiting_for_id, {}
        for lane in waiting:
            self._pause(lane, error, now_ms)

    def on_metadata(self, now_ms: int) -> None:
        """Recheck the leaders of the active partitions after a metadata response."""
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
        """Remove the empty partition queues of deleted topics.

        Call this after a metadata response, once all effects have been performed. Idle queues are
        checked only if the flag is set, which is needed when a topic has just disappeared.

        Queues created later start at a higher producer epoch. The report of the deletion may have
        been stale, in which case the log still remembers the old sequence numbers.
        """
        for lane in list(self.lanes.values() if also_at_rest else self._in_use):
            if self._metadata.topic(lane.topic) is None and not lane.unfinished:
                del self.lanes[lane.topic, lane.partition]
                self._in_use.pop(lane, None)
                if self._producer is not None and self._producer[0] == lane.producer_id:
                    epoch = max(self._producer[1], lane.epoch + 1)
                    self._producer = (lane.producer_id, epoch) if epoch <= MAX_EPOCH else None

    def on_produced(self, produce: Produce, answer: Answer, now_ms: int) -> None:
        """Handle the response to a produce request, or its failure."""
        self.outlets[produce.broker_id].on_ended(produce, answer, now_ms)
        results = answer.body.results if isinstance(answer.body, ProduceResponse) else []
        for index, batch in enumerate(produce.batches):
            lane = self._lane(batch.topic, batch.partition)
            batch.outstanding = False
            carrier, batch.carrier = batch.carrier, None
            self._look[lane] = None
            if batch not in lane.in_flight:
                # The batch expired while the request was outstanding.
                continue
            if carrier is not None and carrier.frame_limit_bytes:
                self._fit(lane, batch, carrier.frame_limit_bytes)
            elif answer.error is not None:
                if not isinstance(answer.error, BrokerError):
                    batch.unknown = batch.unknown or answer.sent
                self._failed(lane, batch, answer.error, produce.broker_id, now_ms)
            elif index >= len(results):
                batch.unknown = True
                error = InternalError("the broker's response has no result for this batch")
                self._failed(lane, batch, error, produce.broker_id, now_ms)
            elif (info := results[index].error) is not None:
                refusal = error_from(info)
                self._note_limit(lane, refusal, results[index].limit)
                if not self._sift(lane, batch, refusal, results[index].limit):
                    self._failed(lane, batch, refusal, produce.broker_id, now_ms)
            else:
                self._stored(lane, batch, results[index].base_offset, now_ms)

    def abandon(self, error: RinglogError) -> None:
        """Fail all batches with `error`, or with `DeliveryUnknown` if they may be stored."""
        for lane in self.lanes.values():
            self._end_all(lane, error)

    def shed(self, lane: Lane, batch: Batch, error: RinglogError) -> None:
        """Close a batch and fail it immediately."""
        batch.close()
        self._end(lane, batch, error)

    def take_over(self, lanes: dict[tuple[str, int], Lane], batches: Iterable[Batch]) -> None:
        """Take over from a sender that an exception interrupted at an arbitrary point.

        `batches` lists all live batches, oldest first. Only they and the queues' producer IDs and
        epochs are trusted. A batch that may have been sent is resent byte for byte, so that the
        broker recognizes a duplicate. The rest follow in a new epoch.
        """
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
        """Return True if a batch that may already be stored can be resent unchanged."""
        if self._config.enable_idempotence:
            return lane.producer_id != NO_PRODUCER_ID
        return self._config.wire_acks != 0

    def next_deadline_ms(self) -> int | None:
        """Return when `on_deadline` and `run_once` should next be called, or None."""
        return 0 if self._rest else self._timers.next_ms()

    def on_deadline(self, now_ms: int) -> None:
        """Run the timers that are due."""
        self._timers.run(now_ms)

    def take_effects(self) -> list[Effect]:
        """Remove and return the actions for the driver to perform, in order."""
        effects, self._effects = self._effects, []
        return effects

    @property
    def unfinished(self) -> Iterable[Batch]:
        """All batches that have not completed."""
        return (batch for lane in self.lanes.values() for batch in lane.unfinished)

    # -- Sending --

    def turn(self, now_ms: int, wall_ms: int) -> None:
        """Queue produce requests for all batches that are ready. Call after reporting events.

        Args:
            now_ms: Monotonic time.
            wall_ms: Wall-clock time, used for records that have no timestamp.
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
        """Add a partition's ready batches to its leader's channel. Return True if it had any."""
        if lane.draining or not self._has_identity(lane):
            return False
        if not outlet.has_room:
            if lane.queue or lane.open is not None or lane.must_resend:
                outlet.hold(lane)
            return False
        # A broker that does not know this producer accepts any first sequence number. It would
        # store the second batch even after rejecting the first, so send only one batch until it is
        # acknowledged.
        is_known = not self._config.enable_idempotence or lane.is_proven(now_ms)
        limit = self._config.in_flight if is_known else 1
        # Send all retries regardless of the window, because an epoch bump needs all responses.
        sending = lane.to_resend(limit) if lane.must_resend else []
        for again in sending:
            outlet.add(again)
        size_bytes = 0
        while not lane.new_epoch and lane.span < limit:
            if size_bytes >= TURN_BYTES or not outlet.has_room:
                # Not `hold`: this partition has just sent, and goes after those already waiting.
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
        """Refresh the metadata of topics with overdue responses, in case their leaders changed."""
        self._patience = None
        waiting = [lane for lane in self.lanes.values() if lane.awaits_answer]
        if topics := leader_watch.late_topics(waiting, now_ms):
            # Include partitions blocked by the send window, which have no request to be overdue.
            held = {lane.topic for outlet in self.outlets.values() for lane in outlet.waiting}
            self._effects.append(WantMetadata(tuple(sorted(held.union(topics)))))
        if waiting:
            self._patience = self._timers.at(now_ms + PATIENCE_MS, self._look_for_late)

    def _has_identity(self, lane: Lane) -> bool:
        """Give a queue a usable producer ID and epoch. Return False if it must wait for an ID."""
        if not self._config.enable_idempotence:
            return True
        if lane.producer_id != NO_PRODUCER_ID:
            if not lane.new_epoch or lane.in_doubt:
                return True
            for batch in lane.overtaken:
                self._end(lane, batch, lost_its_place(lane, self._config.wire_acks))
            if lane.bump_epoch():
                return True
            # This producer ID has run out of epochs.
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
        """Dequeue and encode the partition's next batch, or return None if none is ready."""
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
            # Split before sending, because a batch cannot be split once an attempt is in doubt.
            batch.seal(seal_batch(batch.encoded()))
            if parts := split_ahead(batch, view.max_batch_bytes, self._config.compression):
                self._queue_parts(lane, batch, parts)
                return self._next_batch(lane, now_ms, wall_ms)
        lane.queue.popleft()
        return batch

    def _make_fit(self, lane: Lane, batch: Batch, limit_bytes: int) -> None:
        """Split a batch that exceeds the brokers' size limit, or fail it if it is one record."""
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
            # A thread has claimed a slot but not written it yet. Give it time to finish.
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

    # -- Responses and failures --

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
            # For the oldest in-flight batch this error means that our sequence numbers disagree
            # with the broker's. A later batch only has to wait for the earlier ones.
            lane.new_epoch = lane.new_epoch or batch is lane.in_flight[0]
            if lane.new_epoch and batch.unknown:
                # The broker rejects this sequence number, and renumbering could create a duplicate
                # because a lost attempt may still arrive.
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
                # Another writer uses a newer epoch of this ID, so force a switch to a new ID.
                lane.epoch = MAX_EPOCH
            if isinstance(error, BrokerError) and error.refresh_metadata:
                # The topic may have been recreated with fewer partitions.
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
        """Refresh the metadata if a rejection shows that `max.message.bytes` has changed."""
        view = self._metadata.topic(lane.topic)
        if isinstance(error, BatchTooLarge) and view and 0 < limit != view.max_batch_bytes:
            self._want_metadata(lane)

    def _sift(self, lane: Lane, batch: Batch, error: RinglogError, limit: int) -> bool:
        """Fail only the records that caused a rejection and retry the rest.

        Return False if the batch cannot be split that way.
        """
        parts = () if batch.unknown else sift(batch, error, limit, self._config.compression)
        if not parts:
            return False
        self._replace_in_flight(lane, batch, parts)
        self._end(lane, parts[-1], of_the_record(error, limit))
        return True

    def _split(self, lane: Lane, batch: Batch, error: RinglogError) -> bool:
        """Replace a batch that was rejected as too large with its halves, if possible."""
        if batch.unknown or not isinstance(error, BatchTooLarge):
            # Do not split a batch that an earlier attempt may have stored whole.
            return False
        parts = split_batch(batch, self._config.compression)
        if not parts:
            return False
        self._replace_in_flight(lane, batch, parts)
        return True

    def _fit(self, lane: Lane, batch: Batch, limit_bytes: int) -> None:
        """Split or fail an in-flight batch after its broker reconnected with a lower size limit."""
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
        """Schedule the batch to close early, so that its last record keeps most of its timeout."""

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
        """Remove a batch from its partition queue and fail it."""
        if batch is lane.open:
            lane.open = None
        elif batch in lane.in_flight:
            lane.in_flight.remove(batch)
            # Its sequence numbers may or may not reach the broker, so they cannot be reused.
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

    # -- Partition queues --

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
    """Yield the batch if it is unfinished, or its unfinished parts if it was split."""
    for _, part in batch.parts:
        yield from _undivided(part)
    if not (batch.parts or batch.done):
        yield batch
