"""Drive Kafka with confluent-kafka.

Source: librdkafka's configuration properties.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka import admin as kafka_admin
from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]  # public
from confluent_kafka.cimpl import NewTopic

from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, AsyncSend, Meter, invalid
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.security import USER, Login

CONSUME_RECORDS = 500
SENDS_PER_POLL = 1000
QUEUE_RECORDS, QUEUE_BYTES = 99_000, 64 << 20
"""With this much queued, `SENDS_PER_POLL` more records still fit into the producer's queue."""
LOOKUP_TIMEOUT_S = 1


class KafkaDriver:
    """A `Driver` that uses no delivery callbacks in `produce`, which is the fastest way."""

    def __init__(self, address: str, replicas: int = 1, login: Login | None = None) -> None:
        self.login = login
        self._replicas = replicas
        self._settings: dict[str, Any] = {"bootstrap.servers": address, "log_level": 2}
        if login is not None:
            self._settings |= {
                "security.protocol": "SASL_SSL",
                "ssl.ca.location": str(login.certificate),
                "sasl.mechanism": "PLAIN",
                "sasl.username": USER,
                "sasl.password": login.password,
            }
        self._admin = AdminClient(self._settings)
        safe = {**self._settings, "acks": "all", "enable.idempotence": True}
        safe["message.max.bytes"] = 2_000_000  # the default has no room for the largest value
        # The default of 5 ms makes small batches, which slow a replicated Kafka severalfold.
        self._batching: Any = Producer({**safe, "linger.ms": 100})
        self._immediate_settings = {**safe, "linger.ms": 0}
        self._immediate: Any = Producer(self._immediate_settings)

    def create_topic(
        self, topic: str, partitions: int = PARTITIONS, config: dict[str, str] | None = None
    ) -> None:
        """Create a topic and wait until all its partitions are served.

        Kafka lists a topic before that. If it refuses a producer's first batch and stores the
        second, the first is lost.
        """
        admin = self._admin
        _wait(lambda: len(admin.list_topics(timeout=TIMEOUT_S).brokers) >= self._replicas)
        new = NewTopic(topic, partitions, self._replicas, config=config or {})
        admin.create_topics([new])[topic].result(TIMEOUT_S)
        _wait(lambda: self._is_served(topic, partitions))

    def leaders(self, topic: str) -> dict[int, tuple[str, int]]:
        """Return the host and port of each partition's leader."""
        found: Any = self._admin.list_topics(topic, TIMEOUT_S)
        addresses = {one.id: (one.host, one.port) for one in found.brokers.values()}
        return {one.id: addresses[one.leader] for one in found.topics[topic].partitions.values()}

    def count_records(self, topic: str, partitions: int) -> int:
        """Return the number of records in a topic."""
        return sum(end.result().offset for end in self._ends(topic, partitions, TIMEOUT_S))

    def count_deleted(self, topic: str) -> int:
        """Return the number of records that retention has deleted."""
        earliest = OffsetSpec.earliest()  # type: ignore[no-untyped-call]  # as in `_ends`
        starts = {TopicPartition(topic, number): earliest for number in range(PARTITIONS)}
        found = self._admin.list_offsets(starts, request_timeout=TIMEOUT_S)
        return sum(start.result().offset for start in found.values())

    def produce(self, topic: str, rows: Sequence[Row], meter: Meter) -> None:
        """Send all rows and flush."""
        producer = self._batching
        send, sample = producer.produce, rows[:SENDS_PER_POLL]
        room = min(QUEUE_RECORDS, QUEUE_BYTES * len(sample) // max(1, total_value_bytes(sample)))
        with meter.measuring(len(rows)):
            for first in range(0, len(rows), SENDS_PER_POLL):
                while len(producer) > room:
                    producer.poll(0.001)
                for value, key, headers in rows[first : first + SENDS_PER_POLL]:
                    if headers is None:
                        send(topic, value, key)
                    else:
                        send(topic, value, key, headers=headers)
                producer.poll(0)
            if left := producer.flush(TIMEOUT_S):
                raise invalid(f"Kafka did not acknowledge {left:,} records")

    def consume(self, topic: str, records: int, meter: Meter) -> int:
        """Read in batches and commit the offsets. The clock starts at the first batch."""
        seen = size = 0
        with closing(self._consumer(topic)) as consumer, meter.measuring(records):
            while seen < records:
                if not (batch := consumer.consume(min(CONSUME_RECORDS, records - seen), TIMEOUT_S)):
                    raise invalid(f"Kafka delivered only {seen:,} of {records:,} records")
                if not seen:
                    meter.restart_clock()
                for message in batch:
                    _ = message.key(), message.headers()
                    size += len(message.value() or b"")
                seen += len(batch)
            _commit(consumer)
        return size

    def send_one(self, topic: str, row: Row) -> None:
        """Send a record and poll until its delivery report arrives."""
        value, key, headers = row
        errors: list[object] = []
        self._immediate.produce(
            topic, value, key, headers=headers, on_delivery=lambda error, _: errors.append(error)
        )
        while not errors:
            self._immediate.poll(1)
        if errors[0] is not None:
            raise invalid(f"Kafka did not store a record: {errors[0]}")

    @asynccontextmanager
    async def async_sender(self) -> AsyncIterator[AsyncSend]:
        """Send from the loop, while a thread passes the delivery reports back to it."""
        producer: Any = Producer(self._immediate_settings)
        loop = asyncio.get_running_loop()
        closed = threading.Event()

        def poll() -> None:
            while not closed.is_set():
                producer.poll(0.5)

        async def send(topic: str, row: Row) -> None:
            value, key, headers = row
            report = loop.create_future()

            def on_delivery(error: object, _message: object) -> None:
                loop.call_soon_threadsafe(report.set_result, error)

            producer.produce(topic, value, key, headers=headers, on_delivery=on_delivery)
            if (error := await report) is not None:
                raise invalid(f"Kafka did not store a record: {error}")

        polling = loop.run_in_executor(None, poll)
        try:
            yield send
        finally:
            closed.set()
            await polling

    def listen(self, topic: str, arrived: Callable[[], None]) -> None:
        """Report each record. The client commits offsets in the background."""
        self.process(topic, lambda _: arrived())

    @contextmanager
    def streaming(self) -> Iterator[Callable[[str, Row], object]]:
        """Yield a function that sends a record without waiting, with the default `linger.ms`."""
        producer: Any = Producer({**self._immediate_settings, "linger.ms": 5})

        def send(topic: str, row: Row) -> None:
            value, key, headers = row
            while len(producer) > QUEUE_RECORDS:
                producer.poll(0.001)
            producer.produce(topic, value, key, headers=headers)
            producer.poll(0)

        yield send
        producer.flush(TIMEOUT_S)

    def process(self, topic: str, handle: Callable[[bytes], None]) -> None:
        """Pass each value to `handle`, in a new group and forever. This works after `close`."""
        consumer = self._consumer(topic)
        while True:
            if (message := consumer.poll(TIMEOUT_S)) is not None and message.error() is None:
                handle(message.value() or b"")

    def close(self) -> None:
        """Drop the clients, which closes their connections."""
        del self._admin, self._batching, self._immediate

    def _is_served(self, topic: str, partitions: int) -> bool:
        # Right after a topic's creation, `list_offsets` sometimes waits for its whole timeout. So
        # renew the client's metadata first, and use a short timeout.
        if not self._admin.list_topics(topic, TIMEOUT_S).topics[topic].partitions:
            return False
        return not any(end.exception() for end in self._ends(topic, partitions, LOOKUP_TIMEOUT_S))

    def _ends(self, topic: str, partitions: int, timeout_s: float) -> list[Any]:
        """Return a future for the end offset of each partition."""
        latest = OffsetSpec.latest()  # type: ignore[no-untyped-call]  # the library is untyped here
        ends = {TopicPartition(topic, number): latest for number in range(partitions)}
        return list(self._admin.list_offsets(ends, request_timeout=timeout_s).values())

    def _consumer(self, topic: str) -> Consumer:
        # With the default backoff, the client sleeps for a second whenever its queue was full.
        own = {"group.id": topic, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10}
        consumer = Consumer({**self._settings, **own})
        consumer.subscribe([topic])
        return consumer


def allow_user(address: str) -> None:
    """Give `USER` its ACLs, through a listener whose clients are super users."""
    names: Any = kafka_admin  # the library's annotations do not export these
    rights = [
        names.AclBinding(kind, USER, "PREFIXED", f"User:{USER}", "*", "ALL", "ALLOW")
        for kind in ("TOPIC", "GROUP")
    ]
    admin = AdminClient({"bootstrap.servers": address, "log_level": 2})
    for created in admin.create_acls(rights).values():
        created.result(TIMEOUT_S)


def _wait(is_ready: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not is_ready():
        if time.monotonic() > deadline_s:
            raise invalid("Kafka did not create a topic")
        time.sleep(0.01)


def _commit(consumer: Consumer) -> None:
    try:
        consumer.commit(asynchronous=False)
    except KafkaException as error:
        if error.args[0].name() != "_NO_OFFSET":  # an automatic commit has just stored them all
            raise
