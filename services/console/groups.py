"""The pages that show consumer groups, reset their offsets and delete them."""

from typing import NamedTuple

from starlette.responses import Response

from ringlog.client import InvalidArgument, RinglogError
from ringlog.client.admin.groups import ResetTarget
from ringlog.client.group_info import GroupInfo
from ringlog.services.console.findings import diagnose, plural
from ringlog.services.console.overview import GroupRow
from ringlog.services.console.visit import Outcome, Visit, offsets_text, parse_offsets, url


class Move(NamedTuple):
    """The effect of a reset on one partition. `before` is None if the group has no offset yet."""

    partition: int
    before: int | None
    after: int

    @property
    def distance(self) -> int:
        """The number of records that are skipped, or negative for records that are repeated."""
        return 0 if self.before is None else self.after - self.before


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
        problems=visit.page(group.problems, "problems", 6),
    )


def reset_form(visit: Visit) -> Response:
    """Show the form for a reset, and its preview once a target is chosen."""
    group, moves = visit.admin.describe_group(visit.fields["group"]), []
    try:
        moves = _moves(visit, group) if visit.text("to") else []
    except RinglogError as error:
        visit.error = visit.error or error
    return visit.render(
        "group_reset",
        group=group,
        topics=sorted({(row.topic, row.topic) for row in group.partitions}),
        page=visit.page(moves),
        repeated=sum(max(0, -move.distance) for move in moves),
        skipped=sum(max(0, move.distance) for move in moves),
        previewed=offsets_text({move.partition: move.after for move in moves}),
    )


def _moves(visit: Visit, group: GroupInfo) -> list[Move]:
    topic, choice = visit.text("topic"), visit.text("to")
    target: ResetTarget = choice
    if choice == "time":
        target = visit.time_ms("time")
    elif choice == "offsets":
        target = _offsets(visit, "offsets")
    after = visit.admin.reset_group(group.group_id, topic, target, dry_run=True)
    before = {
        row.partition: max(row.committed, row.log_start)
        for row in group.partitions
        if row.topic == topic and row.committed >= 0
    }
    return [Move(number, before.get(number), after[number]) for number in sorted(after)]


def _offsets(visit: Visit, field: str) -> dict[int, int]:
    if not (offsets := parse_offsets(visit.text(field))):
        raise InvalidArgument("no offsets were given", hint="for example 0=150, 1=90")
    return offsets


def reset(visit: Visit) -> Outcome:
    """Apply exactly the offsets that the preview showed."""
    name, topic, offsets = visit.fields["group"], visit.text("topic"), _offsets(visit, "previewed")
    visit.admin.reset_group(name, topic, offsets, force=bool(visit.text("force")))
    text = f"Reset group {name} in {plural(len(offsets), 'partition')} of {topic}."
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
