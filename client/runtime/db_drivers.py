"""The state of a database connection. Only `may_have_written` sends a statement."""
# ruff: noqa: ANN401  each driver has classes of its own

from contextlib import closing, suppress
from typing import Any

from ringlog.client.errors import InvalidArgument

_LIBPQ_IDLE, _LIBPQ_ACTIVE, _LIBPQ_FAILED = 0, 1, 3
_MYSQL_IN_TRANSACTION = 1
"""A bit of the server's status."""
_CURSOR = "ringlog.cursor"


def _libpq_status(driver: Any) -> int | None:
    return getattr(getattr(driver, "info", None), "transaction_status", None)


def is_open(connection: Any) -> bool:
    """Return False if a connection has been closed, or has noticed that it is broken."""
    try:
        getattr(connection, "in_transaction", None)  # SQLite raises here
        return not getattr(connection, "closed", False) and bool(getattr(connection, "open", True))
    except Exception:  # noqa: BLE001 each driver has an error of its own
        return False


def has_no_transaction(connection: Any) -> bool:
    """Return True if a driver's connection, or a session, says that it has nothing to commit."""
    if not is_open(connection):
        return True
    for name in ("in_transaction", "is_in_transaction"):  # the second is asyncpg's
        if (state := getattr(connection, name, None)) is not None:
            return not (state() if callable(state) else state)
    if (status := _libpq_status(connection)) is not None:
        return status == _LIBPQ_IDLE
    if (ask := getattr(connection, "get_autocommit", None)) is not None:  # most MySQL drivers
        return bool(ask()) and not getattr(connection, "server_status", 0) & _MYSQL_IN_TRANSACTION
    return getattr(connection, "autocommit", False) is True


def may_have_written(driver: Any) -> bool:
    """Return False if a driver's connection has no transaction, or one that has only read."""
    if has_no_transaction(driver):
        return False
    if _libpq_status(driver) is not None:  # a transaction gets its id at its first write or lock
        with closing(driver.cursor()) as cursor:
            cursor.execute("SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL")
            return cursor.fetchone() is not None
    if hasattr(driver, "get_autocommit"):  # MySQL refuses this statement within a transaction
        with suppress(Exception), closing(driver.cursor()) as cursor:
            cursor.execute("SET TRANSACTION READ WRITE")
            return False
    return True


def note_cursor(connection: Any, cursor: Any, *_: object) -> None:
    """Listen to a SQLAlchemy connection. In MySQL's drivers, only the cursor knows of a stream."""
    connection.info[_CURSOR] = cursor


def check_can_commit(connection: Any) -> None:
    """Raise if a commit would hang, cut a result short, or store nothing and report success.

    A connection with a streaming result is closed, because a rollback would hang too.
    """
    driver = connection
    last_cursor: Any = None
    if hasattr(connection, "dialect"):  # it is SQLAlchemy's
        driver = connection.connection.driver_connection
        last_cursor = connection.info.get(_CURSOR)
    status = _libpq_status(driver)
    is_unbuffered = type(last_cursor).__name__.startswith("SS")  # as MySQL's drivers name them
    if status == _LIBPQ_ACTIVE or (is_unbuffered and last_cursor.connection is not None):
        (driver.close if driver is connection else connection.invalidate)()
        raise InvalidArgument(
            "cannot commit the handler's transaction, because a result is still streaming",
            hint="close the result before the handler returns, or stream on another connection",
        )
    if status == _LIBPQ_FAILED:
        raise InvalidArgument(
            "cannot commit the handler's transaction, because one of its statements has failed",
            hint="roll back where you catch the error, or put that statement in a savepoint",
        )
