"""The stores that keep the ids of `idempotent` in a SQLAlchemy database."""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from sqlalchemy import Connection, MetaData, event
from sqlalchemy.orm import Session, SessionTransaction

from ringlog._outbox.database import Result
from ringlog._outbox.processed_ids import (
    TABLE,
    Claims,
    DatabaseStore,
    Execute,
    rolled_back_error,
)
from ringlog._outbox.sql import qualified
from ringlog.client.errors import InvalidArgument, UnusableSetUp
from ringlog.client.network.engine import wall_ms
from ringlog.client.runtime.config import check_function
from ringlog.idempotency import DEFAULT_TTL_MS
from ringlog.sqlalchemy.scopes import ScopeWatch, watching_scope
from ringlog.sqlalchemy.tables import processed_table
from ringlog.sqlalchemy.transactions import (
    AUTOCOMMIT_HINT,
    has_autocommit,
    name_of,
    owned_by_store,
    writes_of,
)

if TYPE_CHECKING:  # the import needs greenlet
    from sqlalchemy.ext.asyncio import AsyncSession  # noqa: F401 used in a quoted base class


@dataclass
class _Call[S]:
    """One running call of a handler."""

    session: S
    blocking: Session
    """`session` itself, or the one that an async session wraps."""
    transaction: SessionTransaction
    scope: ScopeWatch
    is_fresh: bool
    """Whether the session had no transaction before the call."""
    listeners: ExitStack
    claims: Claims = field(default_factory=Claims)
    connection: Connection | None = None
    """The connection that has the id's row."""
    may_commit: bool = False

    def listen(self, target: object, name: str, listener: Callable[..., None]) -> None:
        """Listen to an event until the call ends."""
        event.listen(target, name, listener)
        self.listeners.callback(event.remove, target, name, listener)

    def refuse_commit(self, session: Session) -> None:
        """Keep the handler from committing a part of its writes, which a retry would repeat."""
        if not (self.may_commit or session.in_nested_transaction()):
            raise InvalidArgument(
                "an idempotent handler must not commit its session",
                hint="remove commit(), or use flush(); the store commits when the handler returns",
            )


class _SessionStore[S](DatabaseStore):
    def __init__(
        self,
        sessions: Callable[[], S],
        metadata: MetaData,
        *,
        schema: str | None = None,
        ttl_ms: int = DEFAULT_TTL_MS,
        clock_ms: Callable[[], int] = wall_ms,
    ) -> None:
        """Add the table `ringlog_processed` to `metadata`, where `create_all` and Alembic find it.

        Args:
            sessions: Returns the session for a call: a `sessionmaker`, its async counterpart, or a
                scoped session such as Flask-SQLAlchemy's `db.session`. It is closed afterwards.
            metadata: That of your models.
            schema: The table's schema. The default is that of the connection.
            ttl_ms: The time for which each id is remembered.
            clock_ms: Returns the Unix time in milliseconds.
        """
        super().__init__(ttl_ms, clock_ms)
        check_function("sessions", sessions)
        self._sessions = sessions
        self._table = processed_table(metadata, schema)
        self._clause = self._table.update()  # for a SELECT, a session may choose a replica
        self._calls: ContextVar[_Call[S] | None] = ContextVar("call", default=None)

    @property
    def session(self) -> S:
        """The running handler's session. Its writes commit together with the message's id."""
        return self._call().session

    def _call(self) -> _Call[S]:
        if (call := self._calls.get()) is None:
            raise InvalidArgument(
                "the store has a session only while a handler runs",
                hint="use it inside a function that has @idempotent(store)",
            )
        return call

    def _new_session(self) -> S:
        if self._calls.get() is not None:
            raise InvalidArgument(
                "an idempotent handler called another with the same store",
                hint="decorate only the outer handler",
            )
        return self._sessions()

    @contextmanager
    def _calling(self, session: S, blocking: Session) -> Iterator[None]:
        is_fresh = blocking.get_transaction() is None
        transaction = blocking.get_transaction() or blocking.begin()
        # By name, because importing `async_sessionmaker` needs greenlet.
        is_private = type(self._sessions).__name__ in {"sessionmaker", "async_sessionmaker"}
        with (
            owned_by_store(blocking, transaction, is_private=is_private),
            watching_scope(self._sessions, blocking) as scope,
            ExitStack() as listeners,
        ):
            call = _Call(session, blocking, transaction, scope, is_fresh, listeners)
            token = self._calls.set(call)
            call.listen(blocking, "before_commit", call.refuse_commit)
            try:
                yield
            finally:
                self._calls.reset(token)

    @property
    def _claims(self) -> Claims:
        return self._call().claims

    def _connection(self) -> Connection:
        call = self._call()
        if call.blocking.get_transaction() is not call.transaction:
            raise rolled_back_error()
        if call.connection is None:
            call.connection = call.blocking.connection(bind_arguments={"clause": self._clause})
        return call.connection

    def _execute(self, statement: str) -> Result:
        return _execute(self._connection(), statement)

    def _dialect(self) -> str:
        name = self._connection().dialect.name
        return "mysql" if name == "mariadb" else name

    def _table_name(self) -> str:
        if self._table.schema is None:
            return TABLE
        return qualified(TABLE, self._connection().schema_for_object(self._table), self._dialect())

    def begin(self, message_ids: Sequence[str]) -> set[str]:
        """See `Store.begin`."""
        if has_autocommit(connection := self._connection(), self._table):
            raise UnusableSetUp(
                f"the store's connection to {name_of(connection)} has autocommit, so a retry would "
                "repeat the writes of a failed call",
                hint=AUTOCOMMIT_HINT,
            )
        call = self._call()
        # Closing the session does not roll back a transaction that its caller has begun.
        is_bound = isinstance(call.blocking.get_bind(clause=self._clause), Connection)
        call.claims.are_provisional = is_bound
        self._read_generation(message_ids[0])
        if call.is_fresh and not is_bound:
            self._keep()
            call.may_commit = False
            call.transaction = call.blocking.begin()
            call.connection = None
        known = super().begin(message_ids)
        self._watch(call, self._connection())
        return known

    def _watch(self, call: _Call[S], connection: Connection) -> None:
        def before(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            token = self._calls.set(call)  # the handler may use the session from another thread
            try:
                self._before_statement(statement)
            finally:
                self._calls.reset(token)

        call.listen(connection, "before_cursor_execute", before)
        call.listen(connection, "commit", lambda _: before(connection, None, "COMMIT"))

    def _finish_writes(self) -> None:
        call = self._call()
        own = self._connection()
        call.scope.check()
        call.blocking.flush()
        for other in writes_of(call.transaction).of_application:
            if other is not own and not call.blocking.twophase:
                raise InvalidArgument(
                    f"an idempotent handler wrote to {name_of(other)}, which commits apart from "
                    "the store's ids, so a crash could lose or repeat those writes",
                    hint=f"bind the table {TABLE} to that engine",
                )

    def _keep(self) -> None:
        call = self._call()
        call.may_commit = True
        call.blocking.commit()
        if call.claims.expire is not None:
            call.claims.expire(partial(self._apart, call.blocking))

    @contextmanager
    def _apart(self, session: Session) -> Iterator[Execute]:
        bind = session.get_bind(clause=self._clause)
        if isinstance(bind, Connection) and bind.in_transaction():  # the caller's is still open
            with bind.engine.begin() as spare:
                yield partial(_execute, spare)
        else:
            with session.begin():
                yield partial(_execute, session.connection(bind_arguments={"bind": bind}))


class SQLAlchemyStore(_SessionStore[Session]):
    """Gives each call of a plain handler a session, and commits the message's id in it."""

    def _check_handler(self, *, is_async: bool) -> None:
        if is_async:
            raise InvalidArgument("the handler is async", hint="use AsyncSQLAlchemyStore")

    @contextmanager
    def turn(self, message_ids: Sequence[str]) -> Iterator[None]:  # noqa: ARG002 `begin` locks them
        """Open a session. Closing it rolls back whatever is uncommitted."""
        session: object = self._new_session()
        if not isinstance(session, Session):
            raise _wrong_session(session, "a Session")
        with session, self._calling(session, session):
            yield


class AsyncSQLAlchemyStore(_SessionStore["AsyncSession"]):
    """Gives each call of an async handler a session, and commits the message's id in it."""

    def _check_handler(self, *, is_async: bool) -> None:
        if not is_async:
            raise InvalidArgument("the handler is not async", hint="use SQLAlchemyStore")

    @asynccontextmanager
    async def _async_turn(self, message_ids: Sequence[str]) -> AsyncIterator[None]:  # noqa: ARG002 likewise
        session = self._new_session()
        if not hasattr(session, "sync_session"):
            raise _wrong_session(session, "an AsyncSession")
        async with session:
            with self._calling(session, session.sync_session):
                yield

    async def call[T](self, method: Callable[[], T]) -> T:
        """See `Store.call`."""
        return await self.session.run_sync(lambda _: method())


def _execute(connection: Connection, statement: str) -> Result:
    result = connection.exec_driver_sql(statement)
    return Result(result.all(), 0) if result.returns_rows else Result((), result.rowcount)


def _wrong_session(session: object, wanted: str) -> InvalidArgument:
    return InvalidArgument(
        f"sessions returned {session!r:.100}, not {wanted}",
        hint="give SQLAlchemyStore a sessionmaker, and AsyncSQLAlchemyStore an async_sessionmaker",
    )
