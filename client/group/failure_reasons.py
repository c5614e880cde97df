"""Why records were not processed, as texts that can travel.

Owns what is made of an application's errors and words. Must not know verdicts.

Invariants:
    WHY1 Whatever an application says, and whatever its error does when it is shown, there is a
        text, and a request can hold it: a verdict is never held up by its reason.
"""

from ringlog.client.errors import InvalidArgument

Reason = str | BaseException

MAX_REASON_CHARACTERS = 256
"""Of a reason so much is kept: a ledger has one for each range. More is not sent."""


def reason_of(error: BaseException) -> str:
    """An error as the last line of its traceback tells it, shortened; of a group, its members.

    Not its `repr`: that of a `UnicodeDecodeError` holds the whole record, and that of an `OSError`
    lacks the file.
    """
    try:
        if isinstance(error, BaseExceptionGroup):
            text = "; ".join(map(reason_of, error.exceptions))
        else:
            text = " ".join(str(error)[:MAX_REASON_CHARACTERS].split())
    except BaseException:  # noqa: BLE001 whatever a user's class raises
        text = ""
    kind = type(error)
    module = "" if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}."
    return sendable(module + kind.__qualname__ + (text and f": {text}"))


def text_of(reason: Reason) -> str:
    """What an application gave with a verdict; raises InvalidArgument for anything else."""
    if isinstance(reason, BaseException):
        return reason_of(reason)
    if not isinstance(reason, str):
        raise InvalidArgument(f"reason is {reason!r}", hint="give a text, or the exception")
    return reason


def sendable(reason: str) -> str:
    r"""`reason`, shortened; what is no Unicode, as in names of files, as escapes: `\udcff`."""
    text = reason[:MAX_REASON_CHARACTERS].encode("utf-8", "backslashreplace").decode()
    return text[:MAX_REASON_CHARACTERS]
