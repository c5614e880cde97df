"""The state of a database connection. A function that sends a statement says so."""
# ruff: noqa: ANN401  each driver has classes of its own

import re
from contextlib import closing, suppress
from typing import Any, NamedTuple

from ringlog.client.errors import InvalidArgument

_LIBPQ_IDLE, _LIBPQ_ACTIVE, _LIBPQ_FAILED = 0, 1, 3
_MYSQL_IN_TRANSACTION = 1
"""A bit of the server's status."""
_CURSOR = "ringlog.cursor"
# A transaction gets its id at its first write or row lock. A write also holds a stronger lock on
# its table than a row lock does, and DDL holds a lock on a table or on another object.
_POSTGRESQL_ID = "SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL"
_POSTGRESQL_WRITES = """
SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid()
AND (locktype = 'object' OR locktype = 'relation'
     AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock')) LIMIT 1
"""
_MYSQL_COUNTERS = """
SHOW SESSION STATUS WHERE Variable_name IN (
    'Handler_write', 'Handler_update', 'Handler_delete', 'Created_tmp_tables', 'Handler_tmp_write'
)
"""
_MYSQL_LOGS_TO_TABLE = """
SELECT 1 FROM DUAL WHERE FIND_IN_SET('TABLE', @@log_output) AND (@@general_log OR @@slow_query_log)
"""
_NEXT_VALUE = re.compile(
    r"\s*SELECT\s+(NEXTVAL\s*\([^()]+\)|NEXT\s+VALUE\s+FOR\s+[\w.`]+)[\w\s.`;]*", re.IGNORECASE
)


class WriteCount(NamedTuple):
    """How many rows a connection has written so far, committed or not."""

    rows: int
    temporary_tables: int = 0
    """The tables for `GROUP BY`, `UNION` and such, if the server counts their rows."""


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


def is_mysql(driver: Any) -> bool:
    """Return True for a connection of one of the usual drivers for MySQL and MariaDB."""
    return hasattr(driver, "get_autocommit")


def is_in_transaction(driver: Any) -> bool:
    """Return False if a driver's connection has no transaction. On MySQL, this sends a query."""
    if has_no_transaction(driver):
        return False
    if is_mysql(driver):  # MySQL refuses this statement within a transaction
        with suppress(Exception):
            _query(driver, "SET TRANSACTION READ WRITE")
            return False
    return True


def count_writes(driver: Any) -> WriteCount | None:
    """Return what a connection has written so far, if known. On MySQL, this sends a query."""
    if is_mysql(driver):
        return count_mysql_writes(driver)
    rows = getattr(driver, "total_changes", None) if is_open(driver) else None  # SQLite's
    return None if rows is None else WriteCount(rows)


def count_mysql_writes(driver: Any) -> WriteCount | None:
    """Like `count_writes`, for any connection that is known to be MySQL's."""
    with suppress(Exception):  # a proxy may lack these counters
        counters: dict[str, str] = {}
        for row in _query(driver, _MYSQL_COUNTERS):
            name, value = row.values() if isinstance(row, dict) else row
            counters[name] = value
        rows = sum(int(counters[f"Handler_{verb}"]) for verb in ("write", "update", "delete"))
        counts_apart = "Handler_tmp_write" in counters
        return WriteCount(rows, 0 if counts_apart else int(counters["Created_tmp_tables"]))
    return None


def has_written(driver: Any, writes_before: WriteCount | None) -> bool | None:
    """Ask the database whether the open transaction has written. None means that it cannot tell.

    Reads and row locks do not count, but a write that has changed nothing may. `writes_before` is
    a result of `count_writes` from before the transaction.
    """
    if _libpq_status(driver) is not None:
        return has_postgresql_writes(driver)
    if is_mysql(driver):
        return has_mysql_writes(driver, writes_before)
    if writes_before is None or (writes := count_writes(driver)) is None:
        return None  # even a count of 0 would not tell, because SQLite does not count DDL
    return writes.rows != writes_before.rows


def has_mysql_writes(driver: Any, before: WriteCount | None) -> bool | None:
    """Like `has_written`, for any connection that is known to be MySQL's.

    A read also raises the counters if it needs a temporary table, or is logged to a table.
    """
    if (now := count_mysql_writes(driver)) is None:
        return None
    if now.rows == (0 if before is None else before.rows):
        return False
    if before is None or now.temporary_tables != before.temporary_tables:
        return None
    with suppress(Exception):  # a proxy may lack these settings
        if _query(driver, _MYSQL_LOGS_TO_TABLE):
            return None
    return True


def count_before_sequence(connection: Any, statement: object, context: Any) -> WriteCount | None:
    """Count MySQL's writes if SQLAlchemy is about to select a sequence's next value.

    MariaDB counts that value as a write, although no rollback undoes it. See `leave_out`.
    """
    if not isinstance(statement, str) or not _NEXT_VALUE.fullmatch(statement):
        return None
    if connection.dialect.name not in {"mysql", "mariadb"}:
        return None
    if context is not None and context.execution_options.get("stream_results"):
        return None  # the second count would discard the result
    return count_mysql_writes(connection.connection)


def leave_out(driver: Any, before: WriteCount | None, since: WriteCount) -> WriteCount | None:
    """Return `before`, raised by the rows that MySQL has counted after `since`."""
    if before is None or (now := count_mysql_writes(driver)) is None:
        return before
    return before._replace(rows=before.rows + now.rows - since.rows)


def has_postgresql_writes(driver: Any) -> bool:
    """Like `has_written`, for any connection that is known to be PostgreSQL's."""
    # Even planning the second query takes longer than a handler's usual read.
    return bool(_query(driver, _POSTGRESQL_ID) and _query(driver, _POSTGRESQL_WRITES))


def may_have_written(driver: Any, writes_before: WriteCount | None) -> bool:
    """Return False if a connection certainly has no write to commit. See `has_written`."""
    return is_in_transaction(driver) and has_written(driver, writes_before) is not False


def _query(driver: Any, statement: str) -> list[Any]:
    with closing(driver.cursor()) as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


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
