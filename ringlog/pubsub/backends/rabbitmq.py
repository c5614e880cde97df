"""The RabbitMQ backend. A topic is a fanout exchange, and a subscription is a queue bound to it.

AMQP cannot list the queues of an exchange. So that `delete_topic` can find them, each topic has an
index queue with one message for each subscription. The queues of temporary subscriptions cannot be
deleted by another connection. They are bound to a second exchange, which outlives `delete_topic`
and is bound to the topic again when that is created.

During a disk or memory alarm, RabbitMQ stops reading from each connection that publishes. It does
not even notice that such a connection is closed, and stores its message after the alarm. So a
consumer publishes on a second connection, and a blocked connection is kept until the alarm ends.
"""

import contextlib
import queue
import re
import secrets
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pika
from pika import exceptions
from pika.adapters.utils.connection_workflow import AMQPConnectorException

from ringlog.client.clock import monotonic
from ringlog.client.runtime.signal_safe import RLock
from ringlog.pubsub.backend import (
    Backend,
    ChunkStore,
    Delivery,
    HeldBack,
    Receiver,
    Sender,
    Subscription,
)
from ringlog.pubsub.config import Config
from ringlog.pubsub.errors import LoginRefused, SubscriptionBusy
from ringlog.pubsub.names import Topic

_TIMEOUT_S = 10
_POLL_S = 0.02
_SHORT_TTL_MS = 300_000
_CHUNK_TTL_MS = 7 * 86_400_000
_MAX_HEADER_BYTES = 100_000
"""All headers must fit in one frame of 128 KB. The broker disconnects a client that sends more."""
_ACCESS_REFUSED, _PRECONDITION_FAILED = 403, 406
_ATTEMPT = "ringlog.attempt"
_ID_PREFIX = "ringlog-"
_ESCAPE = "ringlog."
_ROUTING_HEADER = re.compile(r"(?:ringlog\.)*B?CC")
"""RabbitMQ routes by the headers CC and BCC, so properties with those names get a prefix."""
_CLASSIC = {"x-queue-type": "classic"}
"""A virtual host may default to quorum queues, which drop a message after 20 deliveries."""


def _index(topic: Topic) -> str:
    return f"{topic.flat}:subscriptions"


def _relay(topic: Topic) -> str:
    return f"{topic.flat}:temporary"


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except exceptions.ChannelClosedByBroker as error:
        text = error.reply_text
        if error.reply_code == _ACCESS_REFUSED and "exclusive" in text:
            raise SubscriptionBusy(f"The subscription has another consumer: {text}") from error
        if error.reply_code in (_ACCESS_REFUSED, _PRECONDITION_FAILED):
            raise ValueError(f"RabbitMQ refused the request: {text}") from error
        raise


class _Connection:
    """A connection with one channel, on which the broker confirms each message."""

    def __init__(self, config: Config) -> None:
        login = pika.PlainCredentials(config.rabbitmq_username, config.rabbitmq_password)
        self._confirms: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._publishing = RLock()
        self._is_blocked = False
        self._unconfirmed: object = None
        """The `headers` of the message that was published last, until it is confirmed."""
        self._stopped_loops: list[tuple[threading.Thread, Any]] = []
        parameters = pika.ConnectionParameters(
            config.rabbitmq_host,
            config.rabbitmq_port,
            config.rabbitmq_vhost,
            login,
            blocked_connection_timeout=None,
        )
        try:
            self._connection = pika.Connection(parameters, self._on_closed, self._on_closed)
        except BaseException as error:
            self._close_loop()
            if "ACCESS_REFUSED" in repr(error):
                raise LoginRefused(
                    f"Check rabbitmq_username and rabbitmq_password: {error!r}"
                ) from error
            raise
        with self.closed_on_error():
            self._connection.add_on_connection_blocked_callback(self._on_alarm)
            self._connection.add_on_connection_unblocked_callback(self._on_alarm)
            self.channel = self._connection.channel()
            self.channel.confirm_delivery(self._confirms.put)

    def _on_alarm(self, _connection: object, frame: Any) -> None:
        self._is_blocked = isinstance(frame.method, pika.spec.Connection.Blocked)

    @contextlib.contextmanager
    def closed_on_error(self) -> Iterator[None]:
        try:
            with _translated_errors():
                yield
        except BaseException:
            self.close()
            raise

    def succeeds(self, request: Callable[[Any], object], unless: str = "NOT_FOUND") -> bool:
        """Make a request that may be refused, on a channel of its own, which a refusal closes."""
        channel = self._connection.channel()
        try:
            request(channel)
        except exceptions.ChannelClosedByBroker as error:
            if unless not in error.reply_text:
                raise
            return False
        channel.close()
        return True

    def has_exchange(self, name: str) -> bool:
        return self.succeeds(lambda channel: channel.exchange_declare(name, passive=True))

    def has_queue(self, name: str) -> bool:
        return self.succeeds(lambda channel: channel.queue_declare(name, passive=True))

    def declare_queue(self, name: str, arguments: Mapping[str, Any]) -> None:
        """Declare a durable queue. One that exists keeps its type."""
        self.succeeds(
            lambda ch: ch.queue_declare(name, durable=True, arguments={**_CLASSIC, **arguments}),
            unless="'x-queue-type'",
        )

    def declare_topic(self, topic: Topic) -> None:
        if not self.has_exchange(topic.flat):
            self.channel.exchange_declare(topic.flat, "fanout", durable=True)
            if self.has_exchange(_relay(topic)):
                self.channel.exchange_bind(_relay(topic), topic.flat)
        if topic.kind == "dlq":  # without a queue, the broker would drop the dead letters
            self._declare_queue(topic, topic.flat, {})

    def subscribe(self, subscription: Subscription) -> str:
        """Create the subscription's queue if necessary, and return its name."""
        topic, name = subscription.topic, subscription.flat
        self.declare_topic(topic)
        if subscription.temporary:
            self.channel.queue_declare(name, exclusive=True, arguments=_CLASSIC)
            self.channel.exchange_declare(_relay(topic), "fanout", durable=True)
            self.channel.queue_bind(name, _relay(topic), "")
            self.channel.exchange_bind(_relay(topic), topic.flat)
        elif topic.kind == "dlq":
            return topic.flat
        else:
            failover = subscription.consumer_type == "failover"
            self._declare_queue(topic, name, {"x-single-active-consumer": True} if failover else {})
        return name

    def _declare_queue(self, topic: Topic, name: str, arguments: dict[str, Any]) -> None:
        if not self.has_queue(name):
            self.declare_queue(_index(topic), {})
            self.publish("", _index(topic), name.encode(), {})
        self.declare_queue(name, arguments)
        self.channel.queue_bind(name, topic.flat, "")

    def get(self, name: str) -> tuple[Any, Any, bytes] | None:
        """Take one message from a queue, unacked."""
        found: Any = self.channel.basic_get(name)  # pika declares that it always returns None
        return None if found[0] is None else found

    def publish(
        self,
        exchange: str,
        key: str,
        body: bytes,
        headers: Mapping[str, str],
        timeout: float = _TIMEOUT_S,
        *,
        durable: bool = True,
        message_id: str | None = None,
    ) -> None:
        """Publish a message and wait for its confirmation.

        After `HeldBack`, a call with the same `headers` object only goes on waiting.
        """
        escaped = {
            _ESCAPE + name if _ROUTING_HEADER.fullmatch(name) else name: value
            for name, value in headers.items()
        }
        sizes = [(len(name.encode()), len(value.encode())) for name, value in escaped.items()]
        if any(n > 255 for n, _ in sizes) or sum(n + v + 6 for n, v in sizes) > _MAX_HEADER_BYTES:
            raise ValueError("RabbitMQ limits a property name to 255 bytes, and all to 100 KB.")
        properties = pika.BasicProperties(
            headers=escaped,
            message_id=message_id or _ID_PREFIX + uuid.uuid4().hex,
            delivery_mode=2 if durable else 1,
            expiration=None if durable else str(_SHORT_TTL_MS),
        )
        deadline = monotonic() + timeout
        with self._publishing, _translated_errors():
            if self._unconfirmed is not headers:
                if self._unconfirmed is not None:
                    self._wait_for_confirmation(deadline)
                self.channel.basic_publish(exchange, key, body, properties)
                self._unconfirmed = headers
            self._wait_for_confirmation(deadline)

    def _wait_for_confirmation(self, deadline: float) -> None:
        while monotonic() < deadline:
            with contextlib.suppress(queue.Empty):
                answer = self._confirms.get(timeout=_POLL_S).method
                self._unconfirmed = None
                if isinstance(answer, pika.spec.Basic.Ack):
                    return
                raise ConnectionError("RabbitMQ could not store the message.")
            self.check_open()
            if self._is_blocked:
                raise HeldBack("RabbitMQ has a disk or memory alarm, and takes no messages.")
        raise TimeoutError("RabbitMQ did not confirm the message.")

    def check_open(self) -> None:
        if not self.channel.is_open:
            # pika has no public way to ask why the broker closed a channel.
            reason = getattr(self.channel._channel, "_closing_reason", None)  # noqa: SLF001
            raise reason or ConnectionError("The connection to RabbitMQ was lost.")

    def close(self) -> None:
        self._connection.abort()
        self._close_loop()

    def _on_closed(self, connection: Any, _reason: object) -> None:
        self._stopped_loops.append((threading.current_thread(), connection.ioloop))

    def _close_loop(self) -> None:
        """Close the sockets of pika's event loop, which pika leaves to the garbage collector."""
        with contextlib.suppress(IndexError):
            thread, loop = self._stopped_loops.pop()
            thread.join()
            loop.close()


class _Sender(Sender):
    def __init__(self, config: Config, topic: Topic) -> None:
        self._topic = topic
        self._connection = _Connection(config)
        with self._connection.closed_on_error():
            self._connection.declare_topic(topic)

    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        if not self._connection.channel.is_open:
            raise ConnectionError("The connection to RabbitMQ was lost.")
        topic = self._topic
        self._connection.publish(topic.flat, "", body, properties, timeout, durable=topic.durable)

    def close(self) -> None:
        self._connection.close()


class _Chunks(ChunkStore):
    """A chunk is the only message of a queue that expires. Readers put it back."""

    def __init__(self, config: Config, topic: Topic) -> None:
        self._connection = _Connection(config)
        self._prefix = f"{topic.flat}:"

    def put(self, chunk: bytes, timeout: float) -> str:
        reference = str(secrets.randbelow(10**18))
        self._connection.declare_queue(self._prefix + reference, {"x-expires": _CHUNK_TTL_MS})
        deadline = monotonic() + timeout
        headers: dict[str, str] = {}
        while True:  # this connection ends with the call, so it waits for the alarm's end here
            with contextlib.suppress(HeldBack):
                left_s = deadline - monotonic()
                self._connection.publish("", self._prefix + reference, chunk, headers, left_s)
                return reference

    def get(self, reference: str) -> bytes:
        if not self._connection.has_queue(name := self._prefix + reference):
            return b""
        deadline = monotonic() + _TIMEOUT_S
        while (found := self._connection.get(name)) is None:
            if monotonic() > deadline:
                raise TimeoutError(f"Another consumer holds the chunk in {name}.")
            threading.Event().wait(_POLL_S)
        self._connection.channel.basic_reject(found[0].delivery_tag)
        return found[2]

    def close(self) -> None:
        self._connection.close()


class _Receiver(Receiver):
    """The broker pushes up to `prefetch` unacked messages. Further ones are pulled on demand."""

    def __init__(self, backend: Backend, subscription: Subscription) -> None:
        self._workers = backend.workers
        self._config = backend.config
        self._copier: _Connection | None = None
        self._copying = RLock()
        self._subscription = subscription
        self._window = min(subscription.prefetch, 0xFFFF)
        self._pushed: set[int] = set()
        self._arriving = RLock()
        self._pulling = threading.Event()
        self._inbox: queue.SimpleQueue[tuple[Any, Any, bytes]] = queue.SimpleQueue()
        self._connection = _Connection(backend.config)
        self._channel = channel = self._connection.channel
        self._broken = threading.Event()
        with self._connection.closed_on_error():
            self._queue = self._connection.subscribe(subscription)
            channel.basic_qos(prefetch_count=self._window)
            channel.add_on_cancel_callback(lambda _: self._broken.set())
            exclusive = subscription.consumer_type == "exclusive"
            channel.basic_consume(
                self._queue, self._on_message, exclusive=exclusive, consumer_tag=subscription.flat
            )

    def _on_message(self, _channel: object, method: Any, header: Any, body: bytes) -> None:
        with self._arriving:
            self._pushed.add(method.delivery_tag)
            self._inbox.put((method, header, body))

    def _pull(self) -> None:
        try:
            if (found := self._connection.get(self._queue)) is not None:
                self._inbox.put(found)
        except Exception:  # noqa: BLE001 `receive` reports it
            self._broken.set()
        finally:
            self._pulling.clear()

    def receive(self, timeout: float) -> Delivery | None:
        deadline = monotonic() + timeout
        while not self._broken.is_set() and self._channel.is_open:
            with self._arriving:
                full = len(self._pushed) >= self._window
                if full and not self._pulling.is_set() and self._inbox.empty():
                    self._pulling.set()
                    self._workers.call_later(0, self._pull)
            with contextlib.suppress(queue.Empty):
                return self._delivery(*self._inbox.get(timeout=min(timeout, _POLL_S)))
            if monotonic() >= deadline:
                return None
        raise ConnectionError("The queue was deleted or the connection to RabbitMQ was lost.")

    def _delivery(self, method: Any, header: Any, body: bytes) -> Delivery | None:
        properties = {}
        for name, value in (header.headers or {}).items():
            is_escaped = _ROUTING_HEADER.fullmatch(text := str(name))
            properties[text.removeprefix(_ESCAPE) if is_escaped else text] = str(value)
        attempt = properties.pop(_ATTEMPT, "")
        key = header.message_id if str(header.message_id).startswith(_ID_PREFIX) else None
        number = int(attempt) if attempt.isdecimal() else 1
        delivery = Delivery(body, properties, method.delivery_tag, number, key)
        # Without an id, its crashes cannot be counted.
        if key is None and method.redelivered and self._requeue(delivery, number):
            return None
        return delivery

    def ack(self, delivery: Delivery) -> None:
        self._pushed.discard(delivery.token)
        self._channel.basic_ack(delivery.token)
        if self._subscription.topic.qos == 2:  # acks have no reply, but the next request has
            self._channel.basic_qos(prefetch_count=self._window)

    def nack(self, delivery: Delivery) -> bool:
        return self._requeue(delivery, delivery.attempt + 1)

    def _requeue(self, delivery: Delivery, attempt: int) -> bool:
        """Queue a copy, because a classic queue does not count the deliveries of a message.

        Return False during an alarm. The first such copy still arrives when the alarm ends.
        """
        headers = {**delivery.properties, _ATTEMPT: str(attempt)}
        with self._copying:
            self._copier = self._copier or _Connection(self._config)
            try:
                self._copier.publish(
                    "", self._queue, delivery.body, headers, message_id=delivery.key
                )
            except HeldBack:
                return False
        self.ack(delivery)
        return True

    def close(self, *, unsubscribe: bool) -> None:
        with contextlib.closing(self._connection):
            with self._copying:
                if self._copier is not None:
                    self._copier.close()
            if unsubscribe and not self._subscription.temporary:
                self._channel.basic_cancel(self._subscription.flat)
                try:
                    self._channel.queue_delete(self._queue, if_unused=True)
                except exceptions.ChannelClosedByBroker as error:
                    raise SubscriptionBusy(
                        f"The subscription was not deleted: {error.reply_text}"
                    ) from error
                index = _index(self._subscription.topic)
                self._connection.declare_queue(index, {})
                while found := self._connection.get(index):  # closing puts the others back
                    if found[2] == self._queue.encode():
                        self._channel.basic_ack(found[0].delivery_tag)


class RabbitMQBackend(Backend):
    """Opens one connection for each producer and consumer."""

    transient_errors = (OSError, exceptions.AMQPError, AMQPConnectorException)
    max_body_bytes = 16_000_000

    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        return _Sender(self.config, topic)

    def open_receiver(self, subscription: Subscription) -> Receiver:
        return _Receiver(self, subscription)

    def open_chunks(self, topic: Topic) -> ChunkStore:
        return _Chunks(self.config, topic)

    def create_topic(self, topic: Topic) -> None:
        _Sender(self.config, topic).close()

    def delete_topic(self, topic: Topic) -> None:
        with contextlib.closing(_Connection(self.config)) as connection:
            connection.channel.exchange_delete(topic.flat)
            connection.declare_queue(_index(topic), {})
            while found := connection.get(_index(topic)):
                connection.channel.queue_delete(found[2].decode())
            connection.channel.queue_delete(_index(topic))
            connection.succeeds(
                lambda channel: channel.exchange_delete(_relay(topic), if_unused=True), "in use"
            )

    def topic_exists(self, topic: Topic) -> bool:
        with contextlib.closing(_Connection(self.config)) as connection:
            return connection.has_exchange(topic.flat)
