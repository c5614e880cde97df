"""Wire messages with which a partition's leader counts the records that a reader would get."""

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.groups import Rewinds
from ringlog.client.protocol.struct import Int64, Message

MAX_COUNTED_PARTITIONS = 1_000
MAX_REWINDS = 16
"""The most rewinds that a group keeps for a partition."""
MAX_FINISHED_BOUNDS = 40_000
"""The most numbers in all the `finished` fields of a request."""


class CountedPartition(Message, gc=False):
    """The offsets to count in one partition. Those outside the committed log are left out."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    start: Int64
    end: Int64
    """Exclusive. -1 is the high watermark, which includes unfinished transactions."""
    finished: tuple[Int64, ...] = ()
    """Flat ranges to leave out, in ascending order."""
    rewinds: Rewinds = ()
    """The group's rewinds, because of which it skips some of its own redriven copies."""


class CountRecordsRequest(Message):
    """Count records, without markers, aborted records and gaps. Sent to the partitions' leader."""

    partitions: list[CountedPartition]
    group_id: str | None = None
    """Leave out the copies that were redriven for any other group. With None, all copies count."""


class RecordCount(Message, gc=False):
    """The number of records in a range of one partition."""

    records: Int64
    """Their number, without markers, aborted records and gaps."""
    is_exact: bool
    """False if `records` is only an upper bound."""
    waited_ms: Int64
    """The time since the first of the records arrived in the cluster. 0 if there is none."""
    error: ErrorInfo | None = None
    """Why the partition could not be counted, or None."""

    @classmethod
    def failed(cls, error: ErrorInfo) -> RecordCount:
        """Return the result for a partition that cannot be counted."""
        return cls(-1, is_exact=False, waited_ms=-1, error=error)


class CountRecordsResponse(Message):
    """One result per requested partition, in order."""

    results: list[RecordCount]
