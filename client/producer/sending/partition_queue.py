"""One partition's unfinished batches, with its producer ID, epoch and sequence numbers.

Batches move through three stages, always in the order in which they were opened:

    open (accepts records) -> pending (closed, not sent) -> in_flight (has a sequence number)

Idempotence follows KIP-98, and the client bumps its own epoch as in KIP-360:

- In-flight batches have consecutive sequence numbers in one epoch. A batch keeps its number for all
  retries in that epoch.
- A batch is renumbered only if every attempt was explicitly rejected, because a lost request may
  still arrive. A new epoch starts at sequence 0, and only when no in-flight batch is in doubt.
- A batch is never renumbered after a later one was acknowledged, because it would be stored out of
  order. This can only happen if the log has forgotten the producer, or a leader has lost batches
  that it acknowledged before replicating them.
- `span` stays within the number of batches that a broker remembers per producer, so a retry of the
  oldest batch is always recognized as a duplicate.
"""

from collections import deque
from collections.abc import Sequence

from ringlog.client.errors import RinglogError
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.network.routing.metadata import FreshnessCheck
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.outage import PARTITION_OUTAGE_EXPIRY_MS, Outage
from ringlog.storage.records.batch import TRANSACTIONAL_FLAG
from ringlog.storage.records.codec import EncodedRecords, seal_batch
from ringlog.storage.types import NO_PRODUCER_ID

PRODUCER_STATE_TTL_MS = 60_000
"""How long after an acknowledgement the broker is assumed to remember this producer.

A broker forgets a producer only after thousands of others have written to the partition.
"""

MAX_EPOCH = 2**15 - 1
SEQUENCES = 2**31


class PartitionQueue:
    """The send state of one partition. Only the `Sender` changes it."""

    __slots__ = (
        "blocked_on",
        "epoch",
        "failed_broker",
        "failures",
        "in_flight",
        "is_transactional",
        "last_ack_ms",
        "last_error",
        "leader_check",
        "leader_epoch",
        "needs_epoch_bump",
        "needs_leader",
        "next_send_index",
        "next_sequence",
        "not_before_ms",
        "open",
        "outage",
        "partition",
        "pending",
        "producer_id",
        "redirects",
        "sent_epoch",
        "sent_to",
        "site_moves",
        "topic",
        "topic_uuid",
    )

    def __init__(self, topic: str, partition: int) -> None:
        self.topic = topic
        self.topic_uuid = b""
        """UUID of the topic that `last_ack_ms` and `leader_epoch` refer to."""
        self.site_moves = 0
        """`MetadataCache.site_moves` when the sequence numbers last agreed with the broker's."""
        self.partition = partition
        self.open: Batch | None = None
        self.pending: deque[Batch] = deque()
        self.in_flight: list[Batch] = []
        self.producer_id: int = NO_PRODUCER_ID
        self.epoch = -1
        self.is_transactional = False
        self.next_sequence = 0
        self.next_send_index = 0
        """The `send_index` for the next batch."""
        self.needs_epoch_bump = False
        """True if a failed batch has left a gap in the sequence, so the epoch must be bumped."""
        self.last_ack_ms: int | None = None
        """Time of the last acknowledgement, or None if the leader may not know this producer."""
        self.outage = Outage(PARTITION_OUTAGE_EXPIRY_MS)
        self.failures = 0
        """Number of consecutive failed attempts, which determines the backoff."""
        self.redirects = 0
        """Number of redirects followed since the last backoff or acknowledgement."""
        self.last_error: RinglogError | None = None
        """The error of the last attempt. Cleared by a success."""
        self.leader_check = FreshnessCheck()
        """Confirms a leaderless partition's error with fresh metadata before batches fail."""
        self.not_before_ms = 0
        self.failed_broker = -1
        """The broker that failed the last attempt. Backoff ends early if another one leads."""
        self.needs_leader = False
        """True if the last error suggests that the cached leader is wrong."""
        self.leader_epoch = -1
        """The newest leader epoch seen."""
        self.sent_to = -1
        """The broker that received the last attempt. It was the leader in `sent_epoch`."""
        self.sent_epoch = -1
        self.blocked_on = -1
        """The broker whose full send window is blocking the next batch, or -1."""

    @property
    def unfinished(self) -> list[Batch]:
        """All unfinished batches, oldest first."""
        return [*self.in_flight, *self.pending, *([self.open] if self.open is not None else [])]

    @property
    def idle(self) -> bool:
        """True if no batch is pending or in flight. There may be an open batch."""
        return not self.in_flight and not self.pending

    @property
    def span(self) -> int:
        """Number of batches from the oldest in flight to the newest sent, even if acknowledged."""
        return self.next_send_index - self.in_flight[0].send_index if self.in_flight else 0

    @property
    def draining(self) -> bool:
        """True if a retry is needed but must wait for outstanding responses.

        When one batch fails, the later ones fail too. Sending resumes in order from the first
        unfinished batch once all responses have arrived.
        """
        return self.awaits_response and self.must_resend

    @property
    def awaits_response(self) -> bool:
        """True if any batch is waiting for a response."""
        return any(batch.outstanding for batch in self.in_flight)

    @property
    def must_resend(self) -> bool:
        """True if in-flight batches must be retried or renumbered before new ones are sent."""
        return bool(self.in_flight) and (
            self.needs_epoch_bump or any(not batch.outstanding for batch in self.in_flight)
        )

    @property
    def in_doubt(self) -> bool:
        """True if an in-flight batch may have been stored without being acknowledged."""
        return any(batch.outcome_unknown or batch.outstanding for batch in self.in_flight)

    @property
    def overtaken(self) -> list[Batch]:
        """In-flight batches that precede an acknowledged batch and must not be renumbered."""
        return [batch for batch in self.in_flight if batch.overtaken]

    def to_resend(self, most: int) -> list[Batch]:
        """Return the batches to retry, limited to a span of `most`.

        Splitting can leave more batches in flight than the limit allows.
        """
        oldest = self.in_flight[0]
        within = [batch for batch in self.in_flight if batch.send_index - oldest.send_index < most]
        # A batch in doubt beyond the limit could still arrive once all earlier ones are stored, and
        # evict the oldest from the broker's duplicate check. In that case retry only the oldest.
        return (
            within[:1]
            if any(one.outcome_unknown for one in self.in_flight[len(within) :])
            else within
        )

    def is_ready(self, batch: Batch, now_ms: int, linger_ms: int) -> bool:
        """Return True if the open batch should be sent without waiting for more records."""
        return (
            # A caller is waiting for the batch,
            batch.expedited
            # or no other batch is pending or in flight,
            or self.idle
            # or the linger time has passed,
            or now_ms - batch.opened_ms >= linger_ms
            # or the batch is full.
            or batch.claimed() >= batch.capacity
        )

    def is_known_to_leader(self, now_ms: int) -> bool:
        """Return True if a recent acknowledgement shows that the leader knows this producer."""
        return self.last_ack_ms is not None and now_ms - self.last_ack_ms < PRODUCER_STATE_TTL_MS

    def use_producer(self, producer_id: int, epoch: int) -> None:
        """Switch producer ID and renumber the in-flight batches, which must not be in doubt."""
        self.producer_id = producer_id
        self.epoch = epoch
        self.last_ack_ms = None
        self._restart()

    def bump_epoch(self) -> bool:
        """Start the next epoch. Return False if none is left and a new producer ID is needed."""
        assert not self.in_doubt, "cannot renumber a batch that may be stored"
        assert self.producer_id != NO_PRODUCER_ID
        if self.epoch >= MAX_EPOCH:
            self.producer_id = NO_PRODUCER_ID
            return False
        self.epoch += 1
        self._restart()
        return True

    def assign_sequence(self, batch: Batch) -> None:
        """Assign a batch its send index and sequence number, and build its wire bytes."""
        body = batch.encoded()
        batch.send_index = self.next_send_index
        self.next_send_index += 1
        if self.producer_id != NO_PRODUCER_ID:
            batch.base_sequence = self.next_sequence
            self.next_sequence = (self.next_sequence + body.record_count) % SEQUENCES
        self._seal(batch, body)

    def on_acknowledged(self, batch: Batch, now_ms: int) -> None:
        """Remove an acknowledged batch and reset the retry state."""
        index = self.in_flight.index(batch)
        for earlier in self.in_flight[:index]:
            earlier.overtaken = True
        del self.in_flight[index]
        self.last_ack_ms = now_ms
        self.failures = self.redirects = 0
        self.needs_leader = False
        self.last_error = None
        self.not_before_ms = 0

    def current_error(self, now_ms: int) -> RinglogError | None:
        """Return the last attempt's error, or None if a retry was sent and is itself overdue."""
        first = next(iter(self.in_flight), None)
        is_past = (
            first is not None and first.outstanding and now_ms - first.sent_ms >= LEADER_CHECK_MS
        )
        return None if is_past and not self.awaits_connection else self.last_error

    @property
    def awaits_connection(self) -> bool:
        """True if the oldest batch's request has not been transmitted yet. Thread-safe."""
        first = next(iter(self.in_flight), None)
        request = first.request if first is not None and first.outstanding else None
        return request is not None and not request.sent

    def replace(self, batch: Batch, parts: Sequence[Batch]) -> None:
        """Replace an in-flight batch with its parts, which take over its sequence numbers."""
        index = self.in_flight.index(batch)
        more = len(parts) - 1
        for later in self.in_flight[index + 1 :]:
            later.send_index += more
        self.next_send_index += more
        self.in_flight[index : index + 1] = parts
        sequence = batch.base_sequence
        for number, part in enumerate(parts):
            body = part.encoded()
            part.send_index = batch.send_index + number
            part.overtaken = batch.overtaken
            part.base_sequence = sequence
            self._seal(part, body)
            if self.producer_id != NO_PRODUCER_ID:
                sequence = (sequence + body.record_count) % SEQUENCES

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
                    flags=TRANSACTIONAL_FLAG if self.is_transactional else 0,
                )
            )

    def _restart(self) -> None:
        self.next_sequence = 0
        self.needs_epoch_bump = False
        for batch in self.in_flight:
            self.assign_sequence(batch)
