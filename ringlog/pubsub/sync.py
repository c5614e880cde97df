"""The blocking pub/sub API, on top of any backend."""

import contextlib
import dataclasses
import itertools
import logging
import math
import threading
import uuid
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Self, get_args

import msgspec

from ringlog._logs import contain_errors
from ringlog.client.clock import monotonic
from ringlog.client.runtime.failure_watch import note_failure
from ringlog.client.runtime.signal_safe import RLock
from ringlog.pubsub import chunks
from ringlog.pubsub.attempts import AttemptLog
from ringlog.pubsub.avro import SchemaUnavailable
from ringlog.pubsub.backend import (
    Backend,
    ConsumerType,
    Delivery,
    HeldBack,
    Position,
    Receiver,
    Sender,
    Subscription,
)
from ringlog.pubsub.backends import load_backend
from ringlog.pubsub.best_effort import Outbox
from ringlog.pubsub.codec import Codec, codec_for
from ringlog.pubsub.config import Config, check_keywords
from ringlog.pubsub.duplicates import DuplicateFilter
from ringlog.pubsub.errors import Closed, LoginRefused, SchemaError, SubscriptionBusy
from ringlog.pubsub.link import Link
from ringlog.pubsub.names import Topic, parse_topic

log = contain_errors(logging.getLogger(__name__))


ID_PROPERTY = "ringlog.message.id"
REASON_PROPERTY = "ringlog.dlq.reason"
POLL_S = 0.25
"""The longest time that a backend waits for a message, and so that `close` waits for `receive`."""

_SEND_ATTEMPT_S = 60.0
_Q0_ATTEMPT_S = 10.0
_SCHEMA_RETRY_S = 2.0
_MAX_WAITING_BYTES = 64 << 20
"""A consumer takes no new messages while it holds this much for retries."""


class _Closing:
    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Message[T]:
    """A received message. `attempt` counts its deliveries, starting at 1."""

    def __init__(self, value: T, delivery: Delivery) -> None:
        self._value = value
        self._properties = dict(delivery.properties)
        self.message_id = self._properties.pop(ID_PROPERTY, None)
        self.attempt = delivery.attempt

    def value(self) -> T:
        """Return the content as an instance of the consumer's schema."""
        return self._value

    def properties(self) -> dict[str, str]:
        """Return the properties that the producer attached."""
        return self._properties


class Producer[T](_Closing):
    """Sends messages to one topic. Thread-safe."""

    def __init__(
        self,
        backend: Backend,
        topic: Topic,
        codec: Codec[T],
        send_timeout: float | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        self._backend = backend
        self._topic = topic
        self._chunking = bool((options or {}).get("chunking_enabled"))
        self._encode = backend.avro.encoder(topic, codec)
        self._transient = backend.transient_errors
        self._timeout = math.inf if send_timeout is None else send_timeout
        self.backend, self.topic, self.send_timeout = backend, topic, send_timeout
        self._sending = RLock()
        self._link = Link(
            f"producer for {topic.flat}",
            lambda: backend.open_sender(topic, options or {}),
            lambda sender: sender.close(),
            backend.workers,
        )
        self._outbox = Outbox(backend.workers, self._send_once) if topic.qos == 0 else None

    @property
    def closed(self) -> bool:
        """Whether the producer has been closed."""
        return self._link.closed.is_set()

    def send(
        self,
        message: T,
        properties: Mapping[str, str] | None = None,
        *,
        message_id: str | None = None,
        cancelled: threading.Event | None = None,
    ) -> None:
        """Send a message and wait until the broker has stored it, reconnecting as necessary.

        A q0 message is sent in the background, and is dropped if the connection fails.

        Args:
            message: An instance of the schema.
            properties: String metadata.
            message_id: The id by which q2 consumers detect duplicates. The default is random.
            cancelled: Set this event from another thread to stop retrying.

        Raises:
            SchemaError: a field has the wrong type. Nothing was sent.
            ValueError: the message is too large.
            LoginRefused: the broker no longer accepts the login.
            TimeoutError: `send_timeout` passed. The message may have been stored.
        """
        self.send_encoded(*self.encode(message, properties, message_id), cancelled)

    def send_all(
        self,
        messages: Sequence[tuple[bytes, Mapping[str, str]]],
        on_done: Callable[[list[bool]], object],
    ) -> None:
        """Make one attempt to send results of `encode`, without waiting. For the asyncio API."""
        whole = list(itertools.takewhile(lambda each: not self._needs_chunks(each[0]), messages))
        if (sender := self._link.current) is None or not whole:
            on_done([])
        else:
            sender.send_all(whole, on_done)

    async def send_alone(self, body: bytes, properties: Mapping[str, str]) -> bool | None:
        """See `Sender.send_alone`. For the asyncio API."""
        if (sender := self._link.current) is None or self._needs_chunks(body):
            return None
        return await sender.send_alone(body, properties)

    def _needs_chunks(self, body: bytes) -> bool:
        return self._chunking and len(body) > (self._backend.max_body_bytes or math.inf)

    def encode(
        self, message: T, properties: Mapping[str, str] | None, message_id: str | None
    ) -> tuple[bytes, dict[str, str]]:
        """Return the body and the properties to send. This is the first half of `send`."""
        body = self._encode(message)
        headers = dict(properties or {})
        if message_id is not None:
            headers[ID_PROPERTY] = message_id
        elif self._topic.qos == 2:
            headers[ID_PROPERTY] = uuid.uuid4().hex
        for item in headers.items():
            if not all(isinstance(text, str) for text in item):
                raise TypeError(f"Property names and values must be str, but got {item!r}.")
        if self._chunking and len(body) > chunks.MAX_MESSAGE_BYTES:
            raise ValueError(
                f"The encoded message has {len(body):,} bytes, and the limit with chunking is "
                f"{chunks.MAX_MESSAGE_BYTES:,}. Split it into several messages."
            )
        return body, headers

    def send_encoded(
        self, body: bytes, headers: Mapping[str, str], cancelled: threading.Event | None
    ) -> None:
        """Send a result of `encode`. This is the second half of `send`."""
        if self._outbox is None:
            self._send_confirmed(body, headers, cancelled)
        else:
            self._link.check_open()
            self._outbox.put(body, headers)

    def _send_confirmed(
        self, body: bytes, headers: Mapping[str, str], cancelled: threading.Event | None
    ) -> None:
        deadline = monotonic() + self._timeout
        error: Exception = TimeoutError("The broker did not answer.")
        while True:
            pause_s, wait_s = 0.0, min(POLL_S, max(deadline - monotonic(), 0))
            if self._sending.acquire(timeout=wait_s):
                try:
                    if (sender := self._link.get_within(wait_s)) is not None:
                        self._transmit(sender, body, headers, deadline)
                        return
                except HeldBack as failure:
                    error, pause_s = failure, POLL_S
                except self._transient as failure:
                    error, pause_s = failure, self._link.failed(failure)
                    if isinstance(error, LoginRefused):
                        raise
                finally:
                    self._sending.release()
            if monotonic() + pause_s >= deadline or (cancelled and cancelled.is_set()):
                raise TimeoutError(
                    f"The broker did not confirm a message to {self._topic.flat} in time. "
                    f"It may have been stored. Last error: {error!r}"
                ) from error
            self._link.closed.wait(pause_s)

    def _send_once(self, body: bytes, headers: Mapping[str, str]) -> float:
        """Send a q0 message. Return 0, or after a failure how long to pause."""
        try:
            try:
                self._transmit(self._link.get(), body, headers, monotonic() + _Q0_ATTEMPT_S)
            except self._transient as error:
                return self._link.failed(error)
        except Closed:
            return POLL_S
        return 0

    def _transmit(
        self, sender: Sender, body: bytes, headers: Mapping[str, str], deadline: float
    ) -> None:
        def remaining_s() -> float:
            return min(_SEND_ATTEMPT_S, max(deadline - monotonic(), 0.01))

        if self._needs_chunks(body):
            reference = chunks.store(self._backend, self._topic, body, remaining_s)
            body, headers = b"", {**headers, chunks.CHUNKS_PROPERTY: reference}
        sender.send(body, headers, remaining_s())
        self._link.succeeded()

    def flush(self) -> None:
        """Wait until buffered messages have been sent. Only q0 messages are ever buffered."""
        if self._outbox is not None:
            self._outbox.flush()
        if (sender := self._link.current) is not None:
            with contextlib.suppress(*self._transient):
                sender.flush()

    def close(self) -> None:
        """Flush and disconnect. A `send` that is still retrying raises `Closed`."""
        self.flush()
        if (sender := self._link.close()) is not None:
            with contextlib.suppress(*self._transient):
                sender.close()


@dataclasses.dataclass(eq=False)
class _Unacked:
    """A message that the application holds."""

    delivery: Delivery
    filter_id: str | None
    copies: list[tuple[Receiver, Delivery]]
    """What the broker is waiting to hear about: the delivery, and any q2 duplicates of it."""

    @property
    def size(self) -> int:
        """About how much memory it takes."""
        return len(self.delivery.body) + 1024


_consumers: weakref.WeakValueDictionary[int, Consumer[Any]] = weakref.WeakValueDictionary()


def open_subscriptions() -> list[tuple[str, str, dict[Message[Any], Any]]]:
    """Return the name that each open consumer was given, its topic and its unanswered messages.

    `idempotent` finds the subscription of a message among them. Other threads change the messages.
    """
    found = []
    for reference in _consumers.valuerefs():
        if (consumer := reference()) is not None and not consumer.closed:
            name = consumer.subscription.name
            if consumer.subscription.temporary:
                name = name.rpartition("-")[0]  # without its random suffix
            topic = consumer.subscription.topic.flat
            found.append((name, topic, consumer._unacked))  # noqa: SLF001 a class of this module
    return found


class Consumer[T](_Closing):
    """Receives the messages of one subscription. Thread-safe, and iterable until closed."""

    def __init__(
        self, backend: Backend, subscription: Subscription, schema: type[T], acked: DuplicateFilter
    ) -> None:
        self._backend = backend
        self._subscription = subscription
        self.backend, self.subscription = backend, subscription
        self._codec = codec_for(schema)
        self._transient = backend.transient_errors + (SubscriptionBusy,)
        self._acked = acked
        self._scope = (subscription.topic.flat, subscription.name)
        if subscription.topic.qos == 2:
            acked.open()
        self._receiving = RLock()
        self._lock = RLock()
        self._unacked: dict[Message[T], _Unacked] = {}
        self._unacked_by_id: dict[str, _Unacked] = {}
        self._waiting: dict[_Unacked, None] = {}
        """Nacked messages whose retry delay has not passed."""
        self._waiting_bytes = 0
        self._returning = RLock()
        self._local_retries: deque[_Unacked] = deque()
        config = backend.config
        self._attempts = AttemptLog(
            config.pubsub_state_dir, config.pubsub_backend, subscription.flat
        )
        self._reconnect_at = 0.0
        self._dead_letters: Producer[bytes] | None = None
        self._link = Link(
            f"consumer of {subscription.flat}",
            lambda: backend.open_receiver(subscription),
            lambda receiver: receiver.close(unsubscribe=False),
            backend.workers,
        )
        _consumers[id(self)] = self

    @property
    def closed(self) -> bool:
        """Whether the consumer has been closed."""
        return self._link.closed.is_set()

    @property
    def notifies(self) -> bool:
        """Whether the subscription's listeners will hear of the next message."""
        receiver = self._link.current
        return receiver is not None and not self._link.connecting and receiver.notifies

    def ensure_connected(self) -> None:
        """Raise `Closed` if the consumer is closed. An open consumer is always subscribed."""
        self._link.check_open()

    def receive(self, timeout_millis: float | None = 2000) -> Message[T]:
        """Return the next message, reconnecting as necessary. A timeout of None waits forever.

        Raises:
            TimeoutError: no message arrived in time.
            Closed: the consumer was closed before or during the call.
            LoginRefused: the broker no longer accepts the login.
        """
        deadline = monotonic() + (math.inf if timeout_millis is None else timeout_millis / 1000)
        while True:
            self._link.check_open()
            wait_s = min(POLL_S, max(deadline - monotonic(), 0))
            if self._receiving.acquire(timeout=wait_s):
                try:
                    if (message := self._poll(wait_s)) is not None:
                        return message
                finally:
                    self._receiving.release()
            if monotonic() >= deadline:
                raise TimeoutError(f"No message arrived within the timeout of {timeout_millis} ms.")

    def __iter__(self) -> Iterator[Message[T]]:
        with contextlib.suppress(Closed):
            while True:
                yield self.receive(None)

    def _poll(self, wait_s: float) -> Message[T] | None:
        try:
            if (pause_s := self._reconnect_at - monotonic()) > 0:
                self._link.closed.wait(min(pause_s, wait_s))
                return None
            if self._local_retries:
                return self._retry(self._local_retries.popleft())
            if self._waiting_bytes >= _MAX_WAITING_BYTES:
                self._link.closed.wait(wait_s)
                return None
            if (receiver := self._link.get_within(wait_s)) is None:
                return None
            delivery = receiver.receive(min(wait_s, POLL_S / 5) if self._waiting else wait_s)
            self._link.succeeded()
            if delivery is None:
                return None
            if delivery.key is not None:
                attempt = max(delivery.attempt, self._attempts.get(delivery.key) + 1)
                delivery = msgspec.structs.replace(delivery, attempt=attempt)
            return self._admit(delivery, [(receiver, delivery)])
        except self._transient as error:
            self._reconnect_at = monotonic() + self._link.failed(error)
            if isinstance(error, LoginRefused):
                raise
            return None

    def _retry(self, entry: _Unacked) -> Message[T] | None:
        """Deliver a message again from memory, unless the broker does so after a reconnection."""
        copies = self._live_copies(entry)
        if not copies and not self._subscription.temporary:
            return None
        delivery = msgspec.structs.replace(entry.delivery, attempt=entry.delivery.attempt + 1)
        return self._admit(delivery, copies)

    def _admit(
        self, delivery: Delivery, copies: list[tuple[Receiver, Delivery]]
    ) -> Message[T] | None:
        """Turn a delivery into a message, unless it is malformed, a duplicate or exhausted."""
        qos = self._subscription.topic.qos
        filter_id = delivery.properties.get(ID_PROPERTY) if qos == 2 else None
        entry = _Unacked(delivery, filter_id, copies)
        if (message := self._decode(entry)) is None:
            return None
        if qos == 0 or self._subscription.temporary:
            self._ack_copies(entry)
        if qos == 0:
            return message
        if filter_id is not None and not self._claim_id(filter_id, entry):
            return None
        self._unacked[message] = entry
        if not self._subscription.temporary:
            self._attempts.set(delivery.key, delivery.attempt)
            self._start_ack_timer(message, copies[0][0])
        return message

    def _claim_id(self, filter_id: str, entry: _Unacked) -> bool:
        """Note that the application holds a q2 message, or handle a duplicate and return False."""
        with self._lock:
            if filter_id in self._unacked_by_id:
                # This may be a redelivery of the very message that the application holds, so
                # acking it now could lose the message. It gets the same answer as the first copy.
                self._unacked_by_id[filter_id].copies += entry.copies
                return False
            if not self._acked.contains(*self._scope, filter_id):
                self._unacked_by_id[filter_id] = entry
                return True
        log.info("The %s skipped a duplicate of message %r.", self._link.name, filter_id)
        self._ack_copies(entry)
        return False

    def _decode(self, entry: _Unacked) -> Message[T] | None:
        """Return the message, or dead-letter it if it is malformed or has had all its attempts."""
        failures = entry.delivery.attempt - 1
        # It gets one attempt more than the limit, because one crash need not be its fault.
        if failures > self._subscription.max_attempts:
            self._dead_letter(entry, f"No consumer finished it in {failures} attempts.")
            return None
        try:
            entry.delivery = chunks.load(self._backend, self._subscription.topic, entry.delivery)
            value = self._backend.avro.decode(self._codec, entry.delivery.body)
            return Message(value, entry.delivery)
        except SchemaUnavailable as error:
            log.warning("The %s is waiting for a schema: %s", self._link.name, error)
            entry.delivery = msgspec.structs.replace(entry.delivery, attempt=failures)
            self._local_retries.appendleft(entry)
            self._reconnect_at = monotonic() + _SCHEMA_RETRY_S
            self._backend.workers.call_later(_SCHEMA_RETRY_S + 0.1, self._subscription.notify)
            return None
        except SchemaError as error:
            self._dead_letter(entry, str(error))
            return None
        except self._transient:
            if self._subscription.temporary:  # the broker will not deliver it again
                entry.delivery = msgspec.structs.replace(entry.delivery, attempt=failures)
                self._local_retries.appendleft(entry)
            raise

    def _start_ack_timer(self, message: Message[T], receiver: Receiver) -> None:
        timeout_ms = self._subscription.options.get("ack_timeout_ms")
        if timeout_ms is None or receiver.has_timers:
            return
        reference = weakref.ref(message)

        def expire() -> None:
            if (unanswered := reference()) is not None:
                with contextlib.suppress(Closed):
                    self.negative_acknowledge(unanswered, f"No answer within {timeout_ms} ms.")

        self._backend.workers.call_later(timeout_ms / 1000, expire)

    def acknowledge(self, message: Message[T]) -> None:
        """Mark a message as processed. Only the first answer to a message counts."""
        if entry := self._take(message, processed=True):
            try:  # `_redelivered_on_failure` would take as long as the ack
                self._ack_copies(entry)
            except self._transient as error:
                self._reconnect(error)

    def negative_acknowledge(self, message: Message[T], reason: object = "") -> None:
        """Have a message delivered again after a delay, or dead-letter it after `max_attempts`."""
        note_failure(message, "nack")
        if (entry := self._take(message)) is None:
            return
        with self._redelivered_on_failure():
            if message.attempt >= self._subscription.max_attempts:
                self._dead_letter(entry, str(reason) or f"Failed {message.attempt} times.")
                return
            with self._lock:
                self._waiting[entry] = None
                self._waiting_bytes += entry.size
            delay_s = self._subscription.retry_delay_s(message.attempt)
            if not delay_s or any(receiver.has_timers for receiver, _ in entry.copies):
                self._return(entry)
            else:
                self._backend.workers.call_later(delay_s, lambda: self._return_when_due(entry))

    def _return_when_due(self, entry: _Unacked) -> None:
        with contextlib.suppress(Closed), self._redelivered_on_failure():
            self._return(entry)

    def _return(self, entry: _Unacked) -> None:
        """End a nacked message's wait. The broker redelivers it if it can, to any consumer."""
        with self._returning:
            with self._lock:
                if entry not in self._waiting:
                    return
                del self._waiting[entry]
                self._waiting_bytes -= entry.size
            entry.copies = [copy for copy in self._live_copies(entry) if not copy[0].nack(copy[1])]
            if entry.copies or self._subscription.temporary:
                self._local_retries.append(entry)
                self._subscription.notify()

    def _take(self, message: Message[T], *, processed: bool = False) -> _Unacked | None:
        if not isinstance(message, Message):
            raise TypeError(f"Expected the Message from receive(), not {type(message).__name__}.")
        self._link.check_open()
        if self._subscription.topic.qos < 2:
            return self._unacked.pop(message, None)  # atomic, so only one answer gets the entry
        with self._lock:
            entry = self._unacked.get(message)
            if entry is not None and entry.filter_id is not None:
                if processed:
                    self._acked.add(*self._scope, entry.filter_id)
                del self._unacked_by_id[entry.filter_id]
            return self._unacked.pop(message, None)

    def _live_copies(self, entry: _Unacked) -> list[tuple[Receiver, Delivery]]:
        """Remove and return the copies, except those whose connection has since been replaced."""
        copies, entry.copies = entry.copies, []
        return [copy for copy in copies if copy[0] is self._link.current]

    def _ack_copies(self, entry: _Unacked) -> None:
        for receiver, delivery in self._live_copies(entry):
            receiver.ack(delivery)
        self._attempts.set(entry.delivery.key, 0)

    @contextlib.contextmanager
    def _redelivered_on_failure(self) -> Iterator[None]:
        """Replace the connection if an answer fails, so that the broker redelivers the message."""
        try:
            yield
        except self._transient as error:
            self._reconnect(error)

    def _reconnect(self, error: Exception) -> None:
        with self._receiving:
            self._reconnect_at = monotonic() + self._link.failed(error)

    def _dead_letter(self, entry: _Unacked, reason: str) -> None:
        target = self._subscription.dead_letters
        reason = reason.encode(errors="replace").decode()
        log.warning("Moving a message to the dead-letter topic %s: %s", target.flat, reason)
        entry.copies = self._live_copies(entry)
        first = None if self._subscription.temporary else next(iter(entry.copies), None)
        if first is not None and first[0].reject(first[1], reason):
            del entry.copies[0]
        else:
            with self._lock:
                if self._dead_letters is None:
                    options = {"chunking_enabled": True}
                    self._dead_letters = Producer(self._backend, target, Codec(bytes), 30, options)
            properties = {**entry.delivery.properties, REASON_PROPERTY: reason[:256]}
            self._dead_letters.send(entry.delivery.body, properties)
        self._ack_copies(entry)

    def unsubscribe(self) -> None:
        """Close the consumer and delete its subscription, including any backlog.

        Raises:
            SubscriptionBusy: the subscription has other consumers, and was not deleted.
        """
        with self._receiving:
            self._link.get()
            self._close(unsubscribe=True)

    def close(self) -> None:
        """Disconnect. Unacknowledged messages are delivered again."""
        with contextlib.suppress(*self._backend.transient_errors):
            self._close(unsubscribe=self._subscription.temporary)

    def _close(self, *, unsubscribe: bool) -> None:
        self._link.closed.set()
        if self._dead_letters is not None:
            self._dead_letters.close()
        with self._receiving, self._returning:
            with contextlib.suppress(*self._transient):
                for entry in list(self._waiting):
                    self._return(entry)
            for entry in list(self._unacked.values()):  # closing is not a failed attempt
                if self._live_copies(entry):
                    self._attempts.set(entry.delivery.key, entry.delivery.attempt - 1)
            if (receiver := self._link.close()) is not None:
                receiver.close(unsubscribe=unsubscribe)
                if unsubscribe and self._subscription.topic.qos == 2:
                    self._acked.forget(*self._scope)


_PRODUCER_OPTIONS = ("send_timeout", "convert_text", "check_every_value", "chunking_enabled")
_CONSUMER_OPTIONS = (
    *("initial_position", "consumer_type", "temporary", "max_attempts"),
    *("prefetch", "retry_backoff_ms", "ack_timeout_ms"),
)


class PubSub(_Closing):
    """A connection to a broker, from `get_pubsub`. Thread-safe."""

    def __init__(self, config: Config) -> None:
        config.check_login()
        self.backend = self._backend = load_backend(config.pubsub_backend)(config)
        self._acked = DuplicateFilter(config.pubsub_state_dir, config.pubsub_backend)
        self._lock = RLock()
        self._clients: list[Producer[Any] | Consumer[Any]] = []
        self._closed = False

    def create_producer[T](
        self,
        topic: str | Topic,
        schema: type[T],
        *,
        send_timeout: float | None = None,
        convert_text: bool = False,
        check_every_value: bool = False,
        **options: object,
    ) -> Producer[T]:
        """Create the topic if necessary and return a producer.

        Args:
            topic: The topic's name.
            schema: The dataclass of the messages, or `bytes`.
            send_timeout: How many seconds `send` keeps retrying. The default is no limit.
            convert_text: Accept a `str` in a `bytes` field and the reverse, as UTF-8.
            check_every_value: Refuse a message whose JSON does not read back equal.
            **options: `chunking_enabled=True` allows messages above the broker's size limit.
        """
        check_keywords("producer option", options, _PRODUCER_OPTIONS)
        codec = codec_for(schema, convert_text=convert_text, check_every_value=check_every_value)
        with self._connected() as backend:
            producer = Producer(backend, parse_topic(topic), codec, send_timeout, options)
        return self._track(producer)

    def create_consumer[T](
        self,
        topic: str | Topic,
        subscription: str,
        schema: type[T],
        initial_position: Position = "latest",
        consumer_type: ConsumerType = "shared",
        *,
        temporary: bool = False,
        max_attempts: int = 10,
        **options: object,
    ) -> Consumer[T]:
        """Create the topic and subscription if necessary and return a consumer that is ready.

        Args:
            topic: The topic's name.
            subscription: Consumers that use the same name share the messages.
            schema: The dataclass of the messages, or `bytes`.
            initial_position: Where a new subscription starts.
            consumer_type: How the consumers of the subscription share its messages.
            temporary: Use a private subscription that ends with this consumer. Consumers of
                `response` and `notify` topics always do.
            max_attempts: Dead-letter a message that has failed this many times.
            **options: `prefetch`, `retry_backoff_ms` and `ack_timeout_ms`.

        Raises:
            SubscriptionBusy: the subscription is exclusive and has a consumer.
        """
        check_keywords("consumer option", options, _CONSUMER_OPTIONS)
        parsed = parse_topic(topic)
        _check_choice("initial_position", initial_position, get_args(Position))
        _check_choice("consumer_type", consumer_type, get_args(ConsumerType))
        if type(subscription) is not str or not subscription:
            raise ValueError(f"subscription must be a non-empty str, not {subscription!r}.")
        check_max_attempts(max_attempts)
        if temporary := temporary or parsed.broadcast:
            subscription, consumer_type = f"{subscription}-{uuid.uuid4().hex}", "exclusive"
        wanted = Subscription(
            parsed, subscription, consumer_type, initial_position, temporary, max_attempts, options
        )
        with self._connected() as backend:
            consumer = Consumer(backend, wanted, schema, self._acked)
        return self._track(consumer)

    def subscribe[T](self, topic: str | Topic, schema: type[T], **options: Any) -> Consumer[T]:
        """Return a consumer with a temporary subscription of its own. See `create_consumer`."""
        return self.create_consumer(topic, "subscriber", schema, temporary=True, **options)

    def map_topic(self, topic: str | Topic) -> object:
        """Return the broker's own name for a topic."""
        return self._backend.map_topic(parse_topic(topic))

    def create_topic(self, topic: str | Topic) -> None:
        """Create a topic, unless it exists."""
        with self._connected() as backend:
            backend.create_topic(parse_topic(topic))

    ensure_topic = create_topic

    def delete_topic(self, topic: str | Topic) -> None:
        """Delete a topic with its messages and subscriptions, if it exists."""
        parsed = parse_topic(topic)
        with self._connected() as backend:
            backend.delete_topic(parsed)
        if parsed.qos == 2:
            self._acked.forget(parsed.flat)

    def topic_exists(self, topic: str | Topic) -> bool:
        """Return whether a topic exists."""
        with self._connected() as backend:
            return backend.topic_exists(parse_topic(topic))

    def close(self) -> None:
        """Close all producers and consumers, and disconnect."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        with contextlib.ExitStack() as stack:
            stack.callback(self._acked.close)
            stack.callback(self._backend.close)
            stack.callback(self._backend.workers.close)
            for client in self._clients:
                if isinstance(client, Consumer):
                    # Each `close` waits for a poll to end. This lets all polls end together.
                    client._link.closed.set()  # noqa: SLF001  a class of this module
                stack.callback(client.close)

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Backend]:
        """Report a failed connection as `ConnectionError`, whichever library the backend uses."""
        if self._closed:
            raise Closed("The pub/sub connection is closed. Create a new one.")
        try:
            yield self._backend
        except LoginRefused, SchemaUnavailable:
            raise
        except self._backend.transient_errors as error:
            name = self._backend.config.pubsub_backend
            raise ConnectionError(
                f"Cannot reach the {name} broker. Check that it is running and that the "
                f"{name}_* settings are right. The error was: {error}"
            ) from error

    def _track[Client: Producer[Any] | Consumer[Any]](self, client: Client) -> Client:
        with self._lock:
            if not self._closed:
                self._clients = [*(other for other in self._clients if not other.closed), client]
                return client
        client.close()
        raise Closed("The pub/sub connection is closed. Create a new one.")


def check_max_attempts(max_attempts: int) -> None:
    """Raise `ValueError` unless every backend supports this attempt limit."""
    if max_attempts not in range(1, 1001):
        raise ValueError(f"max_attempts must be from 1 to 1000, not {max_attempts!r}.")


def _check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ValueError(f"Unknown {name} {value!r}. Valid values: {', '.join(choices)}.")


def get_pubsub(**config: object) -> PubSub:
    """Return a blocking connection to the backend named by `pubsub_backend` (default: ringlog)."""
    return PubSub(Config.load(config))
