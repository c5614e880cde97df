"""Checks that a session's transaction is one database transaction.

It is none with autocommit. It is several if the session has more than one bind: they commit one
after the other, so a crash can come between them. A bind that is only read, such as a replica, does
not matter. A session does not say where it has written, so its statements are observed.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Table, event, false, null, select
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from ringlog._outbox.sql import ROWS_TABLE, is_write
from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.db_drivers import has_no_transaction

AUTOCOMMIT_HINT = (
    "use an engine without autocommit, such as "
    'engine.execution_options(isolation_level="READ COMMITTED"), or "SERIALIZABLE" on SQLite'
)


@dataclass
class Writes:
    """The connections on which a session's transaction has written."""

    has_any: bool = False
    of_application: WeakSet[Connection] = field(default_factory=WeakSet)
    of_outbox: WeakSet[Connection] = field(default_factory=WeakSet)


_of_transaction: WeakKeyDictionary[SessionTransaction, Writes] = WeakKeyDictionary()
_of_connection: WeakKeyDictionary[Connection, Writes] = WeakKeyDictionary()


def writes_of(transaction: SessionTransaction) -> Writes:
    """Return the writes of an outermost transaction. Later writes are added to the result."""
    return _of_transaction.setdefault(transaction, Writes())


@event.listens_for(Session, "after_begin")
def _observe(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    # A listener slows down each statement, and most sessions have one bind and no watcher.
    if transaction.parent is None and (transaction in _of_transaction or _may_split(session)):
        if connection not in _of_connection:  # a session may be bound to a lasting connection
            event.listen(connection, "after_cursor_execute", _note_statement)
        _of_connection[connection] = writes_of(transaction)


def _may_split(session: Session) -> bool:
    """Return True unless the session sends all its statements to one bind."""
    binds = session.binds if hasattr(session, "binds") else vars(session).get("_Session__binds")
    return bool(binds) or getattr(session.get_bind, "__func__", None) is not Session.get_bind


def _note_statement(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
    if is_write(statement) and (writes := _of_connection.get(connection)) is not None:
        writes.has_any = True
        is_row = f"{ROWS_TABLE} (" in statement
        (writes.of_outbox if is_row else writes.of_application).add(connection)


@event.listens_for(Session, "before_commit")
def _check_rows(session: Session) -> None:
    """Refuse an outbox row whose database has none of the transaction's other writes."""
    transaction = session.get_transaction()
    writes = None if transaction is None else _of_transaction.get(transaction)
    if writes is None or not writes.of_outbox or session.twophase:
        return
    if session.in_nested_transaction():
        return  # only a savepoint ends
    session.flush()  # the commit's own flush comes after this event
    if writes.of_application.isdisjoint(writes.of_outbox):
        for other in writes.of_application:
            raise InvalidArgument(
                f"an outbox row would commit apart from its session's writes to {name_of(other)}, "
                "so a crash could leave either without the other",
                hint=f"bind the table {ROWS_TABLE} to that engine, and run a relay there",
            )


_of_calls: ContextVar[tuple[tuple[Session, SessionTransaction], ...]] = ContextVar(
    "sessions_of_calls", default=()
)
"""Each running call's session and first transaction. A task that outlives a call keeps them."""
_private: WeakSet[Session] = WeakSet()


@contextmanager
def owned_by_store(
    session: Session, transaction: SessionTransaction, *, is_private: bool
) -> Iterator[None]:
    """Mark a session for `check_store_is_open`. A private one was made only for this call."""
    if is_private:
        _private.add(session)
    token = _of_calls.set((*_of_calls.get(), (session, transaction)))
    try:
        yield
    finally:
        _of_calls.reset(token)


def check_store_is_open(session: Session) -> None:
    """Raise if a store has ended the session's transaction, and nobody has begun another.

    The session would begin one by itself, which nobody commits. A scoped session goes on to serve
    other code, so there only the call's own tasks are refused.
    """
    firsts = [transaction for one, transaction in _of_calls.get() if one is session]
    if not firsts and session not in _private:
        return
    current = session.get_transaction()
    if current is None or (
        current.origin is SessionTransactionOrigin.AUTOBEGIN and current not in firsts
    ):
        raise InvalidArgument(
            "the idempotent handler's transaction has ended, so nothing would commit this event",
            hint="wait for the task or thread before the handler returns, or send in a "
            "transaction of its own: `with sessions.begin() as session:` (or `async with`)",
        )


def has_autocommit(connection: Connection, table: Table) -> bool:
    """Return True if a write to `table` would commit at once. This changes no row.

    The driver is asked, because a `creator` or `connect_args` can turn autocommit on without
    SQLAlchemy's knowledge, and a listener can begin a transaction in spite of autocommit.
    """
    driver = connection.connection.driver_connection
    if getattr(driver, "autocommit", None) is False or not has_no_transaction(driver):
        return False
    # Some drivers begin only at the first write. The application's role may lack other rights.
    nothing = select(*(null().label(one.name) for one in table.columns)).where(false())
    connection.execute(table.insert().from_select(table.columns.keys(), nothing))
    return has_no_transaction(driver)


def name_of(connection: Connection) -> str:
    """Return the database's URL without its user, password and options."""
    url = connection.engine.url
    return f"{url.get_backend_name()}://{url.host or ''}/{url.database or ''}"
