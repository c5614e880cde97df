"""Checks that a session's transaction is one database transaction.

It is none with autocommit. It is several if the session has more than one bind: they commit one
after the other, so a crash can come between them. A bind that is only read, such as a replica, does
not matter. A session does not say where it has written, so its statements are observed.
"""

from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from ringlog._outbox.problems import report
from ringlog._outbox.sql import ROWS_TABLE, is_write

AUTOCOMMIT_HINT = (
    "use an engine without autocommit, such as "
    'engine.execution_options(isolation_level="SERIALIZABLE")'
)

_MYSQL_IN_TRANSACTION = 1
"""A bit of the server's status."""
_LIBPQ_IDLE = 0


@dataclass
class Writes:
    """The connections on which a session's transaction has written."""

    has_any: bool = False
    needs_commit: bool = False
    """False while autocommit has stored every write."""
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
        writes.needs_commit = writes.needs_commit or not commits_at_once(connection)
        is_row = f"{ROWS_TABLE} (uuid," in statement
        (writes.of_outbox if is_row else writes.of_application).add(connection)


@event.listens_for(Session, "after_commit")
def _check_rows(session: Session) -> None:
    """Report an outbox row whose database has none of the transaction's other writes."""
    transaction = session.get_transaction()
    writes = None if transaction is None else _of_transaction.get(transaction)
    if writes is None or not writes.of_outbox or session.twophase:
        return
    if writes.of_application.isdisjoint(writes.of_outbox) and not session.in_nested_transaction():
        for other in writes.of_application:
            report(
                f"an outbox row was committed apart from its session's writes to {name_of(other)}, "
                "so a crash can leave either without the other",
                hint=f"bind the table {ROWS_TABLE} to that engine, and run a relay there",
            )


def commits_at_once(connection: Connection) -> bool:
    """Return True if the connection has no database transaction, just after a write.

    The driver is asked, because a `creator` or `connect_args` can turn autocommit on without
    SQLAlchemy's knowledge, and a listener can begin a transaction in spite of autocommit.
    """
    driver = connection.connection.driver_connection
    if (is_open := getattr(driver, "in_transaction", None)) is not None:  # SQLite, MySQL Connector
        return not is_open
    if (ask := getattr(driver, "is_in_transaction", None)) is not None:  # asyncpg
        return not ask()
    if (status := getattr(getattr(driver, "info", None), "transaction_status", None)) is not None:
        return bool(status == _LIBPQ_IDLE)  # psycopg
    if (ask := getattr(driver, "get_autocommit", None)) is not None:  # other MySQL drivers
        return bool(ask()) and not getattr(driver, "server_status", 0) & _MYSQL_IN_TRANSACTION
    return getattr(driver, "autocommit", False) is True


def name_of(connection: Connection) -> str:
    """Return the database's URL without its user, password and options."""
    url = connection.engine.url
    return f"{url.get_backend_name()}://{url.host or ''}/{url.database or ''}"
