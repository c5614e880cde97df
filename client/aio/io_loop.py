"""The engine in an asyncio loop: the loop waits for the sockets, no thread does.

Owns the descriptors in the loop, the timer, and awaited calls. Decides nothing: `session` does,
and the agents; the round is `engine`'s. Everything is called in the one loop that used it first::

    client = AsyncClient(config)
    answer = await client.call(AtLeader("orders", 0), body, frames)
    client.post(fn)                                               fn(now_ms) in the next round
    client.attach(agent)                                          agent.turn(now_ms) after events
    await client.close()

Invariants:
    AC1 A round waits for nothing, and the loop's other tasks run between any two rounds.
    AC2 A descriptor of zmq tells of changes only, so no round ends with a message that waits and
        no next round.
    AC3 A call that is cancelled leaves nothing behind but the request that is on its way.
    AC4 Every wait ends with its deadline, a cancellation, or the end of the client.
    AC5 After a fork the child's copy refuses every call; it touches neither sockets nor loop.
    AC6 At most `CALLS_AT_ONCE` calls are under way; others wait in order, within their own time.
    AC7 Nothing goes on from a round that was cut short, as by a signal handler that raises. A
        producer begins anew; any other client ends at once, and the log says so.
    AC8 Where the loop stood still while work was open, the log says so: errors would blame brokers.
    AC9 It ends with its loop at the latest. However it ends, sockets and context are given back.

Finding out whether an address can be reached, without blocking the event loop.

Owns waiting for one attempt to connect. The attempt and its texts are those of
`client.network.dial`.

Invariants:
    ADI1 Nothing of an attempt outlives it, cancelled or not, but the look-up of a name: nothing can
         end that, and nothing waits for it, not even the end of the program.
"""

import asyncio
import logging
import os
import random
import socket
import sys
import weakref
from collections.abc import Callable, Sequence, Sized
from contextlib import closing, suppress
from functools import partial

from ringlog.client.aio import shutdown as at_loop_end
from ringlog.client.aio.waiting import TURN_S, aside, begun, clock_s, give_up, running_loop, within
from ringlog.client.errors import (
    ClientClosed,
    DeadlineExceeded,
    InternalError,
    InvalidArgument,
    RinglogError,
)
from ringlog.client.network.dial import Dialled, Progress, attempt, in_order, unresolved
from ringlog.client.network.engine import (
    Agent,
    Engine,
    Question,
    closed_error,
    forked_error,
    monotonic_ms,
    request_of,
)
from ringlog.client.network.requests import Answer, Request, Route
from ringlog.client.network.zmq_transport import Wire, WireMaker
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import ClientConfig, split_address
from ringlog.client.runtime.interpreter import refuse_at_shutdown
from ringlog.storage.types import Buffer


async def dial(
    address: str, timeout_s: float, in_vain: Sequence[str] = (), progress: Progress | None = None
) -> Dialled:
    """Resolve `host:port` and try its addresses, as `client.network.dial.dial` does."""
    loop = asyncio.get_running_loop()
    host, port = split_address(address)
    try:
        resolve = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        with (progress or Progress()).looking_up(host):
            found = await aside(loop, resolve, daemon=True)
    except (OSError, UnicodeError) as error:
        return unresolved(host, error)
    with closing(attempt(in_order(found, port, in_vain), port, timeout_s, loop.time)) as steps:
        while not isinstance(step := next(steps), Dialled):
            await _writable(loop, *step)
    return step


async def _writable(
    loop: asyncio.AbstractEventLoop, descriptors: Sequence[int], wait_s: float
) -> None:
    ready = asyncio.Event()
    try:
        for descriptor in descriptors:
            loop.add_writer(descriptor, ready.set)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await ready.wait()
    finally:
        for descriptor in descriptors:
            loop.remove_writer(descriptor)


LEAVING_S = 2.0
"""Longer than anything lingers. No thread can wake a loop that the child of a fork has closed."""
CALLS_AT_ONCE = 64
"""Of thousands at a broker each would be late, be asked again, and make the others later."""

CONNECTING_SHARE, CONNECTING_S = 0.05, 0.1
"""While a connection is made a task waits for this share of its own time, and so long at most."""

STALLED_MS = 3_000
"""A round that comes so late is told of."""

log = logging.getLogger("ringlog.client")

_clients: "weakref.WeakSet[AsyncClient]" = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for client in list(_clients):
        client.on_forked()


os.register_at_fork(after_in_child=_after_fork_in_child)


class AsyncClient(Engine):
    """See the module. Belongs to the loop that runs at its first call."""

    def __init__(self, config: ClientConfig, rng: random.Random | None = None) -> None:
        super().__init__(config, rng)
        self.forked = False
        """Whether this is a child's copy of what the parent uses."""
        self.open_records: Callable[[], int] = int
        """How many its end would lose; a producer's."""
        self.open_work: Sized = ()
        """What waits beside its calls: a producer's batches, a consumer's tasks."""
        self.begin_anew: Callable[[], None] | None = None
        """Takes them up again in a new session, whatever stands half done; a producer's."""
        self._is_cut = False
        """Whether a round was cut short (AC7), and nothing is put right yet."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._spare: asyncio.Handle | None = None
        """Stands behind a round that comes soon: the loop forgets one that an exit strikes."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        self._turn_s = float("inf")
        self._due_ms: int | None = None
        """When the next round should come at the latest (AC8)."""
        self._files: dict[Wire, tuple[int, int]] = {}
        self._dials: set[asyncio.Task[Dialled]] = set()
        self._left: asyncio.Future[None] | None = None
        """Done when what lingered at the end has left."""
        self._calls: set[asyncio.Future[Answer]] = set()
        self._turns = asyncio.Semaphore(CALLS_AT_ONCE)
        _clients.add(self)

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """Where it is at work; None before its first call, after its end and in a fork's child."""
        return None if self._failure is not None or self.forked else self._loop

    # -- what agents and façades ask ------------------------------------------------------------

    def post(self, fn: Callable[[int], None]) -> None:
        """Call `fn(now_ms)` in the next round, which comes soon. Once started, from any thread.

        Raises:
            ClientClosed, ClientForked, InvalidArgument (another loop), or the error that ended it.
        """
        if self._loop is None or self._failure is not None or self.forked:
            self._start()
        assert self._loop is not None, "it has started"
        self._inbox.append(fn)
        within(self._loop, self._soon)

    def submit(self, request: Request) -> None:
        """Start a request; `request.on_done(answer, now_ms)` is called in a round."""
        self.post(lambda now_ms: self.session.submit(request, now_ms))

    async def call(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int | None = None,
        retry: bool = True,
    ) -> Answer:
        """Send a request and wait for its answer, which may hold an error."""
        wait_ms = self.config.request_timeout_ms if timeout_ms is None else timeout_ms
        (answer,) = await self.call_all([(route, body, frames)], timeout_ms=wait_ms, retry=retry)
        return answer

    async def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests side by side; `answers[i]`, which may hold an error, is to question i."""
        self.check_loop()
        if not self._turns.locked():
            await self._turns.acquire()
        else:
            until_ms = monotonic_ms() + timeout_ms
            try:
                async with asyncio.timeout(timeout_ms / 1000):
                    await self._turns.acquire()
            except TimeoutError:
                return [Answer(error=self._no_turn(timeout_ms), sent=False) for _ in questions]
            timeout_ms = max(1, until_ms - monotonic_ms())
        waiting = [asyncio.get_running_loop().create_future() for _ in questions]
        try:
            self._calls.update(waiting)
            for future, question in zip(waiting, questions, strict=True):
                on_done = partial(_answered, future)
                self.submit(request_of(question, on_done, timeout_ms=timeout_ms, retry=retry))
            # The session answers by the deadline.
            return [await future for future in waiting]
        finally:
            self._turns.release()
            self._calls.difference_update(waiting)

    async def let_others_run(self) -> float:
        """Give the loop its turn; returns when the next is due, by `clock_s`.

        That is one round. But a connection takes many within `connect_timeout_ms`: with one behind
        each slow record it would never be made.
        """
        pause_s = min((clock_s() - self._turn_s) * CONNECTING_SHARE, CONNECTING_S)
        await asyncio.sleep(0)
        if pause_s > 0.001 and (self._probes or self._ungreeted):  # a loop's timers are no finer
            await asyncio.sleep(pause_s)
        self._turn_s = clock_s() + TURN_S
        asyncio.get_running_loop().call_soon(self._on_loop_ran)
        return self._turn_s

    def _on_loop_ran(self) -> None:
        self._turn_s = float("inf")  # time in which a task awaits something blocks nobody

    def _no_turn(self, timeout_ms: int) -> DeadlineExceeded:
        text = f"not sent within {timeout_ms} ms: {CALLS_AT_ONCE} earlier calls are under way"
        if (error := self.session.out_of_reach) is not None:
            return DeadlineExceeded(f"{text}: {error.cause}", hint=error.hint)
        return DeadlineExceeded(text, hint="make fewer calls at once, or give them more time")

    def attach(self, agent: Agent) -> None:
        """Drive `agent` from the first call on; before that call only."""
        assert self._loop is None, "agents are attached before the first call"
        self._agents.append(agent)

    def check_loop(self) -> None:
        """Refuse to be used outside the loop it belongs to.

        Raises:
            ClientForked: this is the child's copy.
            InvalidArgument: another loop runs, or none.
        """
        if self.forked:
            raise forked_error()
        loop = running_loop()
        if loop is None or self._loop not in {None, loop}:
            raise InvalidArgument(
                "this object belongs to another event loop",
                hint="make one in each loop, and use it there only",
            )

    def refuse_io_thread(self, what: str) -> None:
        """Nothing blocks here; but who waits does so in the loop that this belongs to."""
        del what
        self.check_loop()

    @property
    def is_io_thread(self) -> bool:
        """Never: nothing blocks here."""
        return False

    async def close(self) -> None:
        """Answer everything still open with ClientClosed, and give everything back. Idempotent.

        Cancelled or not, it is closed then; it only waits for what lingers, a second at most.
        """
        self.end(closed_error())
        left = self._left
        if left is not None and not left.done() and left.get_loop() is running_loop():
            await asyncio.wait([left], timeout=LEAVING_S)

    def end(self, error: RinglogError) -> None:
        """The same at once; what lingers leaves in the background."""
        if self._failure is None and not self.forked:
            self._end(error)

    def on_loop_closed(self) -> None:
        """See AC9. Called by a finalizer, where no thread should be started: so nothing lingers."""
        if self.loop is None:
            return
        at_loop_end.tell_of_loss(self.config.client_id, self)
        if not self._is_cut:
            for address in list(self._wires):
                self._drop(address)
            self._maker.close()
        hint = "make one in each loop, and close it there"
        self._end(ClientClosed("the client has ended: its event loop was closed", hint=hint))

    def on_forked(self) -> None:
        """In the child: leave everything to the parent, unless nothing was started."""
        self.forked = self._loop is not None

    def _start(self) -> None:
        if self._failure is not None and not self.forked:
            raise self._failure.with_traceback(None)
        self.check_loop()
        refuse_at_shutdown()
        self._loop = asyncio.get_running_loop()
        at_loop_end.watch(self)

    # -- the loop -------------------------------------------------------------------------------

    def _soon(self) -> None:
        if self._spare is None:
            assert self._loop is not None, "it has started"
            self._due_ms = min(self._due_ms or sys.maxsize, monotonic_ms())
            self._loop.call_soon(self._round)
            self._spare = self._loop.call_soon(self._round)

    def _round(self) -> None:
        spare, self._spare = self._spare, None
        if spare is not None:
            spare.cancel()
        if self._failure is not None or self.forked:
            return
        try:
            if self._is_cut:
                self._put_right()
            now_ms = monotonic_ms()
            self._tell_of_stall(now_ms)
            for address, wire in list(self._wires.items()):
                self._receive(address, wire, now_ms)
                if self._wires.get(address) is wire:
                    self._look_for_end(address, wire, now_ms)
            self._arm(self._settle(now_ms), now_ms)
            # What was sent, or not read for its number, may have used up the descriptor's word.
            if any(wire.has_message() for wire in self._wires.values()):
                self._soon()
        except Exception as error:
            log.exception("the client %s failed", self.config.client_id)
            self._is_cut = True
            self._end(InternalError(f"the client failed: {error!r}", hint="report it"))
        except BaseException as error:
            self._is_cut = True
            if self.begin_anew is not None:
                self._soon()
                raise
            closed = ClientClosed(
                f"the client has ended: {error!r} was raised amid its work",
                hint="take signals by loop.add_signal_handler, and Ctrl-C by asyncio.run",
            )
            log.error("%s: %s", self.config.client_id, closed)
            self._end(closed)
            raise

    @property
    def _is_at_work(self) -> bool:
        return bool(self._calls or self.open_work or self._probes or self._ungreeted)

    def _tell_of_stall(self, now_ms: int) -> None:
        late_ms, self._due_ms = now_ms - (self._due_ms or now_ms), None
        if late_ms >= STALLED_MS and self._is_at_work:
            log.warning(
                "%s: its event loop stood still for %.0f s or more, so deadlines may have passed "
                "through no fault of a broker; give what blocks to asyncio.to_thread",
                self.config.client_id,
                late_ms / 1000,
            )

    def _put_right(self) -> None:
        """Behind a round that was cut short (AC7). Again, if this is."""
        for wire in list(self._files):
            self._unwatch(wire)
        for address in [*self._wires, *self._probes]:
            self._drop(address)
        maker, self._maker = self._maker, WireMaker(self.config.connect_timeout_ms)
        if maker.is_open and self._loop is not None:
            # A socket that was half made, or half closed, may hold up its context for ever.
            aside(self._loop, maker.close, daemon=True)
        if self.begin_anew is not None:
            # No request so far is answered.
            self._effects.clear()
            self.session = self._new_session(self.session.metadata)
            self.begin_anew()
        self._is_cut = False

    def _arm(self, deadline_ms: int | None, now_ms: int) -> None:
        """Take a round at `deadline_ms`, or earlier."""
        if deadline_ms is None:
            return
        if deadline_ms <= now_ms:
            self._soon()
            return
        if self._due_ms is None and self._is_at_work:
            self._due_ms = deadline_ms
        if self._timer is not None:
            if now_ms < self._timer_ms <= deadline_ms:
                # That round comes in time, and arms the next. One that is due may be forgotten.
                return
            timer, self._timer = self._timer, None  # first: this may be cut short
            timer.cancel()
        assert self._loop is not None, "it has started"
        self._timer_ms = deadline_ms
        self._timer = self._loop.call_later((deadline_ms - now_ms) / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._round()

    def _watch(self, wire: Wire) -> None:
        assert self._loop is not None, "it has started"
        self._files[wire] = files = wire.files()
        for file in files:
            self._loop.add_reader(file, self._round)
        # What has happened before is told by no change.
        self._soon()

    def _unwatch(self, wire: Wire) -> None:
        for file in self._files.get(wire, ()):
            if self._loop is not None and not self._loop.is_closed():
                self._loop.remove_reader(file)
        self._files.pop(wire, None)

    def _dial(self, address: str, token: Progress, in_vain: Sequence[str]) -> None:
        assert self._loop is not None, "it has started"
        attempt = partial(dial, address, self.config.connect_timeout_ms / 1000, in_vain, token)
        task = self._loop.create_task(begun(attempt), name=f"dial {address}")
        self._dials.add(task)
        task.add_done_callback(partial(self._on_dialled, address, token))

    def _on_dialled(self, address: str, token: Progress, task: asyncio.Task[Dialled]) -> None:
        self._dials.discard(task)
        if self._failure is None:
            # By who cancels all tasks, as `asyncio.run` does before what is left gets closed.
            # An exit that struck it has left the loop already, and would cut that closing short.
            is_cut = task.cancelled() or not isinstance(task.exception(), Exception | None)
            found = Dialled(None, "the attempt was cancelled") if is_cut else task.result()
            self.post(lambda now_ms: self._dialled(address, token, found, now_ms))

    def _end(self, error: RinglogError) -> None:
        """Give every resource back, too."""
        if self._is_cut:
            self._last_call(self._put_right)
        super()._end(error)
        for future in self._calls:  # a session that was cut short has lost sight of some
            _answered(future, Answer(error=error, lost=True), 0)
        for task in list(self._dials):
            give_up(task)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._loop is None:
            return
        at_loop_end.unwatch(self, self._loop)
        if self._maker.is_open:
            # It waits for what lingers, which no loop must; `close` may be awaited in another.
            self._left = aside(running_loop() or self._loop, self._maker.close, daemon=False)


def _answered(future: "asyncio.Future[Answer]", answer: Answer, _now_ms: int) -> None:
    if not (future.done() or future.get_loop().is_closed()):
        future.set_result(answer)
