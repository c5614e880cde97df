"""Drive ringlog with `BatchProducer` and `Consumer`, both with their default settings."""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager

from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, Consumer
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, AsyncSend, Meter, invalid
from ringlog.tools.bench.peers.records import Row


class RinglogDriver:
    """A `Driver` that keeps every `Delivery` and acknowledges each record separately."""

    def __init__(self, address: str, credentials: str = "", replicas: int = 1) -> None:
        self._replicas = replicas
        self._address, self._credentials = address, credentials
        self.producer = BatchProducer(address, credentials=credentials)

    def create_topic(
        self, topic: str, partitions: int = PARTITIONS, config: dict[str, str] | None = None
    ) -> None:
        """Create a topic."""
        with Admin(self._address, credentials=self._credentials) as admin:
            admin.create_topic(topic, partitions, self._replicas, config=config)

    def count_deleted(self, topic: str) -> int:
        """Return the number of records that retention has deleted."""
        with Admin(self._address, credentials=self._credentials) as admin:
            return sum(row.log_start for row in admin.describe_topic(topic).partitions)

    def produce(self, topic: str, rows: Sequence[Row], meter: Meter) -> None:
        """Send all rows and flush."""
        send = self.producer.send
        with meter.measuring(len(rows)):
            kept = [send(topic, value, key, headers) for value, key, headers in rows]
            self.producer.flush(TIMEOUT_S)
        for delivery in kept:
            delivery.result(0)

    def consume(self, topic: str, records: int, meter: Meter) -> int:
        """Poll, acknowledge and commit. The clock starts at the first record."""
        seen = size = 0
        with self._consumer(topic) as consumer, meter.measuring(records):
            ack = consumer.ack
            while seen < records:
                if not (batch := consumer.poll(TIMEOUT_S)):
                    raise invalid(f"ringlog delivered only {seen:,} of {records:,} records")
                if not seen:
                    meter.restart_clock()
                for record in batch:
                    _ = record.key, record.headers
                    size += len(record.value or b"")
                    ack(record)
                seen += len(batch)
            consumer.commit()
        return size

    def send_one(self, topic: str, row: Row) -> None:
        """Send a record and wait for its result."""
        self.producer.send_and_wait(topic, *row, timeout=TIMEOUT_S)

    def send_then_wait(self, topic: str, row: Row) -> None:
        """Do the same in two calls, so that the producer does not know that a wait follows."""
        self.producer.send(topic, *row).result(TIMEOUT_S)

    @asynccontextmanager
    async def async_sender(self) -> AsyncIterator[AsyncSend]:
        """Send with an `AsyncBatchProducer`."""
        async with AsyncBatchProducer(self._address, credentials=self._credentials) as producer:

            async def send(topic: str, row: Row) -> None:
                await producer.send_and_wait(topic, *row, timeout=TIMEOUT_S)

            yield send

    def listen(self, topic: str, arrived: Callable[[], None]) -> None:
        """Report and acknowledge each record."""
        with self._consumer(topic) as consumer:
            for record in consumer:
                arrived()
                consumer.ack(record)

    @contextmanager
    def streaming(self) -> Iterator[Callable[[str, Row], object]]:
        """Yield a function that sends a record without waiting."""
        yield lambda topic, row: self.producer.send(topic, *row)
        self.producer.flush(TIMEOUT_S)

    def process(self, topic: str, handle: Callable[[bytes], None]) -> None:
        """Pass each value to `handle`, in a new group and forever. This works after `close`."""
        with self._consumer(topic) as consumer:
            consumer.run(lambda record: handle(record.value or b""))

    def close(self) -> None:
        """Close the producer."""
        self.producer.close()

    def _consumer(self, topic: str) -> Consumer:
        return Consumer(
            topic,
            bootstrap_servers=self._address,
            credentials=self._credentials,
            group_id=topic,
            auto_offset_reset="earliest",
        )
