"""A work queue with a retry, then a request with its response, using `ringlog.pubsub`.

Start a broker with `ringlog broker`, or set RINGLOG_BOOTSTRAP_SERVERS, and run this file.
"""

import asyncio
from dataclasses import dataclass

from ringlog.pubsub import Publisher, Subscriber, get_async_pubsub, get_pubsub, topic


@dataclass
class Document:
    """The schema of the messages."""

    title: str
    pages: int | None = None


def work_queue() -> None:
    """Send a document, fail to process it once, and receive it again."""
    documents = topic("example-documents")
    with get_pubsub() as pubsub:
        consumer = pubsub.create_consumer(documents, "indexer", Document)
        producer = pubsub.create_producer(documents, Document)
        producer.send(Document("Raft", pages=18), properties={"user": "anna"})

        consumer.negative_acknowledge(consumer.receive(timeout_millis=30_000))
        message = consumer.receive(timeout_millis=30_000)
        print(message.value(), message.properties(), "attempt", message.attempt)
        consumer.acknowledge(message)


async def request_and_response() -> None:
    """Ask a service for a page count. The property `id` matches the response to the request."""
    requests, responses = "request:example:pages", "response:example:pages"
    async with get_async_pubsub() as pubsub:
        inbox = await pubsub.create_consumer(requests, "counter", Document)
        outbox = await pubsub.create_producer(responses, Document)

        async def serve() -> None:
            async for request in inbox:
                await outbox.send(Document(request.value().title, 33), request.properties())
                await inbox.acknowledge(request)

        service = asyncio.create_task(serve())
        async with (
            Subscriber(pubsub, responses, "client", Document) as subscriber,
            Publisher(pubsub, requests, Document) as publisher,
        ):
            answers = await subscriber.subscribe("request-1")
            await publisher.send("request-1", Document("Paxos"))
            print(await asyncio.wait_for(answers.get(), 30))
        await inbox.close()
        await service


if __name__ == "__main__":
    work_queue()
    asyncio.run(request_and_response())
