"""The asyncio API, `Publisher` and `Subscriber`."""

import asyncio
import functools

import pytest

from ringlog.pubsub import Closed, Publisher, SchemaError, Subscriber, get_async_pubsub, get_pubsub
from ringlog.pubsub.sync import Consumer
from tests.features.pubsub.conformance import Job, poll, receive, send, take
from tests.fixtures.waiting import WAIT_TIMEOUT_S


def in_event_loop(test):
    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(asyncio.wait_for(test(**fixtures), WAIT_TIMEOUT_S))

    return run


def test_closing_a_connection_ends_all_polls_before_it_waits_for_one(topic, monkeypatch):
    with get_pubsub(pubsub_backend="memory") as pubsub:
        consumers = [pubsub.create_consumer(topic, f"s{number}", Job) for number in range(3)]
        close, still_polling = Consumer.close, []

        def counting_close(consumer):
            still_polling.append(sum(not one.closed for one in consumers))
            close(consumer)

        monkeypatch.setattr(Consumer, "close", counting_close)
    assert still_polling == [0, 0, 0]


@in_event_loop
async def test_cancelled_receive_loses_nothing(topic):
    async with get_async_pubsub(pubsub_backend="memory") as pubsub:
        consumer = await pubsub.create_consumer(topic, "workers", Job)
        producer = await pubsub.create_producer(topic, Job)
        for number in range(20):
            waiting = asyncio.create_task(consumer.receive())
            await asyncio.sleep(0)
            waiting.cancel()
            await producer.send(Job(number))
            assert (await consumer.receive()).value() == Job(number)


@in_event_loop
async def test_concurrent_tasks_get_each_message_once(topic):
    async with get_async_pubsub(pubsub_backend="memory") as pubsub:
        consumer = await pubsub.create_consumer(topic, "workers", Job)
        producer = await pubsub.create_producer(topic, Job)
        receiving = asyncio.gather(*(consumer.receive() for _ in range(50)))
        await asyncio.gather(*(producer.send(Job(number)) for number in range(50)))
        assert sorted(message.value().number for message in await receiving) == list(range(50))


@in_event_loop
async def test_iteration_ends_when_the_consumer_is_closed(topic):
    async with get_async_pubsub(pubsub_backend="memory") as pubsub:
        await pubsub.ensure_topic(topic)
        assert await pubsub.topic_exists(topic)
        await (await pubsub.create_producer(topic, Job)).send(Job(1))
        consumer = await pubsub.create_consumer(topic, "workers", Job, "earliest")
        values = []
        async for message in consumer:
            values.append(message.value())
            await consumer.unsubscribe()
        assert values == [Job(1)]
        await pubsub.delete_topic(topic)
        assert not await pubsub.topic_exists(topic)


@in_event_loop
async def test_iteration_survives_a_timeout(topic):
    async with get_async_pubsub(pubsub_backend="memory") as pubsub:
        messages = aiter(await pubsub.create_consumer(topic, "workers", Job))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(messages), 0.01)
        await (await pubsub.create_producer(topic, Job)).send(Job(1))
        assert (await anext(messages)).value() == Job(1)


@in_event_loop
async def test_publisher_buffers_and_drains_in_order(memory, topic):
    consumer = memory.create_consumer(topic, "workers", Job)
    publisher = Publisher(memory, topic, Job, max_size=2, drain_timeout=WAIT_TIMEOUT_S)
    await publisher.send("a", Job(0))
    await publisher.send(None, Job(1))
    third = asyncio.create_task(publisher.send("c", Job(2)))
    await asyncio.sleep(0)
    assert not third.done()
    async with publisher:
        await third
        with pytest.raises(SchemaError):
            await publisher.send("d", Job("three"))
    messages = [receive(consumer) for _ in range(3)]
    assert [message.value().number for message in messages] == [0, 1, 2]
    assert [message.properties() for message in messages] == [{"id": "a"}, {}, {"id": "c"}]
    with pytest.raises(Closed):
        await publisher.send("e", Job(4))


@in_event_loop
async def test_subscriber_routes_by_id_and_acks_orphans(memory, topic):
    producer = memory.create_producer(topic, Job)
    async with Subscriber(memory, topic, "client", Job) as subscriber:
        mine = await subscriber.subscribe("mine")
        producer.send(Job(1), {"id": "nobody"})
        producer.send(Job(2), {"id": "mine"})
        assert await mine.get() == Job(2)
        everything = [await subscriber.subscribe_all(name) for name in "ab"]
        await subscriber.unsubscribe("mine")
        producer.send(Job(3), {"id": "mine"})
        assert [await queue.get() for queue in everything] == [Job(3), Job(3)]
        assert mine.empty()
    assert poll(memory.create_consumer(topic, "client", Job)) is None


@pytest.mark.parametrize(("strategy", "kept"), [("drop_oldest", [2, 3]), ("drop_new", [1, 2])])
@in_event_loop
async def test_subscriber_drops_when_a_recipient_is_full(memory, topic, strategy, kept):
    producer = memory.create_producer(topic, Job)
    async with Subscriber(memory, topic, "c", Job, 2, backpressure_strategy=strategy) as subscriber:
        slow, last = await subscriber.subscribe("slow"), await subscriber.subscribe("last")
        for number, recipient in enumerate(["slow", "slow", "slow", "last"], start=1):
            producer.send(Job(number), {"id": recipient})
        await last.get()
        assert [slow.get_nowait().number for _ in range(2)] == kept


@in_event_loop
async def test_blocked_subscriber_loses_nothing(memory, topic):
    async with Subscriber(memory, topic, "client", Job, max_size=1, drain_timeout=0) as subscriber:
        queue = await subscriber.subscribe_all("slow")
        send(memory, topic, *range(6))
        assert [(await queue.get()).number for _ in range(3)] == [0, 1, 2]
    assert queue.empty()
    assert take(memory.create_consumer(topic, "client", Job), 3) == [3, 4, 5]


async def filled(queue, count):
    while queue.qsize() < count:
        await asyncio.sleep(0.01)


@in_event_loop
async def test_subscriber_acks_only_what_every_recipient_has_taken(memory, topic):
    async with Subscriber(memory, topic, "client", Job) as subscriber:
        send(memory, topic, *range(4))
        await asyncio.sleep(0.1)  # without a recipient, the messages must wait
        quick, slow = [await subscriber.subscribe_all(name) for name in ("quick", "slow")]
        assert [(await quick.get()).number for _ in range(4)] == [0, 1, 2, 3]
        assert await slow.get() == Job(0)
    consumer = memory.create_consumer(topic, "client", Job)
    assert take(consumer, 3) == [1, 2, 3]
    assert poll(consumer) is None


@in_event_loop
async def test_values_of_a_recipient_that_leaves_are_delivered_again(memory, topic):
    async with Subscriber(memory, topic, "client", Job, retry_backoff_ms=0) as subscriber:
        first = await subscriber.subscribe_all("first")
        send(memory, topic, 1, 2)
        await filled(first, 2)
        assert await first.get() == Job(1)
        await subscriber.unsubscribe_all("first")
        assert await (await subscriber.subscribe_all("second")).get() == Job(2)
    assert poll(memory.create_consumer(topic, "client", Job)) is None


@in_event_loop
async def test_temporary_subscriber_leaves_its_values_in_the_queues(memory, topic):
    async with Subscriber(memory, topic, "c", Job, temporary=True, drain_timeout=0) as subscriber:
        queue = await subscriber.subscribe_all("slow")
        send(memory, topic, 1)
        await filled(queue, 1)
    assert queue.get_nowait() == Job(1)


@in_event_loop
async def test_subscribe_gives_each_caller_the_later_messages(memory, topic):
    send(memory, topic, 1)
    async with get_async_pubsub(pubsub_backend="memory") as pubsub:
        blocking, awaited = memory.subscribe(topic, Job), await pubsub.subscribe(topic, Job)
        other = memory.subscribe(topic, Job)
        send(memory, topic, 2)
        assert take(blocking) == take(other) == [2]
        assert (await awaited.receive()).value() == Job(2)
