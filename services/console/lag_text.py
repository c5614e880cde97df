"""A group's lag in words, for the console and the commands."""

from collections.abc import Iterable

from ringlog.client.group_info import GroupInfo, GroupProgress

UNKNOWN = "?"


def records_text(rows: Iterable[GroupProgress], spec: str = ",") -> str:
    """Return the lag of some partitions: `12`, `at most 12`, `12 or more` or `?`."""
    rows = list(rows)
    known = [row for row in rows if row.lag >= 0]
    lag = sum(row.lag for row in known)
    is_exact = all(row.is_lag_exact or not row.lag for row in known)
    if len(known) < len(rows) or not rows:
        return f"{lag:{spec}} or more" if lag and is_exact else UNKNOWN
    return f"{lag:{spec}}" if is_exact else f"at most {lag:{spec}}"


def seconds_text(seconds: float) -> str:
    """Return a time such as `45s`, `12m`, `3h` or `9d`, or `?` if it is negative."""
    if seconds < 0:
        return UNKNOWN
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:.0f}s"


def catch_up_text(group: GroupInfo) -> str:
    """Return the time until a group has caught up, or `-` if it has no lag or is not gaining."""
    return (
        seconds_text(group.catch_up_seconds)
        if group.lag > 0 and group.catch_up_seconds >= 0
        else "-"
    )


def loss_text(now: int, later: int = 0, spec: str = ",") -> str:
    """Complete "would lose" with a group's records that go at once, and those that may follow."""
    if now < 0:
        return "an unknown number of unprocessed records"
    text = f"{now:{spec}} unprocessed record{'' if now == 1 else 's'}"
    if not later:
        return text
    return (
        f"{text} now, and its other {later:{spec}} later, unless it finishes them before the limit"
    )
