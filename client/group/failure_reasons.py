"""Convert the reason for a nack or reject to a short string that can be sent.

The conversion must always succeed, even if the string is not valid Unicode or the exception's
`__str__` raises. A reason must never prevent an acknowledgement from being sent.
"""

import traceback

from ringlog.client.decisions import RejectRecord, RetryLater, Undecodable
from ringlog.client.errors import InvalidArgument
from ringlog.client.values import invalid_fields

Reason = str | BaseException

MAX_REASON_CHARACTERS = 256
"""Reasons are truncated to this length, because the coordinator keeps one per failed range."""
MAX_TRACEBACK_BYTES = 4_096
_MAX_ENTRY_BYTES = 600
"""The limit of one frame or message, so that a long message leaves room for the frames."""
_HEADING = "\nTraceback (most recent call last):\n"
_CUT = b"\n[...]\n"


def reason_of(error: BaseException) -> str:
    """Format an exception like the last line of its traceback, truncated.

    An exception group is formatted as its members. `repr` is avoided because it includes the whole
    record for a `UnicodeDecodeError` and omits the file name for an `OSError`.
    """
    try:
        if isinstance(error, BaseExceptionGroup):
            text = "; ".join(map(reason_of, error.exceptions))
        else:
            whole = invalid_fields.describe(error) or str(error)
            text = " ".join(whole[:MAX_REASON_CHARACTERS].split())
    except BaseException:  # noqa: BLE001 a user-defined __str__ can raise anything
        text = ""
    kind = type(error)
    if kind in {RejectRecord, RetryLater, Undecodable}:
        return sendable(text or kind.__name__)
    module = "" if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}."
    return sendable(module + kind.__qualname__ + (text and f": {text}"))


def traceback_of(reason: Reason) -> str:
    """Format the traceback of an exception that has been raised, or return an empty string.

    A long one loses its middle, and its causes get at most a third of the room.
    """
    if not isinstance(reason, BaseException) or reason.__traceback__ is None:
        return ""
    try:
        entries = traceback.format_exception(reason)
    except Exception:  # noqa: BLE001 it reads attributes that the user may have defined
        return ""
    text = "".join(_shortened(entry, _MAX_ENTRY_BYTES) for entry in entries)
    causes, heading, own = text.rpartition(_HEADING)
    room_bytes = max(MAX_TRACEBACK_BYTES // 3, MAX_TRACEBACK_BYTES - len((heading + own).encode()))
    causes = _shortened(causes, room_bytes)
    return causes + _shortened(heading + own, MAX_TRACEBACK_BYTES - len(causes.encode()))


def overflow_of(reason: str) -> str:
    """Return a reason that is too long to send, for the place of a traceback, or else ""."""
    return _shortened(reason, MAX_TRACEBACK_BYTES) if len(reason) > MAX_REASON_CHARACTERS else ""


def _shortened(text: str, max_bytes: int) -> str:
    data, half = text.encode("utf-8", "backslashreplace"), (max_bytes - len(_CUT)) // 2
    if len(data) > max_bytes:
        data = data[:half] + _CUT + data[-half:]
    return data.decode(errors="ignore")


def text_of(reason: Reason) -> str:
    """Return a reason as a string. Raise InvalidArgument unless it is a str or an exception."""
    if isinstance(reason, BaseException):
        return reason_of(reason)
    if not isinstance(reason, str):
        raise InvalidArgument(f"invalid reason {reason!r}", hint="pass a string or an exception")
    return reason


def sendable(reason: str) -> str:
    r"""Truncate `reason` and escape lone surrogates, such as `\udcff` in a file name."""
    text = reason[:MAX_REASON_CHARACTERS].encode("utf-8", "backslashreplace").decode()
    return text[:MAX_REASON_CHARACTERS]
