"""Transient queues, which live only as long as their process.

Replies, control commands and events all travel through one topic. A process reads the partitions of
its own queues from the moment it declares them, and keeps their messages in memory.

Celery declares a reply queue for every thread and never deletes it, and results may never be read.
Both the queues and their messages are therefore limited, and the least recently used go first.
"""

import threading
import time
import zlib
from collections import Counter, OrderedDict, deque
from contextlib import suppress
from weakref import WeakSet

from ringlog.celery.bindings import Binding
from ringlog.celery.link import Link, log
from ringlog.celery.payload import MALFORMED, decode, priority_step
from ringlog.celery.waker import Waker
from ringlog.client import (
    ClientClosed,
    Consumer,
    Record,
    RinglogError,
    StaleTopic,
    TopicPartition,
    UnknownTopic,
)
from ringlog.client.consumer.shared_consumer import SharedConsumer
from ringlog.client.runtime.log_throttle import LogThrottle

PARTITIONS = 8
CONFIG = {"retention.ms": "3600000", "segment.ms": "3600000"}
MAX_MAILBOXES = 10_000
POLL_S = 1.0


def _address(exchange: str, routing_key: str) -> str:
    return exchange or routing_key


def _partition(address: str) -> int:
    return zlib.crc32(address.encode()) % PARTITIONS


class _Mailbox:
    def __init__(self) -> None:
        self.values: dict[int, deque[bytes]] = {}
        """By priority. None of them is empty."""
        self.bindings: set[Binding] = set()
        self.listeners: WeakSet[Waker] = WeakSet()
        """Weak, because Celery does not close the connection of a thread that ends."""

    def pop(self) -> bytes:
        priority = min(self.values)
        value = self.values[priority].popleft()
        if not self.values[priority]:
            del self.values[priority]
        return value


class Mailboxes:
    """The transient queues of a process. Thread-safe."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._topic = f"{link.options.prefix}-transient"
        self._is_created = False
        self._lock = threading.RLock()
        """Guards the queues. Reentrant, as Celery cancels consumers from a finalizer."""
        self._mailboxes: OrderedDict[str, _Mailbox] = OrderedDict()
        self._bindings: dict[str, set[Binding]] = {}
        """By address."""
        self._bindings_per_partition: Counter[int] = Counter()
        self._unread_bytes = 0
        self._warnings = LogThrottle()
        self._reader_lock = threading.Condition()
        """Guards the reader's assignment. Taken before `_lock`, and held during requests."""
        self._reader: Consumer | None = None
        self._positions: dict[int, int] = {}
        """The next offset of each assigned partition."""

    def __contains__(self, queue: str) -> bool:
        return queue in self._mailboxes

    def publish(self, exchange: str, routing_key: str, value: bytes) -> None:
        """Send a message to the matching transient queues of all processes."""
        partition = _partition(_address(exchange, routing_key))
        offset = self._store(partition, value)
        if self.matching(exchange, routing_key):  # so that a process finds what it has just sent
            with self._reader_lock:
                self._reader_lock.wait_for(
                    lambda: self._positions.get(partition, 0) > offset, POLL_S
                )

    def _store(self, partition: int, value: bytes) -> int:
        link = self._link
        if self._is_created:
            with suppress(UnknownTopic, StaleTopic):
                return link.store(self._topic, value, partition)
        link.create(self._topic, PARTITIONS, CONFIG)
        self._is_created = True
        return link.store(self._topic, value, partition)

    def bind(self, binding: Binding) -> None:
        """Keep the matching messages from now on. This creates the queue if necessary."""
        address = _address(binding.exchange, binding.key)
        with self._lock:
            if binding in self._bindings.get(address, ()):
                self._mailboxes.move_to_end(binding.queue)
                return
        self._link.connect()
        with self._reader_lock:
            self._start_reading(_partition(address))
            with self._lock:
                self._drop_idle_mailbox()
                mailbox = self._mailboxes.setdefault(binding.queue, _Mailbox())
                if binding not in mailbox.bindings:
                    mailbox.bindings.add(binding)
                    self._bindings.setdefault(address, set()).add(binding)
                    self._bindings_per_partition[_partition(address)] += 1

    def unbind(self, binding: Binding) -> None:
        """Stop keeping the matching messages."""
        address = _address(binding.exchange, binding.key)
        with self._lock:
            if binding in self._bindings.get(address, ()):
                self._mailboxes[binding.queue].bindings.remove(binding)
                self._bindings_per_partition[_partition(address)] -= 1
                self._bindings[address].remove(binding)
                if not self._bindings[address]:
                    del self._bindings[address]

    def matching(self, exchange: str, key: str) -> set[str]:
        """Return the queues of this process that get the messages with a routing key."""
        with self._lock:
            bindings = self._bindings.get(_address(exchange, key), ())
            return {one.queue for one in bindings if one.exchange == exchange and one.matches(key)}

    def listen(self, queue: str, waker: Waker) -> None:
        """Have a connection woken for each new message of a queue."""
        with self._lock:
            self._mailboxes[queue].listeners.add(waker)

    def take(self, queue: str) -> bytes | None:
        """Remove and return the next message, if there is one."""
        with self._lock:
            mailbox = self._mailboxes.get(queue)
            if mailbox is None or not mailbox.values:
                return None
            self._mailboxes.move_to_end(queue)
            value = mailbox.pop()
            self._unread_bytes -= len(value)
            return value

    def put_back(self, queue: str, value: bytes) -> None:
        """Undo a `take`."""
        priority = priority_step(decode(value), self._link.options.priority_steps)
        self._put(queue, value, priority, first=True)

    def _put(self, queue: str, value: bytes, priority: int, *, first: bool = False) -> None:
        with self._lock:
            if (mailbox := self._mailboxes.get(queue)) is None:
                return
            self._drop_unread()
            values = mailbox.values.setdefault(priority, deque())
            values.insert(0 if first else len(values), value)
            self._unread_bytes += len(value)
            for waker in mailbox.listeners:
                waker.wake()

    def size(self, queue: str) -> int:
        """Return the number of unread messages."""
        with self._lock:
            mailbox = self._mailboxes.get(queue)
            return 0 if mailbox is None else sum(map(len, mailbox.values.values()))

    def purge(self, queue: str) -> int:
        """Delete the unread messages, and return their number."""
        with self._lock:
            count = self.size(queue)
            for _ in range(count):
                self.take(queue)
            return count

    def delete(self, queue: str) -> None:
        """Delete a queue with its messages."""
        with self._lock:
            if queue in self._mailboxes:
                self.purge(queue)
                for binding in list(self._mailboxes[queue].bindings):
                    self.unbind(binding)
                del self._mailboxes[queue]

    # -- Limits --

    def _drop_idle_mailbox(self) -> None:
        if len(self._mailboxes) >= MAX_MAILBOXES:
            idle = (name for name, one in self._mailboxes.items() if not one.listeners)
            if (queue := next(idle, None)) is not None:
                if self.size(queue):
                    self._warn(f"this process has {MAX_MAILBOXES} transient queues")
                self.delete(queue)

    def _drop_unread(self) -> None:
        limit = self._link.options.max_unread_bytes
        if self._unread_bytes > limit:
            self._warn("they exceed max_unread_bytes")
            for mailbox in self._mailboxes.values():
                while mailbox.values and self._unread_bytes > 0.9 * limit:  # so this loop is rare
                    self._unread_bytes -= len(mailbox.pop())

    def _warn(self, why: str) -> None:
        if self._warnings.count(why, int(time.monotonic() * 1000)):
            log.warning("dropping old unread messages, because %s; consider ignore_result", why)

    # -- Reading the topic --

    def _start_reading(self, partition: int) -> None:
        if partition in self._positions:
            return
        self._link.create(self._topic, PARTITIONS, CONFIG)
        reader = self._reader or self._new_reader()
        try:
            place = TopicPartition(self._topic, partition)
            self._assign(reader, {*self._positions, partition})
            self._positions[partition] = reader.position(place)
        except BaseException:
            if self._reader is None:
                reader.close(0)
            raise
        if self._reader is None:
            self._reader = reader
            threading.Thread(target=self._run, name="ringlog-celery", daemon=True).start()

    def _new_reader(self) -> Consumer:
        io = self._link.consumer_io
        settings = self._link.client_settings
        return SharedConsumer(io, lambda: None, **settings, auto_offset_reset="latest")

    def _assign(self, reader: Consumer, partitions: set[int]) -> None:
        reader.assign([TopicPartition(self._topic, one) for one in partitions])

    def _run(self) -> None:
        is_halted = False
        while True:
            try:
                if is_halted:
                    time.sleep(POLL_S)
                    self._restart()
                    is_halted = False
                self._read()
            except ClientClosed:  # the program is exiting
                return
            except RinglogError as error:
                log.warning("cannot read replies and control messages: %s", error)
                is_halted = True
                if isinstance(error, UnknownTopic | StaleTopic):
                    with self._reader_lock:
                        self._positions = dict.fromkeys(self._positions, 0)

    def _read(self) -> None:
        assert self._reader is not None, "the thread starts after the first assignment"
        records = self._reader.poll(POLL_S)
        with self._reader_lock:
            for record in records:
                self._positions[record.partition] = record.offset + 1
                self._sort(record)
            self._reader_lock.notify_all()
            wanted = {one for one in self._positions if self._bindings_per_partition[one]}
            if wanted and len(wanted) < len(self._positions):
                self._assign(self._reader, wanted)
                self._positions = {one: self._positions[one] for one in wanted}

    def _restart(self) -> None:
        """Make the reader continue. After an error, a partition stops until the next seek."""
        assert self._reader is not None, "the thread starts after the first assignment"
        self._link.create(self._topic, PARTITIONS, CONFIG)
        with self._reader_lock:
            for partition, offset in self._positions.items():
                self._reader.seek(self._topic, partition, offset)

    def _sort(self, record: Record) -> None:
        try:
            message = decode(record.value)
            info = message["properties"]["delivery_info"]
            exchange = str(info["exchange"] or "")
            key = str(info["routing_key"] or "")
        except MALFORMED as error:
            log.warning("skipping a record of %s that is no kombu message: %r", self._topic, error)
            return
        for queue in self.matching(exchange, key):
            self._put(
                queue, record.value, priority_step(message, self._link.options.priority_steps)
            )
