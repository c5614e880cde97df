"""The short path: a caller that waits for the producer's only record sends that record itself.

The caller *holds* the record's batch, and makes one attempt on a `DirectConnection`. That saves a
hand-off to the I/O thread in each direction, and all the scheduling of the `Sender`.
`send_and_wait` holds its batch from the start. `Delivery.result` can hold one that the I/O thread
has not seen yet, so a record that nobody waits for is never delayed.

- The attempt is made only if the partition has no other batch, and its leader acknowledged the last
  one. The sender then leaves the partition's state alone.
- The I/O thread can `reclaim` the batch at any moment, and never waits for the caller. It does so
  before it handles a later batch of the partition, a flush or new metadata.
- The caller handles nothing but success. It changes shared state only in atomic sections (see the
  `batch` module) that first check that the batch is still held, so it may be interrupted anywhere.
- A reclaimed batch that may have been sent is sent again with the same sequence number.

The caller is a thread or an asyncio task (see `client.runtime.steps`), and a cancellation is one
more interruption. For an asyncio producer, "I/O thread" means the I/O iterations in its event loop.
"""

import contextlib
import errno
import threading
from collections.abc import Sequence
from functools import partial
from typing import Protocol

import msgspec

from ringlog.client.errors import ClientClosed, ErrorInfo, error_from
from ringlog.client.network.connections.connection import HANDSHAKE_ID
from ringlog.client.network.connections.direct_connection import DirectConnection
from ringlog.client.network.engine import Driver, monotonic_ms, wall_ms
from ringlog.client.network.requests import UNKNOWN_OUTCOME
from ringlog.client.producer.batching.accumulator import Record, Topic
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.sending.io_driver import ProducerAgent
from ringlog.client.producer.sending.partition_queue import SEQUENCES, PartitionQueue
from ringlog.client.protocol.framing import (
    MalformedFrame,
    add_checksum,
    decode_body,
    decode_response,
    encode_request,
    verify_checksum,
)
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    ApiKey,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.steps import SocketSteps, Wait
from ringlog.storage.records.codec import EncodedRecords, encode_body, seal_batch
from ringlog.storage.types import NO_PRODUCER_ID

TIMEOUT_MS = 250
"""The longest attempt. Only the I/O thread notices that a silent leader has been replaced."""
MIN_TIMEOUT_MS = 20
"""A shorter wait gets no attempt, because an attempt that times out costs the connection."""
MAX_RECORD_BYTES = 16 << 10
"""Larger records need the sender's flow control."""
FEW_BATCHES = 16
"""`Delivery.result` opens no second connection for a partition that has had fewer batches."""

_PRODUCE = int(ApiKey.PRODUCE)
_WRITTEN = bytes | None
_decoder = msgspec.msgpack.Decoder(ProduceResponse)


class DirectClient(Driver, Protocol):
    """A client that can open direct connections."""

    def connect_directly(self, broker_id: int) -> DirectConnection | None:
        """Open a second connection to a connected broker, if possible."""


def may_send_alone(config: ProducerConfig, connections: ClientConfig) -> bool:
    """Return True for a producer with idempotence and `acks=all`, and without a standby."""
    may_resend = config.enable_idempotence and config.wire_acks == ACKS_ALL
    return may_resend and not connections.standby_servers


class LoneSender:
    """Serves a producer that `may_send_alone`."""

    def __init__(self, client: DirectClient, agent: ProducerAgent) -> None:
        assert agent.accumulator is not None
        self.caller: int | None = None
        """The id of the thread that is on the short path."""
        self._client = client
        self._agent = agent
        self._accumulator = agent.accumulator
        self._connections: dict[int, DirectConnection] = {}
        """By broker id."""
        self._in_use: DirectConnection | None = None
        """The connection that only `caller` may touch."""
        self._is_suspended = False
        """Whether `caller` is a task that is waiting, and so is not touching its connection."""
        self._wanted: set[int] = set()
        """The brokers to which the I/O thread should open a connection."""
        self._held: Batch | None = None
        self._has_ended = False
        self._last_id = HANDSHAKE_ID
        self._was_crowded = False

    # -- Called from application threads and tasks --

    def send_record(
        self, topic: Topic, partition: int, record: Record, timeout_ms: float, wait: Wait | None
    ) -> SocketSteps[Batch | None]:
        """Return the record's batch, which may not be done yet, or None if it was not accepted."""
        is_alone = not self._accumulator.live
        if wait is not None:
            is_alone = self._stays_alone(is_alone=is_alone)
        if not is_alone or record.size_bytes > MAX_RECORD_BYTES:
            return None
        batch = self._accumulator.single_batch(topic, partition, record)
        yield from self._hold_and_send(batch, timeout_ms, record, wait)
        return batch if batch.is_taken else None

    def send_batch(self, batch: Batch, timeout_ms: float, wait: Wait | None) -> SocketSteps[None]:
        """Try to complete a batch of the accumulator. If it is not done then, wait as usual."""
        is_alone = not batch.is_taken and len(self._accumulator.live) == 1 and batch.claimed() == 1
        if wait is not None:
            is_alone = self._stays_alone(is_alone=is_alone)
        if is_alone and not self._client.is_io_thread:
            yield from self._hold_and_send(batch, timeout_ms, None, wait)

    def _stays_alone(self, *, is_alone: bool) -> bool:
        """Return True if a task's record is alone, and the previous one was too.

        The tasks of one batch resume together. The first to send again would always seem alone, and
        its record would be sent a second time when the others follow.
        """
        was_crowded = self._was_crowded
        self._was_crowded = not is_alone
        return is_alone and not was_crowded

    def _hold_and_send(
        self, batch: Batch, timeout_ms: float, new: Record | None, wait: Wait | None
    ) -> SocketSteps[None]:
        """`new` is the record of a batch that the accumulator does not count yet."""
        accumulator = self._accumulator
        thread_id = threading.get_ident()
        # Atomic section, up to `try`. A forked child's accumulator is closed.
        if self.caller is not None or self._held is not None or batch.is_taken:
            return
        if self._has_ended or accumulator.closed_error is not None:
            return
        if new is not None:
            if accumulator.live or accumulator.pool.granted:
                return
            accumulator.live[batch] = None
            accumulator.pool.used_bytes += new.size_bytes
            batch.reserved_bytes = new.size_bytes
        batch.is_taken = True
        self._held = batch
        self.caller = thread_id
        try:
            try:
                yield from self._send(batch, timeout_ms, wait, may_connect=new is not None)
            finally:
                self._in_use = None
                self.caller = None
            self._leave(batch)
        except BaseException:
            self._leave(batch)  # not `finally`: Ctrl-C may interrupt the call above
            raise

    def _leave(self, batch: Batch) -> None:
        """Release the batch's space, or give it to the I/O thread. Idempotent."""
        if self._held is batch:
            with contextlib.suppress(ClientClosed):  # the I/O thread reclaims it as it stops
                self._client.post(self.reclaim)
        elif batch.callbacks_done:
            self._accumulator.on_completed(batch)
        if self._has_ended:
            self._close_connections()

    def _send(
        self, batch: Batch, timeout_ms: float, wait: Wait | None, *, may_connect: bool
    ) -> SocketSteps[None]:
        timeout_ms = int(min(timeout_ms, TIMEOUT_MS, self._agent.config.delivery_timeout_ms / 2))
        if timeout_ms < MIN_TIMEOUT_MS or (queue := self._settled_queue(batch)) is None:
            return
        # Atomic section, which `tick` relies on.
        if queue.sent_to not in self._connections:
            if may_connect or queue.next_send_index >= FEW_BATCHES:
                self._wanted.add(queue.sent_to)
            return
        connection = self._in_use = self._connections[queue.sent_to]
        if not connection.check(batch.opened_ms) or (body := self._begin(batch)) is None:
            return
        sequence = queue.next_sequence
        payload = seal_batch(
            body, producer_id=queue.producer_id, producer_epoch=queue.epoch, base_sequence=sequence
        )
        if self._held is not batch:
            return  # the sequence number may be another batch's
        header = self._header(batch, queue, connection, payload)
        if wait is not None:
            wait = partial(self._suspend, wait)
        response = yield from connection.request(header, payload, batch.sent_ms + timeout_ms, wait)
        offset = -1 if response is None else self._offset_in(response, batch, connection)
        now_ms = monotonic_ms()
        # Atomic section. Callbacks and other waiters are left to the I/O thread.
        if offset < 0 or self._held is not batch or batch.callbacks or batch.waiters:
            return
        queue.next_sequence = (sequence + 1) % SEQUENCES
        queue.last_ack_ms = now_ms
        batch.base_offset = offset
        batch.body = batch.owner = self._held = None
        batch.done = batch.callbacks_done = batch.registered = True
        batch.free_records()
        self._agent.on_lone_success(queue, len(payload), batch.sent_ms, now_ms)

    async def _suspend(self, wait: Wait, descriptors: Sequence[int], timeout_ms: int) -> None:
        """Wait, and let `end` close the connection meanwhile. Raises OSError after `end`.

        The I/O thread cannot stop while an encrypted connection is open, and the task's event loop
        may never run again. Each side sets its own flag before it reads the other's, so the task
        never touches a connection that `end` is closing.
        """
        try:
            self._is_suspended = True
            if not self._has_ended:
                await wait(descriptors, timeout_ms)
        finally:
            self._is_suspended = False
        if self._has_ended:
            raise OSError(errno.ECONNABORTED, "the producer is closed")

    def _settled_queue(self, batch: Batch) -> PartitionQueue | None:
        """Return the partition's queue if its next batch can simply follow its last one."""
        queue = self._agent.queues.get((batch.topic, batch.partition))
        if queue is None or queue.last_ack_ms is None or queue.last_error is not None:
            return None
        if queue.needs_epoch_bump or queue.producer_id == NO_PRODUCER_ID:
            return None
        leader = self._client.network.metadata.leader(batch.topic, batch.partition)
        return queue if leader == queue.sent_to else None

    def _begin(self, batch: Batch) -> EncodedRecords | None:
        """Encode the batch and mark it as sent, or return None if it needs the usual path."""
        batch.close()
        # Atomic section. The I/O thread replaces these lists when it encodes the batch.
        values, packed, timestamps = batch.values, batch.packed, batch.timestamps
        if self._held is not batch or batch.count != 1 or batch.callbacks:
            return None
        if not isinstance(value := values[0], _WRITTEN) or len(value or b"") > MAX_RECORD_BYTES:
            return None
        now_ms, timestamp = monotonic_ms(), wall_ms()
        if timestamps is not None and (timestamp := timestamps[0]) < 0:
            return None
        compression = self._agent.config.compression
        body = encode_body(
            [value], packed=packed and packed[:1], timestamps=timestamp, compression=compression
        )
        # Atomic section.
        if self._held is not batch or batch.body is not None:
            return None
        batch.body = body
        batch.timestamp = timestamp
        batch.sent_ms = now_ms
        batch.outcome_unknown = True
        return body

    def _header(
        self, batch: Batch, queue: PartitionQueue, connection: DirectConnection, payload: bytes
    ) -> bytes:
        self._last_id += 1
        target = ProducePartition(batch.topic, queue.topic_uuid, batch.partition)
        body = ProduceRequest(ACKS_ALL, TIMEOUT_MS, [target])
        header = encode_request(_PRODUCE, connection.version, self._last_id, body)
        return add_checksum(header, [payload])

    def _offset_in(self, response: bytes, batch: Batch, connection: DirectConnection) -> int:
        """Return the offset at which the batch was stored, or -1."""
        try:
            offset, error = _result_in(response, self._last_id)
        except MalformedFrame:
            connection.give_up()
            return -1
        if error is None:
            return offset
        is_unknown = isinstance(error_from(error), UNKNOWN_OUTCOME)
        if self._held is batch:  # atomic section
            batch.outcome_unknown = is_unknown
        return -1

    # -- Called from the I/O thread --

    def take(self, batch: Batch, now_ms: int) -> bool:
        """Take a batch for the sender, or return False if a caller was first."""
        if batch.is_taken:  # atomic section, with the assignment
            return False
        batch.is_taken = True
        held = self._held
        if held is not None and (held.topic, held.partition) == (batch.topic, batch.partition):
            self.reclaim(now_ms)  # it is older
        return True

    def reclaim(self, now_ms: int) -> None:
        """Give the held batch, if any, to the sender."""
        # Atomic section.
        batch = self._held
        self._held = None
        if batch is not None:
            self._agent.adopt(batch, now_ms)

    def tick(self, now_ms: int) -> None:
        """Open the wanted connections, keep the others alive, and close the expired ones.

        This needs no deadline, because a connected client runs at least every `HEARTBEAT_MS`.
        """
        connections = self._connections
        while self._wanted:
            broker_id = self._wanted.pop()
            if broker_id not in connections and (new := self._client.connect_directly(broker_id)):
                connections[broker_id] = new
        for broker_id, connection in list(connections.items()):
            # A record sent to a broker that is known to be gone would be in doubt for no reason.
            is_up = self._client.network.ready_broker(broker_id) is not None
            # Atomic section, up to `del`: no caller can start using the connection meanwhile.
            is_kept = is_up and now_ms < connection.expires_ms
            if self._in_use is connection or (is_kept and now_ms < connection.check_ms):
                continue
            del connections[broker_id]
            if is_kept:
                connection.check(now_ms)
                connections[broker_id] = connection
            else:
                connection.close()

    def end(self, now_ms: int) -> None:
        """Stop for good. If a caller is using the connections, it closes them when it leaves."""
        self._has_ended = True
        self.reclaim(now_ms)
        self._close_connections()

    def _close_connections(self) -> None:
        for broker_id in list(self._connections):
            # Atomic section: no caller can start between the check and the removal.
            is_unused = self.caller is None or self._is_suspended
            if is_unused and (connection := self._connections.pop(broker_id, None)):
                connection.close()


def _result_in(frame: bytes, correlation_id: int) -> tuple[int, ErrorInfo | None]:
    """Return the offset or the error in a response. Raises MalformedFrame."""
    response = decode_response(frame)
    verify_checksum(frame, response.checksum, ())
    if response.correlation_id != correlation_id:
        raise MalformedFrame("the response belongs to another request")
    if response.error is not None:
        return -1, response.error
    results = decode_body(response.body, _decoder).results
    if len(results) != 1:
        raise MalformedFrame(f"the response has {len(results)} results")
    return results[0].base_offset, results[0].error
