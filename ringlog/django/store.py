"""`DjangoStore`, which keeps the ids of `idempotent` in a Django database."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from django.db import Error, connections, transaction

from ringlog._outbox.database import Result
from ringlog._outbox.logs import log
from ringlog._outbox.processed_ids import Claims, DatabaseStore, Execute
from ringlog._outbox.sql import is_write
from ringlog.client.errors import InvalidArgument
from ringlog.client.frameworks.django import _on_connect, commit_after_call
from ringlog.client.network.engine import wall_ms
from ringlog.django.database import FROM_SETTING, SETTING, outbox_alias
from ringlog.idempotency import DEFAULT_TTL_MS

_is_kept: ContextVar[bool] = ContextVar("is_kept")
"""Whether the innermost running call is to be committed."""
_claims: ContextVar[Claims] = ContextVar("claims")


class DjangoStore(DatabaseStore):
    """Runs each handler call in `transaction.atomic`, and commits the message's id in it."""

    def __init__(
        self,
        *,
        using: str = FROM_SETTING,
        ttl_ms: int = DEFAULT_TTL_MS,
        clock_ms: Callable[[], int] = wall_ms,
    ) -> None:
        """Remember each id for `ttl_ms`, in the database with the alias `using`.

        The default is the setting `RINGLOG_OUTBOX_DATABASE`, or "default". Routers are not asked.
        """
        super().__init__(ttl_ms, clock_ms)
        self._given_alias = using
        self._has_warned = False

    @property
    def _using(self) -> str:
        return outbox_alias(self._given_alias)  # a store may be created before the settings

    def _check_handler(self, *, is_async: bool) -> None:
        if is_async:
            raise InvalidArgument(
                "Django has no transactions in async code", hint="make the handler a plain def"
            )

    @contextmanager
    def turn(self, message_ids: Sequence[str]) -> Iterator[None]:
        """Run the call in a transaction."""
        connection = connections[self._using]
        claims = Claims()
        token = _is_kept.set(False)
        claims_token = _claims.set(claims)
        try:
            self._read_generation(message_ids[0])
            with (
                self._transaction(connection),
                self._watching_other_databases(),
                _wrapped(connection, partial(self._watch, claims)),
            ):
                try:
                    yield  # the database's row locks do the queueing
                except Error as error:
                    if connection.closed_in_transaction:
                        raise InvalidArgument(
                            "the handler closed its database connection, which rolled it back",
                            hint="remove close_old_connections() or close() from the handler; "
                            "ringlog replaces broken connections between calls",
                        ) from error
                    raise
                if not _is_kept.get():
                    transaction.set_rollback(rollback=True, using=connection.alias)
        finally:
            _is_kept.reset(token)
            _claims.reset(claims_token)
        if claims.expire is not None:
            claims.expire(partial(_apart, connection))

    @property
    def _claims(self) -> Claims:
        return _claims.get()

    def _watch(
        self, claims: Claims, execute: Callable[..., object], statement: object, *others: object
    ) -> object:
        token = _claims.set(claims)  # the statement may be that of a nested idempotent handler
        try:
            self._before_statement(statement)
        finally:
            _claims.reset(token)
        return execute(statement, *others)

    @contextmanager
    def _transaction(self, connection: Any) -> Iterator[None]:  # noqa: ANN401 Django has no types
        """Like `atomic`, which commits nothing with `AUTOCOMMIT: False`.

        In a worker of `run`, the ack follows the handler's return, so the worker commits then.
        Until then the handler may still roll back. Any other caller commits by itself. A failure
        undoes only the call's writes.
        """
        is_manual = not (connection.settings_dict["AUTOCOMMIT"] or connection.in_atomic_block)
        is_in_worker = _on_connect.get(None) is not None
        if is_manual and not is_in_worker and not self._has_warned:
            self._has_warned = True
            log.warning(
                "AUTOCOMMIT is False, so DjangoStore leaves the commit to its caller; call "
                "transaction.commit() before you ack a record (logged once)"
            )
        with transaction.atomic(connection.alias):
            yield
        if is_manual and is_in_worker and not commit_after_call(connection):
            connection.commit()  # it is on another thread than the worker, as in an asyncio run

    @contextmanager
    def _watching_other_databases(self) -> Iterator[None]:
        with ExitStack() as stack:
            for alias in connections:
                if alias != self._using:
                    with suppress(Exception):  # an unused alias may lack its driver or library
                        stack.enter_context(_wrapped(connections[alias], self._refuse_write))
            yield

    def _refuse_write(
        self,
        execute: Callable[..., object],
        statement: object,
        *others: Any,  # noqa: ANN401 Django has no types
    ) -> object:
        if is_write(statement):
            alias = others[-1]["connection"].alias
            raise InvalidArgument(
                f"an idempotent handler writes to the database {alias!r}, but its store commits in "
                f"{self._using!r}, so a retry would repeat those writes",
                hint=f"pass using={alias!r} to DjangoStore, or set {SETTING}",
            )
        return execute(statement, *others)

    def _keep(self) -> None:
        _is_kept.set(True)

    def _dialect(self) -> str:
        return str(connections[self._using].vendor)

    def _execute(self, statement: str) -> Result:
        return _execute(connections[self._using], statement)


def _execute(connection: Any, statement: str) -> Result:  # noqa: ANN401 Django has no types
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return Result(cursor.fetchall() if cursor.description else (), cursor.rowcount)


@contextmanager
def _apart(connection: Any) -> Iterator[Execute]:  # noqa: ANN401 Django has no types
    """Run a transaction. If the caller's is still open, that takes a second connection."""
    if connection.get_autocommit():
        with transaction.atomic(connection.alias):
            yield partial(_execute, connection)
        return
    with closing(connection.copy()) as spare:
        spare.set_autocommit(False)
        yield partial(_execute, spare)
        spare.commit()


@contextmanager
def _wrapped(connection: Any, wrapper: Callable[..., object]) -> Iterator[None]:  # noqa: ANN401 Django has no types
    """Like `execute_wrapper`, which would remove a wrapper that `connection_created` has added."""
    connection.execute_wrappers.append(wrapper)
    try:
        yield
    finally:
        connection.execute_wrappers.remove(wrapper)
