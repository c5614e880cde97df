"""Notices a handler's writes to another session of the store's scoped session.

A scoped session gives a nested Flask context, or a child task, a session of its own. The store
commits only the session that the call began with, so those writes would be lost while the id is
recorded. The handler may still read from such a session, or commit it itself.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from ringlog._outbox.problems import report
from ringlog.client.errors import InvalidArgument
from ringlog.sqlalchemy.transactions import writes_of

_HINT = "write through store.session, or open no context or task in the handler"


class _OtherTransaction:
    """A transaction of another session. It may have been closed by the time that it is checked."""

    def __init__(self, session: Session, transaction: SessionTransaction) -> None:
        self.is_committed = False
        self.has_new_objects = False
        self._writes = writes_of(transaction)
        # Closing a session replaces these two and leaves them filled. No event tells of an object
        # that is changed or deleted, and never flushed.
        self._objects = session.identity_map
        self._deleted = getattr(session, "_deleted", ())

    @property
    def has_statements(self) -> bool:
        return self._writes.has_any

    @property
    def has_lost_writes(self) -> bool:
        is_pending = self.has_new_objects or self._objects.check_modified() or bool(self._deleted)
        return not self.is_committed and (is_pending or self.has_statements)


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
            event.listen(session, "transient_to_pending", self._on_add)
            event.listen(session, "before_flush", self._on_flush)
            event.listen(session, "before_commit", self._on_commit)
        self._latest[session] = _OtherTransaction(session, transaction)
        self._transactions.append(self._latest[session])

    def _is_current(self, session: Session) -> bool:
        with suppress(RuntimeError):  # there is no current context or task
            if self.registry is not None and self.registry.has():
                current = self.registry()
                return getattr(current, "sync_session", current) is session
        return False

    def _on_add(self, session: Session, *_: object) -> None:
        self._latest[session].has_new_objects = True

    def _on_flush(self, session: Session, *_: object) -> None:
        self._latest[session].has_new_objects = False  # they become statements, or an exception

    def _on_commit(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self._latest[session].is_committed = True  # or the handler gets the exception

    def check(self) -> None:
        """Raise InvalidArgument if writes would be lost."""
        if any(one.has_lost_writes for one in self._transactions):
            raise InvalidArgument(
                "the handler wrote to another session than the store's, in a nested context or a "
                "child task, and nothing commits that session",
                hint=_HINT,
            )
        if any(one.has_statements for one in self._transactions):
            report(
                "an idempotent handler committed another session than the store's, so a retry "
                "repeats those writes",
                hint=_HINT,
            )

    def end(self) -> None:
        """Stop listening. A task that outlasts the call still has this object in its context."""
        self.registry = None
        for session in list(self._latest):
            event.remove(session, "transient_to_pending", self._on_add)
            event.remove(session, "before_flush", self._on_flush)
            event.remove(session, "before_commit", self._on_commit)


_watches: ContextVar[tuple[ScopeWatch, ...]] = ContextVar("scope_watches", default=())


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
