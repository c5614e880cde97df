"""The blocking client, which runs the engine on its own I/O thread.

    client = Client(config)
    response = client.call(AtLeader("orders", 0), body, frames)  # blocks; not on the I/O thread
    client.submit(request)  # any thread; request.on_done runs on the I/O thread
    client.post(fn)         # runs fn(now_ms) on the I/O thread
    client.attach(agent)    # runs agent.tick(now_ms) in every iteration

- Only the I/O thread touches the sockets, the `NetworkClient` and the agents.
- The I/O thread blocks only in its poll. DNS lookups and probes run on separate threads. If none
  can be started, the I/O thread probes by itself, for at most `INLINE_PROBE_S` after the lookup.
- A blocked caller is always woken. If the I/O thread dies, all pending requests fail at once.
- In a forked child, every call raises `ClientForked`, and the parent's sockets are left alone.
"""

import contextlib
import logging
import queue
import random
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import zmq

from ringlog.client.errors import InternalError, InvalidArgument, RinglogError
from ringlog.client.network.connections.connection import NO_THREAD
from ringlog.client.network.connections.direct_connection import DirectConnection, connect_directly
from ringlog.client.network.connections.pool import no_broker_error
from ringlog.client.network.connections.probe import (
    ProbeState,
    client_failure,
    connect_failure_reason,
    probe_address,
)
from ringlog.client.network.connections.zmq_transport import Transport
from ringlog.client.network.engine import (
    Agent,
    Engine,
    RequestSpec,
    closed_error,
    forked_error,
    monotonic_ms,
    request_of,
)
from ringlog.client.network.poller import new_poller
from ringlog.client.network.requests import Request, Response, Route
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime import forks, signal_safe
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.forks import FORK_MARK
from ringlog.client.runtime.future import Completion
from ringlog.client.runtime.interpreter import check_not_finalizing, check_runtime
from ringlog.client.runtime.io_log import enter_io_thread
from ringlog.client.runtime.signal_safe import ReentryGuard
from ringlog.storage.types import Buffer

__all__ = ["Agent", "Client", "RequestSpec", "forked_error", "monotonic_ms"]

log = logging.getLogger("ringlog.client")

_GUARD_MS = 5_000

INLINE_PROBE_S = 1.0

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for client in list(_clients):
        client.on_forked()


forks.in_child(_after_fork_in_child)


class Client(Engine):
    """An engine with an I/O thread, which starts on the first call."""

    _supports_gevent = True

    def __init__(self, config: ClientConfig, rng: random.Random | None = None) -> None:
        super().__init__(config, rng)
        self._asleep = False
        self._stopping = False
        self._forked = False
        self._drain_lock = signal_safe.RLock()
        """Serializes `_drain_inbox`. Reentrant, because callbacks run under it and may post."""
        self._thread: threading.Thread | None = None
        self._joining = ReentryGuard()
        _clients.add(self)

    @property
    def forked(self) -> bool:
        """True in a forked child if the parent had started this client."""
        if not FORK_MARK[0]:
            forks.notice()
        return self._forked

    # -- Called from any thread -------------------------------------------------------------

    def post(self, fn: Callable[[int], None], after_ms: int = 0) -> None:
        """Run `fn(now_ms)` on the I/O thread after `after_ms`.

        A delayed call is dropped if the client stops first.

        Raises:
            ClientClosed: The client is closed.
            ClientForked: The client belongs to the parent process.
            InternalError: The I/O thread has failed.
            NoBrokerReachable: The process lacks the descriptors or threads to start the client.
        """
        if self._thread is None or self._failure is not None or self.forked:
            self._start()
        self._inbox.append(partial(self._call_after, after_ms, fn) if after_ms else fn)
        if self._asleep:
            try:
                self._asleep = False
                self._wake()
            except BaseException:
                self._wake()  # interrupted after clearing `_asleep`, so no one else will wake it
                raise
        elif self._failure is not None:
            # The I/O thread stopped between the check and the append, so drain the inbox here.
            self._drain_inbox()

    def submit(self, request: Request) -> None:
        """Start a request. `request.on_done(response, now_ms)` is called on the I/O thread."""
        self.post(lambda now_ms: self.network.submit(request, now_ms))

    def call(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int | None = None,
        retry: bool = True,
    ) -> Response:
        """Send a request and return its response, which may contain an error.

        Raises:
            InvalidArgument: Called from a callback on the I/O thread.
        """
        wait_ms = self.config.request_timeout_ms if timeout_ms is None else timeout_ms
        (response,) = self.call_all([(route, body, frames)], timeout_ms=wait_ms, retry=retry)
        return response

    def call_all(
        self, requests: Sequence[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        """Send requests concurrently and return their responses in order, including errors.

        Raises:
            InvalidArgument: Called from a callback on the I/O thread.
        """
        self.check_not_io_thread("a blocking call")
        check_not_finalizing()
        # SimpleQueue.put never blocks, even if a signal handler has interrupted the reading thread.
        completed: queue.SimpleQueue[tuple[int, Response]] = queue.SimpleQueue()
        responses: dict[int, Response] = {}

        def on_done(index: int, response: Response, _now_ms: int) -> None:
            completed.put((index, response))

        for index, spec in enumerate(requests):
            on_place = partial(on_done, index)
            self.submit(request_of(spec, on_place, timeout_ms=timeout_ms, retry=retry))
        while len(responses) < len(requests):
            # Requests time out by themselves. This guard only detects a stuck I/O thread.
            try:
                index, response = _next_response(completed, timeout_ms)
            except queue.Empty:
                if monotonic_ms() - self._last_transfer_ms < _GUARD_MS:
                    continue  # a slow transfer has extended the deadline
                raise InternalError(
                    f"the client's I/O thread did not respond within {timeout_ms + _GUARD_MS} ms",
                    hint="check for a callback that blocks",
                ) from None
            responses[index] = response
        return [responses[index] for index in range(len(requests))]

    @property
    def is_running(self) -> bool:
        """True if the I/O thread was started in this process and has not been asked to stop."""
        is_over = self._failure is not None or self._stopping
        return self._thread is not None and not (is_over or self.forked)

    @property
    def has_thread(self) -> bool:
        """True if the I/O thread is alive in this process, even if it is stopping."""
        return self._thread is not None and not self.forked and self._thread.is_alive()

    @property
    def is_io_thread(self) -> bool:
        """True if the caller is running on the I/O thread, for example in a callback."""
        # After a fork from C, `threading` can take a new thread for one of the parent's.
        return threading.current_thread() is self._thread and not self.forked

    def check_not_io_thread(self, what: str) -> None:
        """Raise InvalidArgument on the I/O thread, where blocking would deadlock."""
        if self.is_io_thread:
            raise InvalidArgument(
                f"{what} inside a callback would deadlock",
                hint="make the call from another thread",
            )

    def attach(self, agent: Agent) -> None:
        """Register an agent. Must be called before the I/O thread starts."""
        assert self._thread is None, "agents must be attached before the I/O thread starts"
        self._agents.append(agent)

    def close(self, timeout: float | None = None) -> None:
        """Stop the I/O thread and fail all pending requests with ClientClosed. Idempotent."""
        error = closed_error()
        # Atomic under the GIL (see `batching.batch`), like the matching check in `_run`.
        thread = self._thread
        if thread is None and self._failure is None:
            self._failure = error
        if thread is None or self.forked:
            return
        self._stopping = True
        self._wake()
        # No thread runs during interpreter shutdown, and Python refuses to join one.
        if threading.current_thread() is not thread and not sys.is_finalizing():
            self._joining.call(lambda: thread.join(timeout))

    def on_forked(self) -> None:
        """Disable this client in a forked child, unless the parent never started it."""
        self._forked = self._thread is not None

    def _start(self) -> None:
        """Start the I/O thread if needed, or raise the error that prevents using the client.

        This takes no lock, so a signal handler can safely call the client in the middle of it. If
        several threads are started at once, all but one exit in `_run`.
        """
        if self.forked:
            raise forked_error()
        if self._thread is None and self._failure is None:
            # Check again: a server may monkey-patch after loading and forking.
            check_runtime(supports_gevent=True)
            forks.warn_if_uwsgi_will_fork()
            try:
                begun = self._start_thread()
            except OSError as error:
                reason = connect_failure_reason(error, 0)
                raise no_broker_error([(one, reason) for one in self.config.bootstrap]) from error
            begun.wait(None)
        if self._failure is not None:
            raise self._failure.with_traceback(None)

    def _start_thread(self) -> Completion:
        """Start a thread, and return an event that completes once it runs. Raises OSError."""
        wakers = socket.socketpair()
        for one in wakers:
            one.setblocking(False)  # noqa: FBT003 standard library signature
        begun = Completion()
        name = f"ringlog-client-{self.config.client_id}"
        thread = threading.Thread(target=self._run, args=(*wakers, begun), name=name, daemon=True)
        try:
            signal_safe.start_thread(thread)
        except RuntimeError as error:
            for one in wakers:
                one.close()
            raise OSError(NO_THREAD) from error
        return begun

    def _wake(self) -> None:
        try:
            self._wake_out.send(b"\0")
        except BlockingIOError, OSError:
            # If the socket is full, a wake-up is already pending. If closed, the thread has
            # stopped.
            return

    # -- Called on the I/O thread -----------------------------------------------------------

    def connect_directly(self, broker_id: int) -> DirectConnection | None:
        """Open a second connection to a connected broker, if possible. The caller must close it."""
        return connect_directly(
            broker_id,
            self.network,
            self._transports,
            self._transport_factory,
            self.config.client_id,
        )

    def _run(self, wake_in: socket.socket, wake_out: socket.socket, begun: Completion) -> None:
        mine = threading.current_thread()
        # This check and the assignments are atomic under the GIL (see `batching.batch`).
        if self._thread is None and self._failure is None:
            self._wake_in = wake_in
            self._wake_out = wake_out
            self._thread = mine
        begun.complete()
        if self._thread is not mine:
            wake_in.close()
            wake_out.close()
            return
        enter_io_thread()
        ended: RinglogError = closed_error()
        self._poller = new_poller()
        self._poller.register(self._wake_in.fileno(), zmq.POLLIN)
        try:
            while not self._stopping:
                self._run_iteration()
        except Exception as error:
            log.exception("the I/O thread of client %s failed", self.config.client_id)
            ended = InternalError(
                f"the client's I/O thread failed: {error!r}", hint="please report this bug"
            )
        finally:
            self._end(ended)

    def _call_after(self, after_ms: int, fn: Callable[[int], None], now_ms: int) -> None:
        self.network.call_at(now_ms + after_ms, fn)

    def _run_iteration(self) -> None:
        now_ms = monotonic_ms()
        deadline_ms = self._run_due(now_ms)
        timeout_ms = None if deadline_ms is None else max(0, deadline_ms - now_ms)
        self._asleep = True
        if self._inbox or self._stopping:
            timeout_ms = 0
        ready = dict(self._poller.poll(timeout_ms))
        self._asleep = False
        if not ready:
            return
        if self._wake_in.fileno() in ready:
            self._wake_in.recv(4096)
        self._on_ready(ready, monotonic_ms())

    def _on_ready(self, ready: Mapping[object, int], now_ms: int) -> None:
        for address, transport in list(self._transports.items()):
            if transport.dealer in ready:
                self._receive(address, transport, now_ms, is_polled=True)
            if transport.monitor in ready and self._transports.get(address) is transport:
                self._check_disconnect(address, transport, now_ms)

    def _watch(self, transport: Transport) -> None:
        self._poller.register(transport.dealer, zmq.POLLIN)
        self._poller.register(transport.monitor, zmq.POLLIN)

    def _unwatch(self, transport: Transport) -> None:
        self._poller.unregister(transport.dealer)
        self._poller.unregister(transport.monitor)

    def _start_probe(self, address: str, token: ProbeState, unverified: Sequence[str]) -> None:
        """Resolve and probe `address` on a separate thread."""

        def run(timeout_s: float) -> None:
            try:
                found = probe_address(address, timeout_s, unverified, token)
            except Exception as error:  # noqa: BLE001 the caller's error names it
                found = client_failure(error)
            self._inbox.append(lambda now_ms: self._on_probed(address, token, found, now_ms))
            self._wake()

        timeout_s, name = self.config.connect_timeout_ms / 1000, f"ringlog-dial-{address}"
        try:
            threading.Thread(target=run, args=(timeout_s,), name=name, daemon=True).start()
        except RuntimeError:
            # Probe inline. At exit no thread can be started again, and records may still be
            # waiting.
            run(min(timeout_s, INLINE_PROBE_S))

    def _end(self, error: RinglogError) -> None:
        """Stop the engine, and close the wake-up sockets and the ZeroMQ context."""
        super()._end(error)
        self._wake_in.close()
        self._wake_out.close()
        self._transport_factory.close()

    def _drain_inbox(self) -> None:
        """Drain the inbox under a lock, since any thread that posts late may call this."""
        with self._drain_lock:
            super()._drain_inbox()


def _next_response(
    completed: queue.SimpleQueue[tuple[int, Response]], timeout_ms: int
) -> tuple[int, Response]:
    """Return the next response, or raise `queue.Empty` if the I/O thread appears stuck.

    Short waits let the main thread handle signals. They are counted instead of timed, so that a
    suspended process does not mistake the pause for a stuck I/O thread.
    """
    for _ in range(int((timeout_ms + _GUARD_MS) / 1000 / signal_safe.SIGNAL_CHECK_S)):
        with contextlib.suppress(queue.Empty):
            return completed.get(timeout=signal_safe.SIGNAL_CHECK_S)
    raise queue.Empty
