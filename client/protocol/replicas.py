"""Bodies about single replicas of partitions: who leads, what one holds, and one given up.

Owns their field order on the wire, as `client.protocol.messages` does for the others. Must not know
frames
or sockets.

Invariants:
    RB1 A digest is of whole batches as they are stored, so equal logs have equal ones.
"""

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.struct import Int64, Message


class TransferLeaderRequest(Message):
    """Hand leadership of a partition to `broker_id`; goes to whoever leads.

    The one that is to lead answers once it does; whoever led until then sends the client there.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    broker_id: Int64
    timeout_ms: Int64


class DigestReplicaRequest(Message):
    """Digest what one broker holds of a partition, whoever leads; goes to that broker.

    Batches count whole, from the one that contains `offset` on; none that reaches over `end_offset`
    (exclusive) does.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    """-1: read nothing, tell the bounds."""
    end_offset: Int64
    max_bytes: Int64
    """It stops once it has read so much."""


class DigestReplicaResponse(Message):
    """A digest, and the bounds of the replica that gave it. Ends are exclusive."""

    log_start: Int64
    high_watermark: Int64
    """Of what this replica holds, as far as it knows: after a start, and while it is fetched anew,
    that is less than there is."""
    next_offset: Int64
    """Where it stopped; `offset` where it holds nothing from there on, or that was deleted."""
    size_bytes: Int64
    crc: Int64
    """CRC-32C of the batches."""
    log_end: Int64
    """Behind it there is nothing, committed or not."""
    last_epoch: Int64
    """Leader epoch of the last entry; 0: there is none."""


class ForceReplicaRequest(Message):
    """Make one replica the only voter of its partition, for good; goes to its broker.

    For a partition whose majority is lost. Refused while it has a leader.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    last_epoch: Int64
    """As the replica told before: another one since, and it is refused."""
    log_end: Int64
    reason: str
    timeout_ms: Int64


class ForceReplicaResponse(Message):
    """What was done. Directories are UUIDs."""

    voters_before: list[str]
    leader_epoch: Int64
    """The first one in which this replica may lead alone."""


class RefetchReplicaRequest(Message):
    """Let `broker_id` give its replica up and fetch it anew; goes to whoever leads the partition.

    Only the leader knows whether the others hold everything without it.
    """

    topic: str
    topic_uuid: bytes
    partition: Int64
    broker_id: Int64
    timeout_ms: Int64


class DamageMet(Message):
    """Flushed bytes that could not be read back as they were."""

    time_ms: Int64
    partition: str
    cause: str


class WatchedPartition(Message):
    """A partition whose ends a coordinator follows, and what it knows of them (-1: nothing)."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    log_start: Int64
    high_watermark: Int64
    leader_epoch: Int64 | None = None
    """As told last. None: it does not ask for epochs."""


class WatchEndsRequest(Message):
    """Ends of partitions led by who is asked; held back up to `wait_ms` while nothing changes."""

    partitions: list[WatchedPartition]
    wait_ms: Int64


class LostRange(Message):
    """Offsets [`start`, `end`) that a leader cannot read, and that do not come back unaided."""

    start: Int64
    end: Int64
    error: ErrorInfo
    """What a fetch of them is answered with."""


class PartitionEnds(Message):
    """Ends of `partitions[index]` of the request: they differ from what it knew, or have `lost`."""

    index: Int64
    log_start: Int64
    high_watermark: Int64
    error: ErrorInfo | None = None
    leader_epoch: Int64 = -1
    starts: tuple[tuple[Int64, Int64], ...] = ()
    """Where `leader_epoch` is news: (epoch, first offset) of the newest epochs of the log."""
    lost: tuple[LostRange, ...] = ()
    """Named in each answer as long as it lasts."""


class WatchEndsResponse(Message):
    """Only what changed, or has lost records."""

    changed: list[PartitionEnds]
