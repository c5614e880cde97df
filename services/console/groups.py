"""The pages that show consumer groups, and pause, reset and delete them."""

from starlette.responses import Response

from ringlog.client import InvalidArgument, OffsetOutOfRange, RinglogError
from ringlog.client.admin.groups import ResetTarget
from ringlog.client.errors import GroupNotEmpty
from ringlog.client.group_info import ResetPreview
from ringlog.services.console.findings import diagnose, plural
from ringlog.services.console.overview import GroupRow
from ringlog.services.console.visit import Outcome, Visit, offsets_text, parse_offsets, url


def listing(visit: Visit) -> Response:
    """List the groups whose ids contain the search text."""
    wanted = visit.text("search").lower()
    groups = visit.session.monitor.latest().groups
    rows = [row for name, row in groups.items() if wanted in name.lower()]
    return visit.render("groups", page=visit.page(rows))


def detail(visit: Visit) -> Response:
    """Show a group's members and partitions. Partitions with a problem or lag come first."""
    name = visit.fields["group"]
    group = visit.session.monitor.latest().groups.get(name)
    if group is None:  # newer than the last sample, or not listed in the overview
        info = visit.admin.describe_group(name)
        group = GroupRow(info, 0, *diagnose(info, {}))
    rows = sorted(group.info.partitions, key=lambda row: (not row.trouble, row.lag == 0))
    members = visit.page(group.info.members, "members")
    return visit.render(
        "group",
        group=group,
        page=visit.page(rows),
        members=members,
    )


def reset_form(visit: Visit) -> Response:
    """Show the form for a reset, and its preview once a target is chosen."""
    group, preview = visit.admin.describe_group(visit.fields["group"]), None
    is_incomplete = bool(visit.text("incomplete"))
    try:
        preview = _preview(visit) if visit.text("to") else None
    except RinglogError as error:
        if isinstance(error, OffsetOutOfRange) and visit.text("to") == "time":
            is_incomplete = True
            error = OffsetOutOfRange(error.cause, hint="start later, or take what is left")
        visit.error = visit.error or error
    return visit.render(
        "group_reset",
        group=group,
        topics=sorted({(row.topic, row.topic) for row in group.partitions}),
        is_incomplete=is_incomplete,
        preview=preview,
        page=visit.page(preview.partitions if preview else ()),
        previewed=preview and offsets_text(preview.offsets),
        counts=preview and _counts(preview),
    )


def _preview(visit: Visit) -> ResetPreview:
    target: ResetTarget = visit.text("to")
    if target == "time":
        target = visit.time_ms("time")
    elif target == "offsets":
        target = _offsets(visit, "offsets")
    name, topic = visit.fields["group"], visit.text("topic")
    is_whole = not visit.text("incomplete")
    return visit.admin.preview_reset(name, topic, target, require_complete=is_whole)


def _counts(preview: ResetPreview) -> str:
    return f"{preview.repeated} {preview.skipped}"


def _offsets(visit: Visit, field: str) -> dict[int, int]:
    if not (offsets := parse_offsets(visit.text(field))):
        raise InvalidArgument("no offsets were given", hint="for example 0=150, 1=90")
    return offsets


def reset(visit: Visit) -> Outcome:
    """Apply exactly the offsets that the preview showed."""
    name, topic, offsets = visit.fields["group"], visit.text("topic"), _offsets(visit, "previewed")
    force = bool(visit.text("force"))  # running consumers change the counts, as the form says
    shown = "" if force else visit.text("counts")
    if shown and shown != _counts(visit.admin.preview_reset(name, topic, offsets)):
        cause = "nothing was reset, because the counts have changed since the preview"
        raise InvalidArgument(cause, hint="check the new preview")
    try:
        visit.admin.reset_group(name, topic, offsets, force=force)
    except GroupNotEmpty as error:
        cause = error.cause.replace(" (--force)", "")
        raise GroupNotEmpty(cause, hint="stop its consumers, or let a pause take effect") from None
    text = f"Reset group {name} in {plural(len(offsets), 'partition')} of {topic}."
    return Outcome(text, url("groups", name))


def pause_form(visit: Visit) -> Response:
    """Show the form that pauses a group, or the one that resumes it."""
    group = visit.admin.describe_group(visit.fields["group"])
    return visit.render("group_pause", group=group, resumes=visit.path.endswith("/resume"))


def pause(visit: Visit) -> Outcome:
    """Pause a group. A call may take minutes, so this does not wait for the running ones."""
    name = visit.fields["group"]
    visit.admin.pause_group(name, reason=visit.text("reason"), wait=False)
    return Outcome(f"Paused group {name}. Calls that are running finish.", url("groups", name))


def resume(visit: Visit) -> Outcome:
    """End a group's pause."""
    name = visit.fields["group"]
    visit.admin.resume_group(name)
    return Outcome(f"Resumed group {name}.", url("groups", name))


def delete_form(visit: Visit) -> Response:
    """Ask for confirmation before deleting a group."""
    name = visit.admin.describe_group(visit.fields["group"]).group_id
    return visit.render(
        "confirm",
        title=f"Delete group {name}",
        effect="This deletes the group's offsets and settings. Its dead letters are kept.",
        name=name,
        back=url("groups", name),
    )


def delete(visit: Visit) -> Outcome:
    """Delete a group."""
    name = visit.fields["group"]
    visit.require_confirmation(name)
    visit.admin.delete_group(name)
    return Outcome(f"Deleted group {name}.", url("groups"))
