"""Problems in words, and the rules that tell why a group does not advance."""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple

from ringlog.client.errors import some_of
from ringlog.client.group.acks.pending_outputs import UNSTORED_HINT
from ringlog.client.group.failures.hints import FAILING_HINT
from ringlog.client.group_info import GroupInfo, GroupProgress, for_group

Level = Literal["bad", "warn", "ok"]

STALLED_AFTER_S = 60
BLOCKED_AFTER_S = 0.5
"""A failed record that blocks its partition is a known cause, so two samples are enough."""
MAX_EFFECTS = 6


class Finding(NamedTuple):
    """A problem in words, with the next step and what it concerns."""

    level: Level
    text: str
    hint: str = ""
    topic: str = ""
    group_id: str = ""
    is_transaction: bool = False
    label: str = "note"
    """Its severity in words."""
    role: Literal["", "cause", "effect"] = ""
    """`cause` if a broker is missing, and `effect` if a missing broker would explain this."""
    effects: Sequence[str] = ()
    """What follows from it. These are shown beneath it, and not as problems of their own."""

    @property
    def is_note(self) -> bool:
        """Whether the verdict leaves it out."""
        return self.label == "note" and self.level != "bad"

    def above(self, others: Sequence[Finding]) -> Finding:
        """Return this finding with `others` as its effects."""
        texts = [one.text for one in others]
        if len(texts) > MAX_EFFECTS:
            texts[MAX_EFFECTS - 1 :] = [f"and {len(texts) - MAX_EFFECTS + 1:,} more"]
        return self._replace(effects=texts)


def causes_first(findings: Sequence[Finding]) -> list[Finding]:
    """Merge the missing brokers and what they explain into one finding, which comes first."""
    causes = list({one.text: one for one in findings if one.role == "cause"}.values())
    if not causes:
        return list(findings)
    effects = [one for one in findings if one.role == "effect"]
    worst = next((one for one in effects if one.level == "bad"), None)
    merged = Finding(
        "bad" if worst else "warn",
        ". ".join(one.text for one in causes),
        " ".join(one.hint for one in causes),
        label="stuck" if worst else causes[0].label,
    )
    return [merged.above(effects), *(one for one in findings if not one.role)]


def plural(count: int, noun: str) -> str:
    """Return a count with its noun: `1 topic`, `2,000 topics`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def has_failing_calls(group: GroupInfo) -> bool:
    """Return True if all or some of a member's calls fail, so that a resume can end their wait."""
    is_any_paused = any(member.is_paused for member in group.members)
    return is_any_paused or group.hint == for_group(FAILING_HINT, group.group_id)


def waiting_partitions(group: GroupInfo) -> list[GroupProgress]:
    """Return the partitions with records that the group's members could process now.

    A member that has paused says why, so its partitions are not among them.
    """
    is_quiet = group.pause is not None and not group.busy
    active = [member for member in group.members if not (member.is_paused or is_quiet)]
    paused = {member.member_id for member in group.members if member.is_paused}
    read = {topic for member in active for topic in member.topics}
    return [
        row
        for row in group.partitions
        if row.topic in read and row.owner not in paused and has_readable_lag(row)
    ]


def has_readable_lag(row: GroupProgress) -> bool:
    """Return True if a partition's lag is not only records that wait for a transaction."""
    return row.lag > 0 and max(row.committed, row.log_start) < row.high_watermark


def diagnose(
    group: GroupInfo, waited_s: Mapping[tuple[str, int], float], working: Collection[str] = ()
) -> tuple[str, list[Finding]]:
    """Return a group's state in a word or two, and its problems, the severe one first.

    `waited_s` says for how long each of `waiting_partitions` has kept its committed offset.
    `working` has the owners that have finished a record within `STALLED_AFTER_S`.
    """
    name = group.group_id
    stalls, queued = list[Finding](), list[GroupProgress]()
    for row in waiting_partitions(group):
        if stall := _stall(group, row, waited_s.get((row.topic, row.partition), 0)):
            # A slow consumer takes its partitions in long turns. A partition in which a record has
            # failed, or a later one has been finished, has had its turn.
            is_untouched = not row.unsettled and not row.retrying
            if group.health == "ok" and is_untouched and row.owner in working:
                queued.append(row)
            else:
                stalls.append(stall)
    if group.pause is not None and group.health != "stuck":
        return "pausing" if group.busy else "paused", [_pause(group, is_stalled=bool(stalls))]
    if group.health != "ok":
        text = f"Group {name} is {group.health}: {group.why}"
        if group.health == "stuck":
            return "stuck", [Finding("bad", text, group.hint, group_id=name, label="stuck")]
        if has_failing_calls(group) or group.hint == UNSTORED_HINT:
            state, text = "failing", f"Group {name} is failing: {group.why}"
        elif stalls:
            state = "stalled"
        else:
            is_cut_off = any(row.lag < 0 or row.trouble for row in group.partitions)
            waiting = Finding("warn", text, group.hint, group_id=name)
            return group.health, [waiting._replace(role="effect" if is_cut_off else "")]
        return state, [Finding("bad", text, group.hint, group_id=name, label=state).above(stalls)]
    if not group.members:
        text = f"Group {name} has no consumers and is {plural(group.lag, 'record')} behind"
        hint = "Start a consumer, or delete the group if it is no longer used."
        return "no consumers", [Finding("warn", text, hint, group_id=name)] if group.lag else []
    notes = [_waiting_for_turn(name, queued)] if queued else []
    return ("stalled", [stalls[0].above(stalls[1:]), *notes]) if stalls else ("consuming", notes)


def _pause(group: GroupInfo, *, is_stalled: bool) -> Finding:
    """Describe an operator's pause, which hides no call that hangs."""
    name = group.group_id
    text = f"Group {name} is {group.pause}"
    if not group.busy:
        return Finding("warn", text, group.hint, group_id=name)
    text = f"Pausing: {group.busy}. {text}"
    if is_stalled or str(group.pause) not in group.why:  # a member has reported a hung call
        hint = "A handler may hang. Check that consumer, and restart what hangs."
        return Finding("bad", text, hint, group_id=name, label="stalled")
    return Finding("warn", text, "Wait for that before you change any data.", group_id=name)


def _waiting_for_turn(group_id: str, rows: list[GroupProgress]) -> Finding:
    names = some_of([f"{row.topic}-{row.partition}" for row in rows])
    text = (
        f"Group {group_id} is busy with other partitions, and has finished no record of {names} "
        f"for over {STALLED_AFTER_S} s"
    )
    hint = "Add consumers to catch up sooner. If handlers run in parallel, check that none hangs."
    return Finding("warn", text, hint, group_id=group_id)


def _stall(group: GroupInfo, row: GroupProgress, waited_s: float) -> Finding | None:
    is_blocked = row.retrying > 0 and group.settings["retry_order"] == "block"
    if waited_s < (BLOCKED_AFTER_S if is_blocked else STALLED_AFTER_S):
        return None
    if is_blocked:
        reason = "a record failed, and retry_order=block holds back the records after it"
        hint = "Fix the handler or what it depends on, or reset the group past the record."
    elif row.retrying:
        reason = f"it is waiting to retry {plural(row.retrying, 'failed record')}"
        hint = "The consumer's log has the error. Fix the handler or what it depends on."
    elif group.health != "ok":
        reason = "the group is waiting"
        hint = group.hint
    else:
        owners = (one.client_id for one in group.members if one.member_id == row.owner)
        consumer = f"consumer {client_id!r}" if (client_id := next(owners, "")) else "consumers"
        reason = f"that record has not been acknowledged for {waited_s:,.0f} s"
        hint = f"A handler may hang or omit its ack. Check the {consumer}, and restart what hangs."
    text = (
        f"Group {group.group_id} is stalled at offset {max(row.committed, row.log_start)} of "
        f"{row.topic}-{row.partition}, {plural(row.lag, 'record')} behind: {reason}"
    )
    return Finding("bad", text, hint, group_id=group.group_id, label="stalled")
