"""The producers and standalone consumers of a simulated cluster.

They are built from the production client code and report everything to the history checker. Each
value is unique, is sent once, and has its outcome recorded exactly once.
"""

import random
from collections.abc import Sequence
from functools import partial
from typing import Literal

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.errors import DeliveryUnknown, RinglogError
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.gaps import BeyondEnd
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.requests import FetchLimits
from ringlog.client.health import Health
from ringlog.client.network.requests import AtLeader, Request, Response
from ringlog.client.producer.batching.accumulator import Accumulator, Record, Topic
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.sending.io_driver import ProducerAgent
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.client.record import Record as ReadRecord
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.types import NO_TIMESTAMP, TopicPartition
from ringlog.tools.history.checker import History
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.groups.full_scan import check_fetcher

ACKS: dict[int, Literal[0, 1, "all"]] = {0: 0, 1: 1, -1: "all"}
DELIVERY_MS = 20_000
POLL_RECORDS = 500
END_OFFSET_INTERVAL_US = 150_000
END_OFFSET_TIMEOUT_MS = 5_000
LIMITS = FetchLimits(1, 500, 1 << 20, 64 << 10, 4 << 20)


class Producer:
    """Sends records at random intervals until `is_stopped` is set."""

    def __init__(  # noqa: PLR0913  most are keywords
        self,
        client: ClientProcess,
        history: History,
        rng: random.Random,
        partitions: Sequence[TopicPartition],
        *,
        acks: int,
        send_ms: int,
        value_bytes: int,
        has_keys: bool = False,
        is_compacted: bool = False,
        config: ProducerConfig | None = None,
    ) -> None:
        """Start producing. If `has_keys` is true, records also get keys and headers.

        With `is_compacted`, every record has a key and some are tombstones.
        """
        self._is_compacted = is_compacted
        self._client = client
        self._has_keys = has_keys
        self._history = history
        self._rng = rng
        self._partitions = partitions
        self._send_us = send_ms * 1000
        self._value_bytes = value_bytes
        self._count = 0
        self.is_stopped = False
        config = config or ProducerConfig(
            acks=ACKS[acks],
            batch_size=rng.choice((1, 4, 64)),
            batch_bytes=8 << 10,
            linger_ms=rng.choice((0, 5, 40)),
            delivery_timeout_ms=DELIVERY_MS,
            max_in_flight=rng.choice((1, 5, 16)),
            compression=rng.choice((None, None, "lz4")),
        )
        names = {partition.topic for partition in partitions}
        self._topics = {
            name: Topic(name, sum(p.topic == name for p in partitions), ()) for name in names
        }
        agent = ProducerAgent(
            client.as_client, config, dict(self._topics), rng, client.clock.wall_ms
        )
        self._accumulator = agent.accumulator = Accumulator(
            owner=agent,
            on_opened=agent.on_opened,
            on_buffer_full=agent.on_buffer_full,
            is_io_thread=lambda: True,  # a send must not wait for another thread in real time
            health=lambda: Health("ok", 0, "", ""),
            clock=client.clock.monotonic_ms,
            rng=rng,
            config=config,
        )
        client.attach(agent)
        self._next()

    def _next(self) -> None:
        delay_us = 1 + int(self._rng.expovariate(1.0) * self._send_us)
        self._client.later(delay_us, Kind.CALL, self._send)

    def _send(self, _: object) -> None:
        if self.is_stopped:
            return
        for _ in range(self._rng.choice((1, 1, 3))):
            place = self._rng.choice(self._partitions)
            self.send(place, self._rng.randint(0, self._value_bytes))
        self._next()

    def send(self, place: TopicPartition, padding_bytes: int) -> Delivery:
        """Send one record. Call this during an event of the client."""
        self._count += 1
        value = b"%s.%d." % (self._client.name.encode(), self._count) + b"x" * padding_bytes
        self._history.invoke(value, self._client.name, self._count, place)
        record = self._record(value)
        delivery = self._accumulator.add(self._topics[place.topic], place.partition, record)
        delivery.add_done_callback(partial(self._ended, value))
        return delivery

    def _record(self, value: bytes) -> Record:
        if self._is_compacted:
            # Keys go out of use over time, so that a wrong last value is not overwritten.
            recent = b"%d" % (self._count // 8 + self._rng.randrange(4))
            if self._rng.random() < 0.3:
                return Record(None, recent, (("value", value),), NO_TIMESTAMP, len(value) + 90)
            return Record(value, recent, (), NO_TIMESTAMP, len(value) + 50)
        if not self._has_keys:
            return Record(value, None, (), NO_TIMESTAMP, len(value) + 40)
        key = None if self._count % 5 == 0 else b"%d" % (self._count % 7)
        headers = (("number", b"%d" % self._count), ("none", None), ("number", b"again"))
        return Record(value, key, headers[: self._count % 4], NO_TIMESTAMP, len(value) + 90)

    def _ended(self, value: bytes, delivery: Delivery) -> None:
        error = delivery.batch.error_of(delivery.index)
        if error is None:
            self._history.stored(value, delivery.batch.offset_of(delivery.index))
        else:
            self._history.failed(value, is_known=not isinstance(error, DeliveryUnknown))


class EndOffsetPoller:
    """Requests the end offsets of random partitions until `is_stopped` is set.

    Attributes:
        waiting: The number of requests that have not completed yet.
    """

    def __init__(
        self,
        client: ClientProcess,
        history: History,
        rng: random.Random,
        partitions: Sequence[TopicPartition],
    ) -> None:
        self._client = client
        self._history = history
        self._rng = rng
        self._partitions = partitions
        self.is_stopped = False
        self.waiting = 0
        self._next()

    def _next(self) -> None:
        delay_us = 1 + int(self._rng.expovariate(1.0) * END_OFFSET_INTERVAL_US)
        self._client.later(delay_us, Kind.CALL, self._poll)

    def _poll(self, _: object) -> None:
        if self.is_stopped:
            return
        place = self._rng.choice(self._partitions)
        known = self._history.end(place)
        row = ListOffsetsPartition(place.topic, b"", place.partition, LATEST)

        def done(answer: Response, now_ms: int) -> None:
            del now_ms
            self.waiting -= 1
            body = answer.body
            if isinstance(body, ListOffsetsResponse) and body.results[0].error is None:
                self._history.observed_end(place, known, body.results[0].offset)

        self.waiting += 1
        request = Request(
            AtLeader(*place),
            ListOffsetsRequest([row]),
            timeout_ms=END_OFFSET_TIMEOUT_MS,
            on_done=done,
        )
        self._client.submit(request)
        self._next()


class Reader:
    """Consumes partitions from the earliest offset, without a group.

    Attributes:
        records: The values that were read, by partition and offset.
    """

    def __init__(
        self,
        client: ClientProcess,
        history: History,
        rng: random.Random,
        partitions: Sequence[TopicPartition],
        rack: str = "",
    ) -> None:
        self._client = client
        self._history = history
        backoff = Backoff(client.config.retry_backoff_ms, client.config.retry_backoff_max_ms)
        self.fetcher = Fetcher(LIMITS, reset="earliest", backoff=backoff, rng=rng, rack=rack)
        self._agent = FetchAgent(client.as_client, self.fetcher, max_wait_ms=LIMITS.max_wait_ms)
        self._decoder = RecordDecoder(self.fetcher, self._agent.changed, None, None)
        self.records: dict[TopicPartition, dict[int, bytes]] = {p: {} for p in partitions}
        self.errors: list[RinglogError] = []
        self.fetcher.assign(partitions, EARLIEST)
        client.attach(self._agent)
        client.on_idle = self._take
        client.call(lambda: None)

    def position(self, partition: TopicPartition) -> int:
        """Return the offset of the next record, or a negative number if it is not known yet."""
        return self.fetcher.states[partition].position

    def _take(self) -> bool:
        self._report()
        count = 0
        check_fetcher(self.fetcher)
        if self.fetcher.has_records:
            count = self._decoder.take(POLL_RECORDS, self._read)
        error = self.fetcher.take_error()
        if error is not None:
            # React to a fetch error as an operator would: note it and start over.
            self.errors.append(error)
            partitions = list(self.fetcher.states)
            self._client.later(200_000, Kind.CALL, partial(self._restart, partitions))
        return count > 0

    def _restart(self, partitions: list[TopicPartition], _: object) -> None:
        self.fetcher.assign(partitions, EARLIEST)

    def _report(self) -> None:
        lost, self.fetcher.lost = self.fetcher.lost, []
        for event in lost:
            if isinstance(event, BeyondEnd):
                self._history.log_ended_before(
                    self._client.name, event.partition, event.offset, event.end
                )
            else:
                self._history.deleted(self._client.name, *event)

    def _read(self, records: list[ReadRecord]) -> None:
        for record in records:
            place = TopicPartition(record.topic, record.partition)
            # A tombstone carries its unique value in a header.
            value = record.value or dict(record.headers)["value"] or b""
            self.records[place][record.offset] = value
            self._history.read(self._client.name, place, record.offset, value)
