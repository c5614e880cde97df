"""An asyncio worker that overlaps slow calls, and sends each result to another topic.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS.
"""

import asyncio

from ringlog.client import AsyncAdmin, AsyncBatchProducer, AsyncConsumer, Record


async def main() -> None:
    """Send 100 requests, answer them 20 at a time, and count the answers."""
    async with AsyncAdmin() as admin:
        for topic in ("quote-requests", "quotes"):
            await admin.create_topic(topic, partitions=2, exist_ok=True)

    async with AsyncBatchProducer(value_serializer="json") as producer:
        for number in range(100):
            await producer.send("quote-requests", {"kg": 1 + number % 5}, key=f"parcel-{number}")
        await producer.flush()

        async def quote(record: Record) -> None:
            await asyncio.sleep(0.05)  # stands for a call to a web service
            delivery = await producer.send("quotes", 300 * record.value["kg"], key=record.key)
            await delivery  # returning acks the request, so the answer must be stored first

        async with AsyncConsumer(
            "quote-requests",
            group_id="pricing",
            value_deserializer="json",
            deserialization_errors="dead-letter",
        ) as consumer:
            await consumer.run(quote, concurrency=20, until_end=True)
            cents = {record.key: record.value async for record in consumer.replay("quotes")}
    print(f"quoted {len(cents)} parcels at {sum(cents.values())} cents")


asyncio.run(main())
