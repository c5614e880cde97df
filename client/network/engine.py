"""Session, agents and connections of one client object, and the round they take together.

Owns the order of a round: what was posted, what is due, the agents' turns, then the session's
effects. Must not know who waits for events: `connection` does so on a thread, `aio.client` in an
asyncio loop. How names are resolved is theirs too.

Invariants:
    EN1 After `_settle` nothing that could be done is left undone.
    EN2 A connection that closed is never reused: the next one resolves the name anew. But a
        look-up that outlasts its attempt serves the next one: else a slow one would never do.
    EN3 Answers that have come are taken in before the end of their connection, and before their
        deadlines, however many they are. Only what nobody asked for may be left.
    EN4 After `_refuse_inbox` everything that was open is answered, whatever failed on the way.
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
"""Messages taken from one connection before the others have their turn, unless it owes more."""

CLOSE_LINGER_MS = 1_000
"""How long a closing client lets what it has sent leave the process."""

MAX_IN_VAIN = 64
"""Endpoints of one name that are remembered: those behind it may change for ever."""

Question = tuple[Route, Message] | tuple[Route, Message, Sequence[Buffer]]
"""Where to, what, and payload frames if any."""


class Agent(Protocol):
    """A sans-IO core that the client drives."""

    def turn(self, now_ms: int) -> int | None:
        """Do what is due. Called after every round of events.

        Returns:
            When it wants to be called again even if nothing happens (monotonic ms), or None.
        """

    def on_client_ended(self, error: RinglogError) -> None:
        """The client ended with `error`: end whatever is open. Again when more came late."""


class Host(Protocol):
    """What an agent may ask of the client that drives it."""

    @property
    def config(self) -> ClientConfig:
        """Settings of connections and retries."""

    @property
    def session(self) -> Session:
        """Touched in turns and posted calls only."""

    def post(self, fn: Callable[[int], None]) -> None:
        """Call `fn(now_ms)` in the next round."""

    def refuse_io_thread(self, what: str) -> None:
        """Raise InvalidArgument where waiting would wait for itself."""


class Driver(Host, Protocol):
    """What a façade may ask of its client besides."""

    @property
    def is_io_thread(self) -> bool:
        """Whether waiting here would wait for itself."""

    @property
    def forked(self) -> bool:
        """Whether this is a child's copy of what the parent uses."""

    def attach(self, agent: Agent) -> None:
        """Drive `agent` from the first call on; before that call only."""


def closed_error() -> ClientClosed:
    """What everything that is open at the end of a client is answered with."""
    return ClientClosed("the client is closed", hint="make a new one")


def forked_error() -> ClientForked:
    """What every call in the child of a fork raises."""
    return ClientForked(
        "this object was used before the fork and belongs to the parent process",
        hint="make a new one in the child",
    )


def monotonic_ms() -> int:
    """The clock of every deadline, in milliseconds."""
    return time.monotonic_ns() // 1_000_000


def wall_ms() -> int:
    """Milliseconds since 1970."""
    return time.time_ns() // 1_000_000


_rngs: "weakref.WeakSet[random.Random]" = weakref.WeakSet()


def new_rng() -> random.Random:
    """For jitter and choices, nothing secret. Each child of a fork draws numbers of its own."""
    rng = random.Random()  # noqa: S311 not for cryptography
    _rngs.add(rng)
    return rng


def _after_fork_in_child() -> None:
    for rng in list(_rngs):
        rng.seed()


os.register_at_fork(after_in_child=_after_fork_in_child)


class Engine:
    """See the module. One thread at a time calls what begins with an underscore."""

    def __init__(self, config: ClientConfig, rng: random.Random | None = None) -> None:
        """Begin with nothing open; `rng` is for jitter and choice of addresses."""
        check_runtime()
        self.config = config
        self._rng = rng or new_rng()
        self.session = self._new_session(MetadataCache())
        self._agents: list[Agent] = []
        self._inbox: deque[Callable[[int], None]] = deque()
        self._effects: deque[Effect] = deque()
        """Not yet carried out."""
        self._failure: RinglogError | None = None
        """Why it ended."""
        self._maker = WireMaker(config.connect_timeout_ms)
        self._wires: dict[str, Wire] = {}
        self._found_late: dict[str, Dialled] = {}
        """Address -> where its next attempt connects to (EN2)."""
        self._probes: dict[str, Progress] = {}
        """Address -> what its dialling is known by, while it goes on."""
        self._in_vain: dict[str, list[str]] = {}
        """Address -> its endpoints where no broker has greeted; last that of its connection."""
        self._ungreeted: set[Wire] = set()
        self._look_ms = 0
        """When to look for connections on which nothing comes."""
        self._moved_ms = 0
        """When a request whose time was up last found its connection at work (LA3)."""

    # -- who waits ----------------------------------------------------------------------------

    def _dial(self, address: str, token: Progress, in_vain: Sequence[str]) -> None:
        """Find out whether `address` can be reached (`dialling.dial`), then post `_dialled`."""
        raise NotImplementedError

    def _watch(self, wire: Wire) -> None:
        """Wait for this connection, too, from now on."""
        raise NotImplementedError

    def _unwatch(self, wire: Wire) -> None:
        """Wait for it no more."""
        raise NotImplementedError

    # -- a round ------------------------------------------------------------------------------

    def _settle(self, now_ms: int) -> int | None:
        """Run everything that is due; returns when something is due next."""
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
        """Take in what came, up to a bound that the other side cannot raise (EN3)."""
        for _ in range(max(MESSAGES_PER_ROUND, wire.owed)):
            if not wire.has_message():
                return
            self.session.on_message(address, wire.receive(), now_ms)
            if wire in self._ungreeted and self.session.is_ready(address):
                self._ungreeted.remove(wire)
                self._in_vain[address].pop()

    def _look_for_end(self, address: str, wire: Wire, now_ms: int) -> None:
        """Take in the end of a connection, if it has come."""
        for reason in wire.ends():
            self._receive(address, wire, now_ms)
            if self._wires.get(address) is wire:
                # A full broker hangs up amid zmq's handshake or just behind it, as chance has it.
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
        """Nobody waits for it any more, and it would take the link from the next connection."""
        wire = self._wires.get(address)
        if wire is not None and wire.transit(now_ms).is_leaving:
            wire.discard_unsent()

    # -- opening and closing ------------------------------------------------------------------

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
        """Answer everything, refuse what comes, close every connection."""
        self._failure = error
        self._last_call(partial(self.session.close, error))
        self._refuse_inbox()
        for address in list(self._wires):
            self._drop(address, CLOSE_LINGER_MS)
        self._refuse_inbox()

    def _refuse_inbox(self) -> None:
        """Run what was posted against the closed session.

        Whatever fails here, everybody else who waits is told.
        """
        now_ms, error = monotonic_ms(), self._failure
        assert error is not None, "the client has ended"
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
            log.exception("at the end of client %s", self.config.client_id)


def request_of(
    question: Question, on_done: Callable[..., None], *, timeout_ms: int, retry: bool
) -> Request:
    """A question as a request. One to a leader is about its partition alone."""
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
