"""What an answer or a deadline means for a batch, and for those behind it.

Owns the lanes, their pauses, and every end of a batch; `producer_core` builds on it. Must not know
when a batch leaves, or in which request.

Invariants:
    POU1 Whatever a batch that may be stored ends badly for, it ends as DeliveryUnknown.
    POU2 With `acks=0` nothing is stored twice: without a sequence only what was refused goes again.
    POU3 A record that a broker refuses fails alone, unless an earlier attempt may be stored whole.
    POU4 A batch that is not stored and ends for lack of time ends as DeliveryExpired.
"""

import random
from collections.abc import Iterable

from ringlog.client import leader_watch
from ringlog.client.batch import Batch
from ringlog.client.delivery_errors import expired, outcome_unknown, too_late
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
from ringlog.client.lane import MAX_EPOCH, Lane
from ringlog.client.messages import ProduceResponse
from ringlog.client.metadata import MetadataCache
from ringlog.client.producer_config import ProducerConfig
from ringlog.client.producer_effects import (
    Effect,
    Ended,
    Produce,
    WantMetadata,
)
from ringlog.client.requests import UNKNOWN_OUTCOME, Answer
from ringlog.client.retry import Backoff
from ringlog.client.split import of_the_record, sift, split_batch, too_large
from ringlog.client.timers import Timers

BATCHES_A_TIMEOUT = 10
"""A batch takes records for this part of `delivery_timeout_ms`. With more of them, a trickle to
many partitions would fill `buffer_memory` in an outage."""


class Outcomes:
    """See the module. One thread at a time."""

    def __init__(
        self, config: ProducerConfig, metadata: MetadataCache, rng: random.Random, backoff: Backoff
    ) -> None:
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

    def _answered(self, produce: Produce, answer: Answer, now_ms: int) -> None:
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
