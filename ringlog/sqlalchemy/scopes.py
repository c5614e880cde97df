"""Notices a handler's writes to another session of the store's scoped session.

A scoped session gives a nested Flask context, or a child task, a session of its own. The store
commits only the session that the call began with, so those writes would be lost while the id is
recorded. The handler may still read from such a session, or commit it itself.

A call fails only if writes are lost for certain. If they may be the application's own business, as
after a rollback or in a task that is still running, an error is logged.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from ringlog._outbox.problems import report
from ringlog.client.errors import InvalidArgument
from ringlog.sqlalchemy.transactions import writes_of

_HINT = "write through store.session, or open no context or task in the handler"


def _task_or_thread() -> asyncio.Task[Any] | threading.Thread:
    with suppress(RuntimeError):  # no event loop runs on this thread
        if (task := asyncio.current_task()) is not None:
            return task
    return threading.current_thread()


class _OtherTransaction:
    """A transaction of another session. It may have been closed by the time that it is checked."""

    def __init__(self, session: Session, transaction: SessionTransaction) -> None:
        self.is_open = True
        self.is_committed = False
        self.is_rolled_back = False
        self.writes = writes_of(transaction)
        self.dropped: list[object] = []
        """The objects that were new or changed when they left the session."""
        self._session = session
        self._user = _task_or_thread()
        # Closing a session replaces this and leaves it filled. No event tells of an object that is
        # deleted, and never flushed.
        self._deleted = getattr(session, "_deleted", ())

    def end(self) -> None:
        """Keep the writes as they are. A lasting connection goes on to serve other sessions."""
        self.is_open = False
        self.writes = replace(self.writes)

    def may_still_commit(self, handler: object) -> bool:
        """Return True if the transaction is that of a running task or thread, not `handler`."""
        user = self._user
        is_running = user.is_alive() if isinstance(user, threading.Thread) else not user.done()
        return self.is_open and is_running and user is not handler

    def has_unstored_writes(self, own: Session) -> bool:
        """Return True if a write has neither been committed nor moved to the session `own`."""
        if self.is_committed:
            return False
        if self.writes.needs_commit or self._deleted:
            return True
        session = self._session
        if self.is_open and (session.new or any(map(session.is_modified, session.dirty))):
            return True
        return not all(_has_moved(one, own) for one in self.dropped)

    def has_unflushed_objects(self) -> bool:
        """Return True if an object is new, changed or deleted. Another thread may be using them."""
        session = self._session
        with suppress(RuntimeError):  # that thread has just added or flushed an object
            return bool(session.new or self._deleted or session.identity_map.check_modified())
        return True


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
        self._handler = _task_or_thread()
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
            "before_commit": self._on_commit,
            "after_soft_rollback": self._on_rollback,
            "after_transaction_end": self._on_end,
        }

    def _on_drop(self, session: Session, instance: object) -> None:
        if instance is None:  # it has been collected
            return
        state = instance_state(instance)
        # A failed flush or a rollback drops objects too, but the application knows of that.
        if session.is_active and (state.key is None or state.modified):
            self._latest[session].dropped.append(instance)

    def _on_commit(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self._latest[session].is_committed = True  # or the handler gets the exception

    def _on_rollback(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:  # closing a session does not cause this event
            self._latest[session].is_rolled_back = True

    def _on_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self._latest[session].end()

    def check(self) -> None:
        """Raise InvalidArgument if writes would be lost."""
        for other in self._transactions:
            if other.may_still_commit(self._handler):
                if other.writes.has_any or other.has_unflushed_objects():
                    report(
                        "an idempotent handler returned while its task or thread was writing to "
                        "another session than the store's, so those writes can be lost",
                        hint=_HINT,
                    )
            elif not other.has_unstored_writes(self._own):
                if other.writes.has_any:
                    report(
                        "an idempotent handler committed another session than the store's, so a "
                        "retry repeats those writes",
                        hint=_HINT,
                    )
            elif other.is_rolled_back:
                report(
                    "an idempotent handler wrote to another session than the store's, which was "
                    "rolled back, so its message counts as processed without those writes",
                    hint=_HINT,
                )
            else:
                raise InvalidArgument(
                    "the handler wrote to another session than the store's, in a nested context or "
                    "a child task, and nothing commits that session",
                    hint=_HINT,
                )

    def end(self) -> None:
        """Stop following transactions. A task that outlasts the call still has this object."""
        self.registry = None
        for session in list(self._latest):
            for name, listener in self._listeners().items():
                event.remove(session, name, listener)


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
