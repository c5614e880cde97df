"""The short path for a thread that sends one record at a time and waits for each.

Such a record would pass through two more threads in each direction. After `STREAK` of them in quick
succession, the next batch is *held* instead of being reported to the I/O thread, and
`Delivery.result` sends it on a `DirectConnection`. `send` itself never touches the network.

- A batch is held only while it is the producer's only one, and only for a partition whose last
  batch was acknowledged. The sender's state for that partition therefore does not change.
- The I/O thread can `reclaim` the batch at any moment, and never waits for the caller. It does so
  before any other event, and after about `CHECK_MS` if nobody waits for the batch.
- The caller handles nothing but success. It changes shared state only in atomic sections (see the
  `batch` module) that first check that the batch is still held, so it may be interrupted anywhere.
- A reclaimed batch that may have been sent is sent again with the same sequence number.
"""

import contextlib
from typing import NamedTuple

import msgspec

from ringlog.client.errors import ClientClosed, ErrorInfo, error_from
from ringlog.client.network.direct_connection import TIMEOUT_MS, DirectConnection
from ringlog.client.network.engine import monotonic_ms, wall_ms
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import UNKNOWN_OUTCOME
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.io_driver import ProducerAgent
from ringlog.client.producer.partition_queue import SEQUENCES, PartitionQueue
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
from ringlog.storage.records.codec import EncodedRecords, encode_body, seal_batch

STREAK = 16
GAP_MS = 10
"""The longest pause between two sends of a streak."""
CHECK_MS = 5
IDLE_MS = 250
"""Time after which the connections are closed, which is before a broker would find them silent."""
PAUSE_MS = 10_000
"""Time without the short path after an attempt that did not succeed."""
MAX_RECORD_BYTES = 16 << 10
MIN_WAIT_S = 5 * TIMEOUT_MS / 1000
"""An attempt could outlast a shorter wait."""

_PRODUCE = int(ApiKey.PRODUCE)
_decoder = msgspec.msgpack.Decoder(ProduceResponse)


class _Route(NamedTuple):
    queue: PartitionQueue
    endpoint: str
    version: int
    request: ProduceRequest


class LoneSender:
    """Serves a producer with idempotence and `acks=all`, and without keys or a standby."""

    def __init__(self, client: Client, agent: ProducerAgent) -> None:
        assert agent.accumulator is not None
        self._client = client
        self._agent = agent
        self._accumulator = agent.accumulator
        self._routes: dict[tuple[str, int], _Route] = {}
        self._connections: dict[str, DirectConnection] = {}
        """The unused connections, by endpoint. A caller removes the one that it uses."""
        self._held: Batch | None = None
        self._streak = self._paused_until_ms = self._last_ms = self._last_id = 0

    # -- Called from any thread --

    def hold(self, batch: Batch) -> bool:
        """Keep a new batch for `send`. Return False if it must go to the I/O thread."""
        fits = len(self._accumulator.live) == 1 and (batch.topic, batch.partition) in self._routes
        # Atomic section.
        if self._accumulator.is_lone and fits and self._held is None and not batch.registered:
            self._held = batch
            return True
        return False

    def send(self, batch: Batch, timeout: float | None) -> None:
        """Try to complete a batch on this thread. If it is not done afterwards, wait as usual."""
        if self._held is not batch or self._agent.forked or self._client.is_io_thread:
            return
        try:
            if timeout is None or timeout >= MIN_WAIT_S:
                self._send(batch)
        finally:
            if not batch.done:
                with contextlib.suppress(ClientClosed):
                    self._client.post(self.reclaim)

    def _send(self, batch: Batch) -> None:
        route = self._routes.get((batch.topic, batch.partition))
        if route is None or (body := self._begin(batch)) is None:
            return
        queue, sent_ms = route.queue, batch.sent_ms
        sequence = queue.next_sequence
        payload = seal_batch(
            body, producer_id=queue.producer_id, producer_epoch=queue.epoch, base_sequence=sequence
        )
        if self._held is not batch:
            return  # the sequence number may be another batch's
        try:
            connection = self._connections.pop(route.endpoint, None) or DirectConnection(
                route.endpoint
            )
        except OSError:
            return
        offset = self._request(batch, route, connection, payload)
        now_ms, following = monotonic_ms(), (sequence + 1) % SEQUENCES
        # Atomic section. Callbacks and other waiters are left to the I/O thread.
        if offset < 0 or self._held is not batch or batch.callbacks or batch.waiters:
            connection.close()
            return
        queue.next_sequence = following
        queue.last_ack_ms = self._last_ms = self._agent.last_success_ms = now_ms
        batch.base_offset = offset
        batch.body = batch.owner = self._held = None
        batch.done = batch.callbacks_done = batch.registered = True
        self._connections[route.endpoint] = connection
        try:
            self._accumulator.on_completed(batch)
        except BaseException:
            self._accumulator.on_completed(batch)  # not `finally`: Ctrl-C may interrupt the call
            raise
        batch.free_records()
        self._agent.count_lone_send(len(payload), now_ms - sent_ms)

    def _begin(self, batch: Batch) -> EncodedRecords | None:
        """Encode the batch and mark it as sent, or return None if it needs the usual path."""
        batch.close()
        # Atomic section. The I/O thread replaces these lists when it encodes the batch.
        values, packed, timestamps = batch.values, batch.packed, batch.timestamps
        if self._held is not batch or batch.count != 1 or batch.callbacks:
            return None
        if not isinstance(value := values[0], bytes | None) or len(value or b"") > MAX_RECORD_BYTES:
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

    def _request(
        self, batch: Batch, route: _Route, connection: DirectConnection, payload: bytes
    ) -> int:
        """Return the offset at which the batch was stored, or -1."""
        number = self._last_id = self._last_id + 1
        header = encode_request(_PRODUCE, route.version, number, route.request)
        try:
            frame = connection.request([add_checksum(header, [payload]), payload])
            offset, error = _result_in(frame, number)
        except (OSError, MalformedFrame):
            is_unknown = connection.is_connected
        else:
            if error is None:
                return offset
            is_unknown = isinstance(error_from(error), UNKNOWN_OUTCOME)
        if self._held is batch:  # atomic section
            batch.outcome_unknown = is_unknown
        return -1

    # -- Called from the I/O thread --

    def reclaim(self, now_ms: int) -> None:
        """Stop holding batches until the next success, and give a held one to the sender."""
        # Atomic section.
        batch, self._held, self._accumulator.is_lone = self._held, None, False
        if batch is not None:
            if batch.body is not None:
                self._paused_until_ms = now_ms + PAUSE_MS
            self._agent.adopt(batch, now_ms)

    def reset(self, now_ms: int) -> None:
        """Reclaim, and forget where the partitions are, because that may have changed."""
        self.reclaim(now_ms)
        self._streak = 0
        self._routes.clear()
        self._close_connections()

    def on_completed(self, batch: Batch, queue: PartitionQueue, now_ms: int, *, ok: bool) -> None:
        """Note a batch's result, before its waiters are woken."""
        is_lone = batch.count == 1 and batch.waiters and len(self._accumulator.live) == 1
        is_quick = (
            batch.opened_ms - self._last_ms <= GAP_MS and now_ms - batch.opened_ms < TIMEOUT_MS // 2
        )
        self._streak = self._streak + 1 if is_lone and is_quick and not batch.callbacks else 0
        self._last_ms = now_ms
        key = (batch.topic, batch.partition)
        if not ok or queue.needs_epoch_bump:
            self._routes.pop(key, None)
        elif self._streak >= STREAK and now_ms >= self._paused_until_ms:
            found = self._client.endpoint_of(queue.sent_to, ApiKey.PRODUCE)
            if found is not None:
                target = ProducePartition(batch.topic, queue.topic_uuid, batch.partition)
                request = ProduceRequest(ACKS_ALL, TIMEOUT_MS, [target])
                self._routes[key] = _Route(queue, *found, request)
                self._accumulator.is_lone = True

    def check(self, now_ms: int) -> None:
        """Reclaim a batch that nobody is sending, and end the short path once it is unused."""
        if (batch := self._held) is not None:
            if now_ms - batch.opened_ms >= (1 if batch.body is None else TIMEOUT_MS):
                self.reclaim(now_ms)
        elif self._accumulator.is_lone and now_ms - self._last_ms > GAP_MS:
            self.reclaim(now_ms)
        if now_ms - self._last_ms >= IDLE_MS:
            self._close_connections()

    def due_ms(self, now_ms: int) -> int | None:
        """Return when `check` must be called next."""
        if self._accumulator.is_lone:
            return now_ms + CHECK_MS
        return self._last_ms + IDLE_MS if self._connections else None

    def _close_connections(self) -> None:
        for endpoint in list(self._connections):
            if (connection := self._connections.pop(endpoint, None)) is not None:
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
