"""Read what a database error means from its SQLSTATE or error number.

The class is not enough: drivers raise `OperationalError` both for a lost connection and for a row
that is too large for its index. No driver is imported.
"""

import enum
from contextlib import suppress

from ringlog.client.group.failures.responses import packages_of


class Meaning(enum.Enum):
    """What the server has said."""

    DOWN = enum.auto()
    TIMEOUT = enum.auto()
    READ_ONLY = enum.auto()
    """It is up, but refuses all writes."""
    BAD_ROW = enum.auto()
    OTHER = enum.auto()


_SQLSTATES = {
    **dict.fromkeys(("08", "28", "3D", "53", "57", "58", "25P03"), Meaning.DOWN),
    **dict.fromkeys(("55P03", "57014"), Meaning.TIMEOUT),
    "25006": Meaning.READ_ONLY,
    **dict.fromkeys(("22", "23", "54"), Meaning.BAD_ROW),
}
"""PostgreSQL's codes, and its classes of two characters."""
_MYSQL_NUMBERS = {
    # Too many connections, a shutdown, offline mode, or a connection that was lost.
    **dict.fromkeys((1040, 1203, 1226, 1053, 3032, 1047, 1927, 4031), Meaning.DOWN),
    **dict.fromkeys((1152, 1158, 1159, 1160, 1161), Meaning.DOWN),
    **dict.fromkeys((2002, 2003, 2005, 2006, 2013, 2026, 2055), Meaning.DOWN),
    # The login is refused, or the server lacks memory or threads.
    **dict.fromkeys((1044, 1045, 1049, 1129, 1130, 1037, 1041, 1135), Meaning.DOWN),
    **dict.fromkeys((1205, 1317, 1969, 3024), Meaning.TIMEOUT),
    # A read-only server or transaction, or a full disk or table.
    **dict.fromkeys((1290, 1792, 1836, 1021, 1114), Meaning.DOWN),
    # A value is too large or invalid, or fails a check.
    **dict.fromkeys((1118, 1153, 1292, 1366, 1690, 3140, 3819, 4025), Meaning.BAD_ROW),
}
_POSTGRES_DRIVERS = {"psycopg", "psycopg2", "asyncpg"}
_MYSQL_DRIVERS = {"pymysql", "asyncmy", "MySQLdb", "mysql"}
_SQLITE_CODES = {
    # The database is locked, read-only or full, or its file cannot be opened or written.
    **dict.fromkeys((5, 6, 8, 10, 13, 14), Meaning.READ_ONLY),
    # A value is too large, fails a constraint, or has the wrong type.
    **dict.fromkeys((18, 19, 20), Meaning.BAD_ROW),
}
"""The primary result codes, which are the lowest byte of the extended ones."""
_TOO_MANY_PARAMETERS = ("the number of query arguments cannot", "number of parameters must be")
"""asyncpg and libpq refuse such a statement without a code, in the class of a lost connection."""


def meaning_of(error: BaseException) -> Meaning | None:
    """Return None if the error is not a driver's, or has no code, as after a failed connect."""
    packages = packages_of(error)
    if packages & {"django", "sqlalchemy"}:
        # They raise their own class from the driver's. SQLAlchemy wraps asyncpg's twice.
        original = getattr(error, "orig", None) or error.__cause__
        is_wrapper = isinstance(original, BaseException) and type(original) is not type(error)
        return meaning_of(original) if is_wrapper and original is not None else None
    with suppress(AttributeError, LookupError, TypeError):
        if packages & _MYSQL_DRIVERS:
            number = getattr(error, "errno", None) or error.args[0]
            if isinstance(number, int) and number > 0:
                return _MYSQL_NUMBERS.get(number, Meaning.OTHER)
        elif "sqlite3" in packages:
            code: int = getattr(error, "sqlite_errorcode", 0)
            return _SQLITE_CODES.get(code & 0xFF, Meaning.OTHER)
        elif state := _sqlstate(error, packages):
            return _SQLSTATES.get(state) or _SQLSTATES.get(state[:2], Meaning.OTHER)
        elif packages & _POSTGRES_DRIVERS and _has_too_many_parameters(error):
            return Meaning.BAD_ROW
    return None


def _has_too_many_parameters(error: BaseException) -> bool:
    return any(text in str(error) for text in _TOO_MANY_PARAMETERS)


def _sqlstate(error: BaseException, packages: frozenset[str]) -> str | None:
    if "pg8000" in packages:
        return str(error.args[0]["C"])
    if packages & _POSTGRES_DRIVERS:
        return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return None
