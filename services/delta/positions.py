"""Decides from which offsets an export goes on. This module does no I/O.

A table's position is a set of Delta's application transactions, which are numbers under names.
The names are a stored format:

    ringlog:topic               the first 60 bits of the id of the topic that the table follows
    ringlog:<topic id>:epoch    the last promotion of a mirrored topic that the export has seen
    ringlog:<topic id>:<n>      the next offset to export from partition n
"""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

from ringlog.client.errors import RinglogError, some_of
from ringlog.client.protocol.ancestors import ancestors_of
from ringlog.client.topic_identity import QueueIdentity
from ringlog.client.topic_info import TopicInfo

Stored = Callable[[str], int | None]
"""Returns the number of an application transaction."""

_TOPIC = "ringlog:topic"
_EFFECTS = {
    "expired": "go on without those records",
    "recreated": "append all records of this topic to the table's rows",
    "restored": "keep the table's rows, and go on with what the topic has received since",
    "rewound": "export the records after the table's last rows, even those that it had before",
    "missing": "go on without those rows",
}


class ExportStopped(RinglogError):
    """Going on would lose, repeat or mix records. Waiting does not help."""


class Stops(NamedTuple):
    """The causes for which the user has chosen to go on."""

    accepted: Container[str]
    warn: Callable[[str], None]

    def check(self, text: str, *causes: str) -> str:
        """Warn and return the first accepted one of these causes, or raise ExportStopped."""
        for cause in causes:
            if cause in self.accepted:
                self.warn(text)
                return cause
        ways = ", or ".join(f"with --accept {cause} to {_EFFECTS[cause]}" for cause in causes)
        raise ExportStopped(text, hint=f"export to a new place, or run once {ways}")


def position_of(topic: TopicInfo, offsets: Mapping[int, int]) -> dict[str, int]:
    """Return the transactions that store these offsets."""
    identity = QueueIdentity(topic)
    position = {f"ringlog:{identity.id}:{number}": offset for number, offset in offsets.items()}
    position[f"ringlog:{identity.id}:epoch"] = identity.epoch
    position[_TOPIC] = _number(identity.id)
    return position


def next_offsets(
    topic: TopicInfo, logs: Mapping[int, range], stored: Stored, stops: Stops
) -> dict[int, int]:
    """Return each partition's next offset. Raises ExportStopped for a cause that is not accepted.

    `logs` has the offsets of each partition, and must be newer than the `stored` transactions.
    """
    identity = QueueIdentity(topic)
    followed = _followed_id(topic, stored)
    if followed is None:
        if stored(_TOPIC) is not None:
            stops.check(
                f"the table is of another topic, or {topic.name!r} was recreated", "recreated"
            )
        return {number: log.start for number, log in logs.items()}

    epoch = stored(f"ringlog:{followed}:epoch")
    exported = {number: stored(f"ringlog:{followed}:{number}") or 0 for number in logs}
    offsets = {
        number: min(logs[number].stop, identity.surviving(number, offset, followed, epoch))
        for number, offset in exported.items()
    }
    lost = sum(exported.values()) - sum(offsets.values())
    if lost or identity.is_ancestor(followed):
        stops.check(
            f"topic {topic.name!r} was restored or has lost its end, and lacks {lost:,} offsets "
            "that the table has",
            "restored",
        )
    if expired := [
        f"offsets {offset} to {logs[number].start - 1} of {topic.name}-{number}"
        for number, offset in offsets.items()
        if offset < logs[number].start
    ]:
        stops.check(f"{some_of(expired)} were deleted before they were exported", "expired")
    return {number: max(offset, logs[number].start) for number, offset in offsets.items()}


def offset_names(topic: TopicInfo, partitions: Iterable[int], stored: Stored) -> dict[int, str]:
    """Return each partition's transaction, or nothing if the table does not follow the topic."""
    followed = _followed_id(topic, stored)
    return {} if followed is None else {one: f"ringlog:{followed}:{one}" for one in partitions}


def _followed_id(topic: TopicInfo, stored: Stored) -> str | None:
    ids = [QueueIdentity(topic).id, topic.topic_uuid.hex()]
    ids += [one for ancestor in ancestors_of(topic.config) for one in ancestor.ids]
    return next((one for one in ids if _number(one) == stored(_TOPIC)), None)


def _number(topic_id: str) -> int:
    return int(topic_id[:15], 16)
