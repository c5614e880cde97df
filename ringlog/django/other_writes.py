"""Notices which databases have uncommitted writes, while no setting names the outbox's.

An open transaction alone means nothing, because `ATOMIC_REQUESTS` opens one on every database.
"""
# ruff: noqa: ANN401  Django has no types

from collections.abc import Callable
from functools import partial
from typing import Any

from django.conf import settings

from ringlog._outbox.sql import ROWS_TABLE, is_write
from ringlog.django.database import SETTING, has_transaction


class _Writes:
    """A connection's wrapper of statements, which notes the first write of its transaction."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.savepoints: list[str | None] | None = None
        """Those that were open at the first write, or None if there is no write."""

    def has_any(self) -> bool:
        connection = self._connection
        if self.savepoints is None or not has_transaction(connection):
            return False
        # In a TestCase, a block's commit only releases its savepoint.
        of_test = sum(getattr(one, "_from_testcase", False) for one in connection.atomic_blocks)
        return not of_test or connection.savepoint_ids[of_test - 1] in self.savepoints

    def end(self, commit_or_rollback: Callable[[], None]) -> None:
        commit_or_rollback()
        self.savepoints = None

    def __call__(self, execute: Callable[..., object], statement: Any, *others: Any) -> object:
        result = execute(statement, *others)
        connection = self._connection
        if self.has_any():
            savepoints = filter(None, self.savepoints or ())
            if statement in map(connection.ops.savepoint_rollback_sql, savepoints):
                self.savepoints = None
        elif has_transaction(connection) and is_write(statement) and ROWS_TABLE not in statement:
            cursor = others[-1]["cursor"]
            if cursor.rowcount != 0 or cursor.description:  # SQLite counts RETURNING when fetched
                self.savepoints = list(connection.savepoint_ids)
        return result


def follow(connection: Any, **_: object) -> None:
    """Begin to note a connection's writes. This is a receiver of `connection_created`."""
    if (writes := _writes_of(connection)) is not None:
        writes.savepoints = None  # it has connected again
    elif len(settings.DATABASES) > 1 and not getattr(settings, SETTING, None):
        writes = _Writes(connection)
        # First, because a block of `execute_wrapper` may be open, and will remove the last.
        connection.execute_wrappers.insert(0, writes)
        # No signal tells of a transaction's end, and applications count the callbacks of on_commit.
        connection.commit = partial(writes.end, connection.commit)
        connection.rollback = partial(writes.end, connection.rollback)


def has_written(connection: Any) -> bool:
    """Return True if the connection's open transaction has changed a row outside the outbox."""
    writes = _writes_of(connection)
    return writes is not None and writes.has_any()


def _writes_of(connection: Any) -> _Writes | None:
    return next((one for one in connection.execute_wrappers if isinstance(one, _Writes)), None)
