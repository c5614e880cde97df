"""The coordinator of the transactional ids in one `__groups` partition, for one leadership term.

    empty, committed, aborted ──join──▶ open ──end──▶ committing, aborting ──markers──▶ finished

- A decision is acted on only after it has committed. Every answer, even a refusal, is sent only
  after a majority has confirmed this leader, so a deposed coordinator cannot admit a late batch.
- The next transaction of an id opens only when all participants have the outcome of the last one.
- A timeout aborts the transaction and raises the epoch, so that the producer cannot continue it.
- After a commit, partitions get their markers before groups do. A group's progress is therefore
  never ahead of its output.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.state.commands import TransactionChanged, TransactionForgotten
from ringlog.broker.groups.state.transactions import additions
from ringlog.broker.transactions.calls import Calls, OnDone, spawn
from ringlog.broker.transactions.commit_pause import CommitPause
from ringlog.client.errors import (
    BrokerError,
    Busy,
    LimitExceeded,
    NotAuthorized,
    ProducerFenced,
    RequestTimedOut,
    TransactionAborted,
    UnknownTransaction,
)
from ringlog.client.network.routing.standby import FIRST_EPOCH
from ringlog.client.protocol import transactions as wire
from ringlog.client.protocol.groups import GROUP_PARTITIONS
from ringlog.client.protocol.transactions import (
    ABORTED,
    ABORTING,
    COMMITTED,
    COMMITTING,
    EMPTY,
    OPEN,
    Participant,
)
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH

MAX_IDS = 10_000
"""The most ids in one partition. Beyond it, the id that has been idle longest is forgotten."""

FINISH_WAIT_MS = 750
"""How long a request waits for markers. Less than a client's shortest request timeout."""

CHECK_MS = 200
MIN_RETRY_MS, MAX_RETRY_MS = 20, 1_000

CATCH_UP_MS = 30_000
"""For this long, a new coordinator may not know a topic that its predecessor knew."""

_ENDING = frozenset({COMMITTING, ABORTING})

_log = logging.getLogger(__name__)


class TransactionCoordinator:
    """Decides the outcomes of transactions and sends them to the participants."""

    def __init__(
        self,
        number: int,
        context: CoordinatorContext,
        calls: Calls,
        site: SiteGuard,
        serials: Iterator[int],
    ) -> None:
        """Resume from the replayed state of the `__groups` partition `number`."""
        self.context = context
        self._number = number
        self._calls = calls
        self._site = site
        self._stored = context.groups.transactions
        self._waiting: dict[str, dict[OnDone, None]] = {}
        self._pause = CommitPause(calls, context.runtime.monotonic_ms)
        self._is_watching = False
        self._inherited = {name: self._stored.ids[name].number for name in self._stored.unfinished}
        self._opened_by = dict.fromkeys(self._inherited, next(serials))
        """The serial of the newest connection that has added to each unfinished transaction."""
        self._written_ms: dict[str, int] = {}
        """When a participant last reported new records of each unfinished transaction."""
        self._caught_up_ms = context.runtime.monotonic_ms() + CATCH_UP_MS
        self._watch()
        for name in self._inherited:
            if self._stored.ids[name].state in _ENDING:
                spawn(self._finish(name))

    # -- producers -------------------------------------------------------------------------

    async def init(
        self, request: wire.InitTransactionsRequest, user: str
    ) -> wire.InitTransactionsResponse:
        """Give a producer the id, once the id's last transaction has finished."""
        producer = await self._confirmed(partial(self._init, request, user))
        await self._require_finished(request.transactional_id)
        return wire.InitTransactionsResponse(*producer)

    def _init(self, request: wire.InitTransactionsRequest, user: str) -> tuple[int, int]:
        name, known = request.transactional_id, request.producer
        old = self._stored.ids.get(name)
        if old is None:
            self._make_room()
            new = TransactionChanged((self._new_producer_id(), 0))
        elif (known and known == old.previous) or (request.instance or None) == old.instance:
            return old.producer
        elif known not in {None, old.producer}:
            raise _fenced(name)
        else:
            state = ABORTING if old.state == OPEN else old.state if old.state in _ENDING else EMPTY
            new = replace(self._bumped(old), previous=known, state=state)
        new = replace(new, timeout_ms=request.timeout_ms, user=user, instance=request.instance)
        self._change(name, replace(new, site_epoch=self._site_epoch()))
        return new.producer

    async def join(self, request: wire.JoinTransactionRequest) -> wire.TransactionStatus:
        """Confirm participants. For a native producer, add them first."""
        name = self._stored.names.get(request.producer_id, "")
        state = self._stored.ids.get(name)
        return await self.add(name, request, may_add=state is not None and bool(state.instance))

    async def add(
        self,
        name: str,
        request: wire.JoinTransactionRequest,
        *,
        may_add: bool = True,
        serial: int = 0,
    ) -> wire.TransactionStatus:
        """Add participants to an id's transaction, and open one if necessary.

        `serial` is that of a Kafka client's connection. See `may_be_delayed`.
        """

        def step() -> wire.TransactionStatus:
            status = self._add(name, request, may_add=may_add)
            if status.state == OPEN:
                self._opened_by[name] = max(serial, self._opened_by.get(name, 0))
            return status

        if may_add:
            await self._wait_until_finished(name)
        return await self._confirmed(step)

    def _add(
        self, name: str, request: wire.JoinTransactionRequest, *, may_add: bool
    ) -> wire.TransactionStatus:
        state, producer = self._state_of(name), (request.producer_id, request.producer_epoch)
        if state.user and request.user not in {"", state.user}:
            raise NotAuthorized(
                f"user {request.user} may not use the transaction of another user",
                hint="use the same key for the producer and for the consumer",
            )
        if producer == state.previous and state.instance:
            raise TransactionAborted(
                f"the transaction of {name!r} has timed out or was aborted",
                hint=f"finish within transaction_timeout_ms, which is {state.timeout_ms}",
            )
        if producer != state.producer:
            raise _fenced(name)
        present = self._stored.unfinished[name] if state.state == OPEN else {}
        new = [one for one in dict.fromkeys(request.participants) if one not in present]
        if new and not may_add:
            raise TransactionAborted(f"{new[0].name!r} is not in an open transaction of {name!r}")
        if state.state in _ENDING:
            raise _still_ending(name)
        self._check_new(new, len(present))
        if new and state.state != OPEN:
            state = replace(
                state, state=OPEN, number=state.number + 1, producer_id=request.producer_id
            )
            self._change(name, replace(state, began_ms=self.context.log.now_ms()))
        for command in additions(new):
            self.context.change(name, [command])
        return wire.TransactionStatus(state.state, state.number, name)

    def _check_new(self, new: list[Participant], count: int) -> None:
        if count + len(new) > wire.MAX_PARTICIPANTS:
            raise LimitExceeded(
                f"a transaction may have at most {wire.MAX_PARTICIPANTS} partitions and groups",
                hint="use smaller transactions",
            )
        topics = self.context.topics()
        for one in new:
            shape = topics.get(one.name)
            if one.partition >= 0 and (shape is None or shape.topic_uuid != one.topic_uuid):
                raise Busy(
                    f"the transaction's coordinator does not know topic {one.name!r}",
                    hint="try again in a moment",
                )

    def may_be_delayed(self, request: wire.EndTransactionRequest, serial: int) -> bool:
        """Return True if a Kafka client may have sent this request for an earlier transaction.

        Such a client keeps its epoch, so the request does not say which transaction it ends:

        1. A commit is delayed on connection 1. The client times out, and repeats it on 2.
        2. The client opens its next transaction on connection 2, and writes half of it.
        3. The first request arrives, and would commit that half.

        A connection keeps its requests in order, so only an older one can do this. If an earlier
        coordinator opened the transaction, every connection from before this term counts as older.
        """
        name = request.transactional_id
        state = self._stored.ids.get(name)
        return (
            state is not None
            and state.state == OPEN
            and state.producer == (request.producer_id, request.producer_epoch)
            and serial < self._opened_by.get(name, 0)
        )

    async def end(self, request: wire.EndTransactionRequest) -> wire.EndTransactionResponse:
        """Decide the outcome, or repeat the decision."""
        name = request.transactional_id
        try:
            if request.commit:
                await self._wait_for_backup(name)
            response = await self._confirmed(partial(self._end, request))
        except BrokerError as error:
            state = self._stored.ids.get(name)
            if error.retriable and request.commit and state is not None and state.instance:
                # The next coordinator may have the decision, even if it fences the retry.
                raise RequestTimedOut(f"{error.cause}; the outcome is unknown") from error
            raise
        # So that the producer's next request sees the outcome. If a marker takes longer, the
        # decision is reported anyway, and reads to the end and deletions wait for that marker.
        await self._wait_until_finished(name)
        if response.committed:
            self._check_lease()
        return response

    async def _wait_for_backup(self, name: str) -> None:
        """Delay a commit during a pause, but never into the id's next transaction.

        A client may give up on the request, end its transaction on another connection, and open
        the next one. `may_be_delayed` was asked before the wait, and so cannot notice that.
        """
        before = self._stored.ids.get(name)
        await self._pause.wait()
        after = self._stored.ids.get(name)
        if before is not None and after is not None and before.number != after.number:
            raise Busy(f"{name!r} began another transaction while this commit waited for a backup")

    def _end(self, request: wire.EndTransactionRequest) -> wire.EndTransactionResponse:
        name, commit = request.transactional_id, request.commit
        state, producer = self._state_of(name), (request.producer_id, request.producer_epoch)
        if producer == state.producer and state.state == OPEN and commit:
            self._check_lease()
            if self._is_read_only(name):
                state = self._abort(name)
        if producer == state.previous and state.instance:
            return wire.EndTransactionResponse(state.previous_committed, *state.producer)
        if producer != state.producer:
            is_foreign = request.producer_id not in self._stored.names
            if is_foreign and state.site_epoch != self._site_epoch():
                # The id's last producer here is older than this one, which followed a switch.
                raise UnknownTransaction(f"the producer of {name!r} comes from another site")
            raise _fenced(name)
        if state.state == OPEN:
            state = replace(state, state=COMMITTING if commit else ABORTING)
        elif not state.instance:
            if commit != (state.state in {COMMITTING, COMMITTED}):
                raise TransactionAborted(f"the last transaction of {name!r} is {state.state}")
            return wire.EndTransactionResponse(commit, *producer)
        if state.instance:
            state = replace(self._bumped(state), previous_committed=commit)
        self._change(name, replace(state, site_epoch=self._site_epoch()))
        return wire.EndTransactionResponse(commit, *state.producer)

    # -- participants and administrators ---------------------------------------------------

    async def check(self, request: wire.CheckTransactionRequest) -> wire.TransactionStatus:
        """Tell a participant about its transaction."""

        def find() -> wire.TransactionStatus:
            name = self._stored.names.get(request.producer_id, "")
            is_in = request.participant in self._stored.unfinished.get(name, ())
            if not is_in or self._stored.ids[name].producer_id != request.producer_id:
                return wire.TransactionStatus(EMPTY)
            state = self._stored.ids[name]
            now_ms = self.context.runtime.monotonic_ms()
            if request.has_written:
                self._written_ms[name] = now_ms
            idle_ms = now_ms - self._written_ms[name] if name in self._written_ms else -1
            return wire.TransactionStatus(state.state, state.number, name, idle_ms)

        return await self._confirmed(find)

    async def abort(self, request: wire.AbortTransactionRequest) -> wire.AbortTransactionResponse:
        """Abort an open transaction."""
        name = request.transactional_id

        def abort_if_meant() -> bool:
            state = self._state_of(name)
            is_meant = request.began_ms in {None, state.began_ms}
            return state.state == OPEN and is_meant and bool(self._abort(name))

        was_open = await self._confirmed(abort_if_meant)
        await self._wait_until_finished(name)
        return wire.AbortTransactionResponse(was_open)

    async def pause_commits(self, request: wire.PauseCommitsRequest) -> wire.PauseCommitsResponse:
        """Begin or end a time in which no transaction is partly committed."""

        def committing() -> str:
            stored = self._stored
            return next((n for n in stored.unfinished if stored.ids[n].state == COMMITTING), "")

        if request.duration_ms > 0:
            self._pause.begin(request.token, min(request.duration_ms, wire.MAX_PAUSE_MS))
            await self._pause.wait(lambda: not committing())
        else:
            self._pause.end(request.token)
        return await self._confirmed(
            lambda: wire.PauseCommitsResponse(self._pause.has_held(request.token), committing())
        )

    async def describe(
        self, request: wire.ListTransactionsRequest
    ) -> wire.ListTransactionsResponse:
        """List transactional ids."""
        return wire.ListTransactionsResponse(
            await self._confirmed(partial(self.descriptions, request))
        )

    def descriptions(
        self, request: wire.ListTransactionsRequest
    ) -> list[wire.TransactionDescription]:
        """Return what `describe` does, without confirming that it is current."""
        stored, now_ms, rows = self._stored, self.context.log.now_ms(), []
        names = stored.unfinished.keys() if request.only_unfinished else stored.ids.keys()
        wanted = request.transactional_id
        for name in sorted(names if wanted is None else names & {wanted}):
            state, participants = stored.ids[name], stored.unfinished.get(name, {})
            is_unfinished = name in stored.unfinished
            rows.append(
                wire.TransactionDescription(
                    *(name, state.state, *state.producer, state.timeout_ms),
                    *((state.began_ms, now_ms - state.began_ms) if is_unfinished else (-1, 0)),
                    sorted((one.name, one.partition) for one in participants if one.partition >= 0),
                    sorted(one.name for one in participants if one.partition < 0),
                )
            )
        return rows

    # -- state changes ---------------------------------------------------------------------

    async def _confirmed[T](self, step: Callable[[], T]) -> T:
        """Run a step, and report its result or refusal once it is known to be current."""
        try:
            result = step()
        except BrokerError as error:
            if not error.retriable:
                await self._calls.until(self.context.log.confirm)
            raise
        await self._calls.until(self.context.log.confirm)
        return result

    def _state_of(self, name: str) -> TransactionChanged:
        if (state := self._stored.ids.get(name)) is None:
            raise UnknownTransaction(
                f"transactional id {name!r} is unknown" if name else "the producer id is unknown",
                hint="an idle id is deleted if there are too many, and no id is mirrored",
            )
        return state

    def _change(self, name: str, state: TransactionChanged) -> None:
        old = self._stored.ids.get(name)
        self.context.change(name, [replace(state, changed_ms=self.context.log.now_ms())])
        if state.state == OPEN:
            self._watch()
        elif old is not None and old.state == OPEN:
            if state.state == COMMITTING:
                self._pause.note_commit()
            spawn(self._finish(name))

    def _abort(self, name: str) -> TransactionChanged:
        self._change(name, replace(self._bumped(self._stored.ids[name]), state=ABORTING))
        return self._stored.ids[name]

    def _bumped(self, state: TransactionChanged) -> TransactionChanged:
        """Return the state with the next epoch, or with a new producer id after the last epoch."""
        producer_id, epoch = state.producer
        is_last = epoch + 1 == ONE_GROUP_EPOCH
        producer = (self._new_producer_id(), 0) if is_last else (producer_id, epoch + 1)
        return replace(state, producer=producer, previous=state.producer, previous_committed=False)

    def _new_producer_id(self) -> int:
        return self.context.rng.getrandbits(59) * GROUP_PARTITIONS + self._number

    def _make_room(self) -> None:
        if len(self._stored.ids) < MAX_IDS:
            return
        idle = self._stored.idle_longest(self.context.log.now_ms() - wire.MAX_TIMEOUT_MS)
        if idle is None:
            raise LimitExceeded(
                f"this coordinator has {MAX_IDS} transactional ids that are all in use",
                hint="give each producer an id that stays the same when it restarts",
            )
        self.context.change(idle, [TransactionForgotten()])
        _log.info("deleted transactional id %r: it was idle longest of %d", idle, MAX_IDS)

    # -- timeouts and mirrored sites -------------------------------------------------------

    def _watch(self) -> None:
        if not self._is_watching and self._stored.unfinished:
            self._is_watching = True
            spawn(self._abort_overdue())

    async def _abort_overdue(self) -> None:
        while self._stored.unfinished and not self.context.is_dropped:
            await self._calls.sleep(CHECK_MS)
            now_ms = self.context.log.now_ms()
            for name in list(self._stored.unfinished):
                state = self._stored.ids[name]
                is_overdue = now_ms >= state.began_ms + state.timeout_ms
                if state.state == OPEN and (is_overdue or self._is_read_only(name)):
                    with suppress(BrokerError):  # the next check tries again
                        self._abort(name)
        self._is_watching = False

    def _site_epoch(self) -> int:
        site = self._site.current()
        return FIRST_EPOCH if site is None else site.epoch

    def _is_read_only(self, name: str) -> bool:
        """Return True if this site is no longer the primary for a participant."""
        site = self._site.current()
        return (
            site is not None
            and site.role != "primary"
            and any(
                self._site.lineage(one.name) if one.partition >= 0 else site.role == "switching"
                for one in self._stored.unfinished[name]
            )
        )

    def _check_lease(self) -> None:
        site = self._site.current()
        if site is not None and site.role == "primary" and not self._site.is_writable:
            raise RequestTimedOut(
                f"this broker has no lease from the arbiter {site.arbiter}; the outcome is unknown",
                hint="the other site may be taking over; see ringlog mirror status",
            )

    # -- markers ---------------------------------------------------------------------------

    async def _finish(self, name: str) -> None:
        """Send a decision to all participants, and store that they have it."""
        state, log = self._stored.ids[name], self.context.log
        left, commit = list(self._stored.unfinished[name]), state.state == COMMITTING
        pause_ms, decided = MIN_RETRY_MS, log.end
        while not self.context.is_dropped:
            with suppress(BrokerError):
                await self._calls.until(partial(log.when_committed, decided))
                for is_group in (False, True):
                    due = [one for one in left if (one.partition < 0) == is_group]
                    if not (commit and is_group and len(due) < len(left)):
                        done = await self._send_markers(name, state, due)
                        left = [one for one in left if one not in done]
                if not left:
                    state = replace(self._stored.ids[name], state=COMMITTED if commit else ABORTED)
                    self._change(name, state)
                    self._opened_by.pop(name, None)
                    self._written_ms.pop(name, None)
                    break
            await self._calls.sleep(pause_ms)
            pause_ms = min(2 * pause_ms, MAX_RETRY_MS)
        for done_waiting in list(self._waiting.pop(name, ())):
            done_waiting(None)

    async def _send_markers(
        self, name: str, state: TransactionChanged, due: list[Participant]
    ) -> set[Participant]:
        """Return the participants that have the outcome now, or have been deleted."""
        may_be_new = (
            self._inherited.get(name) == state.number
            and self.context.runtime.monotonic_ms() < self._caught_up_ms
        )
        marker = partial(
            wire.WriteMarkerRequest, state.producer_id, state.number, state.state == COMMITTING
        )
        missing = {one for one in due if one.topic_uuid and self.context.is_deleted(one.topic_uuid)}
        sent = {one: self._calls.to_participant(marker(one)) for one in due if one not in missing}
        done = set() if may_be_new else missing
        for one, pending in sent.items():
            with suppress(BrokerError):
                await pending
                done.add(one)
        return done

    async def _wait_until_finished(self, name: str) -> None:
        """Wait briefly while an id's transaction is sending its markers."""
        if (state := self._stored.ids.get(name)) is None or state.state not in _ENDING:
            return
        runtime, waiting = self.context.runtime, self._waiting.setdefault(name, {})

        def start(done: OnDone) -> None:
            def end(_error: BrokerError | None = None) -> None:
                timer.cancel()
                waiting.pop(end, None)
                done(None)

            timer = runtime.call_at(runtime.monotonic_ms() + FINISH_WAIT_MS, end)
            waiting[end] = None

        await self._calls.until(start)

    async def _require_finished(self, name: str) -> None:
        await self._wait_until_finished(name)
        if self._state_of(name).state in _ENDING:
            raise _still_ending(name)


def _fenced(name: str) -> ProducerFenced:
    return ProducerFenced(
        f"this producer has been replaced by another with the transactional id {name!r}, or its "
        "transaction has timed out",
        hint="close it, and give each running producer an id of its own",
    )


def _still_ending(name: str) -> Busy:
    return Busy(
        f"the last transaction of {name!r} is still waiting for a partition or a group",
        hint="try again in a moment; if this persists, see ringlog transaction list",
    )
