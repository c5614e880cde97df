"""The sessions and connections that handlers use in their caller's Flask context."""

import inspect
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from ringlog.client.frameworks.sqlalchemy import PQTRANS_INTRANS, Sessions, is_session
from ringlog.client.runtime.handler_context import has_transactions

log = logging.getLogger("ringlog.client")

_KEPT = (
    "a failed call was not rolled back, because its transaction may have other uncommitted writes; "
    "use `with app.app_context():` in the handler, and commit there (logged once)"
)


class FlaskContext:
    """Rolls back the transactions that a failed call began, and those that have failed."""

    def __init__(self, app: Any, *, is_alone: bool, is_task: bool) -> None:
        self._app = app
        # Flask's extensions keep one session for each context, which threads cannot share.
        self._has_own_context = not (is_alone or is_task)
        self._is_task = is_task
        self._sessions = Sessions(may_own=is_alone or not is_task, is_task=is_task)
        self._earlier: list[object] = []
        """The connections in `g` that were in a transaction before the latest call."""
        self._has_warned = False

    @contextmanager
    def serving(self) -> Iterator[None]:
        with self._app.app_context() if self._has_own_context else nullcontext(), self._sessions:
            yield

    def check(self, *, is_retry: bool) -> None:
        if is_retry and self._has_own_context:  # the failure may have been another thread's
            self.before_call()
            self._roll_back()

    def before_call(self) -> None:
        self._sessions.before_call()
        self._earlier = [one for _, one in _connections_in_g() if _is_in_transaction(one)]

    def after_failure(self) -> None:
        if self._roll_back() and not self._has_warned:
            self._has_warned = True
            log.warning(_KEPT)

    def _roll_back(self) -> bool:
        """Roll back what may be rolled back, and return True if a transaction was kept."""
        g = sys.modules["flask"].g
        session = getattr(self._app.extensions.get("sqlalchemy"), "session", None)
        known = [session() if callable(session) else session, *map(g.get, g)]
        has_kept = self._sessions.roll_back(list(filter(is_session, known)))
        for name, connection in _connections_in_g():
            # A driver does not say which task has begun a transaction.
            is_earlier = self._is_task or any(one is connection for one in self._earlier)
            if is_earlier and _is_in_transaction(connection):
                has_kept = True
                continue
            try:
                connection.rollback()
            except Exception:  # noqa: BLE001 it is disconnected, in each driver's own words
                g.pop(name)  # the usual `get_db()` then connects again
        return has_kept


def _connections_in_g() -> Iterator[tuple[str, Any]]:
    g = sys.modules["flask"].g
    for name in list(g):
        value = g.get(name)
        is_connection = has_transactions(value) and not is_session(value)
        if is_connection and not inspect.iscoroutinefunction(value.rollback):
            yield name, value


def _is_in_transaction(connection: object) -> bool:
    """Return False only if the connection reports that it has no working transaction."""
    try:
        status = getattr(getattr(connection, "info", None), "transaction_status", None)
        if status is not None:  # psycopg
            return bool(status == PQTRANS_INTRANS)
        # MySQL's drivers only say whether they are open.
        state = getattr(connection, "in_transaction", getattr(connection, "open", True))
        return bool(state() if callable(state) else state)
    except Exception:  # noqa: BLE001 it is closed, and each driver has an error of its own
        return False
