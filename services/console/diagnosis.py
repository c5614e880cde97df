"""Why a group does not advance. `group describe`, `top` and the console all show this diagnosis."""

from typing import NamedTuple

from ringlog.client.group.acks.pending_outputs import UNSTORED_HINT
from ringlog.client.group.failures.hints import FAILING_HINT
from ringlog.client.group_info import GroupInfo, GroupProgress, for_group
from ringlog.services.console.findings import Finding, plural
from ringlog.storage.shell import shell_command

STALLED_AFTER_S = 60
BLOCKED_AFTER_S = 0.5
"""A failed record that blocks its partition is a known cause, so it is reported sooner."""


class Diagnosis(NamedTuple):
    """A group's state in a word or two, and its problems, the most severe first."""

    state: str
    problems: list[Finding]


def has_failing_calls(group: GroupInfo) -> bool:
    """Return True if all or some of a member's calls fail, so that a resume can end their wait."""
    is_any_paused = any(member.is_paused for member in group.members)
    return is_any_paused or group.hint == for_group(FAILING_HINT, group.group_id)


def has_readable_lag(row: GroupProgress) -> bool:
    """Return True if a partition's lag is not only records that wait for a transaction."""
    return row.lag > 0 and max(row.committed, row.log_start) < row.high_watermark


def diagnose(group: GroupInfo) -> Diagnosis:
    """Explain a group's description."""
    stalls = [stall for row in _active_partitions(group) if (stall := _stall(group, row))]
    unread = [_unread_topic(group, topic) for topic in group.unread_topics]
    if group.pause is not None and group.health != "stuck":
        state = "pausing" if group.busy else "paused"
        return Diagnosis(state, [*_pause(group, stalls), *unread])
    if group.health != "ok":
        state, problem = _unhealthy(group, stalls)
        return Diagnosis(state, [problem, *unread])
    # With this health, `why` names what only slows the group, such as its rate or a busy key.
    delays = [_finding(group, "is delayed", group.why, group.hint)] if group.why else []
    if not group.members:
        reason = f"no consumer is running, and the group is {plural(group.lag, 'record')} behind"
        hint = "start a consumer, or delete the group if it is no longer used"
        idle = [_finding(group, "has no consumers", reason, hint)] if group.lag else []
        return Diagnosis("no consumers", idle)
    if stalls:
        return Diagnosis("stalled", [stalls[0].above(stalls[1:]), *delays, *unread])
    return Diagnosis("consuming", [*delays, *unread])


def _finding(group: GroupInfo, headline: str, reason: str, hint: str, label: str = "") -> Finding:
    """Return a note, or a severe problem if it has a label."""
    return Finding(
        "bad" if label else "warn",
        f"Group {group.group_id} {headline}: {reason}",
        hint,
        group_id=group.group_id,
        label=label or "note",
        reason=reason,
    )


def _unhealthy(group: GroupInfo, stalls: list[Finding]) -> tuple[str, Finding]:
    if group.health == "stuck":
        return "stuck", _finding(group, "is stuck", group.why, group.hint, "stuck")
    if has_failing_calls(group) or group.hint == UNSTORED_HINT:
        failing = _finding(group, "is failing", group.why, group.hint, "failing")
        return "failing", failing.above(stalls)
    if stalls:
        stalled = _finding(group, "is waiting", group.why, group.hint, "stalled")
        return "stalled", stalled.above(stalls)
    is_cut_off = any(row.lag < 0 or row.trouble for row in group.partitions)
    waiting = _finding(group, "is waiting", group.why, group.hint)
    return "waiting", waiting._replace(role="effect" if is_cut_off else "")


def _pause(group: GroupInfo, stalls: list[Finding]) -> list[Finding]:
    """Describe an operator's pause, which hides no call that hangs."""
    name = group.group_id
    reason = f"the group is {group.pause}"
    hint = f"{shell_command('ringlog group resume', name)} ends the pause"
    paused = Finding("warn", f"Group {name} is {group.pause}", hint, group_id=name, reason=reason)
    if not group.busy:
        return [paused]
    reason = f"the pause is not complete: {group.busy}"
    if str(group.pause) not in group.why:  # a member has reported a hung call instead
        pausing = _finding(group, "is pausing", f"{reason}; {group.why}", group.hint, "stalled")
    elif stalls:
        pausing = _finding(group, "is pausing", reason, _inspect_hint(group), "stalled")
    else:
        pausing = _finding(group, "is pausing", reason, "wait for that before you change any data")
    return [pausing, paused]


def _unread_topic(group: GroupInfo, topic: str) -> Finding:
    forget = shell_command("ringlog group delete", group.group_id, topic=topic)
    hint = f"if the group is done with it, run {forget}"
    return _finding(group, "has an unread topic", f"no member reads {topic}", hint)


def _active_partitions(group: GroupInfo) -> list[GroupProgress]:
    """Return the partitions with records that the group's members could process now.

    A member that has slowed down after failures says why, so its partitions are not among them.
    """
    if group.pause is not None and not group.busy:
        return []
    slowed = {member.member_id for member in group.members if member.is_paused}
    read = {topic for member in group.members if not member.is_paused for topic in member.topics}
    return [
        row
        for row in group.partitions
        if row.topic in read and row.owner not in slowed and has_readable_lag(row)
    ]


def _stall(group: GroupInfo, row: GroupProgress) -> Finding | None:
    is_blocked = row.retrying > 0 and group.settings.get("retry_order") == "block"
    if row.stalled_seconds < (BLOCKED_AFTER_S if is_blocked else STALLED_AFTER_S):
        return None
    where = f"offset {max(row.committed, row.log_start)} of {row.topic}-{row.partition}"
    hint = _inspect_hint(group)
    if is_blocked:
        reason = f"{where} failed, and retry_order=block holds back the records after it"
        hint = "fix the handler or what it depends on, or reset the group past the record"
    elif row.retrying:
        reason = f"{where} is unfinished, with {plural(row.retrying, 'failed record')} to retry"
        hint = f"fix the handler or what it depends on; {_inspect_command(group)} shows the error"
    else:
        owners = (one.client_id for one in group.members if one.member_id == row.owner)
        by = f" by {client_id!r}" if (client_id := next(owners, "")) else ""
        reason = f"{where} has not been acknowledged{by} for over {STALLED_AFTER_S} s"
    return _finding(group, "is stalled", reason, hint, "stalled")


def _inspect_command(group: GroupInfo) -> str:
    return shell_command("ringlog group inspect", group.group_id)


def _inspect_hint(group: GroupInfo) -> str:
    inspect = _inspect_command(group)
    return f"a handler may be slow, hang or omit its ack; {inspect} shows its call and its process"
