"""A primary's record of the topics, users and ACLs that were deleted on it.

A mirror deletes something on the standby only if the primary lacks it and has a mark for it. A site
that was wiped or restored from a backup has no such marks. A mark is stored before the deletion, so
it means nothing while its subject exists. Groups have their own record in the `__groups` log.

The marks are separated by spaces in one setting.
"""

from collections.abc import Collection, Iterable

from msgspec.structs import astuple

from ringlog.client.errors import Busy
from ringlog.client.protocol.mirror import DELETIONS_SETTING, SITE_TOPIC, Site, deletion_mark
from ringlog.registry.access import AccessState
from ringlog.registry.interface import Registry
from ringlog.registry.model import RegistryState, TopicInfo

MAX_MARKS = 4_000
"""Older marks are dropped. The mirror then reports their subjects instead of deleting them."""


def records_deletions(site: Site | None) -> bool:
    """Return True if a deletion must be recorded. Raises Busy if a switch could miss it."""
    if site is None or not site.copies_deletions:
        return False
    check_not_switching(site)
    return site.role == "primary"


def check_not_switching(site: Site) -> None:
    """Raise Busy while the sites are switching roles."""
    if site.role == "switching":
        raise Busy("the sites are switching roles", hint="try again at the new primary")


def record(registry: Registry, marks: Collection[str]) -> TopicInfo:
    """Store marks durably. This blocks."""

    def extended(text: str) -> str:
        older = [one for one in text.split() if one not in marks]
        return " ".join([*older, *sorted(marks)][-MAX_MARKS:])

    return registry.update_setting(SITE_TOPIC, DELETIONS_SETTING, extended)


def recorded(view: RegistryState, marks: Iterable[str]) -> tuple[str, ...]:
    """Return those of `marks` that are stored."""
    topic = view.topics.get(SITE_TOPIC)
    if topic is None or not marks:
        return ()
    return tuple(set(topic.config.get(DELETIONS_SETTING, "").split()).intersection(marks))


def removed_access(before: AccessState, after: AccessState) -> set[str]:
    """Return the marks of the users and ACLs that a change removes."""
    marks = {deletion_mark("user", name) for name in before.users.keys() - after.users.keys()}
    return marks | {deletion_mark("acl", *astuple(one)) for one in {*before.rules} - {*after.rules}}
