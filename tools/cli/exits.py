"""The exit codes of `ringlog`, and the mapping from errors to exit codes and messages.

Scripts may rely on these numbers. An error is reported as one line on standard error, with its
cause and hint. If a child process failed, the end of its log is printed first. Tracebacks are shown
only when RINGLOG_DEBUG is set.
"""

import enum

from ringlog.client.errors import (
    BrokerError,
    ClientError,
    CorruptRecord,
    DeliveryUnknown,
    EndNotReached,
    ErrorCode,
    InvalidArgument,
    NoBrokerReachable,
    OutcomeUnknown,
    RinglogError,
    TooManyDeadLetters,
)
from ringlog.storage.errors import (
    CorruptBatch,
    DamagedLog,
    DamagedState,
    DiskFull,
    LogDirFailed,
    ReadFailed,
    StorageError,
)
from ringlog.tools.cli.output import escape_text
from ringlog.tools.launch.errors import ProcessFailed


class Exit(enum.IntEnum):
    """The exit codes of `ringlog`."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    REFUSED = 3
    """Something was not found, or the request was rejected."""
    UNREACHABLE = 4
    UNKNOWN = 5
    """The operation may or may not have taken effect."""
    DAMAGED = 6
    INTERRUPTED = 130
    """Interrupted by Ctrl-C. Other signals exit with 128 plus the signal number."""


_BY_TYPE: tuple[tuple[type[BaseException], Exit], ...] = (
    (InvalidArgument, Exit.USAGE),
    (NoBrokerReachable, Exit.UNREACHABLE),
    (EndNotReached, Exit.UNREACHABLE),
    (TooManyDeadLetters, Exit.REFUSED),
    (DeliveryUnknown, Exit.UNKNOWN),
    (OutcomeUnknown, Exit.UNKNOWN),
    (CorruptRecord, Exit.DAMAGED),
    (ClientError, Exit.FAILED),
    (DamagedLog, Exit.DAMAGED),
    (DamagedState, Exit.DAMAGED),
    (CorruptBatch, Exit.DAMAGED),
    (ReadFailed, Exit.FAILED),
    (LogDirFailed, Exit.FAILED),
    (DiskFull, Exit.FAILED),
    (RinglogError, Exit.REFUSED),
    (StorageError, Exit.REFUSED),
    (FileNotFoundError, Exit.REFUSED),
    (KeyboardInterrupt, Exit.INTERRUPTED),
)
"""Exit codes by error type. The first match wins, and the default is `Exit.FAILED`."""

_BY_CODE = {
    ErrorCode.PARTITION_DAMAGED: Exit.DAMAGED,
    ErrorCode.REQUEST_TIMED_OUT: Exit.UNKNOWN,
    ErrorCode.STORAGE_FAILED: Exit.UNKNOWN,
    ErrorCode.INTERNAL: Exit.FAILED,
}
"""Broker errors with a specific exit code. Others give FAILED if retriable, else REFUSED."""


def exit_of(error: BaseException) -> Exit:
    """Return the exit code for an error that ended a command."""
    if isinstance(error, BrokerError):
        usual = Exit.FAILED if error.retriable else Exit.REFUSED
        return _BY_CODE.get(error.error_code, usual)
    for kind, code in _BY_TYPE:
        if isinstance(error, kind):
            return code
    return Exit.FAILED


def one_line(error: BaseException) -> str:
    """Format an error's cause and hint as one line, with control characters escaped."""
    match error:
        case RinglogError():
            cause, hint = error.cause, error.hint
        case StorageError():
            cause, hint = str(error), error.hint
        case OSError():
            cause, hint = f"{error.filename or ''}: {error.strerror or error}".lstrip(": "), ""
        case ProcessFailed():
            cause, hint = error.cause, "see the end of its log above" if error.log else error.hint
        case _:
            cause, hint = f"{type(error).__name__}: {error}", "set RINGLOG_DEBUG=1 for a traceback"
    text = f"{cause}; {hint}" if hint else cause
    return escape_text(" ".join(text.split()))
