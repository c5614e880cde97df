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
import select
import selectors
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.kafka import codec, produce
from ringlog.broker.kafka.apis import Apis
from ringlog.broker.kafka.calls import Call, Disconnect, Gateway, NativeReply, Task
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

_PREFIX = struct.Struct(">i")
_HEADER = struct.Struct(">hhi")
"""The API key, the version and the correlation id."""
_PRODUCE = ProduceRequest.api
_HUNG_UP = getattr(select, "POLLRDHUP", select.POLLHUP)  # only Linux has the first


class Budget:
    """Counts the Kafka connections' memory in the totals that they share with native clients."""

    def __init__(self, config: BrokerConfig, sessions: Sessions) -> None:
        self.config = config
        self.sessions = sessions
        self._request_bytes = 0

    def reserve(self, size_bytes: int) -> bool:
        """Count a request and return True, if there is room for it and for its response.

        Room is reserved before the bytes arrive. Large requests get only half of it, so that
        clients that announce requests without sending them cannot lock out all others.
        """
        config, sessions = self.config, self.sessions
        fits_half = self._request_bytes + size_bytes <= config.max_request_bytes // 2
        has_room = (
            (fits_half or size_bytes <= SMALL_REQUEST_BYTES or not self._request_bytes)
            and sessions.request_bytes + size_bytes <= config.max_request_bytes
            and sessions.outbound_bytes < config.max_outbound_bytes + 2 * config.max_message_bytes
        )
        if has_room:
            self._request_bytes += size_bytes
            sessions.request_bytes += size_bytes
        return has_room

    def release(self, size_bytes: int) -> None:
        """Stop counting a request."""
        self._request_bytes -= size_bytes
        self.sessions.request_bytes -= size_bytes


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
        wake: Callable[[Connection], None],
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
        """The buffer of a request that takes several reads, with room for the next size prefix."""
        self._request: memoryview | None = None
        """The next request, once it has arrived in full."""
        self._filled = 0
        self._wants_input = True
        self._request_bytes = 0
        self._tasks: deque[Task] = deque()
        self._resumable: deque[Task] = deque()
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
        return self._body is not None

    @property
    def is_working(self) -> bool:
        """True if a handler is running."""
        return bool(self._tasks)

    def has_hung_up(self) -> bool:
        """Return True if the connection is closed, even if `is_open` does not show it yet.

        The socket is not read while a request waits behind another, so its end can go unnoticed.
        """
        if not self.is_open:
            return True
        poller = select.poll()
        poller.register(self.link, _HUNG_UP)
        return bool(poller.poll(0))

    def advance(self, now_ms: int, *, readable: bool) -> None:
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
        if self._tasks or self._output:
            self._write()
        if self._tls is not None and not self._output:
            self._tls.flush()  # the end of the handshake
        if self.is_ending and not self._tasks and not self._output:
            raise EOFError
        if readable or not self._wants_input or self.has_input:
            self._begin_requests(now_ms)

    def close(self) -> None:
        """Close the socket, and release everything except the requests that are running."""
        self.is_open = False
        self.link.close()
        self._gateway.context.quotas.disconnect(self.sender)
        if self._body is not None:
            self._budget.release(len(self._body) - PREFIX_BYTES)
            self._body = None
        if self._request is not None:
            self._budget.release(len(self._request))
            self._request = None
        self._budget.sessions.outbound_bytes -= self.output_bytes
        self.output_bytes = 0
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

    def _begin_requests(self, now_ms: int) -> None:
        tasks = self._tasks
        for _ in range(REQUESTS_PER_TURN):
            try:
                if self._request is None and self._body is None:
                    self._receive_start(now_ms)
                if self._body is not None:
                    self._receive_rest(self._body)
            except BlockingIOError:
                return
            if self._request is None or not self._begin(self._request):
                return
            if tasks and tasks[0].response is not None:
                self._write()
            if self.is_ending:
                self._wake(self)
            if not self._ahead and (self._tls is None or not self._tls.has_input):
                return  # the last read emptied the socket

    def _receive_start(self, now_ms: int) -> None:
        """Read a size prefix. If the limits allow the request, set `_request` or else `_body`."""
        if len(self._ahead) < PREFIX_BYTES:
            if not (data := self._stream.recv(SMALL_REQUEST_BYTES - PREFIX_BYTES)):
                raise EOFError
            self._ahead += data
            if len(self._ahead) < PREFIX_BYTES:
                return
        (size_bytes,) = _PREFIX.unpack_from(self._ahead)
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
            return
        self.is_starved = not self._budget.reserve(size_bytes)
        if self.is_starved:
            return
        self._request_bytes += size_bytes
        self.read_ms = now_ms
        end = PREFIX_BYTES + size_bytes
        start = self._ahead[PREFIX_BYTES:end]
        self._ahead = self._ahead[end:]
        if len(start) == size_bytes:
            self._request = memoryview(start)
        else:
            self._body = memoryview(bytearray(end))
            self._filled = len(start)
            self._body[: self._filled] = start

    def _receive_rest(self, body: memoryview) -> None:
        self._wants_input = True
        count = self._stream.recv_into(body[self._filled :])
        if not count:
            raise EOFError
        self._filled += count
        size_bytes = len(body) - PREFIX_BYTES
        if self._filled >= size_bytes:
            self._request = body[:size_bytes].toreadonly()
            self._ahead = bytes(body[size_bytes : self._filled])
            self._body = None

    def _begin(self, request: memoryview) -> bool:
        """Begin a request, or return False if it has to wait for earlier ones."""
        key, version, correlation_id = _HEADER.unpack_from(request)
        is_produce = key == _PRODUCE.key and self.is_established
        is_behind = bool(self._tasks or self._output) and not (is_produce and self._may_overlap())
        self._wants_input = not (is_behind or self._gateway.is_abandoned or self.is_ending)
        if not self._wants_input:
            return False
        task = Task(version, correlation_id, len(request))
        self._tasks.append(task)
        # If the request cannot be decoded, it stays in `_request`, where `close` releases it.
        if not is_produce:
            task.coroutine = self._handler_for(request, task)
        elif _PRODUCE.min_version <= version <= _PRODUCE.max_version:
            produce.begin(self._gateway, self, task, request)
        else:
            raise _unsupported(ProduceRequest, version)
        self._request = None
        if not is_produce:
            self._step(task)
        return True

    def _handler_for(self, request: memoryview, task: Task) -> Coroutine[Any, None, Message | None]:
        header, rest = codec.decode_header(request)
        key, version = header.api_key, header.version
        if not self.is_established:
            self._check_login_request(key)
        if key not in self._apis.by_key:
            raise Disconnect(f"the Kafka API with key {key} is not supported")
        kind, handler = self._apis.by_key[key]
        if kind.api.min_version <= version <= kind.api.max_version:
            call = Call(self._gateway, self, header)
            return handler(codec.decode_request(kind, version, rest), call)
        if kind is not ApiVersionsRequest:
            raise _unsupported(kind, version)
        task.version = 0
        return _respond(self._apis.unsupported_api_versions())

    def _check_login_request(self, key: int) -> None:
        self._login_requests += 1
        if key not in LOGIN_KEYS or self._login_requests > MAX_LOGIN_REQUESTS:
            raise LoginFailed(
                "the client sent requests without logging in; set its security.protocol to "
                + ("SASL_SSL" if self.is_encrypted else "SASL_PLAINTEXT")
            )

    def _may_overlap(self) -> bool:
        tasks = self._tasks
        config = self._budget.config
        return (
            len(tasks) < config.max_session_requests
            and self.output_bytes < min(config.max_session_outbound_bytes, PIPELINE_BYTES)
            and (not tasks or tasks[-1].overlaps or tasks[-1].response is not None)
        )

    def allow_overlap(self, task: Task) -> None:
        """Let the Produce requests behind the task begin."""
        task.overlaps = True
        if not self._wants_input:
            self._wake(self)

    def _step(self, task: Task) -> None:
        """Run a handler until it waits or returns."""
        assert task.coroutine is not None
        try:
            pending = task.coroutine.send(None)
        except StopIteration as end:
            self._release(task)
            task.response = []
            if end.value is not None and self.is_open:
                task.response = codec.encode_response(end.value, task.version, task.correlation_id)
        except Exception:
            self._release(task)
            raise
        else:
            pending.on_done = partial(self.resume_later, task)

    def resume_later(self, task: Task) -> None:
        """Run the task's coroutine in the connection's next turn."""
        self._resumable.append(task)
        self._wake(self)

    def _release(self, task: Task) -> None:
        self._request_bytes -= task.size_bytes
        self._budget.release(task.size_bytes)

    # -- Responses -----------------------------------------------------------------------

    def finish(self, task: Task, response: list[Buffer]) -> None:
        """End a task with its encoded response. This never raises or begins another request."""
        self._release(task)
        task.response = response
        # A sole response needs no turn. Several wait for one, in which they share a write.
        if len(self._tasks) == 1:
            try:
                self._write()
            except OSError:
                pass  # the turn meets the error again, and closes the connection
            else:
                if self._wants_input and not self._output:
                    return
        self._wake(self)

    def _write(self) -> None:
        """Queue the finished responses at the head, and write what the socket accepts."""
        tasks, output = self._tasks, self._output
        sessions = self._budget.sessions
        had_output = bool(output)
        while tasks and (response := tasks[0].response) is not None:
            tasks.popleft()
            for buffer in response:
                if size_bytes := len(buffer):
                    output.append(buffer)
                    self.output_bytes += size_bytes
                    sessions.outbound_bytes += size_bytes
        if not output:
            return
        try:
            sent = self._stream.sendmsg(itertools.islice(output, BUFFERS_PER_WRITE))
        except BlockingIOError:
            sent = 0
        if sent or not had_output:
            self.written_ms = self._now_ms()
        self.output_bytes -= sent
        sessions.outbound_bytes -= sent
        while output and sent >= len(output[0]):
            sent -= len(output.popleft())
        if sent:
            output[0] = memoryview(output[0])[sent:]


def _unsupported(kind: type[Message], version: int) -> Disconnect:
    return Disconnect(
        f"{kind.__name__} version {version} is not supported, only "
        f"{kind.api.min_version} to {kind.api.max_version}"
    )


async def _respond(response: Message) -> Message:
    return response
