"""Decides from which offsets an export goes on. This module does no I/O.

A table's position is a set of Delta's application transactions, which are numbers under names.
The names are a stored format:

    ringlog:topic               the first 60 bits of the id of the topic that the table follows
    ringlog:<topic id>:epoch    the last promotion of a mirrored topic that the export has seen
    ringlog:<topic id>:<n>      the next offset to export from partition n
"""

from collections.abc import Callable, Container, Mapping

from ringlog.client.errors import RinglogError, some_of
from ringlog.client.protocol.ancestors import ancestors_of
from ringlog.client.topic_identity import QueueIdentity
from ringlog.client.topic_info import TopicInfo

_TOPIC = "ringlog:topic"
_EFFECTS = {
    "expired": "go on without those records",
    "recreated": "append all records of this topic to the table's rows",
    "restored": "keep the table's rows, and go on with what the topic has received since",
}


class ExportStopped(RinglogError):
    """Going on would lose, repeat or mix records. Waiting does not help."""


def position_of(topic: TopicInfo, offsets: Mapping[int, int]) -> dict[str, int]:
    """Return the transactions that store these offsets."""
    identity = QueueIdentity(topic)
    position = {f"ringlog:{identity.id}:{number}": offset for number, offset in offsets.items()}
    position[f"ringlog:{identity.id}:epoch"] = identity.epoch
    position[_TOPIC] = _number(identity.id)
    return position


def next_offsets(
    topic: TopicInfo,
    logs: Mapping[int, range],
    stored: Callable[[str], int | None],
    accepted: Container[str],
    warn: Callable[[str], None],
) -> dict[int, int]:
    """Return each partition's next offset. Raises ExportStopped for a cause that is not accepted.

    `logs` has the offsets of each partition, and must be newer than the `stored` transactions.
    """

    def stop(cause: str, text: str) -> None:
        if cause not in accepted:
            hint = f"export to a new place, or run once with --accept {cause} to {_EFFECTS[cause]}"
            raise ExportStopped(text, hint=hint)
        warn(text)

    identity = QueueIdentity(topic)
    ids = [identity.id, topic.topic_uuid.hex()]
    ids += [one for ancestor in ancestors_of(topic.config) for one in ancestor.ids]
    followed = next((one for one in ids if _number(one) == stored(_TOPIC)), None)
    if followed is None:
        if stored(_TOPIC) is not None:
            stop("recreated", f"the table is of another topic, or {topic.name!r} was recreated")
        return {number: log.start for number, log in logs.items()}

    epoch = stored(f"ringlog:{followed}:epoch")
    exported = {number: stored(f"ringlog:{followed}:{number}") or 0 for number in logs}
    offsets = {
        number: min(logs[number].stop, identity.surviving(number, offset, followed, epoch))
        for number, offset in exported.items()
    }
    lost = sum(exported.values()) - sum(offsets.values())
    if lost or identity.is_ancestor(followed):
        stop(
            "restored",
            f"topic {topic.name!r} was restored or has lost its end, and lacks {lost:,} offsets "
            "that the table has",
        )
    if expired := [
        f"offsets {offset} to {logs[number].start - 1} of {topic.name}-{number}"
        for number, offset in offsets.items()
        if offset < logs[number].start
    ]:
        stop("expired", f"{some_of(expired)} were deleted before they were exported")
    return {number: max(offset, logs[number].start) for number, offset in offsets.items()}


def _number(topic_id: str) -> int:
    return int(topic_id[:15], 16)
