"""Send single-record Produce requests over many connections, with Kafka's protocol.

One loop serves plain sockets with requests that are already encoded, so the broker is the limit.

Source: Kafka's protocol guide, Produce version 7.
"""

import selectors
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack

from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.peers.records import Row

CONNECTIONS = 64
_PRODUCE, _VERSION, _NULL, _ACKS_ALL = 0, 7, -1, -1


class SmallRequests:
    """Connections that each keep one request in flight, to the partitions in turn."""

    def __init__(
        self, stack: ExitStack, address: str, topic: str, partitions: int, rows: Sequence[Row]
    ) -> None:
        """Connect until `stack` closes. Each run sends all `rows`."""
        name = topic.encode()
        self._requests = [_request(name, n % partitions, row) for n, row in enumerate(rows)]
        # Size, correlation id, topic count, name, partition count and index precede the error code.
        self._response = struct.Struct(f">{22 + len(name)}xh28x")
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._sockets = []
        host, _, port = address.rpartition(":")
        for _ in range(CONNECTIONS):
            one = stack.enter_context(socket.create_connection((host, int(port))))
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(one, selectors.EVENT_READ, one)
            self._sockets.append(one)

    def run(self) -> float:
        """Send all requests, and return their number per second."""
        unsent, waiting, idle = iter(self._requests), len(self._requests), self._sockets
        size, began_s = self._response.size, time.perf_counter()
        while waiting:
            for one, request in zip(idle, unsent, strict=False):
                one.sendall(request)
            if not (idle := [key.data for key, _ in self._selector.select(TIMEOUT_S)]):
                raise invalid("the broker stopped answering")
            for one in idle:
                if len(response := one.recv(size, socket.MSG_WAITALL)) < size:
                    raise invalid("the broker closed a connection")
                if code := self._response.unpack(response)[0]:
                    raise invalid(f"the broker refused a record with error code {code}")
            waiting -= len(idle)
        return len(self._requests) / (time.perf_counter() - began_s)


def _request(topic: bytes, partition: int, row: Row) -> bytes:
    value, key, headers = row
    pairs = [(name, text.encode()) for name, text in (headers or {}).items()]
    batch = encode_batch([value], keys=[key], headers=[pairs], timestamps=int(1000 * time.time()))
    header = struct.pack(">hhih", _PRODUCE, _VERSION, 0, _NULL)
    options = struct.pack(">hhi", _NULL, _ACKS_ALL, 1000 * TIMEOUT_S)
    target = struct.pack(f">ih{len(topic)}sii", 1, len(topic), topic, 1, partition)
    body = b"".join((header, options, target, len(batch).to_bytes(4), batch))
    return len(body).to_bytes(4) + body
