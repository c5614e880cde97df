"""The event-loop iteration that the threaded and asyncio clients share.

An `Engine` connects a `NetworkClient` and the agents (producer and consumer state machines) to the
sockets. Each iteration runs the posted calls, the due timers and the agents, and then executes the
resulting effects. It repeats this until no effects remain. Subclasses in `client.network.io_thread`
and `client.aio.io_loop` wait for I/O and resolve host names.

- A closed socket is never reused, and each reconnect resolves the host name again. If a DNS lookup
  outlasts its attempt, the next attempt uses the result, so that slow DNS still works.
- All responses that have arrived are processed before a disconnect or a timeout is. Only
  unsolicited messages may be left unread.
- When the client stops, every pending request is completed, even if some callbacks raise.
"""

import logging
import os
import random
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog import __version__
from ringlog.client.errors import ClientClosed, ClientForked, RinglogError
from ringlog.client.network.dial import Dialled, Progress, unconnected
from ringlog.client.network.metadata import MetadataCache
from ringlog.client.network.network_client import Session
from ringlog.client.network.pool import Answered, Close, Effect, Open, Send
from ringlog.client.network.requests import AtLeader, Request, Route
from ringlog.client.network.traffic import Transit
from ringlog.client.network.zmq_transport import (
    HEARTBEAT_MS,
    HUNG_UP,
    SILENT,
    SILENT_MS,
    TURNED_AWAY,
    Wire,
    WireMaker,
)
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.interpreter import check_runtime
from ringlog.storage.types import Buffer

log = logging.getLogger("ringlog.client")

MESSAGES_PER_ROUND = 64
"""The most messages to read from one socket per iteration, unless more responses are outstanding.
"""

CLOSE_LINGER_MS = 1_000
"""How long a closing client waits for its outgoing messages to be transmitted."""

MAX_IN_VAIN = 64
"""The most unverified endpoints to remember per address, as its DNS records may keep changing."""

Question = tuple[Route, Message] | tuple[Route, Message, Sequence[Buffer]]
"""A request to send: its route, its body and optionally its payload frames."""


class Agent(Protocol):
    """A state machine without I/O, such as a producer or consumer, that the engine drives."""

    def turn(self, now_ms: int) -> int | None:
        """Do any work that is due. Called in every event-loop iteration.

        Returns:
            The monotonic time in milliseconds at which to be called again at the latest, or None.
        """

    def on_client_ended(self, error: RinglogError) -> None:
        """Fail all pending work with `error`. Called again if more work is posted later."""


class Host(Protocol):
    """The part of a client that agents use."""

    @property
    def config(self) -> ClientConfig:
        """The connection and retry settings."""

    @property
    def session(self) -> Session:
        """The network client. Use it only in `Agent.tick` and in posted calls."""

    def post(self, fn: Callable[[int], None]) -> None:
        """Call `fn(now_ms)` in the next event-loop iteration."""

    def refuse_io_thread(self, what: str) -> None:
        """Raise InvalidArgument on the I/O thread, where blocking would deadlock."""


class Driver(Host, Protocol):
    """The part of a client that the public producer and consumer classes use."""

    @property
    def is_io_thread(self) -> bool:
        """True on the I/O thread, where blocking would deadlock."""

    @property
    def forked(self) -> bool:
        """True in a forked child if the parent had started this client."""

    def attach(self, agent: Agent) -> None:
        """Register an agent. Must be called before the client starts."""


def closed_error() -> ClientClosed:
    """Return the error for calls that are pending when the client closes, or made later."""
    return ClientClosed("the client is closed", hint="create a new client")


def forked_error() -> ClientForked:
    """Return the error for calls on a client that was inherited through a fork."""
    return ClientForked(
        "this client was used before the fork and belongs to the parent process",
        hint="create a new client in the child process",
    )


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds, which all deadlines use."""
    return time.monotonic_ns() // 1_000_000


def wall_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


_rngs: "weakref.WeakSet[random.Random]" = weakref.WeakSet()


def new_rng() -> random.Random:
    """Return a non-cryptographic random generator that is reseeded in forked children."""
    rng = random.Random()  # noqa: S311 not for cryptography
    _rngs.add(rng)
    return rng


def _after_fork_in_child() -> None:
    for rng in list(_rngs):
        rng.seed()


os.register_at_fork(after_in_child=_after_fork_in_child)


class Engine:
    """The base class of the threaded and asyncio clients.

    The private methods are not thread-safe.
    """

    def __init__(self, config: ClientConfig, rng: random.Random | None = None) -> None:
        """Create an unconnected engine. `rng` is used for jitter and for choosing brokers."""
        check_runtime()
        self.config = config
        self._rng = rng or new_rng()
        self.session = self._new_session(MetadataCache())
        self._agents: list[Agent] = []
        self._inbox: deque[Callable[[int], None]] = deque()
        self._effects: deque[Effect] = deque()
        """The effects that have not been executed yet."""
        self._failure: RinglogError | None = None
        """The error with which the client stopped, or None if it has not."""
        self._maker = WireMaker(config.connect_timeout_ms)
        self._wires: dict[str, Wire] = {}
        self._found_late: dict[str, Dialled] = {}
        """Address -> result of a probe that outlasted its attempt, for the next attempt to use."""
        self._probes: dict[str, Progress] = {}
        """Address -> its running probe."""
        self._in_vain: dict[str, list[str]] = {}
        """Address -> its endpoints without a completed handshake, the most recently tried last."""
        self._ungreeted: set[Wire] = set()
        self._look_ms = 0
        """The time of the next check for silent connections."""
        self._moved_ms = 0
        """The last time at which a timeout check found a transfer in progress."""

    # -- Implemented by subclasses ------------------------------------------------------------

    def _dial(self, address: str, token: Progress, in_vain: Sequence[str]) -> None:
        """Start probing `address` in the background, and post `_on_probed` with the result."""
        raise NotImplementedError

    def _watch(self, wire: Wire) -> None:
        """Start polling a transport's sockets."""
        raise NotImplementedError

    def _unwatch(self, wire: Wire) -> None:
        """Stop polling a transport's sockets."""
        raise NotImplementedError

    # -- One iteration ------------------------------------------------------------------------

    def _settle(self, now_ms: int) -> int | None:
        """Run all due work, and return the next deadline or None."""
        session = self.session
        self._end_silent(now_ms)
        while True:
            self._run_inbox(now_ms)
            due_ms = session.next_deadline_ms()
            if due_ms is not None and due_ms <= now_ms:
                session.on_deadline(now_ms)
            deadlines = [agent.turn(now_ms) for agent in self._agents]
            effects = self._effects
            effects.extend(session.take_effects())
            if not effects:
                deadlines += session.next_deadline_ms(), self._look_ms if self._wires else None
                return min((when for when in deadlines if when is not None), default=None)
            while effects:
                match effects.popleft():
                    case Send(address, frames):
                        if (wire := self._wires.get(address)) is not None:
                            wire.send(frames)
                    case Answered(request, answer):
                        request.on_done(answer, now_ms)
                    case Open(address):
                        self._open(address, now_ms)
                    case Close(address):
                        self._discard_unsent(address, now_ms)
                        self._drop(address)

    def _run_inbox(self, now_ms: int) -> None:
        inbox = self._inbox
        while inbox:
            inbox.popleft()(now_ms)

    def _receive(self, address: str, wire: Wire, now_ms: int) -> None:
        """Process the received messages, up to a limit that a flooding peer cannot raise."""
        for _ in range(max(MESSAGES_PER_ROUND, wire.owed)):
            if not wire.has_message():
                return
            self.session.on_message(address, wire.receive(), now_ms)
            if wire in self._ungreeted and self.session.is_ready(address):
                self._ungreeted.remove(wire)
                self._in_vain[address].pop()

    def _look_for_end(self, address: str, wire: Wire, now_ms: int) -> None:
        """Handle a disconnect, if there was one, after reading the remaining messages."""
        for reason in wire.ends():
            self._receive(address, wire, now_ms)
            if self._wires.get(address) is wire:
                # A broker at its connection limit may disconnect during or after the ZMTP
                # handshake.
                is_turned_away = reason == HUNG_UP and wire in self._ungreeted
                self._drop(address)
                self.session.on_closed(address, TURNED_AWAY if is_turned_away else reason, now_ms)
            return

    def _end_silent(self, now_ms: int) -> None:
        if now_ms < self._look_ms:
            return
        self._look_ms = now_ms + HEARTBEAT_MS
        for address, wire in list(self._wires.items()):
            if wire.transit(now_ms).silence_ms >= SILENT_MS:
                self._drop(address)
                self.session.on_closed(address, SILENT, now_ms)

    def _transit(self, address: str, now_ms: int) -> Transit:
        wire = self._wires.get(address)
        found = Transit() if wire is None else wire.transit(now_ms)
        if found.is_arriving or found.is_leaving:
            self._moved_ms = now_ms
        return found

    def _discard_unsent(self, address: str, now_ms: int) -> None:
        """Drop a closing connection's unsent data, which would compete with the next one."""
        wire = self._wires.get(address)
        if wire is not None and wire.transit(now_ms).is_leaving:
            wire.discard_unsent()

    # -- Opening and closing ------------------------------------------------------------------

    def _open(self, address: str, now_ms: int) -> None:
        token = self._probes[address] = Progress()
        self.session.on_dialling(address, token.is_looking_up)
        if (found := self._found_late.pop(address, None)) is not None:
            self._dialled(address, token, found, now_ms)
        else:
            self._dial(address, token, tuple(self._in_vain.get(address, ())))

    def _dialled(self, address: str, token: Progress, found: Dialled, now_ms: int) -> None:
        is_late = token.is_late and found.endpoint is not None
        if is_late and address not in self._probes and address not in self._wires:
            self._found_late[address] = found
        probe = self._probes.get(address)
        if self._failure is not None or probe is None or not (probe is token or is_late):
            return
        del self._probes[address]
        if found.endpoint is None:
            self.session.on_closed(address, found.reason, now_ms)
            return
        try:
            wire = self._wires[address] = self._maker.connect(found.endpoint)
        except OSError as error:
            self.session.on_closed(address, unconnected(error, 0), now_ms)
            return
        others = [one for one in self._in_vain.get(address, ()) if one != found.endpoint]
        self._in_vain[address] = [*others, found.endpoint][-MAX_IN_VAIN:]
        self._ungreeted.add(wire)
        self._watch(wire)
        self.session.on_opened(address)

    def _drop(self, address: str, linger_ms: int = 0) -> None:
        if (probe := self._probes.pop(address, None)) is not None:
            probe.is_late = probe.is_looking_up()
        wire = self._wires.pop(address, None)
        if wire is not None:
            self._ungreeted.discard(wire)
            self._unwatch(wire)
            wire.close(linger_ms)

    def _new_session(self, known: MetadataCache) -> Session:
        return Session(
            self.config, self._rng, client_version=__version__, transit=self._transit, known=known
        )

    def _end(self, error: RinglogError) -> None:
        """Fail all pending and future requests with `error`, and close every connection."""
        self._failure = error
        self._last_call(partial(self.session.close, error))
        self._refuse_inbox()
        for address in list(self._wires):
            self._drop(address, CLOSE_LINGER_MS)
        self._refuse_inbox()

    def _refuse_inbox(self) -> None:
        """Run the remaining posted calls after the client has stopped, failing their requests.

        An exception in one callback does not prevent the others from running.
        """
        now_ms, error = monotonic_ms(), self._failure
        assert error is not None, "the client is still running"
        while self._inbox:
            self._last_call(partial(self._inbox.popleft(), now_ms))
        self._effects.extend(self.session.take_effects())
        while self._effects:
            effect = self._effects.popleft()
            if isinstance(effect, Answered):
                self._last_call(partial(effect.request.on_done, effect.answer, now_ms))
        for agent in self._agents:
            self._last_call(partial(agent.on_client_ended, error))

    def _last_call(self, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception:
            log.exception("error while stopping client %s", self.config.client_id)


def request_of(
    question: Question, on_done: Callable[..., None], *, timeout_ms: int, retry: bool
) -> Request:
    """Build a `Request` from a spec. One routed to a leader must be for a single partition."""
    route, body, *frames = question
    return Request(
        route,
        body,
        frames[0] if frames else (),
        timeout_ms=timeout_ms,
        on_done=on_done,
        retry=retry,
        follows_rows=isinstance(route, AtLeader),
    )
