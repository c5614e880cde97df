"""The kombu transport. A durable queue is a topic with a `shared` group.

Messages are delivered only on the thread that drains the connection, or on Celery's event loop.
The threads that receive them wake it through a socket.
"""

import select
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import lru_cache
from queue import Empty
from typing import Any

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.utils.json import dumps, loads
from kombu.utils.uuid import uuid

from ringlog.celery.feed import Feed
from ringlog.celery.hub import POLL_S, QUEUE_CONFIG, Hub, Options, Payload
from ringlog.client import (
    DeadlineExceeded,
    DeliveryExpired,
    NoBrokerReachable,
    UnknownGroup,
    UnknownTopic,
)

PUBLISH_TIMEOUT_S = 30
MAX_PREFETCH = 500


@contextmanager
def _retried_by_kombu() -> Iterator[None]:
    """Report a timeout as a lost connection. Use this only where a repetition does no harm."""
    try:
        yield
    except DeadlineExceeded as error:
        raise NoBrokerReachable(error.cause, hint=error.hint) from error


class Channel(virtual.Channel):
    """Publishes to queues, and consumes from them."""

    supports_fanout = True
    do_restore = False  # the group delivers unacknowledged records again

    def __init__(self, connection: "Transport", **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._options, self._wake = connection.options, connection.wake
        self._settings = connection.client.transport_options
        self._durable: set[str] = connection.durable
        self._feeds: dict[str, Feed] = {}
        self._unacknowledged: set[str] = set()
        """The queues that are consumed without acks."""
        self._has_topic = lru_cache(maxsize=1_024)(self._find_topic)

    @property
    def _hub(self) -> Hub:
        return Hub.of(self._options)

    # -- Queues --

    def queue_declare(self, queue: str | None = None, **flags: Any) -> Any:
        """Create a queue. One that is exclusive or deleted automatically is transient."""
        name = queue or f"amq.gen-{uuid()}"
        with _retried_by_kombu():
            if flags.get("passive"):
                if name not in self._hub.mailboxes and not self._find_topic(name):
                    raise ChannelError(f"NOT_FOUND - no queue {name!r}", (50, 10), "", "404")
                return queue_declare_ok_t(name, self._size(name), 0)
            if flags.get("auto_delete") or flags.get("exclusive"):
                self._hub.bind(name, "", name, name.__eq__)
            else:
                partitions = self._settings.get("partitions", 1)
                self._hub.create(self._hub.topic_of(name), partitions, QUEUE_CONFIG)
                self._durable.add(name)
        return queue_declare_ok_t(name, 0, 0)

    def _queue_bind(self, exchange: str, key: str, pattern: str | None, queue: str) -> None:
        if queue in self._hub.mailboxes:
            kind, table = self.typeof(exchange), [(key or "", pattern, queue)]
            with _retried_by_kombu():
                self._hub.bind(
                    queue, exchange, key, lambda to: kind.lookup(table, exchange, to, None)
                )

    def _find_topic(self, queue: str) -> bool:
        return self._hub.topic_of(queue) in self._hub.admin.list_topics()

    def _size(self, queue: str) -> int:
        if (mailbox := self._hub.mailboxes.get(queue)) is not None:
            return len(mailbox.messages)
        admin, topic = self._hub.admin, self._hub.topic_of(queue)
        with suppress(UnknownGroup):
            if rows := admin.describe_group(topic).partitions:
                return sum(row.lag or 0 for row in rows)
        return sum(row.log_end - row.log_start for row in admin.describe_topic(topic).partitions)

    def _purge(self, queue: str) -> int:
        if (mailbox := self._hub.mailboxes.get(queue)) is not None:
            count = len(mailbox.messages)
            mailbox.messages.clear()
            return count
        admin, topic, count = self._hub.admin, self._hub.topic_of(queue), 0
        with suppress(UnknownTopic):
            count = self._hub.cancel_scheduled(topic)  # first, or one could fall due in between
            count += self._size(queue)
            for row in admin.describe_topic(topic).partitions:
                admin.delete_records(topic, row.partition, row.high_watermark + row.held_back)
        return count

    def queue_delete(self, queue: str, **flags: Any) -> None:
        """Delete a queue with its messages."""
        if flags.get("if_empty") and self._size(queue):
            return
        self.state.queue_bindings_delete(queue)
        for exchange in self.state.exchanges.values():  # so that it can be bound again
            exchange["table"] = [row for row in exchange["table"] if row[2] != queue]
        if self._hub.mailboxes.pop(queue, None) is None and queue in self._durable:
            self._durable.discard(queue)
            self._hub.forget(topic := self._hub.topic_of(queue))
            with suppress(UnknownTopic):
                self._hub.admin.delete_topic(topic)

    # -- Publishing --

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **_: Any) -> None:
        """Return once the message is stored. A timeout with an unknown outcome is not retried."""
        self._inplace_augment_message(message, exchange, routing_key)
        hub, value = self._hub, dumps(message)
        is_task, queues = "task" in message["headers"], self._lookup(exchange, routing_key)
        timeout = self._settings.get("publish_timeout", PUBLISH_TIMEOUT_S)
        with _retried_by_kombu():
            durable = [
                one for one in queues if one in self._durable or self._is_other(one, exchange)
            ]
            is_broadcast = bool(exchange) and self.typeof(exchange).type != "direct"
            route = hub.route(exchange, routing_key) if is_broadcast or not durable else None
        if is_task and not queues and self.typeof(exchange).type != "fanout":
            raise ChannelError(
                f"no queue is bound to exchange {exchange!r} with routing key {routing_key!r} in "
                "this process; add it to task_queues, or pass queue="
            )
        due = _due_time(message)
        for topic in map(hub.topic_of, durable):
            if due is None:
                hub.producer.send_and_wait(topic, value, timeout=timeout)
            else:
                hub.producer.schedule(topic, value, deliver_at=due).result(timeout)
        if route is not None and not (is_task and durable):
            hub.producer.send_and_wait(route[0], value, partition=route[1], timeout=timeout)

    def _is_other(self, queue: str, exchange: str) -> bool:
        """Return True for a durable queue that only another connection has declared."""
        return not exchange and queue not in self._hub.mailboxes and self._has_topic(queue)

    # -- Consuming --

    def basic_consume(self, queue: str, no_ack: bool, *args: Any, **kwargs: Any) -> None:
        """Start delivering a queue's messages to a callback."""
        super().basic_consume(queue, no_ack, *args, **kwargs)
        (self._unacknowledged.add if no_ack else self._unacknowledged.discard)(queue)
        if (mailbox := self._hub.mailboxes.get(queue)) is not None:
            mailbox.wake = self._wake
        else:
            self._feed(queue).start()
        self._wake()

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop delivering. Messages that were delivered can still be acknowledged."""
        feed = self._feeds.get(self._tag_to_queue.get(consumer_tag))
        super().basic_cancel(consumer_tag)
        if feed is not None and not self.closed:
            feed.stop()

    def _feed(self, queue: str) -> Feed:
        if queue not in self._feeds:
            with _retried_by_kombu():
                topic = self._hub.topic_of(queue)
                self._feeds[queue] = Feed(self._hub, topic, self._wanted, self._wake)
        return self._feeds[queue]

    def _wanted(self) -> int:
        """Return how many more records the prefetch count allows. Called by the feeds."""
        taken = sum(len(one.records) + len(one.held) for one in list(self._feeds.values()))
        count: int = self.qos.prefetch_count
        return min(MAX_PREFETCH, count - taken) if count else MAX_PREFETCH - self._waiting()

    def _waiting(self) -> int:
        return sum(len(one.records) for one in list(self._feeds.values()))

    def _next(self, queue: str) -> Payload | None:
        """Return a message that has arrived for a queue, if there is one."""
        if (feed := self._feeds.get(queue)) is None:
            mailbox = self._hub.mailboxes.get(queue)
            return mailbox.messages.popleft() if mailbox and mailbox.messages else None
        while feed.records:
            record, tag = feed.records[0], uuid()
            try:
                payload: Payload = loads(record.value)
                properties = payload["properties"]
                properties["delivery_tag"] = tag
                properties["delivery_info"]["redelivered"] = record.attempt > 1
            except (ValueError, KeyError, TypeError) as error:
                feed.consumer.reject(feed.records.popleft(), f"not a kombu message: {error!r}")
                feed.may_poll.set()
                continue
            if queue in self._unacknowledged:
                feed.consumer.ack(record)
            else:
                feed.held[tag] = record
            feed.records.popleft()  # only now, so that `_wanted` never misses it
            feed.may_poll.set()
            return payload
        return None

    def deliver_one(self) -> bool:
        """Pass one message to its callback, with the queues taking turns. Return False if none."""
        for queue in list(self._active_queues) if self.qos.can_consume() else ():
            if (payload := self._next(queue)) is not None:
                self._active_queues.remove(queue)
                self._active_queues.append(queue)
                self.connection.on_message_ready(self, payload, queue)
                return True
        return False

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        """Return one message, or None."""
        (self._unacknowledged.add if no_ack else self._unacknowledged.discard)(queue)
        return super().basic_get(queue, no_ack, **kwargs)

    def _get(self, queue: str, timeout: float | None = None) -> Payload:
        if queue not in self._hub.mailboxes:
            feed = self._feed(queue)
            feed.fetch_one(POLL_S if timeout is None else timeout)
        if (payload := self._next(queue)) is None:
            raise Empty
        return payload

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Finish a message."""
        del multiple
        self._settle(delivery_tag, lambda feed, record: feed.consumer.ack(record))

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Have a message delivered again, or make it a dead letter."""
        if requeue:
            self._settle(delivery_tag, lambda feed, one: feed.consumer.nack(one, 0, "requeued"))
        else:
            self._settle(delivery_tag, lambda feed, one: feed.consumer.reject(one, "rejected"))

    def _settle(self, tag: str, finish: Callable[[Feed, Any], object]) -> None:
        self.qos.ack(tag)
        for feed in list(self._feeds.values()):
            if (record := feed.held.pop(tag, None)) is not None:
                finish(feed, record)
        self._make_room()

    def basic_qos(self, *args: Any, **kwargs: Any) -> None:
        """Set the prefetch count."""
        super().basic_qos(*args, **kwargs)
        self._make_room()

    def _make_room(self) -> None:
        for feed in list(self._feeds.values()):
            feed.may_poll.set()
        if self._waiting() or self._active_queues - self._feeds.keys():
            self._wake()

    def close(self) -> None:
        """Close the channel. Its unacknowledged messages go to other workers."""
        super().close()
        while self._feeds:
            self._feeds.popitem()[1].close()


def _due_time(message: Payload) -> datetime | None:
    """Return a task's ETA, if it lies ahead and names its time zone."""
    with suppress(ValueError, TypeError):
        due = datetime.fromisoformat(message["headers"].get("eta"))
        if due.tzinfo is not None and due.timestamp() > time.time():
            return due
    return None


class Transport(virtual.Transport):
    """`ringlog://HOST:PORT[/PREFIX]`."""

    Channel = Channel
    default_port = 5555
    driver_type = driver_name = "ringlog"
    connection_errors = (*virtual.Transport.connection_errors, NoBrokerReachable, DeliveryExpired)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        given, host = client.transport_options, client.hostname or "127.0.0.1"
        address = f"{f'[{host}]' if ':' in host else host}:{client.port or self.default_port}"
        servers = given.get("bootstrap_servers", address)
        self.options = Options(
            servers if isinstance(servers, str) else ",".join(servers),
            given.get("credentials"),
            (client.virtual_host or "").strip("/") or "celery",
        )
        self.durable: set[str] = set()
        self._sockets: tuple[socket.socket, socket.socket] | None = None

    def establish_connection(self) -> Any:
        """Check that a broker answers."""
        with _retried_by_kombu():
            Hub.of(self.options).admin.describe_cluster()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Close all channels."""
        super().close_connection(connection)
        sockets, self._sockets = self._sockets, None
        for one in sockets or ():
            one.close()

    def wake(self) -> None:
        """Make the connection look for messages. Thread-safe."""
        if (sockets := self._sockets) is not None:
            with suppress(OSError):  # closed, or full of earlier calls
                sockets[1].send(b"\0")

    def _reader(self) -> socket.socket:
        if self._sockets is None:
            self._sockets = socket.socketpair()
            for one in self._sockets:
                one.settimeout(0)
        return self._sockets[0]

    def _deliver_one(self) -> bool:
        return any(channel.deliver_one() for channel in self.channels[::-1])

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message, or raise TimeoutError."""
        del connection
        reader, poll = self._reader(), select.poll()
        poll.register(reader, select.POLLIN)
        until_s = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one():
            if not poll.poll(
                None if until_s is None else max(0, until_s - time.monotonic()) * 1000
            ):
                raise TimeoutError
            reader.recv(4096)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Deliver messages on Celery's event loop."""
        del connection
        reader = self._reader()

        def on_readable() -> None:
            with suppress(BlockingIOError):
                reader.recv(4096)
            while self._deliver_one():
                pass

        loop.add_reader(reader.fileno(), on_readable)
        self.wake()
