"""Convert the reason for a nack or reject to a short string that can be sent.

The conversion must always succeed, even if the string is not valid Unicode or the exception's
`__str__` raises. A reason must never prevent an acknowledgement from being sent.
"""

from ringlog.client.errors import InvalidArgument

Reason = str | BaseException

MAX_REASON_CHARACTERS = 256
"""Reasons are truncated to this length, because the coordinator keeps one per failed range."""


def reason_of(error: BaseException) -> str:
    """Format an exception like the last line of its traceback, truncated.

    An exception group is formatted as its members. `repr` is avoided because it includes the whole
    record for a `UnicodeDecodeError` and omits the file name for an `OSError`.
    """
    try:
        if isinstance(error, BaseExceptionGroup):
            text = "; ".join(map(reason_of, error.exceptions))
        else:
            text = " ".join(str(error)[:MAX_REASON_CHARACTERS].split())
    except BaseException:  # noqa: BLE001 a user-defined __str__ can raise anything
        text = ""
    kind = type(error)
    module = "" if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}."
    return sendable(module + kind.__qualname__ + (text and f": {text}"))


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
