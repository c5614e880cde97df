"""The interface that a backend adapter implements: blocking calls on raw bytes.

Everything else is shared by all backends: names, the codec, the duplicate filter, reconnecting,
the retry delay, the attempt limit, chunking and asyncio. An adapter can rely on these rules:

- When a call raises one of `Backend.transient_errors`, the front end closes that sender or receiver
  and opens a new one after a pause. It then repeats a failed `send`. It never passes a delivery to
  a receiver other than the one that returned it. `LoginRefused` also reaches the application.
- Reconnecting happens in the background, so it may be slow. `send` and `receive` must keep to their
  timeouts even if the broker is frozen.
- `Sender.send` and `Receiver.receive` are called by one thread at a time, but not always the same
  thread. `ack`, `nack` and `reject` may be called from other threads while `receive` waits.
  `Sender.close` may be called while `send` waits. `Receiver.close` never overlaps `receive`.
- Nothing calls the adapter while the application is busy, so the adapter must keep its own
  connections alive.
- Each delivery gets at most one of `ack`, `nack` and `reject`, in any order and after any delay.
  A `nack` or `reject` that returns False does not count.
  Deliveries on q0 topics and temporary subscriptions are acked at once and never nacked.
  `reject` is not called on temporary subscriptions.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import msgspec

from ringlog.pubsub.avro import Avro
from ringlog.pubsub.config import Config
from ringlog.pubsub.names import Topic, dead_letter_topic, flatten_subscription
from ringlog.pubsub.workers import Workers

ConsumerType = Literal["shared", "exclusive", "failover"]
Position = Literal["earliest", "latest"]


@dataclass(frozen=True)
class Subscription:
    """What a consumer asks for."""

    topic: Topic
    name: str
    """The user's name for it. A random suffix makes the name of a temporary one unique."""
    consumer_type: ConsumerType = "shared"
    initial_position: Position = "latest"
    """Where a new subscription starts. An existing one continues where it stopped."""
    temporary: bool = False
    """It has one consumer, and should disappear even if that consumer's process is killed."""
    max_attempts: int = 10
    """The front end calls `reject` instead of `nack` for a delivery with this `attempt`."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Further keywords of `create_consumer`. Ignore those that are meant for other backends."""
    listeners: list[Callable[[], None]] = field(default_factory=list, kw_only=True, compare=False)
    """What `notify` calls. They do not block."""
    state: dict[str, Any] = field(default_factory=dict)
    """A receiver can keep here what its replacement needs after a reconnection."""

    def __post_init__(self) -> None:
        for name, least in (("prefetch", 1), ("retry_backoff_ms", 0), ("ack_timeout_ms", 1)):
            value = self.options.get(name, least)
            if type(value) not in (int, int if name == "prefetch" else float) or value < least:
                raise ValueError(f"{name} must be an integer of {least} or more, not {value!r}.")

    @property
    def prefetch(self) -> int:
        """How many messages the receiver may reserve, besides those that it has returned."""
        return int(self.options.get("prefetch", 500 if self.temporary else 1))

    def retry_delay_s(self, attempt: int) -> float:
        """Return how long a message waits after this attempt has failed."""
        first_ms = self.options.get("retry_backoff_ms", 0 if self.temporary else 500)
        return float(min(first_ms * 2 ** min(attempt - 1, 20), max(first_ms, 30_000))) / 1000

    @property
    def flat(self) -> str:
        """A name that is unique across topics, for group ids, queue names and client ids."""
        return flatten_subscription(self.topic, self.name)

    def notify(self) -> None:
        """Report that a message may have become available, or that the receiver has closed."""
        for listener in self.listeners:
            listener()

    @property
    def dead_letters(self) -> Topic:
        """The topic that receives the messages that this subscription rejects."""
        return dead_letter_topic(self.topic, None if self.temporary else self.name)


class Delivery(msgspec.Struct, frozen=True, eq=False):
    """One received message."""

    body: bytes
    properties: Mapping[str, str]
    token: Any = None
    """Whatever the adapter needs to acknowledge the message."""
    attempt: int = 1
    """The number of this delivery, or always 1 if the broker does not count them."""
    key: str | None = None
    """Identifies the message across deliveries. Set it if `attempt` misses crashed consumers."""


class HeldBack(TimeoutError):
    """The broker is connected, but takes no messages for now. A new connection would not help."""


class Sender(ABC):
    """Sends to one topic."""

    @abstractmethod
    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        """Send a message and, unless the topic is q0, wait until the broker has stored it.

        Raises:
            TimeoutError: no confirmation came within about `timeout` seconds.
            HeldBack: the front end calls this sender again, with the same `properties` object.
            ValueError: the broker can never accept the message, for example because of its size.
        """

    def send_all(
        self,
        messages: Sequence[tuple[bytes, Mapping[str, str]]],
        on_done: Callable[[list[bool]], object],
    ) -> None:
        """Start sending bodies with their properties. Required with `Backend.shares_io`.

        It must not raise. `on_done` learns from any thread whether each message was stored. Those
        that were not, or that the list does not reach, are passed to `send` next.
        """
        raise NotImplementedError

    async def send_alone(self, body: bytes, properties: Mapping[str, str]) -> bool | None:  # noqa: ARG002 for subclasses
        """Make one attempt to send a message from the event loop, without blocking it.

        It must not raise. Return whether the message was stored, or None if it was not tried and
        should go to `send_all`.
        """
        return None

    def flush(self) -> None:  # noqa: B027 optional
        """Wait until buffered q0 messages have been sent."""

    def close(self) -> None:  # noqa: B027 optional
        """Release the sender's resources."""


class Receiver(ABC):
    """One consumer of a subscription."""

    has_timers: ClassVar[bool] = False
    """Whether the broker applies the retry delay and the ack timeout."""

    @abstractmethod
    def receive(self, timeout: float) -> Delivery | None:
        """Return the next message, or None after `timeout` seconds (0 to 0.25)."""

    @abstractmethod
    def ack(self, delivery: Delivery) -> None:
        """Mark a message as done. On a q2 topic, wait for the broker to confirm it if it can."""

    def nack(self, delivery: Delivery) -> bool:  # noqa: ARG002 optional
        """Have a message delivered again, to this subscription only, with the next `attempt`.

        Returns:
            False if the broker cannot. The front end then delivers it again from memory.
        """
        return False

    @property
    def notifies(self) -> bool:
        """Whether `Subscription.notify` will be called before `receive` has anything new."""
        return False

    def reject(self, delivery: Delivery, reason: str) -> bool:  # noqa: ARG002 optional
        """Let the broker move a message to `Subscription.dead_letters`.

        Returns:
            False if the broker has no such feature. The front end then sends a copy and acks.
        """
        return False

    @abstractmethod
    def close(self, *, unsubscribe: bool) -> None:
        """Disconnect, after sending pending acks. Unacknowledged messages are delivered again.

        With `unsubscribe`, also delete the subscription and its backlog. If other consumers prevent
        that, disconnect and raise `SubscriptionBusy`.
        """


class ChunkStore(ABC):
    """Keeps the chunks of large messages for at least seven days. One thread uses it."""

    @abstractmethod
    def put(self, chunk: bytes, timeout: float) -> str:
        """Store a chunk, and return a reference of at most 18 digits."""

    @abstractmethod
    def get(self, reference: str) -> bytes:
        """Return a chunk, or any other bytes if it is gone."""

    def keep(self, digest: str, chunks: Iterable[bytes]) -> None:  # noqa: B027 optional
        """Store a body without expiry, unless one with this digest has been kept."""

    def get_kept(self, digest: str) -> bytes:  # noqa: ARG002 optional
        """Return the body that `keep` stored, or any other bytes if there is none."""
        return b""

    @abstractmethod
    def close(self) -> None:
        """Release the store's resources."""


class Backend(ABC):
    """A connection to a broker. It must be thread-safe and should connect on first use."""

    shares_io: ClassVar[bool] = False
    """Whether senders have `send_all`, receivers notify, and only q2 acks wait for the broker."""
    transient_errors: ClassVar[tuple[type[Exception], ...]] = (ConnectionError, TimeoutError)
    """The errors that a new connection may cure."""
    max_body_bytes: ClassVar[int | None] = None
    """With `chunking_enabled`, a larger body goes to `open_chunks`. None if it is not needed."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.avro = Avro(config)
        self.workers = Workers()

    def map_topic(self, topic: Topic) -> object:
        """Return the broker's own name for a topic. Different topics must get different names."""
        return topic.flat

    @abstractmethod
    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        """Create the topic if necessary and return a sender."""

    @abstractmethod
    def open_receiver(self, subscription: Subscription) -> Receiver:
        """Create the topic and subscription if necessary and return a receiver.

        The subscription must receive every message that is sent after this call returns.

        Raises:
            SubscriptionBusy: the subscription is exclusive and has a consumer.
            ValueError: the backend does not support the requested kind of subscription.
        """

    def open_chunks(self, topic: Topic) -> ChunkStore:
        """Return the chunk store with this name. Required if `max_body_bytes` is set."""
        raise NotImplementedError

    @abstractmethod
    def create_topic(self, topic: Topic) -> None:
        """Create a topic. Do nothing if it exists."""

    @abstractmethod
    def delete_topic(self, topic: Topic) -> None:
        """Delete a topic with its messages and subscriptions. Do nothing if it does not exist."""

    @abstractmethod
    def topic_exists(self, topic: Topic) -> bool:
        """Return whether a topic exists."""

    def close(self) -> None:  # noqa: B027 optional
        """Disconnect. All senders and receivers have been closed before."""
