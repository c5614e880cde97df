"""Convert the reason for a nack or reject to a short string that can be sent.

The conversion must always succeed, even if the string is not valid Unicode or the exception's
`__str__` raises. A reason must never prevent an acknowledgement from being sent.
"""

import traceback
from types import TracebackType

from ringlog.client.decisions import RejectRecord, RetryLater, Uncommitted, Undecodable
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
_AFTER_CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
_AFTER_CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"
_MAX_STACKS = 128

_stacks: dict[tuple[object, ...], str] = {}
"""Formatted frames. Most records fail at the same lines, and formatting parses their source."""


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
    if kind in {RejectRecord, RetryLater, Uncommitted, Undecodable}:
        return sendable(text or kind.__name__)
    return sendable(_name_of(kind) + (text and f": {text}"))


def traceback_of(reason: Reason) -> str:
    """Format the traceback of an exception that has been raised, or return an empty string.

    A long one loses its middle, and its causes get at most a third of the room.
    """
    if not isinstance(reason, BaseException) or reason.__traceback__ is None:
        return ""
    try:
        text = _formatted(reason)
    except Exception:  # noqa: BLE001 it reads attributes that the user may have defined
        return ""
    causes, heading, own = text.rpartition(_HEADING)
    room_bytes = max(MAX_TRACEBACK_BYTES // 3, MAX_TRACEBACK_BYTES - len((heading + own).encode()))
    causes = _shortened(causes, room_bytes)
    return causes + _shortened(heading + own, MAX_TRACEBACK_BYTES - len(causes.encode()))


def _formatted(error: BaseException) -> str:
    """Return the text of `traceback.format_exception`, with each entry shortened."""
    text = ""
    link = ""
    seen = set()
    current: BaseException | None = error
    while current is not None and id(current) not in seen:
        if isinstance(current, BaseExceptionGroup | SyntaxError) or hasattr(current, "__notes__"):
            return _joined(traceback.format_exception(error))
        seen.add(id(current))
        text = _stack(current.__traceback__) + _last_line(current) + link + text
        if current.__cause__ is not None:
            current = current.__cause__
            link = _AFTER_CAUSE
        else:
            current = None if current.__suppress_context__ else current.__context__
            link = _AFTER_CONTEXT
    return text


def _stack(first: TracebackType | None) -> str:
    if first is None:
        return ""
    places: list[object] = []
    entry: TracebackType | None = first
    while entry is not None:
        code = entry.tb_frame.f_code
        places += (code.co_filename, code, entry.tb_lasti)
        entry = entry.tb_next
    key = tuple(places)
    if (text := _stacks.get(key)) is None:
        if len(_stacks) >= _MAX_STACKS:
            _stacks.clear()
        text = _stacks[key] = _HEADING.lstrip() + _joined(traceback.format_tb(first))
    return text


def _last_line(error: BaseException) -> str:
    try:
        message = str(error)
    except Exception:  # noqa: BLE001 a user-defined __str__ can raise anything
        message = "<exception str() failed>"
    line = _name_of(type(error)) + (message and f": {message}") + "\n"
    return _shortened(line, _MAX_ENTRY_BYTES)


def _name_of(kind: type[BaseException]) -> str:
    module = "" if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}."
    return module + kind.__qualname__


def _joined(entries: list[str]) -> str:
    return "".join(_shortened(entry, _MAX_ENTRY_BYTES) for entry in entries)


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
