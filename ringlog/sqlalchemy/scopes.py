"""Refuses a handler's writes to another session of the store's scoped session.

A scoped session gives a nested Flask context, or a child task, a session of its own. The store
commits only the session that the call began with, so those writes would be lost while the id is
recorded, or be repeated by a retry. So such a write fails the call. The handler may still read from
such a session.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NoReturn
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime import db_drivers as drivers
from ringlog.sqlalchemy.transactions import writes_of


def _refuse(*_: object) -> NoReturn:
    raise InvalidArgument(
        "an idempotent handler wrote to another session than the store's, in a nested context or a "
        "child task, so a crash could lose or repeat those writes",
        hint="write through store.session, or open no context or task in the handler",
    )


class _OtherTransaction:
    """A transaction of another session. It may have been closed by the time that it is checked."""

    def __init__(self, session: Session, transaction: SessionTransaction) -> None:
        self.transaction = transaction
        self.is_open = True
        self.writes = writes_of(transaction)
        self.dropped: list[object] = []
        """The objects that were new or changed when they left the session."""
        self.connections: dict[Connection, drivers.WriteCount | None] = {}
        """Those that can tell of a hidden write, on MySQL with their earlier counts."""
        self._before_sequence: drivers.WriteCount | None = None
        self._session = session
        # Closing a session replaces this and leaves it filled. No event tells of an object that is
        # deleted, and never flushed.
        self._deleted = getattr(session, "_deleted", ())

    def end(self) -> None:
        """Keep the writes as they are. A lasting connection goes on to serve other sessions."""
        self.is_open = False
        self.writes = replace(self.writes)
        for connection in self.connections:
            if connection.dialect.name != "postgresql":
                event.remove(connection, "before_cursor_execute", self.before_statement)
                event.remove(connection, "after_cursor_execute", self.after_statement)

    def find_hidden_write(self, connection: Connection) -> None:
        """Ask the database, because no event tells of a `COPY`, or of a `SELECT` that writes."""
        if not self.is_open or self.writes.has_any:
            return
        with suppress(Exception):  # if the transaction has failed, the application knows of that
            if connection.dialect.name == "postgresql":
                self.writes.has_any = drivers.has_postgresql_writes(connection.connection)
            else:
                before = self.connections[connection]
                self.writes.has_any = bool(drivers.has_mysql_writes(connection.connection, before))

    def before_statement(self, connection: Connection, *arguments: object) -> None:
        """On MySQL, begin to leave a sequence's next value out of the count."""
        _cursor, statement, _values, context, _is_many = arguments
        self._before_sequence = drivers.count_before_sequence(connection, statement, context)

    def after_statement(self, connection: Connection, *_: object) -> None:
        if (since := self._before_sequence) is not None:
            before = self.connections[connection]
            self.connections[connection] = drivers.leave_out(connection.connection, before, since)

    def has_writes(self, own: Session) -> bool:
        """Return True if there is a write that has not moved to the session `own`."""
        if self.writes.has_any or self._deleted:
            return True
        session = self._session
        try:
            if self.is_open and (session.new or any(map(session.is_modified, session.dirty))):
                return True
        except RuntimeError:  # another thread has just added or flushed an object
            return True
        return not all(_has_moved(one, own) for one in self.dropped)


def _has_moved(instance: object, own: Session) -> bool:
    """Return True if a dropped object has been added to a session, or merged into `own`."""
    state = instance_state(instance)
    if state.session is not None:
        return True
    if state.key is None:
        return False
    changed = [one.key for one in state.attrs if one.history.has_changes()]
    if (twin := own.identity_map.get(state.key)) is None:
        return not changed
    merged = instance_state(twin).dict
    return all(name in merged and merged[name] is state.dict.get(name) for name in changed)


class ScopeWatch:
    """The other sessions that one call of a handler has used."""

    def __init__(self, sessions: object, own: Session) -> None:
        self.registry: Any = getattr(sessions, "registry", None)
        """None unless `sessions` is a scoped session and the call is running."""
        self._own = own
        self._transactions: list[_OtherTransaction] = []
        self._latest: dict[Session, _OtherTransaction] = {}

    def note(self, session: Session, transaction: SessionTransaction) -> None:
        """Follow a new transaction if its session is the current session of the scope."""
        if session is self._own or not self._is_current(session):
            return
        if session not in self._latest:
            for name, listener in self._listeners().items():
                event.listen(session, name, listener)
        self._latest[session] = _OtherTransaction(session, transaction)
        self._transactions.append(self._latest[session])

    def _is_current(self, session: Session) -> bool:
        with suppress(RuntimeError):  # there is no current context or task
            if self.registry is not None and self.registry.has():
                current = self.registry()
                return getattr(current, "sync_session", current) is session
        return False

    def _listeners(self) -> dict[str, Callable[..., None]]:
        return {
            "pending_to_transient": self._on_drop,
            "persistent_to_detached": self._on_drop,
            "after_begin": self._on_begin,
            "before_commit": self._on_commit,
            "after_transaction_end": self._on_end,
        }

    def _on_begin(self, session: Session, begun: SessionTransaction, used: Connection) -> None:
        if begun.parent is None and used.dialect.name in {"postgresql", "mysql", "mariadb"}:
            other = self._latest[session]
            other.connections[used] = None
            if used.dialect.name != "postgresql":
                other.connections[used] = drivers.count_mysql_writes(used.connection)
                event.listen(used, "before_cursor_execute", other.before_statement)
                event.listen(used, "after_cursor_execute", other.after_statement)
            event.listen(used, "rollback", other.find_hidden_write, once=True)

    def _on_drop(self, session: Session, instance: object) -> None:
        if instance is None:  # it has been collected
            return
        state = instance_state(instance)
        # A failed flush or a rollback drops objects too, but the application knows of that.
        if session.is_active and (state.key is None or state.modified):
            self._latest[session].dropped.append(instance)

    def _on_commit(self, session: Session) -> None:
        if session.in_nested_transaction():
            return
        other = self._latest[session]
        for connection in other.connections:
            other.find_hidden_write(connection)
        if other.has_writes(self._own):
            _refuse()

    def _on_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self._latest[session].end()

    def check(self) -> None:
        """Raise InvalidArgument if another session has had writes."""
        if any(other.has_writes(self._own) for other in self._transactions):
            _refuse()

    def end(self) -> None:
        """Stop following transactions. A task that outlasts the call still has this object."""
        self.registry = None
        for session, other in list(self._latest.items()):
            if other.is_open and other.has_writes(self._own):
                # The call has failed. If a running task committed later, the retry would repeat it.
                _refused.add(other.transaction)
            for name, listener in self._listeners().items():
                event.remove(session, name, listener)


_watches: ContextVar[tuple[ScopeWatch, ...]] = ContextVar("scope_watches", default=())
_refused: WeakSet[SessionTransaction] = WeakSet()


@contextmanager
def watching_scope(sessions: object, own: Session) -> Iterator[ScopeWatch]:
    """Watch the block, and the tasks that it starts."""
    watch = ScopeWatch(sessions, own)
    token = _watches.set((*_watches.get(), watch))
    try:
        yield watch
    finally:
        _watches.reset(token)
        watch.end()


@event.listens_for(Session, "after_transaction_create")
def _on_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        for watch in _watches.get():
            watch.note(session, transaction)


@event.listens_for(Session, "before_commit")
def _on_late_commit(session: Session) -> None:
    if session.get_transaction() in _refused:
        _refuse()
