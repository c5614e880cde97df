"""Refuses a redrive that would go wrong, and says who else receives the copies.

Kafka's fetch request names no group. If a broker left one-group copies out of it, their own group
would lose them by changing to a Kafka client, and so would a tool that copies the cluster.
"""

import logging
from collections.abc import Callable, Iterable

from ringlog._logs import contain_errors
from ringlog.client.errors import InvalidRequest, RinglogError, UnknownGroup
from ringlog.client.group_info import GroupListing
from ringlog.client.network.operations import Steps, send_request
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.group_admin import DescribeGroupRequest, DescribeGroupResponse
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.storage.records.one_group import ONE_GROUP_HEADER

READERS_LOGGER = "ringlog.client.redrive"
"""A caller that names the readers itself raises this logger's level, which saves the lookup too."""

log = contain_errors(logging.getLogger(READERS_LOGGER))

_SKIPPING = frozenset({"native", "share"})
"""The protocols whose members never get the copies for another group."""
_FILTER = f"skip the records whose header {ONE_GROUP_HEADER} names another group"


def find_refusal(
    list_groups: Callable[[], Steps[list[GroupListing]]], topic: str, group_id: str, timeout_ms: int
) -> Steps[RinglogError | None]:
    """Return an error if copies for this group would reach nobody, or a group of Kafka clients."""
    route = AtLeader(GROUPS_TOPIC, coordinator_partition(group_id))
    response = yield from send_request(route, DescribeGroupRequest(group_id), timeout_ms=timeout_ms)
    found = response.body
    has_left = isinstance(found, DescribeGroupResponse) and all(
        row.topic != topic for row in found.partitions
    )
    if has_left or isinstance(response.error, UnknownGroup):
        return UnknownGroup(
            f"nothing was sent, because {no_reader(group_id, topic, has_left=has_left)}",
            hint=f"send them to every group that reads {topic} with --all-groups "
            "(only_this_group=False), or discard them",
        )
    try:
        groups = yield from list_groups()
    except RinglogError:  # one coordinator's outage must not stop a repair, and a warning follows
        return None
    if kafka := _kafka_groups(groups, topic, group_id):
        return InvalidRequest(
            f"nothing was sent, because these groups of Kafka clients would get the records of "
            f"{topic} a second time: {kafka}",
            hint=f"have them {_FILTER}, and add --force (force=True)",
        )
    return None


def no_reader(group_id: str, topic: str, *, has_left: bool) -> str:
    """Say why the copies for a group that has left a topic, or was deleted, reach nobody."""
    why = f"no longer reads {topic}" if has_left else "does not exist"
    return f"nobody would get the records: group {group_id!r} {why}"


def _kafka_groups(groups: Iterable[GroupListing], topic: str, group_id: str) -> str:
    readers = (one for one in groups if topic in one.topics and one.group_id != group_id)
    return ", ".join(one.group_id for one in readers if one.protocol not in {"", *_SKIPPING})


def reader_warnings(
    list_groups: Callable[[], Iterable[GroupListing]],
    topic: str,
    group_id: str,
    *,
    only_this_group: bool,
    verb: str = "will receive",
) -> list[str]:
    """Return warnings that name the other groups that get the copies in the source `topic`."""
    groups: Iterable[GroupListing] | RinglogError
    try:
        groups = list_groups()
    except RinglogError as error:  # the redrive does not depend on this
        groups = error
    return _warnings(
        groups,
        topic,
        group_id,
        only_this_group=only_this_group,
        verb=verb,
    )


def log_readers(
    list_groups: Callable[[], Steps[list[GroupListing]]],
    topic: str,
    group_id: str,
    *,
    only_this_group: bool,
    dry_run: bool,
) -> Steps[None]:
    """Log the same warnings for a program's redrive."""
    if not log.isEnabledFor(logging.WARNING):
        return
    groups: Iterable[GroupListing] | RinglogError
    try:
        groups = yield from list_groups()
    except RinglogError as error:  # as above
        groups = error
    for text in _warnings(
        groups,
        topic,
        group_id,
        only_this_group=only_this_group,
        verb="would receive" if dry_run else "will receive",
    ):
        log.warning("redrive for group %s: %s", group_id, text)


def _warnings(
    groups: Iterable[GroupListing] | RinglogError,
    topic: str,
    group_id: str,
    *,
    only_this_group: bool,
    verb: str,
) -> list[str]:
    again = f"{verb} these records again"
    if isinstance(groups, RinglogError):
        which = "groups of Kafka clients" if only_this_group else "other groups"
        return [f"any {which} that read {topic} {again}; cannot list the groups: {groups}"]
    others = [one for one in groups if topic in one.topics and one.group_id != group_id]
    if not only_this_group:
        names = ", ".join(one.group_id for one in others)
        return [f"other groups that read {topic} {again}: {names}"] if others else []
    unknown = ", ".join(one.group_id for one in others if not one.protocol)
    kafka = _kafka_groups(others, topic, group_id)
    remedy = f"they must {_FILTER}"
    warnings = []
    if kafka:
        warnings.append(f"groups of Kafka clients that read {topic} {again}: {kafka}; {remedy}")
    if unknown:
        condition = "if they use Kafka clients"
        warnings.append(f"other groups that read {topic} {again} {condition}: {unknown}; {remedy}")
    return warnings
