"""A process's connections to a cluster: one set for its consumers, and one for everything else."""

import logging
import math
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from ringlog._logs import contain_errors
from ringlog.celery.options import Options
from ringlog.client import (
    Admin,
    BatchProducer,
    DeadlineExceeded,
    Delivery,
    DeliveryUnknown,
    NoBrokerReachable,
    Record,
    TopicExists,
)
from ringlog.client.admin.dead_letter_topic import PlainTopic, fetch_records, list_offset_bounds
from ringlog.client.network import operations
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.network.shared_io import SharedIo
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse
from ringlog.client.runtime import forks

REQUEST_TIMEOUT_MS = 5_000
OUTAGE_WAIT_S = 4.5
"""How long calls wait for a broker to come back, counted from the first call of an outage."""
RETRY_WAIT_S = 0.25
"""How long later calls wait. Their sum over kombu's retries must leave `delay` under 10 s."""
OUTAGE_EXPIRY_S = 10

log = contain_errors(logging.getLogger("ringlog.celery"))


class _BorrowingAdmin(Admin):
    """Uses the producer's connections, and therefore also follows it to a standby site."""

    def __init__(self, client: Client) -> None:
        super().__init__(client.config.bootstrap, credentials=client.config.credentials)
        self._client = client

    def __del__(self, *_: object) -> None:
        """Leave the connections to their owner."""


class Link:
    """Thread-safe."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.client_settings: dict[str, Any] = {
            "bootstrap_servers": options.servers,
            "standby_servers": options.standby_servers,
            "credentials": options.credentials,
            "client_id": options.client_id,
        }
        self.consumer_io = SharedIo()
        # Each publish confirms its own delivery.
        self.producer = BatchProducer(
            **self.client_settings, max_block_ms=REQUEST_TIMEOUT_MS, raise_on_failure=False
        )
        self._client = self.producer._client  # noqa: SLF001 shared to save a connection
        self._agent = self.producer._agent  # noqa: SLF001 it knows whether that is connected
        self.admin: Admin = _BorrowingAdmin(self._client)
        self._outage_wait_s = min(OUTAGE_WAIT_S, options.failover_wait_s or math.inf)
        self._outage_began_s = -math.inf
        self._last_failure_s = -math.inf

    def connect(self) -> None:
        """Return once a broker is connected, or raise NoBrokerReachable."""
        if not self._agent.is_connected:
            now_s = time.monotonic()
            is_new = now_s > self._last_failure_s + OUTAGE_EXPIRY_S
            began_s = now_s if is_new else self._outage_began_s
            wait_s = max(RETRY_WAIT_S, began_s + self._outage_wait_s - now_s)
            try:
                self._metadata([], round(wait_s * 1000))
            except (DeadlineExceeded, NoBrokerReachable) as error:
                self._outage_began_s = began_s
                self._last_failure_s = time.monotonic()
                if isinstance(error, NoBrokerReachable):
                    raise
                raise NoBrokerReachable(error.cause, hint=error.hint) from error
        self._last_failure_s = -math.inf

    def store(self, topic: str, value: bytes, partition: int | None = None) -> int:
        """Like `send_and_wait`, but wait as `confirm` does, and return the offset."""
        forks.notice()
        self.connect()  # in an outage the record is not queued, so it certainly is not stored
        timeout_s = min(OUTAGE_WAIT_S, self.options.publish_timeout_s)
        until_ms = monotonic_ms() + timeout_s * 1000
        record = self.producer._send_path.record_of(topic, value, None, None)  # noqa: SLF001 as below
        submit = self.producer._submit_by  # noqa: SLF001 no public call has both its speed and result
        return self.confirm(submit(topic, record, partition, until_ms, timeout_s))

    def confirm(self, delivery: Delivery) -> int:
        """Return a record's offset once it is stored. An outage ends the wait early."""
        timeout_s = self.options.publish_timeout_s
        until_s = time.monotonic() + timeout_s
        hint = "the message may still be delivered; see ringlog cluster status"
        while not delivery.done():
            if (left_s := until_s - time.monotonic()) <= 0:
                cause = f"not confirmed within {timeout_s} s: {self.producer.health().why}"
                raise DeliveryUnknown(cause, hint=hint)
            try:
                delivery.exception(min(1, left_s))
            except DeadlineExceeded:
                try:
                    self.connect()
                except NoBrokerReachable as error:
                    raise DeliveryUnknown(error.cause, hint=hint) from error
        return delivery.result().offset

    def find(self, topics: Iterable[str]) -> dict[str, PlainTopic]:
        """Return those of the topics that are ready for use.

        One that is being created has no partitions, and may yet be removed. Without ZooKeeper, a
        broker still serves the topics that it knows, but has a retriable error for any other name.
        """
        self.connect()
        return {
            one.name: PlainTopic(one.name, one.topic_uuid, len(one.partitions))
            for one in self._metadata(list(topics), REQUEST_TIMEOUT_MS).topics
            if one.error is None
        }

    def create(self, topic: str, partitions: int, config: dict[str, str]) -> PlainTopic:
        """Create a topic unless it exists. Only the creation needs the right to create."""
        until_s = time.monotonic() + self.options.publish_timeout_s
        while not (found := self.find([topic])):
            if time.monotonic() > until_s:
                raise DeadlineExceeded(f"topic {topic!r} is still being created or deleted")
            with suppress(TopicExists):
                self.admin.create_topic(topic, partitions, config=config)
                continue
            time.sleep(0.05)
        return found[topic]

    def bounds(self, topic: PlainTopic, timeout_ms: int = REQUEST_TIMEOUT_MS) -> tuple[int, int]:
        """Return the start and the end offset of a topic's first partition."""
        self.connect()
        return self._run(list_offset_bounds(topic, timeout_ms))[0]

    def read(self, topic: PlainTopic, start: int, end: int) -> Iterator[Record]:
        """Yield a range of a topic's first partition, and perhaps some later records."""
        while start < end:
            fetched = self._run(fetch_records(topic, {0: start}, REQUEST_TIMEOUT_MS))[0]
            yield from fetched.records
            start = fetched.end

    def _metadata(self, topics: list[str], timeout_ms: int) -> MetadataResponse:
        steps = operations.send_request(ANY_BROKER, MetadataRequest(topics), timeout_ms=timeout_ms)
        return self._run(steps).expect(MetadataResponse)

    def _run[T](self, steps: operations.Steps[T]) -> T:
        return operations.run(self._client, None, steps)
