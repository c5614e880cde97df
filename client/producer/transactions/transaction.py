"""The steps of a transaction that the blocking and asyncio producers share.

    begin    wait for the turn and for what the last transaction left, then let batches go out
    block    sends go out as usual; acks are only noted
    commit   hold the acks while the last batches are on their way, then send the decision

Whatever ends the block, the consumers are told what became of its records.
"""

import contextlib
import enum
from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, NoReturn, Protocol

from ringlog.client.errors import (
    ClientClosed,
    DeadlineExceeded,
    DeserializationFailed,
    InvalidArgument,
    InvalidRequest,
    NotAuthorized,
    OutOfOrderSequence,
    ProducerFenced,
    ReadOnly,
    RinglogError,
    TransactionAborted,
    UnknownTopic,
    UnknownTransaction,
    own_copy,
)
from ringlog.client.group.abort_causes import Abort, Fault
from ringlog.client.group.failure_reasons import reason_of
from ringlog.client.network.engine import monotonic_ms, new_rng
from ringlog.client.network.operations import Operation, RunCallback, SendRequests
from ringlog.client.network.requests import AtLeader
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.transactions.transactional_id import QUICK_END_MS, TransactionalId
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.no_copy import NotCopyable

if TYPE_CHECKING:
    from ringlog.client.consumer.core import ConsumerCore

MIN_WAIT_MS = 5_000
"""The end of a block waits at least this long for its sends and acks, however short the timeout."""

_LATE_SEND_S = 0.005
_ENDED = (TransactionAborted, ProducerFenced, UnknownTransaction)
_BLAMELESS = (
    *(*_ENDED, DeadlineExceeded, ClientClosed, OutOfOrderSequence, ReadOnly),
    *(UnknownTopic, NotAuthorized, InvalidRequest),  # every record would fail alike
    DeserializationFailed,  # its record is not part of the transaction
)


class State(enum.Enum):
    """The stage that a transaction has reached."""

    NEW = enum.auto()
    BEGINNING = enum.auto()
    """It waits for its turn and for the coordinator."""
    OPEN = enum.auto()
    """The `with` block runs. Only now can it send and ack."""
    ENDING = enum.auto()
    """The block has ended, and no commit has been sent."""
    IN_DOUBT = enum.auto()
    """Its records may be finished: the commit was sent, or a group has refused to hold them."""
    COMMITTED = enum.auto()
    ABORTED = enum.auto()


_NEXT_STATES = {
    State.NEW: {State.BEGINNING},
    State.BEGINNING: {State.OPEN, State.ABORTED},
    State.OPEN: {State.ENDING},
    State.ENDING: {State.IN_DOUBT, State.COMMITTED, State.ABORTED},
    State.IN_DOUBT: {State.COMMITTED, State.ABORTED},
}

OPEN = State.OPEN
"""For the check in every `send`, since a global is faster to look up than an enum member."""


class Sent(Protocol):
    """A delivery of either producer."""

    batch: Batch
    index: int


class TransactionCore(NotCopyable, ABC):
    """The base class of the blocking and asyncio transactions."""

    def __init__(self, owner: TransactionalId | None) -> None:
        if owner is None:
            raise InvalidArgument(
                "this producer has no transactional_id",
                hint="pass one that no other running producer has, and that survives restarts",
            )
        self._owner, self._permit = owner, owner.permit
        self._sent: list[Sent] = []
        self._send_calls = 0
        """Also counts the calls that failed or still run, because they may have queued a record."""
        self._state = State.NEW

    def _move_to(self, state: State) -> None:
        assert state in _NEXT_STATES.get(self._state, ()), f"{state} cannot follow {self._state}"
        self._state = state

    @property
    def _is_empty(self) -> bool:
        return not self._send_calls and not self._input.acked

    @abstractmethod
    def _runner(self) -> object:
        """Return the current thread or task."""

    @abstractmethod
    def _take_turn(self, timeout: float) -> object:
        """Acquire the producer's lock or raise TimeoutError. This and the next two may be async."""

    @abstractmethod
    def _sleep(self, seconds: float) -> object: ...

    @abstractmethod
    def _flush(self, timeout: float) -> object: ...

    @abstractmethod
    def _give_turn(self) -> None: ...

    def ack(self, consumer: "ConsumerCore", record: Record) -> None:  # noqa: UP037 for `inspect.signature`
        """Ack a record of `consumer` if, and only if, the transaction commits.

        Call this after the record's sends, instead of `consumer.ack`. It does not wait.

        Raises:
            TransactionAborted: The transaction can no longer commit, for example because the record
                has timed out or now belongs to another consumer.
            InvalidArgument: The consumer has no group, has `ack_policy="after"`, or reads from
                another cluster. Or the `with` block has ended.
        """
        if self._state is not OPEN or self._permit.error is not None:
            self._refuse()
        try:
            self._input.add(consumer, record, len(self._sent))
        except TransactionAborted as error:
            self._permit.revoke(own_copy(error))
            raise

    def _refuse(self) -> NoReturn:
        if self._state is not OPEN or self._permit.error is None:
            raise InvalidArgument(
                "the transaction has not begun"
                if self._state is State.NEW
                else "the transaction has ended",
                hint="use it only inside `with producer.transaction() as tx:`",
            )
        raise self._owner.failure(self._permit.error) from self._permit.error

    def _on_send_error(self, error: RinglogError) -> None:
        """Raise TransactionAborted if an outage, and not its record, made a send fail."""
        if error.retriable and self._state is OPEN:
            self._permit.revoke(own_copy(error))
            self._refuse()

    # -- Beginning --

    def _begin(self) -> Operation[None]:
        # Other producers start faster without the consumer's modules.
        from ringlog.client.consumer.transaction_input import TransactionInput

        owner, config = self._owner, self._owner.client.config
        owner.client.check_not_io_thread("transaction()")
        is_nested = not owner.client.forked and owner.runner is self._runner()
        if is_nested or self._state is not State.NEW:
            raise InvalidArgument(
                "transactions cannot be nested"
                if self._state is State.NEW
                else "a transaction is used once",
                hint="end one `with producer.transaction()` block before the next begins",
            )
        self._move_to(State.BEGINNING)
        self._wait_ms = max(MIN_WAIT_MS, owner.timeout_ms)
        most_ms = owner.timeout_ms + 2 * self._wait_ms + config.request_timeout_ms
        self._input = TransactionInput(owner.client, owner.consumers, most_ms)
        try:
            owner.check_usable()
            yield from self._open(owner.agent.config.max_block_ms / 1000)
        except RinglogError as error:
            is_passing = error.retriable or isinstance(error, TransactionAborted | ReadOnly)
            failure = owner.failure(error) if is_passing else error
            fatal = None if is_passing else own_copy(error)
            owner.aborts += 1
            self._move_to(State.ABORTED)
            self._input.on_aborted(Abort(reason_of(failure), fatal=fatal), self._runner(), None)
            if is_passing:
                raise failure from error
            raise

    def _open(self, timeout: float) -> Operation[None]:
        owner, config = self._owner, self._owner.client.config
        try:
            yield RunCallback(partial(self._take_turn, timeout))
        except TimeoutError:
            raise _still_running("another transaction of this producer") from None
        try:
            owner.runner = self._runner()
            if owner.aborts > 1:
                backoff = Backoff(config.retry_backoff_ms, config.retry_backoff_max_ms)
                pause_ms = backoff.delay_ms(owner.aborts - 1, new_rng())
                yield RunCallback(partial(self._sleep, pause_ms / 1000))
            until_ms = monotonic_ms() + timeout * 1000
            while owner.sending:
                if monotonic_ms() >= until_ms:
                    raise _still_running("a send() of the previous transaction")
                yield RunCallback(partial(self._sleep, _LATE_SEND_S))
            yield RunCallback(partial(self._flush, self._wait_ms / 1000))
            yield from owner.begin()
            self._move_to(State.OPEN)
        except BaseException:
            owner.runner = None
            self._give_turn()
            raise

    # -- Ending --

    def _end(self, raised: BaseException | None) -> Operation[None]:
        owner, outcome = self._owner, raised
        self._move_to(State.ENDING)
        if owner.client.forked:  # the transaction is the parent's
            if raised is None:
                owner.check_usable()
            return
        took_ms = monotonic_ms() - self._sent[0].batch.opened_ms if self._sent else 0
        try:
            yield from self._commit() if raised is None else self._abort(raised)
        except BaseException as error:
            outcome = error
            raise
        finally:
            try:
                self._report(outcome, took_ms)
            finally:
                owner.runner = None
                self._sent.clear()
                self._give_turn()

    def _commit(self) -> Operation[None]:
        owner, permit = self._owner, self._permit
        try:
            yield from self._prepare()
        except RinglogError as error:
            permit.revoke(own_copy(error))
        except BaseException as error:
            yield from self._abort(error)
            raise
        is_empty = self._is_empty
        has_failed = permit.error is not None
        request = None if has_failed else owner.decide(commit=True, is_empty=is_empty)
        if request is not None:
            self._move_to(State.IN_DOUBT)
            try:
                yield from owner.commit(request)
            except TransactionAborted:
                self._move_to(State.ABORTED)
                raise
        elif has_failed or not is_empty:  # the latter if `close` has just aborted it
            yield from self._abort(TransactionAborted(""))

    def _prepare(self) -> Operation[None]:
        """Wait until all sends are stored and all acks are held."""
        owner, permit = self._owner, self._permit
        if owner.sending:
            raise _still_running("a send() in another thread or task")
        if permit.error is not None:
            return
        until_ms = monotonic_ms() + self._wait_ms
        if holds := [
            (AtLeader(GROUPS_TOPIC, coordinator_partition(one.group_id)), one)
            for one in self._input.hold_requests(permit.producer)
        ]:
            owner.agent.expedite_all()
            for response in (yield SendRequests(holds, self._wait_ms)):
                if response.error is not None:
                    if not response.error.retriable:
                        self._move_to(State.IN_DOUBT)
                    raise response.error
        yield RunCallback(partial(self._flush, max(0, until_ms - monotonic_ms()) / 1000))

    def _abort(self, raised: BaseException) -> Operation[None]:
        """Abort. If `raised` only says that the transaction is over, raise the reason instead."""
        owner, cause = self._owner, self._permit.error
        request = owner.decide(commit=False, is_empty=self._is_empty)
        if request is not None and not isinstance(raised, GeneratorExit):
            with contextlib.suppress(RinglogError):  # the next transaction repeats it
                yield from owner.end(request, 0 if isinstance(raised, Exception) else QUICK_END_MS)
        if cause is not None and isinstance(raised, _ENDED):
            raise owner.failure(cause) from cause

    def _report(self, outcome: BaseException | None, took_ms: int) -> None:
        owner, permit = self._owner, self._permit
        if outcome is None:
            owner.aborts = 0
            self._move_to(State.COMMITTED)
            self._input.on_committed()
            return
        if self._state is State.ENDING:
            self._move_to(State.ABORTED)
        cause, refused = outcome, None
        if isinstance(outcome, TransactionAborted) and permit.error is not None:
            cause = permit.error
            sends = enumerate(self._sent)
            refused = next((at for at, one in sends if _is_refused(one, type(cause))), None)
        if not isinstance(outcome, Exception):
            fault = Fault.INTERRUPTED
        elif refused is not None or (cause is outcome and not _is_blameless(cause)):
            fault = Fault.RECORD
        elif isinstance(cause, TransactionAborted) and 2 * took_ms > owner.timeout_ms:
            fault = Fault.SLOW if permit.delay is None else Fault.NONE
        else:
            fault = Fault.NONE
        owner.aborts = owner.aborts + 1 if fault is Fault.NONE else 0
        abort = Abort(
            reason_of(cause if refused is not None else outcome),
            fault,
            is_in_doubt=self._state is State.IN_DOUBT,
            fatal=own_copy(outcome) if isinstance(outcome, ProducerFenced) else None,
        )
        self._input.on_aborted(abort, self._runner(), refused)


def _is_blameless(error: BaseException) -> bool:
    return isinstance(error, _BLAMELESS) or (isinstance(error, RinglogError) and error.retriable)


def _is_refused(sent: Sent, kind: type[BaseException]) -> bool:
    """Return True if a send failed with an error of this kind, which its record may have caused."""
    error = sent.batch.error_of(sent.index)
    return error is not None and type(error) is kind and not _is_blameless(error)


def _still_running(what: str) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"{what} is still running",
        hint="finish all sends inside the block; concurrent transactions need a producer each",
    )


def refuse_plain_sends(producer: object) -> None:
    """Hide the methods of a transactional producer that send. Other producers need no check."""
    for name in (
        "send",
        "send_many",
        "send_table",
        "send_and_wait",
        "schedule",
        "schedule_and_wait",
        "cancel_scheduled",
    ):
        setattr(producer, name, _refuse_plain_send)


def _refuse_plain_send(*_args: object, **_kwargs: object) -> NoReturn:
    raise InvalidArgument(
        "a producer with a transactional_id sends only through a transaction, and cannot schedule",
        hint="call tx.send() in `with producer.transaction() as tx:`, or use a second producer",
    )
