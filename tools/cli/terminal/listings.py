"""The tables of `ringlog topic list` and `ringlog group list`, with their counts."""

from collections.abc import Sequence

from ringlog.client import Admin, RinglogError
from ringlog.client.group_info import GroupInfo, GroupListing
from ringlog.client.protocol.owned_topics import Owner
from ringlog.client.topic_info import TopicInfo
from ringlog.services.console.lag_text import records_text, seconds_text
from ringlog.services.console.overview import size_text
from ringlog.tools.cli import counts
from ringlog.tools.cli.output import print_text, say
from ringlog.tools.cli.terminal import layout

_UNKNOWN = "?"


def print_topics(names: Sequence[str], servers: str | None) -> None:
    """Print each topic with its partitions, replicas, records and size."""
    if not names:
        print_text("no topics; ringlog topic create NAME creates one")
        return
    with counts.impatient_admin(servers) as admin:
        topics = counts.ask_each(admin.describe_topic, names)
    rows = [(name, *_topic_counts(topics.get(name))) for name in names]
    layout.print_table(("topic", "partitions", "replicas", "records", "size"), rows)
    if any(_UNKNOWN in row for row in rows):
        say("? is a count that no broker reported in time; see ringlog topic describe NAME")


def _topic_counts(topic: TopicInfo | None) -> tuple[object, ...]:
    if topic is None:
        return (_UNKNOWN,) * 4
    shape = len(topic.partitions), topic.replication_factor
    records = counts.records_in(topic)
    if records is None:
        return *shape, _UNKNOWN, _UNKNOWN
    size_bytes = sum(max(row.size_bytes, row.remote_bytes) for row in topic.partitions)
    return *shape, records, size_text(size_bytes)


def print_groups(groups: Sequence[GroupListing], servers: str | None) -> None:
    """Print each group with its lag and its pending dead letters."""
    if not groups:
        layout.print_text("no groups; the first consumer with a group id creates one")
        return
    names = [group.group_id for group in groups]
    with counts.impatient_admin(servers) as admin:
        described = counts.ask_each(admin.describe_group, names)
        try:
            owners = counts.dead_letter_topics(servers)
        except RinglogError:
            pending = {}
        else:
            pending = counts.ask_each(lambda name: _pending(admin, name, owners), names)
    rows = [
        (
            group.group_id,
            _state(group, described.get(group.group_id)),
            group.group_mode,
            group.members,
            *_lag(described.get(group.group_id)),
            pending.get(group.group_id, _UNKNOWN),
            " ".join(group.topics),
        )
        for group in groups
    ]
    layout.print_table(
        ("group", "state", "mode", "members", "lag", "oldest", "dead letters", "topics"), rows
    )
    if any(_UNKNOWN in row for row in rows):
        say("? is a count that is unavailable; see ringlog group describe GROUP")


def _pending(admin: Admin, group_id: str, owners: dict[str, Owner]) -> int:
    names = (name for name, owner in owners.items() if owner.group_id == group_id)
    return sum(admin.count_dead_letters(name, group_id, pending=True) for name in names)


def _state(group: GroupListing, described: GroupInfo | None) -> str:
    if group.pause is not None:
        return "paused"
    if described is not None and described.health != "ok":
        return described.health
    return "idle" if group.is_idle else group.state


def _lag(group: GroupInfo | None) -> tuple[int | str, str]:
    if group is None or group.lag < 0 or any(row.lag < 0 for row in group.partitions):
        return _UNKNOWN, _UNKNOWN
    text = records_text(group.partitions, spec="")
    oldest = seconds_text(group.lag_seconds) if group.lag else "-"
    return group.lag if text.isdigit() else text, oldest
