"""One IO thread per client object: it waits for the sockets and drives the engine.

Owns the thread, its one poll, the wake-up, and blocking calls. Decides nothing: `session` does,
and the agents (the producer's and the consumer's cores); the round is `engine`'s. The API::

    client = Client(config)
    answer = client.call(AtLeader("orders", 0), body, frames)     blocks; any thread but the IO's
    client.submit(request)                                        any thread; request.on_done on IO
    client.post(fn)                                               fn(now_ms) on the IO thread
    client.attach(agent)                                          agent.turn(now_ms) after events
    client.session                                                IO thread only

Invariants:
    C1  Sockets, session and agents are touched by the IO thread alone.
    C2  The IO thread never waits but in its one poll; names are resolved on a thread of their own.
        Only where none can be started it dials itself, for `DIAL_HERE_S` behind the look-up.
    C3  A caller's wait ends with its deadline or an interrupt, also when the IO thread dies: that
        answers everything with the error that killed it, at once, whatever stood half done.
    C4  After a fork the child's copy refuses every call with `ClientForked`; it touches neither
        the sockets nor the thread, which are the parent's.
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
    """See the module. Starts its thread at the first call."""

    def __init__(self, config: ClientConfig, rng: random.Random | None = None) -> None:
        super().__init__(config, rng)
        self._asleep = False
        self._stopping = False
        self.forked = False
        """Whether this is a child's copy of what the parent uses."""
        self._ending = threading.RLock()
        """Callbacks run under it, and may call this client: it refuses them."""
        self._thread: threading.Thread | None = None
        self._joining = NotAgain()
        _clients.add(self)

    # -- any thread -------------------------------------------------------------------------

    def post(self, fn: Callable[[int], None], after_ms: int = 0) -> None:
        """Call `fn(now_ms)` on the IO thread, soon; or `after_ms` later, if it still runs then.

        Raises:
            ClientClosed, ClientForked, or the error that stopped the IO thread.
            NoBrokerReachable: the process has no file or no thread to spare for that thread.
        """
        if self._thread is None or self._failure is not None or self.forked:
            self._start()
        self._inbox.append(partial(self._call_after, after_ms, fn) if after_ms else fn)
        if self._asleep:
            try:
                self._asleep = False
                self._wake()
            except BaseException:
                self._wake()  # Ctrl-C came in between, and nobody else would
                raise
        elif self._failure is not None:
            # The thread ended between the check and the append; nobody else empties the inbox.
            self._refuse_inbox()

    def submit(self, request: Request) -> None:
        """Start a request; `request.on_done(answer, now_ms)` is called on the IO thread."""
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
        """Send a request and wait for its answer, which may hold an error.

        Raises:
            InvalidArgument: called on the IO thread, by a callback.
        """
        wait_ms = self.config.request_timeout_ms if timeout_ms is None else timeout_ms
        (answer,) = self.call_all([(route, body, frames)], timeout_ms=wait_ms, retry=retry)
        return answer

    def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests side by side; `answers[i]`, which may hold an error, is to question i.

        Raises:
            InvalidArgument: called on the IO thread, by a callback.
        """
        self.refuse_io_thread("a blocking call")
        refuse_at_shutdown()
        # Its `put` waits for nobody, not even for a thread whose signal handler waits for us.
        answered: queue.SimpleQueue[tuple[int, Answer]] = queue.SimpleQueue()
        answers: dict[int, Answer] = {}

        def on_done(place: int, answer: Answer, _now_ms: int) -> None:
            answered.put((place, answer))

        for place, question in enumerate(questions):
            on_place = partial(on_done, place)
            self.submit(request_of(question, on_place, timeout_ms=timeout_ms, retry=retry))
        while len(answers) < len(questions):
            # The session answers by the deadline; the guard only catches a thread that is stuck.
            try:
                place, answer = _guarded(answered, timeout_ms)
            except queue.Empty:
                if monotonic_ms() - self._moved_ms < _GUARD_MS:
                    continue  # the deadline is put off for a slow link
                raise InternalError(
                    f"the client's IO thread did not answer within {timeout_ms + _GUARD_MS} ms",
                    hint="a callback that blocks holds it up",
                ) from None
            answers[place] = answer
        return [answers[place] for place in range(len(questions))]

    @property
    def is_running(self) -> bool:
        """Whether this process runs its IO thread, and has not told it to stop."""
        is_over = self._failure is not None or self._stopping
        return self._thread is not None and not (is_over or self.forked)

    @property
    def has_thread(self) -> bool:
        """Whether its IO thread is there, if only to finish."""
        return self._thread is not None and not self.forked and self._thread.is_alive()

    @property
    def is_io_thread(self) -> bool:
        """Whether this is called on the IO thread, by a callback."""
        return threading.current_thread() is self._thread

    def refuse_io_thread(self, what: str) -> None:
        """Raise InvalidArgument on the IO thread: waiting there for itself would never end."""
        if self.is_io_thread:
            raise InvalidArgument(
                f"{what} inside a callback would wait for itself",
                hint="hand the work to another thread",
            )

    def attach(self, agent: Agent) -> None:
        """Drive `agent` from the first call on; before that call only."""
        assert self._thread is None, "agents are attached before the thread runs"
        self._agents.append(agent)

    def close(self, timeout: float | None = None) -> None:
        """Stop the thread; everything still open is answered with ClientClosed. Idempotent."""
        error = closed_error()
        # In one piece (see `batch`), as is what a new IO thread looks at.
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
        """In the child: leave everything to the parent, unless nothing was started."""
        self.forked = self._thread is not None

    def _start(self) -> None:
        """Have an IO thread. Needs no lock: of several that are started at once one stays (`_run`).

        A signal handler that comes in between, and calls this client, starts its own.
        """
        if self.forked:
            raise forked_error()
        if self._thread is None and self._failure is None:
            check_runtime()  # again: a server may load the application, fork, and patch then
            try:
                begun = self._start_thread()
            except OSError as error:
                reason = unconnected(error, 0)
                raise out_of_reach([(one, reason) for one in self.config.bootstrap]) from error
            begun.wait(None)
        if self._failure is not None:
            raise self._failure.with_traceback(None)

    def _start_thread(self) -> Completion:
        """Gives what ends once it runs. Raises OSError: no files, or no thread."""
        wakers = socket.socketpair()
        for one in wakers:
            one.setblocking(False)  # noqa: FBT003 the signature is the standard library's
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
            # Full: the thread will wake anyway. Closed: the thread has ended.
            return

    # -- the IO thread ----------------------------------------------------------------------

    def _run(self, wake_in: socket.socket, wake_out: socket.socket, begun: Completion) -> None:
        mine = threading.current_thread()
        # In one piece (see `batch`).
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
            log.exception("the IO thread of client %s failed", self.config.client_id)
            ended = InternalError(f"the client's IO thread failed: {error!r}", hint="report it")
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
        """Resolve and dial on a thread of its own: zmq does not say why it cannot connect."""

        def run(timeout_s: float) -> None:
            found = dial(address, timeout_s, in_vain, token)
            self._inbox.append(lambda now_ms: self._dialled(address, token, found, now_ms))
            self._wake()

        timeout_s, name = self.config.connect_timeout_ms / 1000, f"ringlog-dial-{address}"
        try:
            threading.Thread(target=run, args=(timeout_s,), name=name, daemon=True).start()
        except RuntimeError:
            # Not later: at the end of a program none comes any more, and records wait.
            run(min(timeout_s, DIAL_HERE_S))

    def _end(self, error: RinglogError) -> None:
        """Give every resource back, too."""
        super()._end(error)
        self._wake_in.close()
        self._wake_out.close()
        self._maker.close()

    def _refuse_inbox(self) -> None:
        """By whichever thread comes late, one after the other."""
        with self._ending:
            super()._refuse_inbox()


def _guarded(
    answered: queue.SimpleQueue[tuple[int, Answer]], timeout_ms: int
) -> tuple[int, Answer]:
    """In short waits (WKF1), counted: while a process is stopped its IO thread has no turn."""
    for _ in range(int((timeout_ms + _GUARD_MS) / 1000 / signal_safe.LOOK_S)):
        with contextlib.suppress(queue.Empty):
            return answered.get(timeout=signal_safe.LOOK_S)
    raise queue.Empty
