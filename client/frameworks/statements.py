"""Tells whether a SQLAlchemy connection's open transaction has written.

The database has the first word, because a function or a raw cursor can write unseen. But its
figures also count a write that has changed nothing, as for a duplicate, and some drivers have no
figures. In those two cases the statements decide.
"""

import re
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from ringlog.client.runtime import db_drivers as drivers
from ringlog.client.runtime.signal_safe import Lock

_SELECT = re.compile(r"[\s(]*SELECT\b[^;]*;?\s*", re.IGNORECASE)
_MAY_WRITE = re.compile(r"\bINTO\b|\b(?!(count|sum|min|max|avg|coalesce)\()\w+\(", re.IGNORECASE)
"""In a SELECT, a target or the call of a function."""
_CHANGE = re.compile(r"\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)
_COUNTS_ROWS = re.compile(r"^\s*(UPDATE|DELETE)\b|\bIGNORE\b|\bDO NOTHING\b", re.IGNORECASE)
"""A plain INSERT that reports no row has been redirected by a trigger."""
_DELETE = re.compile(r"\s*DELETE\b", re.IGNORECASE)
_ROW_LOCK = re.compile(r"\bFOR\s+(UPDATE|SHARE|NO\s+KEY|KEY)\b", re.IGNORECASE)
_SCHEMA_CHANGE = re.compile(r"\s*(CREATE|ALTER|DROP|GRANT|REVOKE)\b", re.IGNORECASE)
_SAVEPOINT = re.compile(r"(RELEASE |ROLLBACK TO |)SAVEPOINT (\S+)")


class _Seen(NamedTuple):
    """What the statements so far show."""

    has_written: bool = False
    is_unclear: bool = False
    """Whether a statement may have written without saying so."""


class _Transaction:
    """The statements of a connection's current transaction."""

    def __init__(self, writes_before: drivers.WriteCount | None) -> None:
        self.writes_before = writes_before
        self.writes_before_sequence: drivers.WriteCount | None = None
        """Set while a statement reads a sequence on MySQL."""
        self.seen = _Seen()
        self.has_statements = False
        self._changes = 0
        self._empty_deletes = 0
        self._has_row_lock = False
        self._savepoints: dict[str, _Seen] = {}

    @property
    def has_tried(self) -> bool:
        """Whether the database may have counted a statement of which nothing came.

        A DELETE of no row, as before a load with a raw cursor, counts only beside a row lock.
        """
        return self._changes > (0 if self._has_row_lock else self._empty_deletes)

    def before(self, statement: str, *, is_many: bool) -> None:
        self.has_statements = True
        if savepoint := _SAVEPOINT.fullmatch(statement):
            verb, name = savepoint.groups()
            if not verb:
                self._savepoints[name] = self.seen
            elif (earlier := self._savepoints.pop(name, None)) and verb.startswith("ROLLBACK"):
                self.seen = earlier
        elif _CHANGE.match(statement):
            self._changes += 1
            if is_many:  # a failure leaves the rows before it
                self.seen = self.seen._replace(is_unclear=True)
        elif _SCHEMA_CHANGE.match(statement):
            self.seen = self.seen._replace(has_written=True)
        elif not _SELECT.fullmatch(statement) or _MAY_WRITE.search(statement):
            self.seen = self.seen._replace(is_unclear=True)
        elif _ROW_LOCK.search(statement):
            self._has_row_lock = True

    def after_change(self, statement: str, cursor: Any, dialect: str) -> None:
        if dialect == "sqlite" and cursor.description:  # RETURNING is counted as it is fetched
            self.seen = self.seen._replace(is_unclear=True)
        elif cursor.rowcount != 0 or not _COUNTS_ROWS.search(statement):
            self.seen = self.seen._replace(has_written=True)
        elif _DELETE.match(statement):
            self._empty_deletes += 1


_transactions: WeakKeyDictionary[Any, _Transaction] = WeakKeyDictionary()
"""By the pool's proxy of a connection, which the connection's copies share in SQLAlchemy 1.4."""
_heard: WeakSet[Any] = WeakSet()
"""The engines and connections that have the listeners."""
_listening = Lock()


def follow(connection: Any, *, is_about_to_write: bool) -> None:
    """Note the statements of the transaction that a connection has just begun."""
    if connection.engine not in _heard and connection not in _heard:
        _listen(connection)
    driver = connection.connection.dbapi_connection
    # On MySQL the count takes a query, which a transaction that begins with a write can spare.
    is_spared = is_about_to_write and drivers.is_mysql(driver)
    writes_before = None if is_spared else drivers.count_writes(driver)
    _transactions[connection.connection] = _Transaction(writes_before)


def _text_of(statement: object) -> str:
    """A driver may also take bytes, or objects such as psycopg's `SQL`. They count as unclear."""
    return statement if isinstance(statement, str) else ""


def _listen(connection: Any) -> None:
    """Listen to the engine, since doing so for each connection costs as much as a small query.

    An engine that has other listeners is left alone. Another thread may be calling them now, and
    SQLAlchemy would fail its statement if their list changed.
    """
    from sqlalchemy import event

    engine = connection.engine
    with _listening:
        if engine not in _heard:
            others = engine.dispatch.before_cursor_execute or engine.dispatch.after_cursor_execute
            target = connection if others else engine
            event.listen(target, "before_cursor_execute", _before)
            event.listen(target, "after_cursor_execute", _after)
            _heard.add(target)


def _before(connection: Any, *arguments: Any) -> None:
    _cursor, statement, _values, context, is_many = arguments
    if transaction := _transactions.get(connection.connection):
        transaction.before(_text_of(statement), is_many=is_many)
        transaction.writes_before_sequence = drivers.count_before_sequence(
            connection, statement, context
        )


def _after(connection: Any, cursor: Any, statement: str, *_: object) -> None:
    if (transaction := _transactions.get(connection.connection)) is None:
        return
    if _CHANGE.match(_text_of(statement)):
        transaction.after_change(statement, cursor, connection.dialect.name)
    elif (since := transaction.writes_before_sequence) is not None:
        before = transaction.writes_before
        transaction.writes_before = drivers.leave_out(connection.connection, before, since)


def may_have_written(connection: Any) -> bool:
    """Return False if a rollback of the connection would discard only reads and locks."""
    driver = connection.connection.dbapi_connection
    if (transaction := _transactions.get(connection.connection)) is None:
        return drivers.may_have_written(driver, None)
    if not drivers.is_in_transaction(driver):
        return False
    if transaction.seen.has_written:
        return True
    answer = drivers.has_written(driver, transaction.writes_before)
    if answer is None or (answer and transaction.has_tried):
        return transaction.seen.is_unclear or not transaction.has_statements
    return answer
