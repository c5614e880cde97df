"""Notices the writes to other databases than the default, while no setting names the outbox's.

An open transaction alone means nothing, because `ATOMIC_REQUESTS` opens one on every database.
"""
# ruff: noqa: ANN401  Django has no types

from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS

from ringlog._outbox.sql import is_write
from ringlog.django.database import SETTING, is_in_atomic_block


def follow(connection: Any, **_: object) -> None:
    """Begin to note a connection's writes. This is a receiver of `connection_created`."""
    is_wanted = connection.alias != DEFAULT_DB_ALIAS and not getattr(settings, SETTING, None)
    if is_wanted and _note_write not in connection.execute_wrappers:
        # First, because a block of `execute_wrapper` may be open, and will remove the last.
        connection.execute_wrappers.insert(0, _note_write)


def has_written(connection: Any) -> bool:
    """Return True if the connection's open `atomic` block has changed a row."""
    if not _is_followed(connection):
        return False
    # In a TestCase, a block's commit only releases its savepoint, and leaves its callbacks.
    of_test = sum(getattr(one, "_from_testcase", False) for one in connection.atomic_blocks)
    return any(
        callback is _mark and (not of_test or connection.savepoint_ids[of_test - 1] in savepoints)
        for savepoints, callback, *_ in connection.run_on_commit
    )


def _is_followed(connection: Any) -> bool:
    """With autocommit off, a commit would not clear the callbacks."""
    return is_in_atomic_block(connection) and bool(connection.commit_on_exit)


def _mark() -> None:
    """Stands for a write. Django drops a commit's callback exactly when it drops the write."""


def _note_write(execute: Callable[..., object], statement: object, *others: Any) -> object:
    result = execute(statement, *others)
    connection = others[-1]["connection"]
    if _is_followed(connection) and is_write(statement) and not has_written(connection):
        cursor = others[-1]["cursor"]
        if cursor.rowcount != 0 or cursor.description:  # SQLite counts RETURNING as it is fetched
            connection.on_commit(_mark)
    return result
