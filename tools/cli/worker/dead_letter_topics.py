"""Decide whether a worker may turn dead letters off, which reading a dead-letter topic requires."""

from collections.abc import Sequence
from contextlib import suppress

from ringlog import client
from ringlog.client.errors import InvalidArgument, UnknownGroup
from ringlog.client.protocol.owned_topics import DEAD_LETTERS, owner_of


def reads_dead_letters(topics: Sequence[str], group_id: str, servers: str | None) -> bool:
    """Return True if all of these topics are dead-letter topics, and False if none is.

    Raises:
        InvalidArgument: The worker or its group also reads another topic. The setting belongs to
            the whole group, so that topic's rejected records would be dropped.
    """
    with client.Admin(servers, client_id="ringlog-worker") as admin:

        def has_dead_letters(name: str) -> bool:
            return owner_of(admin.describe_topic(name)).kind is DEAD_LETTERS

        if not any(map(has_dead_letters, topics)):
            return False
        read = set(topics)
        with suppress(UnknownGroup):
            group = admin.describe_group(group_id)
            read.update(row.topic for row in group.partitions)
            read.update(*(member.topics for member in group.members))
        if others := sorted(name for name in read if not has_dead_letters(name)):
            raise InvalidArgument(
                f"group {group_id!r} cannot read both a dead-letter topic and {others[0]!r}, "
                "because a group that reads dead letters can have none of its own",
                hint="read the dead-letter topics in a separate worker, with another --group",
            )
    return True
