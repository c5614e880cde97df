"""Wire messages for compacting a partition on request. The field order is the wire format."""

from ringlog.client.protocol.struct import Int64, Message


class CompactRequest(Message):
    """Compact a partition now, or ask how far that has come. Sent to the leader.

    The request can be repeated, also on a new leader, until the response says that it is done.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    end_offset: Int64
    """-1 compacts up to the log end. Later requests repeat the `end_offset` of the response."""
    max_wait_ms: Int64
    """How long to delay the response while the compaction is not done."""


class CompactResponse(Message):
    """The progress of a partition's compaction."""

    end_offset: Int64
    compacted_offset: Int64
    """The offset below which the leader holds at most one record for each key."""
    size_bytes: Int64
    """The current size of the leader's log."""
    permille: Int64
    """The progress of the running pass, from 0 to 1000."""
    is_done: bool
    followers_behind: Int64
    """The number of reachable voters that have not compacted as far as the leader."""
    blocked_by: str = ""
    """Describes an unfinished transaction that keeps the compaction below `end_offset`."""
