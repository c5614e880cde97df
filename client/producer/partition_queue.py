"""One partition on the sending side: batches in order, and their sequences.

Owns producer id, epoch and sequence numbers of one partition, and which batches stand where.
Must not know time, metadata or requests.

    open  (takes records)  ->  queue  (closed, never sent)  ->  in_flight  (has a sequence)

Invariants:
    L1  open, queue and in_flight hold the partition's unfinished batches in the order opened.
    L2  In flight, sequences follow one another without a gap, in order, under one epoch; a batch
        keeps its sequence over all its attempts under that epoch.
    L3  A batch gets another sequence only when each of its attempts was answered, and refused: a
        lost one may still arrive.
    L4  A new epoch begins at sequence 0, and only when nothing in flight is in doubt.
    L5  A batch that another one behind it has overtaken gets no new sequence: it would be stored
        out of order. Only a log that forgot the producer, or a leader that had acknowledged alone
        and lost it, lets that happen.
    L6  `span`, from the oldest in flight to the newest sent and with those in between that are
        acknowledged, is kept within what a broker remembers: however late the oldest is sent
        again, it is recognised. Nothing new goes beyond it, and `to_resend` keeps to it.

Source: KIP-98 (sequences), KIP-360 (an epoch is bumped by the client).
"""

from collections import deque
from collections.abc import Sequence

from ringlog.client.errors import RinglogError
from ringlog.client.network.metadata import SecondLook
from ringlog.client.network.requests import PATIENCE_MS
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.outage import PARTITION_LULL_MS, Outage
from ringlog.storage.records.codec import EncodedRecords, seal_batch
from ringlog.storage.types import NO_PRODUCER_ID

PROOF_MS = 60_000
"""For this long after an acknowledgement a log is trusted to remember the producer. It forgets by
count, when thousands of other producers have written since."""

MAX_EPOCH = 2**15 - 1
_SEQUENCES = 2**31


class Lane:
    """See the module. Owned by the producer core."""

    __slots__ = (
        "epoch",
        "failures",
        "hops",
        "in_flight",
        "last_error",
        "leader_epoch",
        "look",
        "new_epoch",
        "next_place",
        "next_sequence",
        "not_before_ms",
        "open",
        "outage",
        "partition",
        "producer_id",
        "proven_ms",
        "queue",
        "refused_by",
        "seeks_leader",
        "sent_epoch",
        "sent_to",
        "topic",
        "topic_uuid",
        "waits_for",
    )

    def __init__(self, topic: str, partition: int) -> None:
        self.topic = topic
        self.topic_uuid = b""
        """Of the topic that `proven_ms` and `leader_epoch` are about."""
        self.partition = partition
        self.open: Batch | None = None
        self.queue: deque[Batch] = deque()
        self.in_flight: list[Batch] = []
        self.producer_id: int = NO_PRODUCER_ID
        self.epoch = -1
        self.next_sequence = 0
        self.next_place = 0
        """Counts batches as `next_sequence` counts records."""
        self.new_epoch = False
        """A sequence was used up by a batch that ended badly: go on under a new epoch."""
        self.proven_ms: int | None = None
        """When a batch under this producer id was last acknowledged by this log, if ever."""
        self.outage = Outage(PARTITION_LULL_MS)
        self.failures = 0
        """Failed attempts in a row; the pause before the next one grows with it."""
        self.hops = 0
        """Leaders followed in a row without a pause or an acknowledgement."""
        self.last_error: RinglogError | None = None
        """What the last attempt failed with, until one succeeds."""
        self.look = SecondLook()
        """At a partition without a leader."""
        self.not_before_ms = 0
        self.refused_by = -1
        """Broker that failed the last attempt: another leader need not wait for the pause."""
        self.seeks_leader = False
        """Whether the last attempt failed because of where it was sent."""
        self.leader_epoch = -1
        """Newest epoch of a leader that was heard of."""
        self.sent_to = -1
        """Broker that the last attempt went to, which in `sent_epoch` led."""
        self.sent_epoch = -1
        self.waits_for = -1
        """Broker whose link has no room for its next batch."""

    @property
    def unfinished(self) -> list[Batch]:
        """Every batch that has not ended, in the order opened."""
        return [*self.in_flight, *self.queue, *([self.open] if self.open is not None else [])]

    @property
    def idle(self) -> bool:
        """Whether nothing is closed and unfinished."""
        return not self.in_flight and not self.queue

    @property
    def span(self) -> int:
        """Batches from the oldest in flight to the newest sent, acknowledged ones included."""
        return self.next_place - self.in_flight[0].place if self.in_flight else 0

    @property
    def draining(self) -> bool:
        """Whether answers are awaited before anything else may be sent.

        When a batch has to be sent again, all behind it have failed or will: sending goes on
        once every answer is in, from the first unfinished batch, in order.
        """
        return self.awaits_answer and self.must_resend

    @property
    def awaits_answer(self) -> bool:
        """Whether an attempt is under way."""
        return any(batch.outstanding for batch in self.in_flight)

    @property
    def must_resend(self) -> bool:
        """Whether what is in flight has to be sent again, or numbered anew, before new batches."""
        return bool(self.in_flight) and (
            self.new_epoch or any(not batch.outstanding for batch in self.in_flight)
        )

    @property
    def in_doubt(self) -> bool:
        """Whether a batch in flight may be stored without our knowing."""
        return any(batch.unknown or batch.outstanding for batch in self.in_flight)

    @property
    def overtaken(self) -> list[Batch]:
        """What is in flight and can be stored in order no more (L5)."""
        return [batch for batch in self.in_flight if batch.overtaken]

    def to_resend(self, most: int) -> list[Batch]:
        """What to send again first, of at most `most` places: a split may have made more."""
        oldest = self.in_flight[0]
        within = [batch for batch in self.in_flight if batch.place - oldest.place < most]
        # One beyond that may arrive yet, once all before it are there, and push the oldest out:
        # the parts, which were never sent, go when they fit or are the oldest.
        return within[:1] if any(one.unknown for one in self.in_flight[len(within) :]) else within

    def releases(self, batch: Batch, now_ms: int, linger_ms: int) -> bool:
        """Whether the open batch need not wait for more records."""
        return (
            # Somebody waits for it,
            batch.hurried
            # or nothing is under way,
            or self.idle
            # or it has waited long enough for more,
            or now_ms - batch.opened_ms >= linger_ms
            # or it can take no more.
            or batch.taken() >= batch.capacity
        )

    def is_proven(self, now_ms: int) -> bool:
        """Whether the log is known to know this producer."""
        return self.proven_ms is not None and now_ms - self.proven_ms < PROOF_MS

    def use_producer(self, producer_id: int, epoch: int) -> None:
        """Begin under a producer id; what is in flight is numbered anew (L3 is the caller's)."""
        self.producer_id = producer_id
        self.epoch = epoch
        self.proven_ms = None
        self._restart()

    def bump_epoch(self) -> bool:
        """Begin the next epoch. False: there is none left, a new producer id is needed."""
        assert not self.in_doubt, "a batch in doubt keeps its sequence"
        assert self.producer_id != NO_PRODUCER_ID
        if self.epoch >= MAX_EPOCH:
            self.producer_id = NO_PRODUCER_ID
            return False
        self.epoch += 1
        self._restart()
        return True

    def number(self, batch: Batch) -> None:
        """Give a batch its place and its sequence, and make its bytes."""
        body = batch.encoded()
        batch.place = self.next_place
        self.next_place += 1
        if self.producer_id != NO_PRODUCER_ID:
            batch.base_sequence = self.next_sequence
            self.next_sequence = (self.next_sequence + body.record_count) % _SEQUENCES
        self._seal(batch, body)

    def stored(self, batch: Batch, now_ms: int) -> None:
        """A batch in flight was acknowledged."""
        place = self.in_flight.index(batch)
        for earlier in self.in_flight[:place]:
            earlier.overtaken = True
        del self.in_flight[place]
        self.proven_ms = now_ms
        self.failures = self.hops = 0
        self.seeks_leader = False
        self.last_error = None
        self.not_before_ms = 0

    def trouble(self, now_ms: int) -> RinglogError | None:
        """Why the last attempt failed, unless the one behind it has left and is late by now."""
        first = next(iter(self.in_flight), None)
        is_past = first is not None and first.outstanding and now_ms - first.sent_ms >= PATIENCE_MS
        return None if is_past and not self.awaits_connection else self.last_error

    @property
    def awaits_connection(self) -> bool:
        """Whether its oldest batch is in a request that has not left yet. For any thread."""
        first = next(iter(self.in_flight), None)
        carrier = first.carrier if first is not None and first.outstanding else None
        return carrier is not None and not carrier.sent

    def replace(self, batch: Batch, parts: Sequence[Batch]) -> None:
        """Put parts that hold the same records in the place, and the sequences, of a batch."""
        place = self.in_flight.index(batch)
        more = len(parts) - 1
        for later in self.in_flight[place + 1 :]:
            later.place += more
        self.next_place += more
        self.in_flight[place : place + 1] = parts
        sequence = batch.base_sequence
        for number, part in enumerate(parts):
            body = part.encoded()
            part.place = batch.place + number
            part.overtaken = batch.overtaken
            part.base_sequence = sequence
            self._seal(part, body)
            if self.producer_id != NO_PRODUCER_ID:
                sequence = (sequence + body.record_count) % _SEQUENCES

    def _seal(self, batch: Batch, body: EncodedRecords) -> None:
        if self.producer_id == NO_PRODUCER_ID:
            batch.seal(seal_batch(body))
        else:
            batch.seal(
                seal_batch(
                    body,
                    producer_id=self.producer_id,
                    producer_epoch=self.epoch,
                    base_sequence=batch.base_sequence,
                )
            )

    def _restart(self) -> None:
        self.next_sequence = 0
        self.new_epoch = False
        for batch in self.in_flight:
            self.number(batch)
