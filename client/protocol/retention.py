"""Wire messages with which a leader asks whether groups still need its expired records."""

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
