"""The pages that show consumer groups, and pause, reset and delete them."""

from starlette.responses import Response

from ringlog.client import InvalidArgument, OffsetOutOfRange, RinglogError
from ringlog.client.admin.groups import ResetTarget
from ringlog.client.errors import GroupNotEmpty, RepeatedOutputs
from ringlog.client.group_info import ResetPreview
from ringlog.services.console.diagnosis import diagnose, has_failing_calls
from ringlog.services.console.findings import plural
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
        group = GroupRow(info, 0, *diagnose(info))
    rows = sorted(group.info.partitions, key=lambda row: (not row.trouble, row.lag == 0))
    members = visit.page(group.info.members, "members")
    try:
        inspection, inspection_error = visit.admin.inspect_group(name), None
    except RinglogError as error:  # the rest of the page is still worth showing
        inspection, inspection_error = None, error
    return visit.render(
        "group",
        inspection=inspection,
        inspection_error=inspection_error,
        processes={one.member_id: one for one in inspection.members} if inspection else {},
        group=group,
        page=visit.page(rows),
        members=members,
        has_failing_calls=has_failing_calls(group.info),
    )


def reset_form(visit: Visit) -> Response:
    """Show the form for a reset, and its preview once a target is chosen."""
    group, preview = visit.admin.describe_group(visit.fields["group"]), None
    is_incomplete = bool(visit.text("incomplete"))
    has_repeats = bool(visit.text("repeats"))
    try:
        preview = _preview(visit, _target(visit)) if visit.text("to") else None
    except RepeatedOutputs as error:
        has_repeats = True
        hint = (
            "if that rewind repeated every record that you need, leave out all that was sent "
            f"before it with the offsets {offsets_text(error.offsets)}; otherwise rewind that "
            "stage further, or tick the box if the handler replaces its results"
        )
        visit.error = InvalidArgument(error.cause, hint=hint)
    except RinglogError as error:
        if isinstance(error, OffsetOutOfRange) and visit.text("to") == "time":
            is_incomplete = True
            error = OffsetOutOfRange(error.cause, hint="start later, or take what is left")
        visit.error = visit.error or error
    busy = preview.busy if preview else group.busy
    if busy:  # the running calls would change the counts
        preview = None
    return visit.render(
        "group_reset",
        group=group,
        topics=sorted({(row.topic, row.topic) for row in group.partitions}),
        is_incomplete=is_incomplete,
        has_repeats=has_repeats,
        busy=busy,
        preview=preview,
        page=visit.page(preview.partitions if preview else ()),
        previewed=preview and offsets_text(preview.offsets),
        counts=preview and _counts(preview),
    )


def _target(visit: Visit) -> ResetTarget:
    if visit.text("to") == "time":
        return visit.time_ms("time")
    return _offsets(visit, "offsets") if visit.text("to") == "offsets" else visit.text("to")


def _preview(visit: Visit, target: ResetTarget) -> ResetPreview:
    return visit.admin.preview_reset(
        visit.fields["group"],
        visit.text("topic"),
        target,
        require_complete=not visit.text("incomplete"),
        allow_repeats=bool(visit.text("repeats")),
        wait=False,
    )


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
    now = _preview(visit, offsets)
    if now.busy and not force:
        raise InvalidArgument(f"nothing was reset, because {now.busy}", hint="wait for the preview")
    if visit.text("counts") not in {"", _counts(now)} and not force:
        cause = "nothing was reset, because the counts have changed since the preview"
        raise InvalidArgument(cause, hint="check the new preview")
    try:
        allow_repeats = bool(visit.text("repeats"))
        visit.admin.reset_group(name, topic, offsets, force=force, allow_repeats=allow_repeats)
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
    following = url("groups", name)
    if visit.text("to"):  # a reset's form has offered the pause
        following = url("groups", name, "reset", **visit.query)
    if (earlier := visit.admin.describe_group(name).pause) is not None:
        return Outcome.unchanged(f"group {name} has been {earlier}", following)
    visit.admin.pause_group(name, reason=visit.text("reason"), wait=False)
    return Outcome(f"Group {name} gets no more records.", following)


def resume(visit: Visit) -> Outcome:
    """End a group's pause."""
    name = visit.fields["group"]
    before = visit.admin.describe_group(name)
    visit.admin.resume_group(name)
    text = f"Resumed group {name}."
    if has_failing_calls(before) and not before.pause:
        text += " Records that wait after failures may now use their attempts."
    elif not before.pause:
        return Outcome.unchanged(f"group {name} was not paused", url("groups", name))
    return Outcome(text, url("groups", name))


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
