"""Django's connections, which belong to a thread. Django replaces one that has been closed."""

import asyncio
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from ringlog.client.runtime.handler_context import uses_django

log = logging.getLogger("ringlog.client")

_STILL_MANUAL = (
    "Django's autocommit is off after a failed call, so later writes are stored only if the "
    "program commits; use `with transaction.atomic():` in the handler (logged once)"
)
_on_connect: ContextVar[Callable[[Any], None]] = ContextVar("on_connect")
"""Tells a worker of its new connections, because listing them would slow down every call."""
_worker: ContextVar[tuple[int, list[Any]]] = ContextVar("worker")
"""A blocking worker's thread, and its `DjangoThread.uncommitted`."""


class DjangoThread:
    """The connections of a thread that ringlog has started."""

    def __init__(self) -> None:
        self._was_manual: dict[Any, bool] = {}
        """For each of the thread's connections, whether autocommit was off before the call."""
        self.uncommitted: list[Any] = []
        """The connections with autocommit off that `DjangoStore` has used in the running call."""

    @contextmanager
    def serving(self) -> Iterator[None]:
        thread = threading.get_ident()

        def note(connection: Any) -> None:
            if threading.get_ident() == thread:  # the handler's own threads may copy its context
                self._was_manual[connection] = not connection.settings_dict["AUTOCOMMIT"]

        _hear_of_connections(note)
        _worker.set((thread, self.uncommitted))
        try:
            yield
        finally:
            _close(lambda _: True)

    def check(self) -> None:
        _close_broken()

    def before_call(self) -> None:
        for connection in self._was_manual:
            self._was_manual[connection] = not connection.autocommit

    def commit(self) -> None:
        """Commit what the store has left open, unless the handler has ended it, or else raise."""
        while self.uncommitted:
            connection = self.uncommitted.pop()
            try:
                with connection.cursor() as cursor:
                    cursor.execute("SELECT 1")  # PostgreSQL's COMMIT hides a failed transaction
            except Exception:
                connection.rollback()
                raise
            connection.commit()

    def after_failure(self) -> None:
        if not uses_django():
            return
        with suppress(Exception):  # the record has failed already
            self.commit()  # a retry on another thread would wait for the lock of the store's id
        # If the call has turned autocommit off, later calls would never be committed. If it was off
        # before, the open transaction may have the writes of acked records.
        _close(lambda one: not one.autocommit and not self._was_manual.get(one, True))
        _close_broken()


class DjangoTasks:
    """The connections of an asyncio run. They are on asgiref's thread, which all tasks share."""

    def __init__(self) -> None:
        self._opened: weakref.WeakSet[Any] = weakref.WeakSet()
        self._checking: asyncio.Task[None] | None = None
        self._has_warned = False

    @contextmanager
    def serving(self) -> Iterator[None]:
        _hear_of_connections(self._opened.add)  # `sync_to_async` copies the worker's context
        yield

    def check(self, *, has_failed: bool = False) -> None:
        def on_thread() -> None:
            _close_broken()
            if has_failed and not self._has_warned and not all(one.autocommit for one in _open()):
                self._has_warned = True
                log.warning(_STILL_MANUAL)

        # Nobody waits for the check, because another task may occupy that thread for long.
        if uses_django() and (self._checking is None or self._checking.done()):
            self._checking = asyncio.Task(_on_djangos_thread(on_thread))

    async def until_queued(self) -> None:
        """Let a new check reach the thread, which works in order, before the next query does."""
        if self._checking is not None:
            await asyncio.sleep(0)

    def after_failure(self) -> None:
        self.check(has_failed=True)

    async def close(self) -> None:
        """Close the idle connections that handlers opened, so a test database can be dropped."""
        if self._checking is not None:
            self._checking.cancel()
        if self._opened:
            await _on_djangos_thread(_close, lambda one: one in self._opened and one.autocommit)


def commit_after_call(connection: Any) -> bool:
    """Have this thread's worker commit before it acks. Return False if the thread is no worker."""
    thread, uncommitted = _worker.get((None, []))
    if thread != threading.get_ident():
        return False
    if connection not in uncommitted:
        uncommitted.append(connection)
    return True


def _hear_of_connections(note: Callable[[Any], None]) -> None:
    _on_connect.set(note)
    if uses_django():
        from django.db.backends.signals import connection_created

        connection_created.connect(_note_connection)  # Django ignores repeats


def _note_connection(connection: Any, **_: object) -> None:
    # A handler can make any number of further connections, which Django does not list.
    if (note := _on_connect.get(None)) is not None and connection in _open():
        note(connection)


def _open() -> list[Any]:
    """Return this thread's open connections, except those in an `atomic` block, as of a test."""
    made = sys.modules["django.db"].connections.all(initialized_only=True) if uses_django() else []
    return [one for one in made if one.connection is not None and not one.in_atomic_block]


def _close(is_chosen: Callable[[Any], bool]) -> list[Any]:
    chosen = list(filter(is_chosen, _open()))
    for connection in chosen:
        with suppress(Exception):  # Django forgets the connection even so
            connection.close()
    return chosen


def _close_broken() -> None:
    # Unlike `close_old_connections`, this keeps a working connection whatever its age.
    for connection in _close(lambda one: not one.is_usable()):
        if hasattr(getattr(connection, "pool", None), "check"):
            connection.pool.check()  # its other connections have probably broken too


async def _on_djangos_thread(call: Callable[..., object], *arguments: object) -> None:
    with suppress(Exception):  # the next call reports a lasting problem
        await sys.modules["asgiref.sync"].sync_to_async(call)(*arguments)
