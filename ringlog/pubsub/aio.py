"""The asyncio pub/sub API. It runs the blocking API on threads, and has the same arguments.

If the backend shares I/O, no thread waits for messages or confirmations, so a few threads serve all
producers and consumers. With other backends, each has threads of its own.
"""

import asyncio
import functools
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Executor, Future
from typing import Any, Self

from ringlog.client.aio import timers
from ringlog.client.aio.iterators import Repeating
from ringlog.client.aio.waiting import WaiterSet
from ringlog.pubsub.backend import ConsumerType, Position
from ringlog.pubsub.errors import Closed
from ringlog.pubsub.names import Topic
from ringlog.pubsub.send_queue import SendQueue
from ringlog.pubsub.sync import POLL_S, Consumer, Message, Producer, PubSub, get_pubsub
from ringlog.pubsub.thread_pools import Serial, pools_for

_QUIET_S = 10.0
"""How often a consumer polls although its receiver has reported no change."""


class _Threaded:
    def __init__(self, threads: Executor) -> None:
        self._threads = threads

    async def _run[T](self, call: Callable[..., T], *args: object) -> T:
        """Run a call that completes even if the awaiting task is cancelled."""
        return await asyncio.shield(asyncio.wrap_future(self._threads.submit(call, *args)))

    async def close(self) -> None:
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncProducer[T](_Threaded):
    """Sends messages to one topic, in the order of the `send` calls."""

    def __init__(self, producer: Producer[T]) -> None:
        self._pools = pools_for(producer.backend)
        super().__init__(self._pools.slow)
        self._producer = producer
        self._queues: dict[asyncio.AbstractEventLoop, SendQueue] = {}

    async def send(
        self,
        message: T,
        properties: Mapping[str, str] | None = None,
        *,
        message_id: str | None = None,
    ) -> None:
        """Send a message. If the call is cancelled, the message may still be stored."""
        producer, loop = self._producer, asyncio.get_running_loop()
        encoded = producer.encode(message, properties, message_id)
        if (queue := self._queues.get(loop)) is None:
            batches = producer.backend.shares_io and producer.topic.qos > 0
            on_end = functools.partial(self._queues.pop, loop)
            queue = self._queues[loop] = SendQueue(
                producer, self._pools.quick, on_end, batches=batches
            )
        done = queue.put(*encoded)
        if producer.send_timeout is None or producer.topic.qos == 0:
            return await done
        try:
            if not await timers.wait([done], producer.send_timeout):
                return done.result()
        finally:
            done.cancel()
        raise TimeoutError(
            f"The broker did not confirm a message to {producer.topic.flat} in time. "
            "It may have been stored."
        )

    async def flush(self) -> None:
        """Wait until all earlier messages have been sent."""
        if queue := self._queues.get(asyncio.get_running_loop()):
            await queue.wait(None)
        await self._run(self._producer.flush)

    async def close(self, timeout: float = 30) -> None:
        """Give earlier `send` calls `timeout` seconds, then disconnect. The rest raise `Closed`."""
        loop = asyncio.get_running_loop()
        try:
            if queue := self._queues.get(loop):
                await queue.wait(timeout)
        finally:
            if queue := self._queues.get(loop):
                queue.abort()
            await self._run(self._producer.close)


class _Changes:
    """Tells waiting tasks that a consumer may have a message."""

    def __init__(self) -> None:
        self.has_changed = False
        self._waiters = WaiterSet()

    def notify(self) -> None:
        if not self.has_changed:
            self.has_changed = True
            self._waiters.wake()

    async def wait(self, timeout: float) -> None:
        def check() -> None:  # it runs once the task is registered, so no change is missed
            if self.has_changed:
                self._waiters.wake()

        await self._waiters.wait(timeout, check)


class AsyncConsumer[T](_Threaded):
    """Receives the messages of one subscription. `async for` iterates until it is closed.

    `AsyncPubSub.create_consumer` returns it. To read records, use `ringlog.client.AsyncConsumer`.
    """

    def __init__(self, consumer: Consumer[T]) -> None:
        self._poller, slow = pools_for(consumer.backend)
        self._answers = Serial(slow)  # so that `close` follows earlier acks
        super().__init__(self._answers)
        self._consumer = consumer
        self.subscription = consumer.subscription
        self._shares_io = consumer.backend.shares_io
        self._polling: asyncio.Future[Message[T] | Exception] | None = None
        self._changes = _Changes()
        consumer.subscription.listeners.append(self._changes.notify)

    async def receive(self) -> Message[T]:
        """Wait for the next message. Cancelling the call never loses one."""
        is_empty = False
        while True:
            if is_empty and self._shares_io and self._polling is None:
                await self._changes.wait(_QUIET_S if self._consumer.notifies else POLL_S)
            self._consumer.ensure_connected()
            if self._polling is None:
                self._polling = asyncio.wrap_future(self._poller.submit(self._poll))
            polling = self._polling
            result = await asyncio.shield(polling)
            is_empty = isinstance(result, TimeoutError)
            if self._polling is not polling:
                continue  # another task took this result
            self._polling = None
            if isinstance(result, Message):
                return result
            if not is_empty:
                raise result

    def _poll(self) -> Message[T] | Exception:
        """Return an error instead of raising it, since the caller may have been cancelled."""
        self._changes.has_changed = False
        try:
            return self._consumer.receive(0 if self._shares_io else POLL_S * 1000)
        except Exception as error:  # noqa: BLE001 `receive` raises it
            return error

    def __aiter__(self) -> AsyncIterator[Message[T]]:
        return Repeating(self._next_message)

    async def _next_message(self) -> Message[T]:
        try:
            return await self.receive()
        except Closed:
            raise StopAsyncIteration from None

    async def acknowledge(self, message: Message[T]) -> None:
        """Mark a message as processed."""
        if self._shares_io and self._consumer.subscription.topic.qos < 2 and self._answers.is_idle:
            self._consumer.acknowledge(message)  # it does not wait
        else:
            await self._run(self._consumer.acknowledge, message)

    async def negative_acknowledge(self, message: Message[T], reason: object = "") -> None:
        """Have a message delivered again, or dead-letter it after `max_attempts` deliveries."""
        await self._run(self._consumer.negative_acknowledge, message, reason)

    async def unsubscribe(self) -> None:
        """Close the consumer and delete its subscription."""
        await self._run(self._consumer.unsubscribe)

    async def close(self) -> None:
        """Disconnect. Unacknowledged messages are delivered again."""
        await self._run(self._consumer.close)


class AsyncPubSub(_Threaded):
    """A connection to a broker, from `get_async_pubsub`."""

    def __init__(self, pubsub: PubSub) -> None:
        super().__init__(pools_for(pubsub.backend, threads=8).slow)
        self._pubsub = pubsub

    async def create_producer[T](
        self,
        topic: str | Topic,
        schema: type[T],
        **options: Any,
    ) -> AsyncProducer[T]:
        """Return a producer. See `PubSub.create_producer`."""
        create = functools.partial(self._pubsub.create_producer, topic, schema, **options)
        return AsyncProducer(await self._create(create))

    async def create_consumer[T](
        self,
        topic: str | Topic,
        subscription: str,
        schema: type[T],
        initial_position: Position = "latest",
        consumer_type: ConsumerType = "shared",
        **options: Any,
    ) -> AsyncConsumer[T]:
        """Return a consumer that is ready. See `PubSub.create_consumer`."""

        def create() -> Consumer[T]:
            return self._pubsub.create_consumer(
                topic, subscription, schema, initial_position, consumer_type, **options
            )

        return AsyncConsumer(await self._create(create))

    async def subscribe[T](
        self, topic: str | Topic, schema: type[T], **options: Any
    ) -> AsyncConsumer[T]:
        """Return a consumer with a temporary subscription of its own."""
        return await self.create_consumer(topic, "subscriber", schema, temporary=True, **options)

    async def _create[Client: Producer[Any] | Consumer[Any]](
        self, create: Callable[[], Client]
    ) -> Client:
        """Close the new client if the call is cancelled, or it would keep its subscription busy."""

        def discard(done: Future[Client]) -> None:
            if not done.cancelled() and done.exception() is None:
                threading.Thread(target=done.result().close).start()

        future = self._threads.submit(create)
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            future.add_done_callback(discard)
            raise

    def map_topic(self, topic: str | Topic) -> object:
        """Return the broker's own name for a topic."""
        return self._pubsub.map_topic(topic)

    async def create_topic(self, topic: str | Topic) -> None:
        """Create a topic, unless it exists."""
        await self._run(self._pubsub.create_topic, topic)

    ensure_topic = create_topic

    async def delete_topic(self, topic: str | Topic) -> None:
        """Delete a topic with its messages and subscriptions, if it exists."""
        await self._run(self._pubsub.delete_topic, topic)

    async def topic_exists(self, topic: str | Topic) -> bool:
        """Return whether a topic exists."""
        return await self._run(self._pubsub.topic_exists, topic)

    async def close(self) -> None:
        """Close all producers and consumers, and disconnect."""
        await self._run(self._pubsub.close)


def get_async_pubsub(**config: object) -> AsyncPubSub:
    """Return an asyncio connection to the backend named by `pubsub_backend` (default: ringlog)."""
    return AsyncPubSub(get_pubsub(**config))
