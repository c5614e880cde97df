"""Hide from a handler that it runs on another thread than its caller, where possible."""

import contextvars
import decimal
import sys
from contextlib import AbstractContextManager, nullcontext

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime import failure_watch
from ringlog.client.runtime.current_records import current_records

_SQLITE_REFUSAL = "SQLite objects created in a thread can only be used in that same thread"
_MAX_CAUSES = 10


def context_for_thread(caller: contextvars.Context) -> contextvars.Context:
    """Return a copy of the caller's context for one handler thread."""
    context = caller.copy()
    context.run(_separate)
    return context


def _separate() -> None:
    # Decimal's context is mutable, so one handler's precision would otherwise change the others'.
    decimal.setcontext(decimal.getcontext().copy())
    # The caller may be a handler itself, whose record is not this thread's.
    current_records.set(None)
    failure_watch.leave_inherited_watches()


def own_flask_context() -> AbstractContextManager[object]:
    """Return a new context of the Flask application that this thread has inherited, if any.

    Flask's extensions keep one database session for each context. If threads shared it, one's
    rollback would discard the writes of another, whose record would still be acked.
    """
    flask = sys.modules.get("flask")
    app = getattr(flask, "current_app", None)  # a proxy, which is false outside a context
    return app.app_context() if app else nullcontext()


def is_thread_refused(error: BaseException) -> bool:
    """Return True if an error says that SQLite refused the handler's thread.

    No record is to blame for that, and every other one would fail too.
    """
    if (sqlite3 := sys.modules.get("sqlite3")) is None:
        return False
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):  # libraries such as SQLAlchemy wrap the error
        if cause is None:
            break
        if isinstance(cause, sqlite3.ProgrammingError) and _SQLITE_REFUSAL in str(cause):
            return True
        cause = cause.__cause__ or cause.__context__
    return False


def refused_thread_error(cause: BaseException) -> InvalidArgument:
    """Return the error with which such a run ends."""
    error = InvalidArgument(
        "the handler runs on a thread of its own, and used a SQLite connection that another "
        "thread had opened; its record has used no attempt",
        hint="open the connection in the handler, or with a concurrency of 1, pass "
        "check_same_thread=False to sqlite3.connect",
    )
    error.__cause__ = cause
    return error
