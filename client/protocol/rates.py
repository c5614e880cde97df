"""A group's rate, and the messages by which members get permits for their calls."""

import re

from ringlog.client.errors import InvalidGroup
from ringlog.client.protocol.struct import Int64, Message

GRANT_MS = 25
"""One response has the permits of at most this time, or a single permit."""
_PERIODS_MS = {"s": 1_000, "min": 60_000, "h": 3_600_000}
_RATE = re.compile(r"([1-9][0-9]{0,5})/(?:(s|sec|second)|(m|min|minute)|h|hour)")


def normal_rate(text: str) -> str:
    """Return a rate in its stored spelling, which is empty for none. Raises InvalidGroup."""
    if text in {"", "off"}:
        return ""
    if (found := _RATE.fullmatch(text)) is None:
        hint = "use 1 to 999999 calls and a unit, as in 10/s, 30/min or 100/h, or use off"
        raise InvalidGroup(f"invalid rate {text[:64]!r}", hint=hint)
    calls, is_second, is_minute = found.groups()
    return f"{calls}/{'s' if is_second else 'min' if is_minute else 'h'}"


def interval_ms(rate: str) -> float:
    """Return the time for one call at a rate from `normal_rate`, or 0 without a rate."""
    calls, _, unit = rate.partition("/")
    return _PERIODS_MS[unit] / int(calls) if rate else 0


class PermitRequest(Message):
    """Ask to start calls under the group's rate. Waits up to `wait_ms` for the member's turn."""

    group_id: str
    member_id: str
    member_epoch: Int64
    calls: Int64
    """The most calls that the member could start now."""
    wait_ms: Int64


class PermitResponse(Message):
    """How many calls the member may start. With 0, it keeps its place for its next request."""

    calls: Int64
