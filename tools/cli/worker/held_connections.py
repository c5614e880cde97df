"""Tell whether an error may come from a dead connection that the application keeps open.

This is a guess. A lifespan that is reopened for nothing may empty a file, which nobody notices. One
that is not reopened leaves the worker waiting, which its health shows. So only the errors below
count. No library is imported.
"""

from collections.abc import Iterator
from traceback import walk_tb

from ringlog.client.group.failures.causes import (
    MAX_DEPTH,
    OUTAGES,
    Cause,
    ErrorClasses,
    cause_of,
    wrapped_by,
)

_KEEP_CONNECTIONS = {
    *("psycopg", "psycopg2", "pg8000", "asyncpg", "pymysql", "asyncmy", "MySQLdb", "mysql"),
    *("sqlalchemy", "redis", "pymongo", "cassandra", "pika", "aiormq", "amqp"),
    *("smtplib", "imaplib", "ftplib", "paramiko", "websockets"),
}
_DB_API = {"OperationalError", "InterfaceError"}
"""The names that any other driver has for such errors."""
_LOST = (BrokenPipeError, ConnectionResetError, ConnectionAbortedError)
"""Only an open socket has these. A refusal shows that the handler connects by itself."""
_RECONNECT = {"http", "urllib", "urllib3", "requests", "httpx", "httpx2", "aiohttp", "botocore"}


def is_from_held_connection(error: BaseException, pause_on: ErrorClasses = ()) -> bool:
    """Return True for a driver's error, or a lost socket that no HTTP client will replace."""
    if cause_of(error, pause_on) not in {*OUTAGES, Cause.UNKNOWN}:
        return False
    chain = list(_chain(error, MAX_DEPTH))
    kinds = [kind for one in chain for kind in type(one).__mro__]
    packages = {_package(kind.__module__) for kind in kinds}
    if packages & _KEEP_CONNECTIONS or any(kind.__name__ in _DB_API for kind in kinds):
        return True
    frames = (frame for one in chain for frame, _ in walk_tb(one.__traceback__))
    packages.update(_package(frame.f_globals.get("__name__")) for frame in frames)
    return any(isinstance(one, _LOST) for one in chain) and not packages & _RECONNECT


def _chain(error: BaseException, depth: int) -> Iterator[BaseException]:
    yield error
    for one in wrapped_by(error) if depth else ():
        yield from _chain(one, depth - 1)


def _package(module: object) -> str:
    return str(module).partition(".")[0]
