"""A backend for tests that needs no broker. All connections of a process share its topics."""

import dataclasses
import threading
from collections import deque
from collections.abc import Mapping
from typing import Any

import msgspec

from ringlog.pubsub.backend import Backend, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.errors import SubscriptionBusy
from ringlog.pubsub.names import Topic

_HISTORY = 10_000
"""How many messages a topic keeps for new subscriptions that start at `earliest`."""


@dataclasses.dataclass
class _Queue:
    backlog: deque[Delivery]
    receivers: list[_Receiver] = dataclasses.field(default_factory=list)


class _Topic:
    def __init__(self) -> None:
        self.history: deque[Delivery] = deque(maxlen=_HISTORY)
        self.queues: dict[str, _Queue] = {}


_topics: dict[Topic, _Topic] = {}
_changed = threading.Condition()
"""Guards all state in this module."""


def _ensure(topic: Topic) -> _Topic:
    with _changed:
        if topic not in _topics:
            _topics[topic] = _Topic()
        return _topics[topic]


class _Sender(Sender):
    def __init__(self, topic: Topic) -> None:
        self._topic = topic

    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        delivery = Delivery(body, properties)
        with _changed:
            topic = _ensure(self._topic)
            topic.history.append(delivery)
            for queue in topic.queues.values():
                queue.backlog.append(delivery)
            _changed.notify_all()


class _Receiver(Receiver):
    def __init__(self, subscription: Subscription) -> None:
        self._subscription = subscription
        self._unacked: dict[Delivery, None] = {}
        with _changed:
            self._attach(from_start=subscription.initial_position == "earliest")

    def _attach(self, *, from_start: bool) -> None:
        wanted = self._subscription
        self._topic = _ensure(wanted.topic)
        backlog = deque(self._topic.history if from_start else ())
        self._queue = self._topic.queues.setdefault(wanted.name, _Queue(backlog))
        for other in self._queue.receivers:
            used_as = other._subscription.consumer_type  # noqa: SLF001 same class
            if used_as == "exclusive" or used_as != wanted.consumer_type:
                raise SubscriptionBusy(
                    f"Subscription {wanted.name!r} already has a consumer of type {used_as}. "
                    "Close it or use another subscription name."
                )
        self._queue.receivers.append(self)

    def _ready(self) -> bool:
        if _topics.get(self._subscription.topic, self._topic) is not self._topic:
            self._attach(from_start=True)  # the topic was deleted and created again
        active = self._subscription.consumer_type == "shared" or self._queue.receivers[0] is self
        return active and bool(self._queue.backlog)

    def receive(self, timeout: float) -> Delivery | None:
        with _changed:
            if not _changed.wait_for(self._ready, timeout):
                return None
            delivery = msgspec.structs.replace(self._queue.backlog.popleft(), token=self._queue)
            self._unacked[delivery] = None
            return delivery

    def ack(self, delivery: Delivery) -> None:
        with _changed:
            self._unacked.pop(delivery, None)

    def nack(self, delivery: Delivery) -> bool:
        with _changed:
            self.ack(delivery)
            retry = msgspec.structs.replace(delivery, attempt=delivery.attempt + 1)
            delivery.token.backlog.append(retry)
            _changed.notify_all()
        return True

    def close(self, *, unsubscribe: bool) -> None:
        name = self._subscription.name
        with _changed:
            self._queue.receivers.remove(self)
            for delivery in reversed(self._unacked):
                delivery.token.backlog.appendleft(delivery)
            _changed.notify_all()
            if unsubscribe and self._queue.receivers:
                raise SubscriptionBusy(f"Subscription {name!r} has other consumers. Close them.")
            if unsubscribe:
                del self._topic.queues[name]


class MemoryBackend(Backend):
    """Keeps topics in this process's memory."""

    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        _ensure(topic)
        return _Sender(topic)

    def open_receiver(self, subscription: Subscription) -> Receiver:
        return _Receiver(subscription)

    def create_topic(self, topic: Topic) -> None:
        _ensure(topic)

    def delete_topic(self, topic: Topic) -> None:
        with _changed:
            for queue in _topics.pop(topic, _Topic()).queues.values():
                queue.backlog.clear()

    def topic_exists(self, topic: Topic) -> bool:
        return topic in _topics
