"""Wire messages for leader transfer, replica recovery and watching partition offsets.

The field order is the wire format. A digest covers whole batches as stored, so identical logs have
identical digests.
"""

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.struct import Int64, Message


class TransferLeaderRequest(Message):
    """Transfer a partition's leadership to `broker_id`. Sent to the leader.

    The old leader redirects the client to the new one, which responds once it leads.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    broker_id: Int64
    timeout_ms: Int64


class DigestReplicaRequest(Message):
    """Checksum a range of the receiving broker's replica.

    Covers whole batches, from the one containing `offset` to the last that ends by `end_offset`.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    """-1 returns only the replica's offsets."""
    end_offset: Int64
    max_bytes: Int64
    """Stop after reading this much."""


class DigestReplicaResponse(Message):
    """The checksum and the replica's offsets. End offsets are exclusive."""

    log_start: Int64
    high_watermark: Int64
    """As known to this replica. It lags after a restart and during re-replication."""
    next_offset: Int64
    """Where the checksum ends. Equals `offset` if nothing could be read."""
    size_bytes: Int64
    crc: Int64
    """CRC-32C of the batches."""
    log_end: Int64
    """The end of the log, including uncommitted entries."""
    last_epoch: Int64
    """The leader epoch of the last entry, or 0 if there is none."""
    compacted_to: Int64 = 0
    """The offset up to which the replica is compacted, or -1 while it is being compacted."""
    purged_to: Int64 = 0
    """The offset below which it has removed tombstones. Compare only if both offsets are equal."""


class ForceReplicaRequest(Message):
    """Permanently make the receiving broker's replica its partition's only voter.

    Recovers a partition that lost its majority. Rejected if the partition has a leader.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    last_epoch: Int64
    """As previously reported by the replica. Rejected if it has changed."""
    log_end: Int64
    reason: str
    timeout_ms: Int64


class ForceReplicaResponse(Message):
    """The result of a forced recovery. Voters are data directory UUIDs."""

    voters_before: list[str]
    leader_epoch: Int64
    """The first epoch in which the replica may lead alone."""


class RefetchReplicaRequest(Message):
    """Make `broker_id` discard its replica and re-replicate it.

    Sent to the leader, which alone knows whether the other replicas have all records.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    broker_id: Int64
    timeout_ms: Int64


class DamageMet(Message):
    """A report of flushed data that was found to be corrupt."""

    time_ms: Int64
    partition: str
    cause: str


class WatchedPartition(Message):
    """A partition that a coordinator watches, with its last known offsets or -1."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    log_start: Int64
    high_watermark: Int64
    leader_epoch: Int64 | None = None
    """The last known epoch. None if epochs are not wanted."""
    held_back: Int64 | None = None
    """The last known value of `PartitionEnds.held_back`. None if its changes are not wanted."""


class WatchEndsRequest(Message):
    """Wait up to `wait_ms` for partition offsets to change. Sent to their leader."""

    partitions: list[WatchedPartition]
    """Empty to continue the connection's session, with the partitions of its first request."""
    wait_ms: Int64
    sequence: Int64 = 0
    """Starts at 1 and rises by 1 with each request to this broker. 0 if no session is wanted."""


class LostRange(Message):
    """Offsets [start, end) that are unreadable until an operator acts or the store is back."""

    start: Int64
    end: Int64
    error: ErrorInfo
    """The error that a fetch of them returns."""


class PartitionEnds(Message):
    """The current offsets of the request's `partitions[index]`."""

    index: Int64
    log_start: Int64
    high_watermark: Int64
    error: ErrorInfo | None = None
    leader_epoch: Int64 = -1
    starts: tuple[tuple[Int64, Int64], ...] = ()
    """If the epoch changed, (epoch, first offset) for the log's newest epochs."""
    lost: tuple[LostRange, ...] = ()
    """Repeated in every response while they are unreadable."""
    blocked_by: str = ""
    """Describes a transaction that has held up readers for a while. Repeated like `lost`."""
    held_back: Int64 = 0
    """The offsets from `high_watermark` on that wait for an unfinished transaction."""


class WatchEndsResponse(Message):
    """The partitions that changed or have lost records."""

    changed: list[PartitionEnds]
    has_session: bool = False
    """False if the next request must list the partitions again."""
