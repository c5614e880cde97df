"""Wire messages about retention: which records groups still need, and what a change deletes."""

from ringlog.client.protocol.struct import Int64, Message


class DuePartition(Message):
    """A partition whose default retention would delete below `due_end`."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    due_end: Int64


class SlowestGroupsRequest(Message):
    """Ask the coordinator of one `__groups` partition for its slowest groups. Internal."""

    groups_partition: Int64
    partitions: list[DuePartition]


class SlowestGroup(Message):
    """The group that is furthest behind in the request's `partitions[index]`."""

    index: Int64
    group_id: str
    offset: Int64
    """All of the coordinator's groups have finished the records below this offset."""


class SlowestGroupsResponse(Message):
    """Lists only the partitions in which a group has not finished the records below `due_end`."""

    groups: list[SlowestGroup]


class CheckAlterationRequest(Message):
    """Validate the changes of an AlterTopic request without making them. Sent to the controller."""

    name: str
    config: dict[str, str | None]


class CheckAlterationResponse(Message):
    """What the new settings would delete that the present settings keep."""

    config: dict[str, str]
    """The effective value of every setting after the change."""
    rules: list[str]
    """A sentence for each rule below that applies."""
    expired_ms: Int64 = -1
    """Records from before this Unix time would expire. -1 if the age limit gets no stricter."""
    waits_for_groups: bool = False
    """Whether expired records would stay until all groups have finished them."""
    size_bytes: Int64 = -1
    """The size limit of a partition, or -1 if it gets no stricter."""
    ends_tiering: bool = False
    compacts: bool = False
    """Whether compaction would delete more, or sooner."""
