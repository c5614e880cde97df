"""The `Sender` of a producer with a transactional id.

- The coordinator chooses the producer id and the epoch, so a gap in a sequence cannot be repaired.
  The first failed batch therefore fails all others, and the transaction must abort.
- Batches are sent only while a transaction is open. The next one opens only when none is left, so a
  batch never goes out in a later transaction's epoch.
"""

import random

from ringlog.client.errors import OutOfOrderSequence, RinglogError, TransactionAborted
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.sending.partition_queue import PartitionQueue
from ringlog.client.producer.sending.sender import Sender
from ringlog.client.runtime.backoff import Backoff


class SendPermit:
    """What the application's thread and the I/O thread share about the current transaction."""

    def __init__(self) -> None:
        self.producer = (-1, -1)
        """The producer id and the epoch."""
        self.error: RinglogError | None = _aborted()
        """The first reason why nothing more may be sent. None while a transaction can commit."""
        self.delay: RinglogError | None = None
        """The latest error for which a batch of this transaction needed a retry."""

    def grant(self, producer: tuple[int, int]) -> None:
        """Open a transaction. No batch may be unfinished."""
        self.producer = producer
        self.delay = None
        self.error = None

    def revoke(self, error: RinglogError | None = None) -> None:
        """Stop sending. Only the first reason is kept."""
        error = error or _aborted()
        if self.error is None:  # atomic section (see the `batch` module)
            self.error = error


class TransactionalSender(Sender):
    """Sends batches in the epoch of the open transaction."""

    def __init__(
        self,
        permit: SendPermit,
        config: ProducerConfig,
        metadata: MetadataCache,
        rng: random.Random,
        *,
        backoff: Backoff,
        request_timeout_ms: int,
    ) -> None:
        """The arguments after `permit` are those of `Sender`."""
        super().__init__(
            config, metadata, rng, backoff=backoff, request_timeout_ms=request_timeout_ms
        )
        self._permit = permit

    def run_once(self, now_ms: int, wall_ms: int) -> None:
        """Send the batches that are ready, or fail them all if the transaction cannot commit."""
        if self._permit.error is None:
            super().run_once(now_ms, wall_ms)
        if self._permit.error is not None:
            for queue in list(self._active):
                for batch in queue.unfinished:
                    batch.outcome_unknown = batch.outstanding = False  # no reader will see it
                    self.shed(queue, batch, _aborted())

    def forget_deleted(self, *, include_idle: bool) -> None:
        """Keep all sequence numbers during a transaction, in case the deletion is stale news."""
        if self._permit.error is not None:
            super().forget_deleted(include_idle=include_idle)

    def _ensure_producer_id(self, queue: PartitionQueue) -> bool:
        permit = self._permit
        if (queue.producer_id, queue.epoch) != permit.producer and permit.error is None:
            queue.is_transactional = True
            queue.use_producer(*permit.producer)
        elif queue.needs_epoch_bump:
            name = f"{queue.topic}-{queue.partition}"
            permit.revoke(OutOfOrderSequence(f"{name}: a batch of the transaction may be missing"))
        return permit.error is None

    def _back_off(self, queue: PartitionQueue, error: RinglogError, now_ms: int) -> None:
        self._permit.delay = error
        super()._back_off(queue, error, now_ms)

    def _complete(self, batch: Batch, base_offset: int, error: RinglogError | None) -> None:
        if error is not None:
            self._permit.revoke(error)
        super()._complete(batch, base_offset, error)


def _aborted() -> TransactionAborted:
    return TransactionAborted("the transaction was aborted")
