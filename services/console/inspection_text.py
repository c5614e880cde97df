"""Members and inspected records in words, for the console and the commands."""

from ringlog.client.admin.inspection import GroupInspection, MemberProcess, OpenRecord
from ringlog.client.group_info import GroupMember
from ringlog.services.console.lag_text import UNKNOWN, seconds_text

MAX_KEY_BYTES = 60


def process_text(member: GroupMember | MemberProcess | None) -> str:
    """Return a member's process, such as `web-2 pid 4711`, as far as it is known."""
    if member is None:
        return "-"
    pid = f"pid {member.pid}" if member.pid else ""
    return f"{member.host} {pid}".strip() or UNKNOWN


def key_text(record: OpenRecord) -> str:
    """Return the start of a record's key. The caller must escape its control characters."""
    if record.key is None:
        return "-" if record.is_key_read else UNKNOWN
    text = record.key[:MAX_KEY_BYTES].decode(errors="backslashreplace")
    return text + "..." * (len(record.key) > MAX_KEY_BYTES)


def state_text(record: OpenRecord) -> str:
    """Return a record's state, with the size of its batch."""
    return f"{record.state} ({record.records:,} records)" if record.records > 1 else record.state


def next_try_text(record: OpenRecord) -> str:
    """Return when a record is tried next."""
    if record.next_try_seconds < 0:
        return "-"
    return (
        f"in {seconds_text(record.next_try_seconds)}" if record.next_try_seconds >= 0.5 else "due"
    )


def totals_text(found: GroupInspection) -> str:
    """Return the counts of an inspection."""
    text = f"{found.running:,} running, {found.waiting:,} waiting, {found.retrying:,} retrying"
    return f"{text}; {found.left_out:,} of them are not shown" if found.left_out else text
