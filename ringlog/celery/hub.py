"""The clients that all of a process's connections to one cluster share, and its transient queues.

Replies, control commands and events are for queues that live only as long as their process. They
all travel through one topic. A process reads the partitions of its own queues from the moment it
declares them, and keeps their messages in memory.
"""

import hashlib
import logging
import os
import re
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar, NamedTuple

from kombu.utils.json import loads

from ringlog.client import (
    Admin,
    BatchProducer,
    ClientClosed,
    Consumer,
    RinglogError,
    TopicExists,
    TopicPartition,
)

TRANSIENT_PARTITIONS = 8
TRANSIENT_CONFIG = {"retention.ms": "3600000", "segment.ms": "3600000"}
QUEUE_CONFIG = {"retention.ms": "-1"}
"""A task never expires. Workers delete the finished ones with `Hub.trim`."""
CANCELS_AT_ONCE = 100_000
MAX_UNREAD = 100_000
"""The most messages that a transient queue keeps. The oldest is dropped first."""
POLL_S = 1.0

log = logging.getLogger("ringlog.celery")

Payload = dict[str, Any]
"""A message in the form of kombu's virtual transports."""


class Options(NamedTuple):
    """Where a transport's messages go."""

    servers: str
    credentials: str | None
    prefix: str


class Mailbox:
    """A transient queue."""

    def __init__(self) -> None:
        self.messages: deque[Payload] = deque(maxlen=MAX_UNREAD)
        self.bindings: dict[tuple[str, str], Callable[[str], object]] = {}
        """For each exchange and binding key, whether a routing key matches."""
        self.wake: Callable[[], None] = lambda: None


class Hub:
    """Thread-safe. It lasts as long as its process."""

    _hubs: ClassVar[dict[tuple[int, Options], "Hub"]] = {}

    def __init__(self, options: Options) -> None:
        self.options = options
        self.connection: dict[str, Any] = {
            "bootstrap_servers": options.servers,
            "credentials": options.credentials,
            "client_id": "ringlog-celery",
        }
        self.admin = Admin(**self.connection)
        self.producer = BatchProducer(**self.connection)
        self.mailboxes: dict[str, Mailbox] = {}
        self._topic = f"{options.prefix}-transient"
        self._created: set[str] = set()
        self._readers: set[int] = set()
        self._lock = threading.Lock()

    @classmethod
    def of(cls, options: Options) -> "Hub":
        """Return this process's hub."""
        key = (os.getpid(), options)
        return cls._hubs.get(key) or cls._hubs.setdefault(key, cls(options))

    def topic_of(self, queue: str) -> str:
        """Return the name of a durable queue's topic, which is also the id of its group."""
        name = re.sub(r"[^A-Za-z0-9._-]", "_", queue)[:80]
        if name != queue or queue != queue.lower():  # topic names must differ in more than case
            name += "-" + hashlib.blake2b(queue.encode(), digest_size=4).hexdigest()
        return f"{self.options.prefix}.{name}"

    def create(self, topic: str, partitions: int, config: dict[str, str]) -> str:
        """Create a topic unless it exists, and return its name."""
        if topic not in self._created:
            if topic not in self.admin.list_topics():  # which needs no right to create
                with suppress(TopicExists):
                    self.admin.create_topic(topic, partitions, config=config)
            self._created.add(topic)
        return topic

    def forget(self, topic: str) -> None:
        """Note that a topic has been deleted."""
        self._created.discard(topic)

    def trim(self, topic: str) -> None:
        """Delete the tasks that precede the oldest unfinished one."""
        try:
            for row in self.admin.describe_group(topic).partitions:
                if row.topic == topic and 0 <= row.log_start < row.committed:
                    self.admin.delete_records(topic, row.partition, row.committed)
        except ClientClosed:  # the program is exiting
            return
        except RinglogError as error:
            log.warning("cannot delete the finished tasks of topic %s: %s", topic, error)

    def cancel_scheduled(self, topic: str) -> int:
        """Cancel the tasks that wait for their time, and return their number."""
        count = 0
        while True:
            found = self.admin.list_scheduled(topic, CANCELS_AT_ONCE)
            for delivery in [self.producer.cancel_scheduled(topic, one.id) for one in found]:
                delivery.result()
            count += len(found)
            if len(found) < CANCELS_AT_ONCE:
                return count

    def route(self, exchange: str, routing_key: str) -> tuple[str, int]:
        """Return the topic and the partition of a transient message."""
        self.create(self._topic, TRANSIENT_PARTITIONS, TRANSIENT_CONFIG)
        return self._topic, zlib.crc32((exchange or routing_key).encode()) % TRANSIENT_PARTITIONS

    def bind(self, queue: str, exchange: str, key: str, matches: Callable[[str], object]) -> None:
        """Keep the matching messages for a transient queue, from now on."""
        where = TopicPartition(*self.route(exchange, key))
        with self._lock:
            self.mailboxes.setdefault(queue, Mailbox()).bindings[exchange, key] = matches
            if where.partition not in self._readers:
                reader = Consumer(**self.connection, auto_offset_reset="latest")
                reader.assign([where])
                threading.Thread(target=self._read, args=(reader,), daemon=True).start()
                self._readers.add(where.partition)

    def _read(self, reader: Consumer) -> None:
        while True:
            try:
                for record in reader.poll(POLL_S):
                    self._sort(loads(record.value))
            except ClientClosed:  # the program is exiting
                return
            except (RinglogError, ValueError, KeyError, TypeError) as error:
                log.warning("cannot read replies and control messages: %s", error)
                time.sleep(POLL_S)

    def _sort(self, payload: Payload) -> None:
        info = payload["properties"]["delivery_info"]
        exchange, routing_key = info["exchange"] or "", info["routing_key"] or ""
        for mailbox in list(self.mailboxes.values()):
            bindings = list(mailbox.bindings.items())
            if any(name == exchange and matches(routing_key) for (name, _), matches in bindings):
                mailbox.messages.append(payload)
                mailbox.wake()
