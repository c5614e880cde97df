"""Delivers the batches of due records to the target topic, exactly once.

1. One batch in the companion holds a tombstone for each record, and for each target partition an
   *outbox* record with the encoded batch. Its commit takes the records out of the schedule.
2. Each batch is produced until its partition has acknowledged it.
3. The outbox record is replaced by the partition's next one, or by a tombstone.

A new leader repeats step 2 for the outbox records that it finds. Each batch has a producer id and
an epoch of its own, so the target drops a repetition, also that of a deposed leader. A partition
has one batch at a time, and delays no other.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.groups.dead_letters.writer import COUNTER_BITS, MAX_PRODUCER_EPOCH, RANDOM_BITS
from ringlog.broker.scheduled.index import OUTBOX, Due
from ringlog.client.errors import ProducerFenced, error_from
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol import messages as m
from ringlog.storage.records.batch import HEADER_SIZE, read_header
from ringlog.storage.records.codec import encode_batch, record_size

TIMEOUT_MS = 10_000
RETRY_MS = 1_000
OFFSET_DELTA_BYTES = 3

_log = logging.getLogger(__name__)


class Outbox:
    """The batches on their way to one topic, during one leadership term. Reactor thread only."""

    def __init__(self, context: Context, topic: str, on_delivered: Callable[[], None]) -> None:
        self.busy: dict[int, int] = {}
        """The partitions that have an undelivered batch, each with the batch's first due time."""
        self.delivered: set[int] = set()
        """The partitions whose outbox record is no longer needed."""
        self.is_closed = False
        self._context = context
        self._topic = topic
        self._on_delivered = on_delivered
        self._producer_id, self._epoch = 0, MAX_PRODUCER_EPOCH

    def encode(
        self, due: Sequence[Due], max_batch_bytes: int
    ) -> tuple[list[Due], dict[int, bytes]]:
        """Return the records that fit into one batch for each partition, and those batches."""
        if self._epoch == MAX_PRODUCER_EPOCH:
            self._producer_id = self._context.rng.getrandbits(RANDOM_BITS) << COUNTER_BITS
            self._epoch = -1
        self._epoch += 1
        taken, sizes = dict[int, list[Due]](), dict[int, int]()
        for one in due:
            key, value, headers = one.content
            size_bytes = sizes.get(one.partition, HEADER_SIZE) + record_size(value, key, headers)
            sizes[one.partition] = size_bytes + OFFSET_DELTA_BYTES
            if size_bytes + OFFSET_DELTA_BYTES <= max_batch_bytes or one.partition not in taken:
                taken.setdefault(one.partition, []).append(one)
        batches = {}
        for number, records in taken.items():
            keys, values, lists = zip(*(one.content for one in records), strict=True)
            batches[number] = encode_batch(
                values,
                keys=keys,
                headers=lists,
                timestamps=self._context.runtime.now_ms(),
                producer_id=self._producer_id,
                producer_epoch=self._epoch,
                base_sequence=0,
            )
        return [one for records in taken.values() for one in records], batches

    def entries(self, batches: dict[int, bytes]) -> dict[bytes, bytes | None]:
        """Return the companion's records that store new batches and remove delivered ones."""
        rows = {**dict.fromkeys(self.delivered), **batches}
        return {OUTBOX + b"%d" % number: batch for number, batch in rows.items()}

    def send(self, number: int, batch: bytes, *, has_failed: bool = False) -> None:
        """Produce a batch whose outbox record is committed, until it is acknowledged."""
        if self.is_closed:
            return
        context = self._context
        self.busy.setdefault(number, read_header(batch).max_timestamp)

        def answered(response: Response) -> None:
            error = response.error
            if error is None and (info := response.expect(m.ProduceResponse).results[0].error):
                error = error_from(info)
            if self.is_closed:
                return
            if error is None or isinstance(error, ProducerFenced):  # a later batch is stored
                del self.busy[number]
                self.delivered.add(number)
                self._on_delivered()
                return
            if not has_failed:
                _log.warning("scheduled records wait for %s-%d: %s", self._topic, number, error)
            retry = partial(self.send, number, batch, has_failed=True)
            context.runtime.call_at(context.runtime.monotonic_ms() + RETRY_MS, retry)

        topic = context.registry.view().topics.get(self._topic)
        row = m.ProducePartition(self._topic, topic.topic_uuid if topic else b"", number)
        request = m.ProduceRequest(m.ACKS_ALL, TIMEOUT_MS, [row])
        context.internal_client.request(
            AtLeader(self._topic, number), request, [batch], timeout_ms=TIMEOUT_MS, on_done=answered
        )
