"""The MQTT 5 backend. A subscription has one persistent session for each consumer.

A session's client id is the subscription's name and a member number. A consumer takes the lowest
number that is not in use, and so resumes the session of an earlier consumer. To mark its number as
used, it subscribes to a presence topic on a second connection, whose session is not kept. The reply
to a publish says whether a topic has subscribers.

The broker keeps giving a share of the messages to a session whose consumer has left. The other
consumers look for such sessions, end their subscriptions and receive what they hold.

Consumers subscribe with QoS 1 even to q2 topics. With QoS 2, the broker discards a message before
the application has processed it, so a crash would lose it.
"""

import contextlib
import dataclasses
import itertools
import json
import math
import queue
import re
import secrets
import socket
import threading
import uuid
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from paho.mqtt.client import DisconnectFlags, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

from ringlog.client.clock import monotonic
from ringlog.client.runtime.signal_safe import RLock
from ringlog.pubsub.backend import Backend, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.backends.mqtt_client import TOO_LARGE, Client
from ringlog.pubsub.config import Config
from ringlog.pubsub.errors import LoginRefused, SubscriptionBusy
from ringlog.pubsub.names import Topic, flatten

_TIMEOUT_S = 10
_MAX_UNACKED = 65_535
"""The most that MQTT allows. A broker may drop what it has to queue beyond this."""
_MAX_SHARED_OUT = 500
_ADOPT_INTERVAL_S = 2.0
_CLAIM_BITS = 16
_MAX_MEMBERS = 256
_MAX_PROPERTY_BYTES = 65_535
_FOREVER = 0xFFFFFFFF
_NO_SUBSCRIBERS, _QUOTA_EXCEEDED = 0x10, 0x97
_LOGIN_REFUSED = (0x86, 0x87, 0x8A)
_ATTEMPT = "ringlog.attempt"
_ESCAPED = "ringlog.escaped"
"""A JSON object of the properties that have characters which MQTT does not allow."""
_ID_PREFIX = "ringlog-"
_NONCHARACTERS = "".join(chr(plane << 16 | low) for plane in range(17) for low in (0xFFFE, 0xFFFF))
_DISALLOWED = re.compile(f"[\x00-\x1f\x7f-\x9f\ufdd0-\ufdef\ufeff{_NONCHARACTERS}]")


def _properties(packet: int, **values: object) -> Properties:
    properties = Properties(packet)  # type: ignore[no-untyped-call]  # paho omits the types
    for name, value in values.items():
        setattr(properties, name, value)
    return properties


def _path(config: Config, topic: Topic) -> str:
    parts = (topic.tenant, topic.namespace, topic.name)
    if config.pubsub_topic_names == "plain":
        if re.search(r"[+#]|^\$", path := "/".join(parts)) or _DISALLOWED.search(path):
            raise ValueError(
                f"MQTT does not allow the topic {path!r}. Remove +, #, control characters and a "
                "leading $, or set pubsub_topic_names to unique."
            )
        return path
    path = "/".join(flatten([part]) for part in parts)
    return path if topic.kind == "q1" else f"{path}/{topic.kind}"


def _escape(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    escaped = {n: v for n, v in headers.items() if n == _ESCAPED or _DISALLOWED.search(n + v)}
    pairs = [pair for pair in headers.items() if pair[0] not in escaped]
    if escaped:
        pairs.append((_ESCAPED, json.dumps(escaped)))
    for text in itertools.chain(*pairs):
        if len(text.encode()) > _MAX_PROPERTY_BYTES:
            raise ValueError(f"An MQTT property cannot exceed 64 KB: {text[:40]!r}")
    return pairs


def _unescape(pairs: list[tuple[str, str]]) -> dict[str, str]:
    headers = dict(pairs)
    with contextlib.suppress(KeyError, ValueError, AttributeError, RecursionError):
        escaped = json.loads(headers[_ESCAPED]).items()
        del headers[_ESCAPED]
        headers |= {name: str(value) for name, value in escaped}
    return headers


class _Connection:
    """A client whose requests wait for their replies. It never reconnects."""

    def __init__(
        self,
        config: Config,
        client_id: str = "",
        expiry_s: int = 0,
        *,
        resume: bool = False,
        on_message: Callable[[_Connection, MQTTMessage], None] = lambda *_: None,
    ) -> None:
        self._replies: queue.SimpleQueue[tuple[Any, ...]] = queue.SimpleQueue()
        self._requesting = RLock()
        self._acking = RLock()
        self.unacked: OrderedDict[int, Delivery | None] = OrderedDict()
        """By packet id, in the order of arrival. None if answered but behind an unanswered one."""
        self.client = client = Client(
            CallbackAPIVersion.VERSION2,
            client_id,
            protocol=MQTTProtocolVersion.MQTTv5,
            reconnect_on_failure=False,
            manual_ack=True,
        )
        client.username_pw_set(config.mqtt_username, config.mqtt_password)
        client.on_message = lambda _client, _data, message: on_message(self, message)
        client.on_connect = client.on_subscribe = client.on_publish = self._on_reply
        client.on_unsubscribe = client.on_disconnect = self._on_reply
        # The socket is a real one, which paho's narrower type does not show.
        client.on_socket_open = lambda _client, _data, sock: sock.setsockopt(  # type: ignore[attr-defined]
            socket.IPPROTO_TCP, socket.TCP_NODELAY, 1
        )
        limits = _properties(
            PacketTypes.CONNECT, SessionExpiryInterval=expiry_s, ReceiveMaximum=_MAX_UNACKED
        )
        # Without a clean start, Mosquitto restores even an expired session when it restarts.
        client.start(config.mqtt_host, config.mqtt_port, clean_start=not resume, properties=limits)
        try:
            flags, _, granted = self._reply()
        except BaseException:
            self.close()
            raise
        self.resumed: bool = flags.session_present
        self._max_qos: int = getattr(granted, "MaximumQoS", 2)
        self._max_bytes: int = getattr(granted, "MaximumPacketSize", (1 << 28) - 1)

    def _on_reply(
        self, _client: object, _data: object, about: object, reason: object, properties: object
    ) -> None:
        self._replies.put((about, reason[0] if isinstance(reason, list) else reason, properties))

    def _reply(self, timeout: float = _TIMEOUT_S) -> tuple[Any, ...]:
        try:
            about, reason, properties = self._replies.get(timeout=timeout)
        except queue.Empty:
            raise TimeoutError("The MQTT broker did not reply.") from None
        if reason.value == TOO_LARGE:
            raise ValueError("The message is too large. Raise the MQTT broker's size limit.")
        if reason.is_failure and isinstance(about, int) and reason.value != _QUOTA_EXCEEDED:
            raise ValueError(f"The MQTT broker refused the request: {reason}.")
        if reason.value in _LOGIN_REFUSED:
            raise LoginRefused(f"Check mqtt_username and mqtt_password. The broker said: {reason}.")
        if reason.is_failure or isinstance(about, DisconnectFlags):
            raise ConnectionError(f"The MQTT broker refused or closed the connection: {reason}.")
        return about, reason, properties

    def check_open(self) -> None:
        if not self.client.is_open:
            raise ConnectionError("The connection to the MQTT broker was lost.")

    def subscribe(self, *paths: str, qos: int = 0) -> None:
        # By default, each start of a consumer would get the topic's retained message again.
        options = SubscribeOptions(qos, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        with self._requesting:
            self.client.subscribe([(path, options) for path in paths])
            self._reply()

    def unsubscribe(self, *paths: str) -> None:
        with self._requesting:
            self.client.unsubscribe(list(paths))
            self._reply()

    def publish(self, path: str, qos: int, message: Delivery, timeout: float = _TIMEOUT_S) -> bool:
        """Publish a message, and return whether the topic may have subscribers."""
        if qos and not self._max_qos:
            raise ValueError("The MQTT broker allows only QoS 0. Raise its maximum QoS.")
        key = message.key or _ID_PREFIX + uuid.uuid4().hex
        properties = _properties(PacketTypes.PUBLISH, CorrelationData=key.encode())
        if message.properties:
            properties.UserProperty = _escape(message.properties)
        # The fixed header, the topic's length and the packet id take at most 9 bytes.
        packed = properties.pack()  # type: ignore[no-untyped-call]  # paho omits the types
        size = len(message.body) + len(path.encode()) + len(packed) + 9
        if size > self._max_bytes:
            raise ValueError(
                f"The message is too large: {size:,} bytes, and the MQTT broker's maximum packet "
                f"size is {self._max_bytes:,}."
            )
        with self._requesting:
            self.check_open()
            self.client.publish(path, message.body, min(qos, self._max_qos), properties=properties)
            return bool(self._reply(timeout)[1].value != _NO_SUBSCRIBERS)

    def has_subscribers(self, path: str) -> bool:
        return self.publish(path, 1, Delivery(b"", {}))

    def hold(self, packet_id: int, delivery: Delivery) -> None:
        with self._acking:
            self.unacked[packet_id] = delivery

    def ack(self, packet_id: int) -> None:
        """Ack a message once all earlier ones are acked, as MQTT-4.6.0-2 requires."""
        with self._acking:
            if packet_id in self.unacked:
                self.unacked[packet_id] = None
            while self.unacked and self.unacked[first := next(iter(self.unacked))] is None:
                del self.unacked[first]
                self.client.ack(first, 1)

    def holding_up_acks(self) -> list[Delivery]:
        """Return the unanswered messages that arrived before an answered one."""
        with self._acking:
            newest_first = itertools.dropwhile(bool, reversed(self.unacked.values()))
            return [delivery for delivery in newest_first if delivery][::-1]

    def close(self) -> None:
        self.client.stop()


class _Sender(Sender):
    def __init__(self, config: Config, topic: Topic) -> None:
        self._path, self._qos = _path(config, topic), topic.qos
        self._connection = _Connection(config)

    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        self._connection.publish(self._path, self._qos, Delivery(body, properties), timeout)

    def close(self) -> None:
        self._connection.close()


class _Receiver(Receiver):
    def __init__(self, backend: Backend, subscription: Subscription) -> None:
        self._config, self._workers = backend.config, backend.workers
        self._subscription = subscription
        self._kept = not subscription.temporary and subscription.topic.qos > 0
        self._shared = subscription.consumer_type == "shared"
        self._presence_path = f"$ringlog/{subscription.flat}"  # the wildcard # does not match $
        self._retry_path = f"ringlog/retry/{subscription.flat}"
        paths = (_path(self._config, subscription.topic), self._retry_path)
        self._filters = {False: paths, True: [f"$share/{subscription.flat}/{p}" for p in paths]}
        """By whether they are shared."""
        self._inbox: queue.SimpleQueue[tuple[Delivery, bool]] = queue.SimpleQueue()
        """Each message, and whether it is a redelivery."""
        self._session: _Connection | None = None
        self._adopted: dict[int, tuple[_Connection, list[str]]] = {}
        self._maintaining = RLock()
        self._maintain_at = monotonic() + (_ADOPT_INTERVAL_S if self._shared else 0)
        self._failure: Exception | None = None
        self._presence = _Connection(self._config, on_message=self._on_probe)
        try:
            if not self._join() and subscription.consumer_type != "failover":
                raise SubscriptionBusy(
                    f"Subscription {subscription.name!r} has no room for another consumer. Close "
                    "one, or use another subscription name."
                )
        except BaseException:
            self.close(unsubscribe=False)
            raise

    def _in_use(self, member: int) -> bool:
        return self._presence.has_subscribers(f"{self._presence_path}/{member}")

    def _claim(self, member: int) -> list[str]:
        """Take a member number, and return the subscriptions that mark it, or none if it is taken.

        Two consumers may find the number free at once. Each subscribes to one topic for each bit of
        a random value, and then probes the opposite bits, so at least one notices the other.
        """
        path = f"{self._presence_path}/{member}"
        while not self._in_use(member):
            bits = [secrets.randbits(1) for _ in range(_CLAIM_BITS)]
            marks = [path, *(f"{path}/{place}/{bit}" for place, bit in enumerate(bits))]
            self._presence.subscribe(*marks)
            opposites = (f"{path}/{place}/{1 - bit}" for place, bit in enumerate(bits))
            if not any(map(self._presence.has_subscribers, opposites)):
                return marks
            self._presence.unsubscribe(*marks)
            threading.Event().wait(secrets.randbelow(100) / 1000)
        return []

    def _connect(self, member: int) -> _Connection:
        client_id, expiry_s = f"{self._subscription.flat}.{member}", _FOREVER if self._kept else 0
        return _Connection(
            self._config, client_id, expiry_s, resume=self._kept, on_message=self._on_message
        )

    def _join(self) -> bool:
        member = next(filter(self._claim, range(_MAX_MEMBERS if self._shared else 1)), None)
        if member is None:
            return False
        self._session = session = self._connect(member)
        # Share only when necessary, because Mosquitto forgets shared subscriptions on restart.
        session.subscribe(*self._filters[self._shared], qos=min(self._subscription.topic.qos, 1))
        session.unsubscribe(*self._filters[not self._shared])  # left by a consumer of another type
        if self._shared and self._kept:
            session.subscribe(*(f"{self._presence_path}/{member}/{m}" for m in ("known", "unread")))
            self._presence.has_subscribers(f"{self._presence_path}/joined")
            self._presence.subscribe(f"{self._presence_path}/joined")
        return True

    def _on_probe(self, _: _Connection, message: MQTTMessage) -> None:
        if message.topic.endswith("/joined"):
            self._in_background(self._share_backlog)

    def _on_message(self, session: _Connection, message: MQTTMessage) -> None:
        if message.topic.startswith(self._presence_path):
            return
        headers = _unescape(getattr(message.properties, "UserProperty", []))
        attempt = headers.pop(_ATTEMPT, "")
        key = bytes(getattr(message.properties, "CorrelationData", b"")).decode(errors="replace")
        delivery = Delivery(
            bytes(message.payload),
            headers,
            (session, message.mid),
            int(attempt) if attempt.isdecimal() else 1,
            key if key.startswith(_ID_PREFIX) else None,
        )
        if message.qos:
            session.hold(message.mid, delivery)
        self._inbox.put((delivery, message.dup))

    def _in_background(self, call: Callable[[], object]) -> None:
        def run() -> None:
            with self._maintaining:
                try:
                    if self._failure is None:
                        call()
                except Exception as error:  # noqa: BLE001 `receive` raises it
                    self._failure = error

        self._workers.call_later(0, run)

    def _share_backlog(self) -> None:
        """Let the broker divide waiting messages again, now that there is another consumer."""
        with contextlib.suppress(queue.Empty):
            for _ in range(min(self._inbox.qsize(), _MAX_SHARED_OUT)):
                delivery = self._inbox.get_nowait()[0]
                self._requeue(delivery, delivery.attempt)

    def _maintain(self) -> None:
        if self._session is None:
            self._join()
        elif self._shared and self._kept:
            self._adopt()
        self._maintain_at = monotonic() + (_ADOPT_INTERVAL_S if self._session else 0.25)

    def _adopt(self) -> None:
        """Resume the sessions of consumers that left, and release those that are now empty."""
        for member, (session, marks) in list(self._adopted.items()):
            if not session.unacked:
                session.unsubscribe(f"{self._presence_path}/{member}/unread")
                if not session.unacked:  # the reply came after everything that the broker held
                    del self._adopted[member]
                    session.close()
                    self._presence.unsubscribe(*marks)
        for member in range(_MAX_MEMBERS):
            path = f"{self._presence_path}/{member}"
            if not self._presence.has_subscribers(f"{path}/known"):
                return
            if self._presence.has_subscribers(f"{path}/unread") and (marks := self._claim(member)):
                self._adopted[member] = (session := self._connect(member)), marks
                session.unsubscribe(*self._filters[True])

    def receive(self, timeout: float) -> Delivery | None:
        if self._failure is not None:
            raise self._failure
        for connection in (self._presence, self._session):
            if connection is not None:
                connection.check_open()
        if monotonic() >= self._maintain_at:
            self._maintain_at = math.inf
            self._in_background(self._maintain)
        try:
            delivery, again = self._inbox.get(timeout=timeout)
        except queue.Empty:
            return None
        delivery.token[0].check_open()
        if again and delivery.key is None:  # without an id, its crashes cannot be counted
            self._requeue(delivery, delivery.attempt)
            return None
        return delivery

    def ack(self, delivery: Delivery) -> None:
        session, packet_id = delivery.token
        session.ack(packet_id)

    def nack(self, delivery: Delivery) -> bool:
        self._requeue(delivery, delivery.attempt + 1)
        return True

    def _requeue(self, delivery: Delivery, attempt: int) -> None:
        """Replace a message with a copy on the retry topic."""
        headers = {**delivery.properties, _ATTEMPT: str(attempt)}
        self._presence.publish(
            self._retry_path, 1, msgspec.structs.replace(delivery, properties=headers)
        )
        self.ack(delivery)

    def close(self, *, unsubscribe: bool) -> None:
        with self._maintaining:
            self._failure = ConnectionError("The consumer was closed.")
            for session in filter(None, [self._session, *(s for s, _ in self._adopted.values())]):
                with contextlib.closing(session), contextlib.suppress(OSError, ValueError):
                    for delivery in session.holding_up_acks():
                        self._requeue(delivery, delivery.attempt)
            self._presence.close()
        if unsubscribe and not self._subscription.temporary:
            with contextlib.closing(_Connection(self._config)) as self._presence:
                if any(map(self._in_use, range(_MAX_MEMBERS))):
                    raise SubscriptionBusy(
                        f"Subscription {self._subscription.name!r} has other consumers. Close them."
                    )
            for member in itertools.count():
                client_id = f"{self._subscription.flat}.{member}"
                expiring = _Connection(self._config, client_id, resume=True)
                expiring.close()
                if not expiring.resumed:
                    break


class MqttBackend(Backend):
    """Opens one connection for each producer and two for each consumer."""

    transient_errors = (OSError,)

    def map_topic(self, topic: Topic) -> tuple[str, int]:
        return _path(self.config, topic), topic.qos

    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        if topic.kind == "dlq":  # without a subscription, the broker would drop the dead letters
            self.open_receiver(Subscription(topic, "all")).close(unsubscribe=False)
        return _Sender(self.config, topic)

    def open_receiver(self, subscription: Subscription) -> Receiver:
        if subscription.topic.kind == "dlq" and not subscription.temporary:
            subscription = dataclasses.replace(subscription, name="all", consumer_type="failover")
        return _Receiver(self, subscription)

    def create_topic(self, topic: Topic) -> None:
        """Do nothing, because every MQTT topic always exists."""

    def delete_topic(self, topic: Topic) -> None:
        raise NotImplementedError(
            f"MQTT cannot delete the topic {_path(self.config, topic)}. "
            "Unsubscribe its consumers instead."
        )

    def topic_exists(self, topic: Topic) -> bool:
        return True
