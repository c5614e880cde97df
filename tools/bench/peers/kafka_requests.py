"""Send single-record Produce requests over many connections, with Kafka's protocol.

One loop serves the sockets with requests that are already encoded, so the broker is the limit.

Source: Kafka's protocol guide.
"""

import selectors
import socket
import ssl
import struct
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle
from typing import TYPE_CHECKING

from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.security import USER, Login

if TYPE_CHECKING:
    from ringlog.tools.bench.peers.kafka_driver import KafkaDriver

CONNECTIONS = 64
WARM_UP_REQUESTS = 2000
"""Requests between two looks at the clock."""

# API keys and versions.
_PRODUCE = (0, 7)
_SASL_HANDSHAKE = (17, 1)
_INIT_PRODUCER_ID = (22, 1)
_SASL_AUTHENTICATE = (36, 1)

_NULL = -1
_ACKS_ALL = -1
_COORDINATOR_LOADING = 14


class _Connection:
    """Writes to some partitions of one broker in turn. With a login, it is also idempotent."""

    def __init__(
        self, stack: ExitStack, address: tuple[str, int], partitions: list[int], login: Login | None
    ) -> None:
        self.socket = stack.enter_context(socket.create_connection(address, TIMEOUT_S))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unsent: Iterator[bytes] = iter(())
        self._partitions = cycle(partitions)
        self._sequences: Counter[int] = Counter()
        self._producer_id = _NULL
        self._epoch = _NULL
        if login is not None:
            tls = ssl.create_default_context(cafile=login.certificate)
            self.socket = stack.enter_context(
                tls.wrap_socket(self.socket, server_hostname=address[0])
            )
            self._log_in(login.password)
            self._init_producer_id()
        self.socket.settimeout(None)  # a timeout costs a system call for each read and write

    def encode(self, topic: bytes, row: Row) -> bytes:
        """Return the next request."""
        value, key, headers = row
        partition = next(self._partitions)
        batch = encode_batch(
            [value],
            keys=[key],
            headers=[[(name, text.encode()) for name, text in (headers or {}).items()]],
            timestamps=int(1000 * time.time()),
            producer_id=self._producer_id,
            producer_epoch=self._epoch,
            base_sequence=_NULL if self._producer_id == _NULL else self._sequences[partition],
        )
        self._sequences[partition] += 1
        options = struct.pack(">hhi", _NULL, _ACKS_ALL, 1000 * TIMEOUT_S)
        target = struct.pack(f">ih{len(topic)}sii", 1, len(topic), topic, 1, partition)
        return _request(_PRODUCE, options + target + _sized(batch))

    def read(self, size: int) -> bytes:
        """Receive exactly `size` bytes."""
        data = b""
        while len(data) < size:
            if not (more := self.socket.recv(size - len(data))):
                raise invalid("the broker closed a connection")
            data += more
        return data

    def _call(self, api: tuple[int, int], body: bytes) -> bytes:
        self.socket.sendall(_request(api, body))
        return self.read(int.from_bytes(self.read(4)))[4:]  # without the correlation id

    def _log_in(self, password: str) -> None:
        self._call(_SASL_HANDSHAKE, b"\0\5PLAIN")
        response = self._call(_SASL_AUTHENTICATE, _sized(f"\0{USER}\0{password}".encode()))
        if code := int.from_bytes(response[:2]):
            raise invalid(f"the broker refused a login with error code {code}")

    def _init_producer_id(self) -> None:
        until_s = time.monotonic() + TIMEOUT_S
        while True:
            response = self._call(_INIT_PRODUCER_ID, struct.pack(">hi", _NULL, 1000 * TIMEOUT_S))
            code, self._producer_id, self._epoch = struct.unpack(">4xhqh", response)
            if not code:
                return
            if code != _COORDINATOR_LOADING or time.monotonic() > until_s:
                raise invalid(f"the broker refused a producer id with error code {code}")
            time.sleep(0.05)


class SmallRequests:
    """Connections to the leaders of a new topic, which each keep one request in flight."""

    def __init__(self, stack: ExitStack, driver: KafkaDriver, topic: str, partitions: int) -> None:
        """Create the topic, and connect until `stack` closes."""
        driver.create_topic(topic, partitions)
        self._driver = driver
        self._topic = topic
        self._partitions = partitions
        self._sent = 0
        # Size, correlation id, topic count, name, partition count and index precede the error code.
        self._response = struct.Struct(f">{22 + len(topic)}xh28x")
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._connections = []
        leaders = driver.leaders(topic)
        for number in range(CONNECTIONS):
            first = number * partitions // CONNECTIONS
            in_turn = [*range(first, partitions), *range(first)]
            own = [one for one in in_turn if leaders[one] == leaders[first]]
            connection = _Connection(stack, leaders[first], own, driver.login)
            self._selector.register(connection.socket, selectors.EVENT_READ, connection)
            self._connections.append(connection)

    def run(self, rows: Sequence[Row]) -> float:
        """Send a request for each row, and return their number per second."""
        topic = self._topic.encode()
        for number, one in enumerate(self._connections):
            one.unsent = iter([one.encode(topic, row) for row in rows[number::CONNECTIONS]])
        waiting = len(rows)
        idle = self._connections
        began_s = time.perf_counter()
        while waiting:
            for one in idle:
                if request := next(one.unsent, None):
                    one.socket.sendall(request)
            if not (idle := [key.data for key, _ in self._selector.select(TIMEOUT_S)]):
                raise invalid("the broker stopped answering")
            for one in idle:
                if code := self._response.unpack(one.read(self._response.size))[0]:
                    raise invalid(f"the broker refused a record with error code {code}")
            waiting -= len(idle)
        self._sent += len(rows)
        return len(rows) / (time.perf_counter() - began_s)

    def exercise(self, rows: Sequence[Row]) -> int:
        """Send some of the rows without measuring, and return their number."""
        some = rows[:WARM_UP_REQUESTS]
        self.run(some)
        return len(some)

    def check_stored(self) -> None:
        """Raise unless the topic has one record for each request so far."""
        if (stored := self._driver.count_records(self._topic, self._partitions)) != self._sent:
            raise invalid(f"the broker stored {stored:,} records instead of {self._sent:,}")


def _request(api: tuple[int, int], body: bytes) -> bytes:
    return _sized(struct.pack(">hhih", *api, 0, _NULL) + body)


def _sized(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data
