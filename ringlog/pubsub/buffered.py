"""`Publisher` and `Subscriber`: asyncio queues in front of a producer and behind a consumer."""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, Self, get_args

from ringlog._logs import contain_errors
from ringlog.client.aio import timers
from ringlog.pubsub.aio import AsyncConsumer, AsyncProducer, AsyncPubSub
from ringlog.pubsub.codec import Codec, Encoded
from ringlog.pubsub.errors import Closed
from ringlog.pubsub.sync import Message, PubSub

log = contain_errors(logging.getLogger(__name__))

Backpressure = Literal["block", "drop_oldest", "drop_new"]


class _Pump[T]:
    """Moves messages in a background task between `start` and `stop`."""

    def __init__(
        self,
        backend: PubSub | AsyncPubSub,
        topic: str,
        schema: type[T],
        max_size: int,
        drain_timeout: float,
    ) -> None:
        if max_size < 1:
            raise ValueError(f"max_size must be at least 1, not {max_size!r}.")
        self._backend = AsyncPubSub(backend) if isinstance(backend, PubSub) else backend
        self._topic = topic
        self._schema = schema
        self._max_size = max_size
        self._drain_timeout = drain_timeout
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        raise NotImplementedError

    async def stop(self) -> None:
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()


class Publisher[T](_Pump[T]):
    """Buffers up to `max_size` messages in memory and sends them in order in the background."""

    def __init__(
        self,
        backend: PubSub | AsyncPubSub,
        topic: str,
        schema: type[T],
        max_size: int = 10,
        *,
        drain_timeout: float = 5.0,
        **options: Any,
    ) -> None:
        super().__init__(backend, topic, schema, max_size, drain_timeout)
        self._codec = Codec(
            schema,
            convert_text=options.get("convert_text", False),
            check_every_value=options.get("check_every_value", False),
        )
        self._options = options
        self._buffer: asyncio.Queue[tuple[str | None, bytes]] = asyncio.Queue()
        self._room = asyncio.Semaphore(max_size)
        self._stopping = False
        self._failures: list[Exception] = []
        self._unsent = 0

    async def start(self) -> None:
        """Connect and start sending."""
        if self._task is None:
            codec: Any = Encoded(self._codec.schema)
            producer = await self._backend.create_producer(self._topic, codec, **self._options)
            self._stopping = False
            self._producer: AsyncProducer[bytes] = producer
            self._task = asyncio.create_task(self._send_buffered())

    async def send(self, id: str | None, item: T) -> None:  # noqa: A002 as in TrustGraph
        """Buffer a message with the property `id`, waiting while the buffer is full.

        Raises:
            SchemaError: a field has the wrong type.
            Closed: the publisher is stopping.
        """
        if not isinstance(id, str | None):
            raise TypeError(f"id must be a str or None, not {type(id).__name__}.")
        body = self._codec.encode(item)
        await self._room.acquire()
        if self._stopping:
            self._room.release()
            raise Closed("The publisher has been stopped and accepts no more messages.")
        self._unsent += 1
        self._buffer.put_nowait((id, body))

    async def _send_buffered(self) -> None:
        while True:
            request_id, body = await self._buffer.get()
            try:
                await self._producer.send(body, None if request_id is None else {"id": request_id})
                self._unsent -= 1
            except Exception as error:
                log.exception("Could not send a message to %s.", self._topic)
                self._failures = [error]
            self._room.release()
            self._buffer.task_done()

    async def stop(self) -> None:
        """Send what is buffered for up to `drain_timeout` seconds, then disconnect.

        Raises:
            RuntimeError: some messages were not confirmed. The text says how many.
        """
        self._stopping = True
        self._room.release()  # each waiting `send` wakes the next one
        task, self._task = self._task, None
        if task is not None:
            try:
                with contextlib.suppress(TimeoutError):
                    async with timers.timeout(self._drain_timeout):
                        await self._buffer.join()
            finally:
                task.cancel()
                await self._producer.close(timeout=0)
        if unsent := self._unsent:
            self._unsent = 0
            cause = self._failures[0] if self._failures else None
            raise RuntimeError(
                f"The broker did not confirm {unsent} message(s) to {self._topic}: "
                f"{cause or 'time ran out. Check the broker or raise drain_timeout.'}"
            ) from cause


@dataclass
class _Offer[T]:
    """A message whose value is in the recipients' queues."""

    message: Message[T]
    queues: int
    """How many queues still have the value."""
    is_taken: bool = False


class _Recipient[T](asyncio.Queue[T]):
    """A recipient's queue, which reports each offer that leaves it."""

    def __init__(self, max_size: int, on_left: Callable[[_Offer[T]], None]) -> None:
        super().__init__(max_size)
        self._on_left = on_left
        self._offers: deque[_Offer[T] | None] = deque()

    def offer(self, offer: _Offer[T]) -> None:
        super().put_nowait(offer.message.value())
        self._offers.append(offer)

    def put_nowait(self, item: T) -> None:  # a program may put a value of its own, to end a loop
        super().put_nowait(item)
        self._offers.append(None)

    def get_nowait(self) -> T:  # `get` also ends here
        value = super().get_nowait()
        if (offer := self._offers.popleft()) is not None:
            offer.is_taken = True
            self._on_left(offer)
        return value

    def withdraw(self) -> list[_Offer[T]]:
        """Remove the offers that were not taken, and return them."""
        offers = []
        for _ in range(self.qsize()):
            value = super().get_nowait()
            if (offer := self._offers.popleft()) is None:
                self.put_nowait(value)
            else:
                offers.append(offer)
            self.task_done()
        return offers


class Subscriber[T](_Pump[T]):
    """Distributes the messages of one subscription to queues in this process.

    A message is acknowledged once each of its recipients has taken the value from its queue.
    """

    def __init__(
        self,
        backend: PubSub | AsyncPubSub,
        topic: str,
        subscription: str,
        schema: type[T],
        max_size: int = 100,
        *,
        backpressure_strategy: Backpressure = "block",
        drain_timeout: float = 5.0,
        **options: Any,
    ) -> None:
        super().__init__(backend, topic, schema, max_size, drain_timeout)
        if backpressure_strategy not in get_args(Backpressure):
            raise ValueError(
                f"Unknown backpressure_strategy {backpressure_strategy!r}. "
                f"Valid values: {', '.join(get_args(Backpressure))}."
            )
        self._subscription = subscription
        self._strategy = backpressure_strategy
        self._options = options
        self._by_id: dict[str | None, _Recipient[T]] = {}
        self._for_all: dict[str, _Recipient[T]] = {}
        self._changed = asyncio.Event()
        self._is_durable = False
        """Whether the broker delivers again what is not acknowledged."""
        self._finished: asyncio.Queue[_Offer[T] | None] = asyncio.Queue()
        """The offers that wait for their answer. None ends the task that answers."""

    async def start(self) -> None:
        """Subscribe. Every message that is sent after this returns is distributed."""
        if self._task is None:
            self._consumer: AsyncConsumer[T] = await self._backend.create_consumer(
                self._topic, self._subscription, self._schema, **self._options
            )
            subscription = self._consumer.subscription
            self._is_durable = not subscription.temporary and subscription.topic.qos > 0
            self._answering = asyncio.create_task(self._answer())
            self._task = asyncio.create_task(self._distribute())

    async def subscribe(self, id: str) -> asyncio.Queue[T]:  # noqa: A002 as in TrustGraph
        """Return a queue for the values of the messages whose `id` property is `id`."""
        return self._by_id.setdefault(id, self._new_recipient())

    async def subscribe_all(self, id: str) -> asyncio.Queue[T]:  # noqa: A002 as in TrustGraph
        """Return a queue for the values of all messages. `id` names the recipient."""
        return self._for_all.setdefault(id, self._new_recipient())

    async def unsubscribe(self, id: str) -> None:  # noqa: A002 as in TrustGraph
        """Undo `subscribe`."""
        self._remove(self._by_id.pop(id, None))

    async def unsubscribe_all(self, id: str) -> None:  # noqa: A002 as in TrustGraph
        """Undo `subscribe_all`."""
        self._remove(self._for_all.pop(id, None))

    def _new_recipient(self) -> _Recipient[T]:
        self._changed.set()
        return _Recipient(self._max_size, self._on_left)

    def _remove(self, queue: _Recipient[T] | None) -> None:
        self._changed.set()
        if queue is not None and self._is_durable:
            for offer in queue.withdraw():
                self._on_left(offer)

    def _on_left(self, offer: _Offer[T]) -> None:
        self._changed.set()
        offer.queues -= 1
        if not offer.queues and self._is_durable:
            self._finished.put_nowait(offer)

    def _recipients(self, request_id: str | None) -> list[_Recipient[T]]:
        matching = [self._by_id[request_id]] if request_id in self._by_id else []
        return [*matching, *self._for_all.values()]

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    @property
    def _lacks_recipients(self) -> bool:
        return self._is_durable and not (self._by_id or self._for_all)

    def _is_blocked(self, request_id: str | None) -> bool:
        is_full = any(queue.full() for queue in self._recipients(request_id))
        return self._lacks_recipients or (is_full and self._strategy == "block")

    async def _distribute(self) -> None:
        try:
            while True:
                while self._lacks_recipients:
                    await self._wait_for_change()
                message = await self._consumer.receive()
                request_id = message.properties().get("id")
                while self._is_blocked(request_id):
                    await self._wait_for_change()
                # Without a taker, it is for an id that nobody waits for, or was dropped.
                if not self._offer(message, request_id) or not self._is_durable:
                    await self._consumer.acknowledge(message)
                while self._finished.qsize() > self._max_size:
                    await self._wait_for_change()
        except Closed:
            return
        except Exception:
            log.exception("The subscriber of %s has stopped.", self._topic)
            raise

    def _offer(self, message: Message[T], request_id: str | None) -> bool:
        """Put a value into its recipients' queues, and return True if any has room for it."""
        offer = _Offer(message, queues=0)
        for queue in self._recipients(request_id):
            if queue.full() and self._strategy == "drop_oldest":
                queue.get_nowait()
            if not queue.full():
                offer.queues += 1
                queue.offer(offer)
        return offer.queues > 0

    async def _answer(self) -> None:
        while (offer := await self._finished.get()) is not None:
            self._changed.set()
            with contextlib.suppress(Closed):  # the broker delivers it again
                if offer.is_taken:
                    await self._consumer.acknowledge(offer.message)
                else:
                    await self._consumer.negative_acknowledge(offer.message, "Its recipient left.")

    async def stop(self) -> None:
        """Disconnect. The values that were not taken leave the queues, and are delivered again.

        A temporary or q0 subscription cannot deliver them again. Its recipients get up to
        `drain_timeout` seconds to empty their queues.
        """
        task, self._task = self._task, None
        if task is None:
            return
        task.cancel()
        queues = [*self._by_id.values(), *self._for_all.values()]
        for queue in queues if self._is_durable else ():
            queue.withdraw()
        self._finished.put_nowait(None)
        try:
            await asyncio.wait([task])
            await self._answering
        finally:
            await self._consumer.close()
        if not task.cancelled():
            task.result()
        with contextlib.suppress(TimeoutError):
            async with timers.timeout(0 if self._is_durable else self._drain_timeout):
                while any(queue.qsize() for queue in queues):
                    await self._wait_for_change()
