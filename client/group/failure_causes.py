"""Tell from a handler's exception whether a dependency is down, or the record is at fault."""

import enum
import errno

from ringlog.client.decisions import decision_in

ErrorClasses = tuple[type[BaseException], ...]


class Cause(enum.Enum):
    """What an exception points to."""

    OUTAGE = enum.auto()
    """One of the classes that the application has named in `pause_on`."""
    UNREACHABLE = enum.auto()
    """A connection error or a timeout, which may concern every record or only this one."""
    BAD_DATA = enum.auto()
    DECISION = enum.auto()
    """The handler raised `RetryLater` or `RejectRecord`."""
    UNKNOWN = enum.auto()


_DATA_ERRORS = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, AssertionError)
_DATABASE_DATA_ERRORS = {"DataError", "IntegrityError", "IntegrityConstraintViolationError"}
_DB_API = ("OperationalError", "InterfaceError")
_OUTAGES = {
    "builtins": ("ConnectionError", "TimeoutError"),
    "socket": ("gaierror",),
    "ssl": ("SSLEOFError",),
    "smtplib": ("SMTPConnectError", "SMTPServerDisconnected"),
    "ringlog": ("NoBrokerReachable", "DeadlineExceeded", "DeliveryExpired", "DeliveryUnknown"),
    "psycopg": _DB_API,
    "psycopg2": _DB_API,
    "pg8000": ("InterfaceError",),
    "asyncpg": (
        "PostgresConnectionError",
        "OperatorInterventionError",
        "InsufficientResourcesError",
        "InterfaceError",
    ),
    "pymysql": _DB_API,
    "MySQLdb": _DB_API,
    "mysql": _DB_API,
    "django": _DB_API,
    "sqlalchemy": (*_DB_API, "TimeoutError", "DisconnectionError"),
    "redis": ("ConnectionError", "TimeoutError"),
    "pymongo": ("ConnectionFailure",),
    "requests": ("ConnectionError", "Timeout", "ChunkedEncodingError"),
    "urllib3": ("TimeoutError", "ProtocolError"),
    "httpx": ("NetworkError", "TimeoutException", "RemoteProtocolError"),
    "aiohttp": ("ClientConnectionError",),
    "botocore": ("ConnectionError", "HTTPClientError"),
}
"""Base classes by top-level package. They are matched by name, so that no library is imported."""
_UNREACHABLE = {errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH}
_MAX_DEPTH = 8
"""How far wrapped exceptions are followed, since a chain can be circular."""


def cause_of(reason: object, pause_on: ErrorClasses | None) -> Cause:
    """Classify the reason of a nack. Without `pause_on`, nothing counts as a certain outage."""
    if decision_in(reason) is not None:
        return Cause.DECISION
    if pause_on is None:
        return Cause.BAD_DATA if _is_data_error(reason) else Cause.UNKNOWN
    return _classify(reason, pause_on, _MAX_DEPTH)


def _is_data_error(reason: object) -> bool:
    return isinstance(reason, _DATA_ERRORS) and not isinstance(reason, OSError)


def _classify(error: object, pause_on: ErrorClasses, depth: int) -> Cause:
    if not isinstance(error, BaseException) or not depth:
        return Cause.UNKNOWN
    if isinstance(error, pause_on):
        return Cause.OUTAGE
    if isinstance(error, OSError) and error.errno in _UNREACHABLE:
        return Cause.UNREACHABLE
    for kind in type(error).__mro__:  # the most specific class decides
        package = str(kind.__module__).partition(".")[0]
        if kind.__name__ in _OUTAGES.get(package, ()):
            return Cause.UNREACHABLE
        if kind.__name__ in _DATABASE_DATA_ERRORS:
            return Cause.BAD_DATA
    if _is_data_error(error):
        return Cause.BAD_DATA
    causes = {_classify(one, pause_on, depth - 1) for one in _wrapped_by(error)}
    if Cause.OUTAGE in causes:
        return Cause.OUTAGE
    if Cause.UNREACHABLE in causes:
        return Cause.UNREACHABLE
    return Cause.BAD_DATA if causes == {Cause.BAD_DATA} else Cause.UNKNOWN


def _wrapped_by(error: BaseException) -> list[BaseException]:
    """Return a group's members, or the cause and the arguments, where urllib puts the original."""
    if isinstance(error, BaseExceptionGroup):
        return list(error.exceptions)
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    return [one for one in (cause, *error.args) if isinstance(one, BaseException)]
