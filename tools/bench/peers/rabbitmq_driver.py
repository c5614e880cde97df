"""Drive RabbitMQ with pika, using a quorum queue and asynchronous publisher confirms."""

import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any

import pika

from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.records import Row

PREFETCH_RECORDS = 1000
RECORDS_PER_ACK = 100
_PERSISTENT = 2


class RabbitMQDriver:
    """A `Driver` that puts a record's key into a header."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._connection = pika.Connection(pika.ConnectionParameters(host, int(port)))
        self._channel = self._connection.channel()
        self._confirms: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._channel.confirm_delivery(self._confirms.put)
        self._published = 0

    def create_topic(self, topic: str) -> None:
        """Declare a quorum queue."""
        self._channel.queue_declare(topic, durable=True, arguments={"x-queue-type": "quorum"})

    def produce(self, topic: str, rows: Sequence[Row], meter: Meter) -> None:
        """Publish all rows and wait for their confirms."""
        with meter.measuring(len(rows)):
            self._publish(topic, rows)

    def consume(self, topic: str, records: int, meter: Meter) -> int:
        """Receive the records, and acknowledge them cumulatively."""
        seen = size = 0
        done = threading.Event()
        channel = self._connection.channel()
        channel.basic_qos(prefetch_count=PREFETCH_RECORDS)

        def receive(
            _channel: object, _method: object, properties: pika.BasicProperties, body: bytes
        ) -> None:
            nonlocal seen, size
            _ = properties.headers
            seen, size = seen + 1, size + len(body)
            if seen % RECORDS_PER_ACK == 0 or seen == records:
                channel.basic_ack(seen, multiple=True)  # a channel numbers its deliveries from 1
            if seen == records:
                done.set()

        with meter.measuring(records):
            tag = channel.basic_consume(topic, receive)
            if not done.wait(TIMEOUT_S):
                raise invalid(f"RabbitMQ delivered only {seen:,} of {records:,} records")
            channel.basic_cancel(tag)  # its reply follows the last acknowledgement
        channel.close()
        return size

    def send_one(self, topic: str, row: Row) -> None:
        """Publish a record and wait for its confirm."""
        self._publish(topic, [row])

    def listen(self, topic: str, arrived: Callable[[], None]) -> None:
        """Report and acknowledge each record."""

        def receive(_channel: object, method: pika.spec.Basic.Deliver, *_: object) -> None:
            arrived()
            self._channel.basic_ack(method.delivery_tag or 0)

        self._channel.basic_consume(topic, receive)
        threading.Event().wait()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _publish(self, topic: str, rows: Sequence[Row]) -> None:
        for value, key, headers in rows:
            table: Any = None if headers is None else {**headers, "key": key}
            properties = pika.BasicProperties(headers=table, delivery_mode=_PERSISTENT)
            self._channel.basic_publish("", topic, value, properties)
        self._published += len(rows)
        confirmed = 0
        while confirmed < self._published:  # one queue confirms in order
            method = self._confirms.get(timeout=TIMEOUT_S).method
            if not isinstance(method, pika.spec.Basic.Ack):
                raise invalid("RabbitMQ rejected a record")
            confirmed = method.delivery_tag
