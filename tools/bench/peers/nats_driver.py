"""Drive NATS JetStream with nats-py: up to 4,000 publishes in flight, 1,000 records per fetch."""

import asyncio
from collections.abc import Callable, Sequence

import nats
from nats.js.api import ConsumerConfig

from ringlog.tools.bench.peers.driver import TIMEOUT_S, Meter
from ringlog.tools.bench.peers.records import Row

FETCH_RECORDS = 1000


class NatsDriver:
    """A `Driver` with its own event loop. It puts a record's key into a header."""

    def __init__(self, address: str) -> None:
        self._runner = asyncio.Runner()
        self._run = self._runner.get_loop().run_until_complete
        self._client = self._run(nats.connect(f"nats://{address}"))
        self._streams = self._client.jetstream(timeout=TIMEOUT_S)

    def create_topic(self, topic: str) -> None:
        """Create a stream with one subject."""
        self._run(self._streams.add_stream(name=topic, subjects=[topic]))

    def produce(self, topic: str, rows: Sequence[Row], meter: Meter) -> None:
        """Publish all rows and wait for their acknowledgements."""
        with meter.measuring(len(rows)):
            self._run(self._produce(topic, rows))

    def consume(self, topic: str, records: int, meter: Meter) -> int:
        """Fetch with a pull consumer, and acknowledge each record."""
        return self._run(self._consume(topic, records, meter))

    def send_one(self, topic: str, row: Row) -> None:
        """Publish a record and wait for its acknowledgement."""
        self._run(self._streams.publish(topic, row[0], headers=_headers(row)))

    def listen(self, topic: str, arrived: Callable[[], None]) -> None:
        """Report and acknowledge each record of a push consumer."""
        self._run(self._listen(topic, arrived))

    def close(self) -> None:
        """Close the connection and the event loop."""
        with self._runner:
            self._run(self._client.close())

    async def _produce(self, topic: str, rows: Sequence[Row]) -> None:
        publish = self._streams.publish_async
        for ack in [await publish(topic, row[0], headers=_headers(row)) for row in rows]:
            await ack  # raises if the server rejected the record

    async def _consume(self, topic: str, records: int, meter: Meter) -> int:
        config = ConsumerConfig(max_ack_pending=10 * FETCH_RECORDS)
        pull = await self._streams.pull_subscribe(topic, "group", config=config)
        left, size = records, 0
        with meter.measuring(records):
            while left:
                for message in await pull.fetch(min(FETCH_RECORDS, left), timeout=TIMEOUT_S):
                    left, size = left - 1, size + len(message.data)
                    await (message.ack() if left else message.ack_sync(timeout=TIMEOUT_S))
        return size

    async def _listen(self, topic: str, arrived: Callable[[], None]) -> None:
        subscription = await self._streams.subscribe(topic, durable="group")
        async for message in subscription.messages:
            arrived()
            await message.ack()


def _headers(row: Row) -> dict[str, str] | None:
    _, key, headers = row
    return None if key is None else {"key": key.decode(), **(headers or {})}
