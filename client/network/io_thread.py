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
import os
import queue
import random
import socket
import threading
import weakref
from collections.abc import Callable, Sequence
from functools import partial

import zmq

from ringlog.client.errors import InternalError, InvalidArgument, RinglogError
from ringlog.client.network.connection import NO_THREAD
from ringlog.client.network.dial import Progress, dial, unconnected
from ringlog.client.network.engine import (
    Agent,
    Engine,
    Question,
    closed_error,
    forked_error,
    monotonic_ms,
    request_of,
)
from ringlog.client.network.pool import out_of_reach
from ringlog.client.network.requests import Answer, Request, Route
from ringlog.client.network.zmq_transport import Wire
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime import signal_safe
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.future import Completion
from ringlog.client.runtime.interpreter import check_runtime, refuse_at_shutdown
from ringlog.client.runtime.io_log import enter_io_thread
from ringlog.client.runtime.signal_safe import NotAgain
from ringlog.storage.types import Buffer

__all__ = ["Agent", "Client", "Question", "forked_error", "monotonic_ms"]

log = logging.getLogger("ringlog.client")

_GUARD_MS = 5_000

DIAL_HERE_S = 1.0

_clients: "weakref.WeakSet[Client]" = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for client in list(_clients):
        client.on_forked()


os.register_at_fork(after_in_child=_after_fork_in_child)


class Client(Engine):
    """An engine with an I/O thread, which starts on the first call."""

    def __init__(self, config: ClientConfig, rng: random.Random | None = None) -> None:
        super().__init__(config, rng)
        self._asleep = False
        self._stopping = False
        self.forked = False
        """True in a forked child if the parent had started this client."""
        self._ending = threading.RLock()
        """Serializes `_drain_inbox`. Reentrant, because callbacks run under it and may post."""
        self._thread: threading.Thread | None = None
        self._joining = NotAgain()
        _clients.add(self)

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
            self._refuse_inbox()

    def submit(self, request: Request) -> None:
        """Start a request. `request.on_done(response, now_ms)` is called on the I/O thread."""
        self.post(lambda now_ms: self.session.submit(request, now_ms))

    def call(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int | None = None,
        retry: bool = True,
    ) -> Answer:
        """Send a request and return its response, which may contain an error.

        Raises:
            InvalidArgument: Called from a callback on the I/O thread.
        """
        wait_ms = self.config.request_timeout_ms if timeout_ms is None else timeout_ms
        (answer,) = self.call_all([(route, body, frames)], timeout_ms=wait_ms, retry=retry)
        return answer

    def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests concurrently and return their responses in order, including errors.

        Raises:
            InvalidArgument: Called from a callback on the I/O thread.
        """
        self.refuse_io_thread("a blocking call")
        refuse_at_shutdown()
        # SimpleQueue.put never blocks, even if a signal handler has interrupted the reading thread.
        answered: queue.SimpleQueue[tuple[int, Answer]] = queue.SimpleQueue()
        answers: dict[int, Answer] = {}

        def on_done(place: int, answer: Answer, _now_ms: int) -> None:
            answered.put((place, answer))

        for place, question in enumerate(questions):
            on_place = partial(on_done, place)
            self.submit(request_of(question, on_place, timeout_ms=timeout_ms, retry=retry))
        while len(answers) < len(questions):
            # Requests time out by themselves. This guard only detects a stuck I/O thread.
            try:
                place, answer = _guarded(answered, timeout_ms)
            except queue.Empty:
                if monotonic_ms() - self._moved_ms < _GUARD_MS:
                    continue  # a slow transfer has extended the deadline
                raise InternalError(
                    f"the client's I/O thread did not respond within {timeout_ms + _GUARD_MS} ms",
                    hint="check for a callback that blocks",
                ) from None
            answers[place] = answer
        return [answers[place] for place in range(len(questions))]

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
        return threading.current_thread() is self._thread

    def refuse_io_thread(self, what: str) -> None:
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
        # Atomic under the GIL (see `client.producer.batch`), like the matching check in `_run`.
        thread = self._thread
        if thread is None and self._failure is None:
            self._failure = error
        if thread is None or self.forked:
            return
        self._stopping = True
        self._wake()
        if threading.current_thread() is not thread:
            self._joining.call(lambda: thread.join(timeout))

    def on_forked(self) -> None:
        """Disable this client in a forked child, unless the parent never started it."""
        self.forked = self._thread is not None

    def _start(self) -> None:
        """Start the I/O thread if needed, or raise the error that prevents using the client.

        This takes no lock, so a signal handler can safely call the client in the middle of it. If
        several threads are started at once, all but one exit in `_run`.
        """
        if self.forked:
            raise forked_error()
        if self._thread is None and self._failure is None:
            check_runtime()  # check again: a server may monkey-patch after loading and forking
            try:
                begun = self._start_thread()
            except OSError as error:
                reason = unconnected(error, 0)
                raise out_of_reach([(one, reason) for one in self.config.bootstrap]) from error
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
        try:
            threading.Thread(
                target=self._run, args=(*wakers, begun), name=name, daemon=True
            ).start()
        except RuntimeError as error:
            for one in wakers:
                one.close()
            raise OSError(NO_THREAD) from error
        return begun

    def _wake(self) -> None:
        try:
            self._wake_out.send(b"\0")
        except (BlockingIOError, OSError):
            # If the socket is full, a wake-up is already pending. If closed, the thread has
            # stopped.
            return

    # -- Called on the I/O thread -----------------------------------------------------------

    def _run(self, wake_in: socket.socket, wake_out: socket.socket, begun: Completion) -> None:
        mine = threading.current_thread()
        # This check and the assignments are atomic under the GIL (see `client.producer.batch`).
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
        self._poller = zmq.Poller()
        self._poller.register(self._wake_in.fileno(), zmq.POLLIN)
        try:
            while not self._stopping:
                self._round()
        except Exception as error:
            log.exception("the I/O thread of client %s failed", self.config.client_id)
            ended = InternalError(
                f"the client's I/O thread failed: {error!r}", hint="please report this bug"
            )
        finally:
            self._end(ended)

    def _call_after(self, after_ms: int, fn: Callable[[int], None], now_ms: int) -> None:
        self.session.call_at(now_ms + after_ms, fn)

    def _round(self) -> None:
        now_ms = monotonic_ms()
        deadline_ms = self._settle(now_ms)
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
        now_ms = monotonic_ms()
        for address, wire in list(self._wires.items()):
            if wire.dealer in ready:
                self._receive(address, wire, now_ms)
            if wire.monitor in ready and self._wires.get(address) is wire:
                self._look_for_end(address, wire, now_ms)

    def _watch(self, wire: Wire) -> None:
        self._poller.register(wire.dealer, zmq.POLLIN)
        self._poller.register(wire.monitor, zmq.POLLIN)

    def _unwatch(self, wire: Wire) -> None:
        self._poller.unregister(wire.dealer)
        self._poller.unregister(wire.monitor)

    def _dial(self, address: str, token: Progress, in_vain: Sequence[str]) -> None:
        """Resolve and probe `address` on a separate thread."""

        def run(timeout_s: float) -> None:
            found = dial(address, timeout_s, in_vain, token)
            self._inbox.append(lambda now_ms: self._dialled(address, token, found, now_ms))
            self._wake()

        timeout_s, name = self.config.connect_timeout_ms / 1000, f"ringlog-dial-{address}"
        try:
            threading.Thread(target=run, args=(timeout_s,), name=name, daemon=True).start()
        except RuntimeError:
            # Probe inline. At exit no thread can be started again, and records may still be
            # waiting.
            run(min(timeout_s, DIAL_HERE_S))

    def _end(self, error: RinglogError) -> None:
        """Stop the engine, and close the wake-up sockets and the ZeroMQ context."""
        super()._end(error)
        self._wake_in.close()
        self._wake_out.close()
        self._maker.close()

    def _refuse_inbox(self) -> None:
        """Drain the inbox under a lock, since any thread that posts late may call this."""
        with self._ending:
            super()._refuse_inbox()


def _guarded(
    answered: queue.SimpleQueue[tuple[int, Answer]], timeout_ms: int
) -> tuple[int, Answer]:
    """Return the next response, or raise `queue.Empty` if the I/O thread appears stuck.

    Short waits let the main thread handle signals. They are counted instead of timed, so that a
    suspended process does not mistake the pause for a stuck I/O thread.
    """
    for _ in range(int((timeout_ms + _GUARD_MS) / 1000 / signal_safe.LOOK_S)):
        with contextlib.suppress(queue.Empty):
            return answered.get(timeout=signal_safe.LOOK_S)
    raise queue.Empty
