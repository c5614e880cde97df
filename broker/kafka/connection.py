"""One Kafka client's connection: framing, the order of requests, and back pressure.

- Responses are sent in request order. A request begins when all earlier responses have been
  written. Only Produce requests overlap, so that they can share a flush.
- A request's size is checked and counted against the limits before its buffer is allocated. At a
  limit the connection is not read, and TCP slows the client down.
- A small request takes one read. The rest of a larger one is read straight into its own buffer,
  and its record batches stay there until they are stored.
  Fetched batches go to `sendmsg` as the log returned them.
- A malformed, oversized or unknown request closes the connection. Requests that have begun still
  run to their end, and count against the limits until then.
- Until it has logged in, a client may send only a few small requests of the APIs in `LOGIN_KEYS`.
  A worker computes its TLS handshake.
"""

import itertools
import selectors
import socket
import ssl
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.kafka import codec
from ringlog.broker.kafka.apis import Apis
from ringlog.broker.kafka.calls import Call, Disconnect, Gateway, NativeReply
from ringlog.broker.kafka.messages.core import ApiVersionsRequest, ProduceRequest
from ringlog.broker.kafka.schema import Message
from ringlog.broker.kafka.security.login import LOGIN_KEYS
from ringlog.broker.kafka.security.mechanisms import LoginFailed
from ringlog.broker.kafka.security.tls import HANDSHAKE_RECORD, TlsLink
from ringlog.broker.network.flow_control import Sessions
from ringlog.broker.runtime.coroutines import Pending
from ringlog.storage.types import Buffer

PREFIX_BYTES = 4
MIN_REQUEST_BYTES = 10
SMALL_REQUEST_BYTES = 4096
MAX_LOGIN_REQUESTS = 8

PIPELINE_BYTES = 16 << 20
"""A connection is not read beyond this many bytes of requests in progress, or of responses."""

REQUESTS_PER_TURN = 16
BUFFERS_PER_WRITE = 512


class Budget:
    """Counts the Kafka connections' memory in the totals that they share with native clients."""

    def __init__(self, config: BrokerConfig, sessions: Sessions) -> None:
        self.config = config
        self.sessions = sessions
        self._request_bytes = 0

    def admits(self, size_bytes: int) -> bool:
        """Return True if there is room for a request and for its response.

        Room is reserved before the bytes arrive. Large requests get only half of it, so that
        clients that announce requests without sending them cannot lock out all others.
        """
        config, sessions = self.config, self.sessions
        fits_half = self._request_bytes + size_bytes <= config.max_request_bytes // 2
        return (
            (fits_half or size_bytes <= SMALL_REQUEST_BYTES or not self._request_bytes)
            and sessions.request_bytes + size_bytes <= config.max_request_bytes
            and sessions.outbound_bytes < config.max_outbound_bytes + 2 * config.max_message_bytes
        )

    def add_request_bytes(self, size_bytes: int) -> None:
        """Count a request, or release it if `size_bytes` is negative."""
        self._request_bytes += size_bytes
        self.sessions.request_bytes += size_bytes


class _Task:
    """A request that has begun, and then its response."""

    __slots__ = ("call", "coroutine", "response", "size_bytes")

    def __init__(
        self, call: Call, coroutine: Coroutine[Any, None, Message | None], size_bytes: int
    ) -> None:
        self.call = call
        self.coroutine = coroutine
        self.size_bytes = size_bytes
        self.response: list[Buffer] | None = None


class Connection:
    """Implements `calls.Client`. The listener calls `advance` whenever something may be done."""

    def __init__(
        self,
        link: socket.socket,
        host: str,
        sender: bytes,
        *,
        gateway: Gateway,
        apis: Apis,
        budget: Budget,
        wake: Callable[["Connection"], None],
        tls: ssl.SSLContext | None,
    ) -> None:
        self.link = link
        self._tls = None if tls is None else TlsLink(link.recv, link.send, tls)
        self._stream = self._tls or link
        self.is_encrypted = False
        self.is_external = False
        self.user = ""
        self.is_ending = False
        self._handshake: Pending[bool] | None = None
        """The step of the TLS handshake that a worker computes."""
        self._login_requests = 0
        self.host = host
        self.sender = sender
        self.serial = next(gateway.core.transactions.serials)
        self.is_open = True
        self.state: dict[str, Any] = {}
        self.is_starved = False
        """Whether the next request waits for other connections to free memory."""
        self._now_ms = gateway.context.runtime.monotonic_ms
        self.opened_ms = self.read_ms = self.written_ms = self._now_ms()
        """When it opened, when the last request began to arrive, and when it last took bytes."""
        self._gateway = gateway
        self._apis = apis
        self._budget = budget
        self._wake = wake
        self._ahead = b""
        """Bytes that were read and belong to later requests, at most `SMALL_REQUEST_BYTES`."""
        self._body: memoryview | None = None
        """The buffer of the next request. It has room for the size prefix that follows it."""
        self._filled = 0
        self._wants_input = True
        self._request_bytes = 0
        self._tasks: deque[_Task] = deque()
        self._resumable: deque[_Task] = deque()
        self._output: deque[Buffer] = deque()
        self.output_bytes = 0

    @property
    def available_bytes(self) -> int:
        """The number of record bytes that a response may have now."""
        return self._budget.sessions.available_bytes(self.sender) if self.is_open else 0

    @property
    def events(self) -> int:
        """The selector events to wait for."""
        reading = selectors.EVENT_READ if self._wants_input else 0
        is_writing = self._output or (self._tls and self._tls.unsent and not self._handshake)
        return reading | (selectors.EVENT_WRITE if is_writing else 0)

    @property
    def is_established(self) -> bool:
        """True once the client has completed TLS and the login, as far as they are required."""
        is_known = bool(self.user) or not self._gateway.requires_login
        return is_known and (self.is_encrypted or self._tls is None)

    @property
    def has_input(self) -> bool:
        """True if the connection needs a turn for bytes that it has already read."""
        return self._wants_input and (
            len(self._ahead) > PREFIX_BYTES
            or (self.is_encrypted and bool(self._tls and self._tls.has_input))
        )

    @property
    def is_receiving(self) -> bool:
        """True if a request has been admitted but has not arrived in full."""
        return self._body is not None and self._filled < len(self._body) - PREFIX_BYTES

    @property
    def is_working(self) -> bool:
        """True if a handler is running."""
        return bool(self._tasks)

    def advance(self, *, readable: bool) -> None:
        """Resume handlers, write responses and begin requests, as far as possible.

        Raises:
            Disconnect, LoginFailed, Malformed, OSError, EOFError: The connection must be closed.
        """
        while self._resumable:
            self._step(self._resumable.popleft())
        if not self.is_open:
            return
        if self._tls is not None and not self.is_encrypted and not self._shake_hands(self._tls):
            return
        self._write()
        if self.is_ending and not self._tasks and not self._output:
            raise EOFError
        if self._wants_input and not readable and not self.has_input:
            return
        for _ in range(REQUESTS_PER_TURN):
            if not self._receive() or not self._begin():
                return
            self._write()
            self._wants_input = True
            if self.is_ending:
                self._wake(self)
            if not self._ahead:
                return  # the last read emptied the socket

    def close(self) -> None:
        """Close the socket, and release everything except the requests that are running."""
        self.is_open = False
        self.link.close()
        self._gateway.context.quotas.disconnect(self.sender)
        if self._body is not None:
            self._count_request(PREFIX_BYTES - len(self._body))
            self._body = None
        self._count_output(-self.output_bytes)
        self._output.clear()
        self._tasks.clear()

    def _shake_hands(self, tls: TlsLink) -> bool:
        """Advance the TLS handshake, and return True once it is complete or turns out optional."""
        if self._gateway.is_switching and not tls.has_begun:
            try:
                if self.link.recv(1, socket.MSG_PEEK) != HANDSHAKE_RECORD:
                    self._tls, self._stream = None, self.link
                    return True
            except BlockingIOError:
                return False
        if (step := self._handshake) is not None:
            if not step.done:
                return False
            self._handshake, self._wants_input = None, True
            tls.flush()  # after a failure, this is the alert that tells the client why
            self.is_encrypted = step.result()
        elif tls.flush() and tls.receive_handshake():
            step = self._handshake = Pending()
            step.on_done, self._wants_input = partial(self._wake, self), False
            workers = self._gateway.login_workers
            workers.run(NativeReply(self), lambda: tls.compute_handshake, step.complete)
        return self.is_encrypted

    # -- Requests ------------------------------------------------------------------------

    def _receive(self) -> bool:
        """Read the next request, and return True once all of it is in `_body`."""
        try:
            if self._body is None and not self._allocate():
                return False
            assert self._body is not None
            if not self.is_receiving:
                return True
            self._wants_input = True
            count = self._stream.recv_into(self._body[self._filled :])
            if not count:
                raise EOFError
            self._filled += count
        except BlockingIOError:
            return False
        return not self.is_receiving

    def _allocate(self) -> bool:
        """Read the size prefix and allocate `_body`. Return False if that is not possible yet."""
        if len(self._ahead) < PREFIX_BYTES:
            if not (data := self._stream.recv(SMALL_REQUEST_BYTES - PREFIX_BYTES)):
                raise EOFError
            self._ahead += data
            if len(self._ahead) < PREFIX_BYTES:
                return False
        size_bytes = int.from_bytes(self._ahead[:PREFIX_BYTES], "big", signed=True)
        limit = self._budget.config.max_session_bytes
        if size_bytes > SMALL_REQUEST_BYTES and not self.is_established:
            raise LoginFailed(
                f"a request before the login claims to have {size_bytes} bytes; check the "
                "client's security.protocol"
            )
        if not MIN_REQUEST_BYTES <= size_bytes <= limit:
            raise Disconnect(
                f"a request claims to have {size_bytes} bytes, and max_session_bytes is {limit}; "
                "check that the client speaks Kafka's protocol, with the right security.protocol"
            )
        self._wants_input = False
        if 0 < self._request_bytes > min(limit, PIPELINE_BYTES) - size_bytes:
            return False
        self.is_starved = not self._budget.admits(size_bytes)
        if self.is_starved:
            return False
        self._count_request(size_bytes)
        end = PREFIX_BYTES + size_bytes
        start, self._ahead = self._ahead[PREFIX_BYTES:end], self._ahead[end:]
        self._body, self._filled = memoryview(bytearray(end)), len(start)
        self._body[: self._filled] = start
        self.read_ms = self._now_ms()
        return True

    def _begin(self) -> bool:
        """Begin the request in `_body`, or return False if it has to wait for earlier ones."""
        assert self._body is not None
        size_bytes = len(self._body) - PREFIX_BYTES
        if not self._may_begin(int.from_bytes(self._body[:2], "big")):
            self._wants_input = False
            return False
        header, rest = codec.decode_header(self._body[:size_bytes].toreadonly())
        key, version = header.api_key, header.version
        if not self.is_established:
            self._check_login_request(key)
        if key not in self._apis.by_key:
            raise Disconnect(f"the Kafka API with key {key} is not supported")
        kind, handler = self._apis.by_key[key]
        call = Call(self._gateway, self, header)
        if kind.api.min_version <= version <= kind.api.max_version:
            coroutine = handler(codec.decode_request(kind, version, rest), call)
        elif kind is ApiVersionsRequest:
            call.header = header._replace(version=0)
            coroutine = _respond(self._apis.unsupported_api_versions())
        else:
            raise Disconnect(
                f"{kind.__name__} version {version} is not supported, only "
                f"{kind.api.min_version} to {kind.api.max_version}"
            )
        self._ahead += self._body[size_bytes : self._filled]
        self._body = None
        self._tasks.append(task := _Task(call, coroutine, size_bytes))
        self._step(task)
        return True

    def _check_login_request(self, key: int) -> None:
        self._login_requests += 1
        if key not in LOGIN_KEYS or self._login_requests > MAX_LOGIN_REQUESTS:
            raise LoginFailed(
                "the client sent requests without logging in; set its security.protocol to "
                + ("SASL_SSL" if self.is_encrypted else "SASL_PLAINTEXT")
            )

    def _may_begin(self, key: int) -> bool:
        tasks = self._tasks
        if self._gateway.is_abandoned or self.is_ending:
            return False
        if key != ProduceRequest.api.key or not self.is_established:
            return not tasks and not self._output
        config = self._budget.config
        return (
            len(tasks) < config.max_session_requests
            and self.output_bytes < min(config.max_session_outbound_bytes, PIPELINE_BYTES)
            and (not tasks or tasks[-1].call.overlaps or tasks[-1].response is not None)
        )

    def _step(self, task: _Task) -> None:
        """Run a handler until it waits or returns."""
        try:
            pending = task.coroutine.send(None)
        except StopIteration as end:
            self._count_request(-task.size_bytes)
            _, version, correlation_id, _ = task.call.header
            is_wanted = end.value is not None and self.is_open
            task.response = (
                codec.encode_response(end.value, version, correlation_id) if is_wanted else []
            )
        except Exception:
            self._count_request(-task.size_bytes)
            raise
        else:
            pending.on_done = partial(self._resume_later, task)

    def _resume_later(self, task: _Task) -> None:
        self._resumable.append(task)
        self._wake(self)

    def _count_request(self, size_bytes: int) -> None:
        self._request_bytes += size_bytes
        self._budget.add_request_bytes(size_bytes)

    # -- Responses -----------------------------------------------------------------------

    def _write(self) -> None:
        """Queue the finished responses at the head, and write what the socket accepts."""
        tasks, output = self._tasks, self._output
        while tasks and (response := tasks[0].response) is not None:
            tasks.popleft()
            if not output:
                self.written_ms = self._now_ms()
            output.extend(filter(len, response))
            self._count_output(sum(map(len, response)))
        if not output:
            if self._tls is not None:
                self._tls.flush()  # the end of the handshake
            return
        try:
            sent = self._stream.sendmsg(itertools.islice(output, BUFFERS_PER_WRITE))
        except BlockingIOError:
            return
        self.written_ms = self._now_ms()
        self._count_output(-sent)
        while output and sent >= len(output[0]):
            sent -= len(output.popleft())
        if sent:
            output[0] = memoryview(output[0])[sent:]

    def _count_output(self, size_bytes: int) -> None:
        self.output_bytes += size_bytes
        self._budget.sessions.outbound_bytes += size_bytes


async def _respond(response: Message) -> Message:
    return response
