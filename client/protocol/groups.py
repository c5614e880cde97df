"""Wire messages for group membership, acknowledgements, leases and offsets.

The field order is the wire format. The heartbeat follows KIP-848, and leases and acknowledgements
follow KIP-932.

- A group's coordinator is the leader of partition `crc32(group id) % 16` of `__groups`.
- A record is *finished* ("settled" in field names) when the group will not deliver it again.
- A *flat* list of offset ranges is `[start, end, start, end, ...]`. The ends are exclusive, and the
  ranges are sorted and not adjacent.
- Every request from a member carries its id and epoch. A removed member always gets an error.
- Future times are sent as delays in milliseconds, because client and broker clocks may differ.

An isolation batch is a small set of suspected poison records that is delivered with nothing else in
flight, so that a crash can be blamed on it (see "Isolation" in docs/reference/groups.md).
"""

import zlib

from ringlog.client.errors import ErrorInfo, InvalidGroup
from ringlog.client.protocol.inspection import MemberReport
from ringlog.client.protocol.struct import Int64, Message

GROUPS_TOPIC = "__groups"
GROUP_PARTITIONS = 16
JOINING = 0
"""The member epoch of a heartbeat that joins the group."""
LEAVING = -1
"""The member epoch of a leave request. In-flight records are released without counting an attempt.
"""
FAILING = -2
"""The member epoch of a leave request after a failure that the member cannot attribute to a record.
The coordinator treats it like an expired session.
"""
NO_OFFSET = -1
MAX_METADATA_BYTES = 4_096
MAX_RELEASE_CHARS = 100
MAX_OUTPUTS = 32
"""The most output topics that a member reports, and that a group stores."""


def coordinator_partition(group_id: str) -> int:
    """Return the `__groups` partition whose leader coordinates the group."""
    return zlib.crc32(group_id.encode()) % GROUP_PARTITIONS


class GroupSettings(Message):
    """A group's settings. None means unspecified, or unchanged in `AlterGroupRequest`."""

    group_mode: str | None = None
    """`ordered` (alias `failover`), `exclusive` or `shared`."""
    assignor: str | None = None
    """`sticky` or `roundrobin`."""
    max_attempts: Int64 | None = None
    retry_backoff_ms: Int64 | None = None
    retry_backoff_max_ms: Int64 | None = None
    retry_order: str | None = None
    """`continue`, `key` or `block`."""
    ack_timeout_ms: Int64 | None = None
    max_processing_ms: Int64 | None = None
    session_timeout_ms: Int64 | None = None
    dead_letter_topic: str | None = None
    """`auto`, a topic name, or empty to disable dead letters."""
    rate: str | None = None
    """Such as `10/s`, or empty for none."""


DAY_MS = 86_400_000
LIMITS = {
    "max_attempts": (1, 1_000),
    "retry_backoff_ms": (0, DAY_MS),
    "retry_backoff_max_ms": (0, DAY_MS),
    "ack_timeout_ms": (100, DAY_MS),
    "max_processing_ms": (100, 7 * DAY_MS),
    "session_timeout_ms": (1_000, 3_600_000),
}
"""The inclusive (minimum, maximum) of each numeric group setting."""


def check_limits(name: str, value: int) -> int:
    """Return `value` if it is within the setting's limits. Raises InvalidGroup."""
    low, high = LIMITS[name]
    if not low <= value <= high:
        raise InvalidGroup(
            f"{name} is {value}, which is out of range", hint=f"use a value from {low} to {high}"
        )
    return value


# -- Internal topics -----------------------------------------------------------------------


class PrepareGroupRequest(Message):
    """Create `__groups` and the dead-letter topics for `topics`. Sent to the controller.

    Existing topics are kept. A member sends this only if its metadata lacks `__groups`, so groups
    keep working while the registry is down. A coordinator sends it for a topic's first dead letter.
    """

    group_id: str
    topics: list[str]
    dead_letter_topic: str
    """As in `GroupSettings`."""
    timeout_ms: Int64
    for_transactions: bool = False
    """Whether `group_id` is a transactional id, whose producer needs only `__groups`."""
    copy_of: str | None = None
    """Create `dead_letter_topic` for copies of this topic's dead letters. The topic need not exist,
    and "" stands for an unknown one. Needs `alter` on the cluster.
    """
    copy_partitions: Int64 = 0


class PrepareGroupResponse(Message):
    """The dead-letter topic for each requested topic. Empty if disabled."""

    dead_letter_topics: list[str]


# -- Membership ----------------------------------------------------------------------------


class PartitionSet(Message):
    """A set of partitions of one topic."""

    topic: str
    topic_uuid: bytes
    partitions: list[Int64]


class Extent(Message):
    """The exclusive upper bound of the offsets that a member may have delivered."""

    topic_uuid: bytes
    partition: Int64
    end: Int64


class Retry(Message):
    """Failed records [start, end) that are to be redelivered."""

    start: Int64
    end: Int64
    attempt: Int64
    """The next attempt number: 2 after the first failure."""
    wait_ms: Int64
    """Time until the retry is due."""


Rewinds = tuple[tuple[Int64, Int64, Int64], ...]
"""In each `(start, stop, end)`, a group reads the offsets from `start` to `stop` again. It skips
the copies of those records that a redrive has stored below `end`."""


class LedgerView(Message):
    """A partition's progress, as needed by its new owner."""

    committed: Int64
    """The first unfinished offset, or -1 if nothing was ever committed."""
    leader_epoch: Int64
    settled: list[Int64]
    """Finished ranges above `committed`, flat: `[start, end, start, end, ...]`."""
    retries: list[Retry]
    parking: list[Int64]
    """Flat ranges being dead-lettered, which must not be delivered."""
    careful_until: Int64
    """Records below this offset are poison suspects.

    The member announces each isolation batch in `SettlePartition.alone`, and delivers nothing else
    while it is in flight.
    """
    log_epoch: Int64 = -1
    """The leader epoch to which these offsets refer, or -1."""
    rewinds: Rewinds = ()
    """In each `(start, stop, end)`, skip the copies below `end` of the records in that range."""


class Grant(Message):
    """A partition assigned to the member. `ledger` is set only if it may be newly assigned."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    epoch: Int64
    """The member epoch of the assignment. Acks from older epochs are rejected."""
    ledger: LedgerView | None = None
    from_start: bool = False
    """Read from offset 0: the partition was added or recreated after the group started."""


class Hanging(Message):
    """A member's report that its handlers are hung and it cannot start new work."""

    why: str
    hint: str
    keeps: list[PartitionSet]
    """The partitions that it is working on. The others are reassigned."""


class GroupHeartbeatRequest(Message):
    """Join, stay in or leave a group. Waits up to `wait_ms` for a change."""

    group_id: str
    member_id: str
    """32 hex digits, chosen by the member."""
    member_epoch: Int64
    client_id: str
    wait_ms: Int64
    topics: list[str] | None = None
    """The subscription. Sent on joining and when it changes."""
    settings: GroupSettings | None = None
    """Sent on joining."""
    owned: list[PartitionSet] | None = None
    """The partitions still owned after the last completed revocation. None if unchanged."""
    extents: list[Extent] | None = None
    hanging: Hanging | None = None
    """Sent in every heartbeat while the member is hung."""
    paused: str = ""
    """Why all the member's calls wait after failures. Sent in every heartbeat meanwhile."""
    crowded: str = ""
    """Names the partitions in which other keys cannot pass a busy one, while there are any."""
    failing: str = ""
    """Names the error of a row of dead letters, until a call succeeds."""
    unstored: str = ""
    """Why the member's outputs have not been committed for some seconds."""
    outputs: tuple[str, ...] = ()
    """The topics to which the member has written its handler's results."""
    calls: Int64 = 0
    """The number of running handler calls, also of those that have outlasted their partition."""
    release: str | None = None
    """Names the application's version. None comes from a client that knows no rate."""
    postpones: bool = False
    """Whether the member still starts calls in a `moving` partition. Its time then begins anew."""
    host: str = ""
    pid: Int64 = 0
    """The member's process id. 0 comes from a client that cannot answer an inspection."""
    report: MemberReport | None = None
    """The answer to the last `GroupHeartbeatResponse.inspection`."""
    move_delay: str = ""
    """Names the call for which a `moving` partition waits, while there is one."""
    in_slow_calls: tuple[tuple[bytes, Int64], ...] = ()
    """The (topic UUID, partition) pairs that have a record in a call of over a second."""
    last_rate: str | None = None
    """In a rejoin, the rate that the group had. It applies only if the group has been deleted."""


class GroupHeartbeatResponse(Message):
    """The member's assignment. It must release any partition that is not listed."""

    member_epoch: Int64
    heartbeat_interval_ms: Int64
    settings: GroupSettings
    """The effective value of every setting."""
    assignment: list[Grant] | None = None
    """The full assignment. None if unchanged."""
    health: str = "ok"
    """`ok`, `waiting` or `stuck`."""
    why: str = ""
    hint: str = ""
    is_alone: bool = False
    """The group has no other member, so this one may lease far past a busy key."""
    paused: str = ""
    """Since when an operator has paused the group, who it was, and why. Empty if nobody has."""
    resumed_ms: Int64 = 0
    """When this coordinator last got a resume. A later time grants the next allowance."""
    moving: tuple[tuple[bytes, Int64], ...] = ()
    """The (topic UUID, partition) pairs that the member must release only for another member.

    It may go on with their records for as long as its earlier calls keep it from releasing them.
    """
    inspection: tuple[Int64, Int64] | None = None
    """Asks for a report of the member's calls, with the inspection's number and its limit."""


CROWDED_HINT = (
    "other partitions continue, and this ends as the waiting records are processed; if it lasts, "
    "speed up the handler, or spread the records over more keys and partitions"
)

MOVING_HINT = "ringlog group inspect GROUP shows that call"

RETRY_HINT = "they are delivered again by themselves; the consumers' logs say why they failed"


def describe_retries(count: int, wait_ms: int) -> str:
    """Say how many records wait for their retry's delay, and when the first delay ends."""
    records = "1 record waits" if count == 1 else f"{count} records wait"
    return f"{records} for a retry; the next is due in {wait_ms / 1000:.1f} s"


# -- Delivery ------------------------------------------------------------------------------

NACK, ACK_TIMEOUT, REJECT, RELEASED = range(4)
"""Values of `Failure.kind`: nacked, timed out, rejected (dead-letter at once), and released without
counting an attempt (redeliver at once, unless a delay is given).
"""


NOT_SEEN = "the consumer did not start processing the record"
"""The reason for a lease that is returned. It is stored in the group log, so do not reword it."""
STILL_WAITING = "the consumer did not start the retry of a record that waits after an outage error"
"""The same for a lease with `Acquired.has_waited`."""


class Failure(Message):
    """Records [start, end) that failed or were released unprocessed."""

    start: Int64
    end: Int64
    kind: Int64
    delay_ms: Int64
    """The retry delay, or -1 for the group's backoff."""
    reason: str
    attempt: Int64
    """The attempt that failed, so that a resent failure counts once."""
    traceback: str = ""
    """For the dead letter of the record at `start`. It is sent only with a last attempt."""


DEFAULT_MAX_ATTEMPTS = 4
"""The default `max_attempts`.

A record with more attempts may keep failing for a long time, so other records do not wait for it.
"""

END_ISOLATION_BATCH = -2
"""A value of `SettlePartition.alone`: the rest of the last isolation batch will not be delivered.
"""

END_ISOLATION = -3
"""A value of `SettlePartition.alone` that asks to end isolation in all of the member's partitions,
because the application waits for more records before it acknowledges any.
"""


class SettlePartition(Message):
    """Acks and failures for one partition."""

    topic_uuid: bytes
    partition: Int64
    acked: list[Int64]
    """Flat ranges."""
    failed: list[Failure]
    handed_end: Int64
    """As `Extent.end`."""
    alone: Int64 = NO_OFFSET
    """The first offset of the next isolation batch, delivered after the response. -2 ends the last
    batch, and -3 asks to end isolation in all of the member's partitions.
    """
    read: tuple[tuple[Int64, Int64], ...] = ()
    """(leader epoch, end offset) fetched in the newest epochs since the assignment.

    The member is fenced if the log has lost any of those records.
    """
    lost: tuple[tuple[Int64, Int64], ...] = ()
    """The (start, end) ranges within `acked` whose records were lost to damage."""
    renewed: tuple[tuple[Int64, Int64], ...] = ()
    """The (start, end) ranges whose locks a Kafka share consumer renews."""
    empty: tuple[Int64, Int64] | None = None
    """In shared mode, a range without records, which is acked as far as nobody has leased it."""


class SettleRequest(Message):
    """Ack, nack, reject or release records. Idempotent."""

    group_id: str
    member_id: str
    member_epoch: Int64
    partitions: list[SettlePartition]
    handlers: Int64 = 1
    """The number of records that the member processes concurrently."""
    is_closing: bool = False
    """A Kafka share consumer closes its session, so the records that it returns count as delivered.
    """
    purpose: str = ""
    """For the audit log: what the client has done with these dead letters, and their topic."""


class SettleResult(Message):
    """The committed result for one partition."""

    committed: Int64
    retries: list[Retry]
    """The retries scheduled for the reported failures."""
    parking: list[Int64]
    """Flat ranges being dead-lettered."""
    is_full: bool
    """Too many ranges are tracked. Deliver no new records until the oldest finish."""
    error: ErrorInfo | None = None
    alone_end: Int64 = NO_OFFSET
    """The exclusive end of the announced isolation batch, or -1 for a single record."""
    keeps_care: bool = False
    """Isolation was not ended, as that happened too often at this committed offset."""


class SettleResponse(Message):
    """One result per requested partition, in order."""

    results: list[SettleResult]
    lock_ms: Int64 = 0
    """As in `AcquireResponse`."""


class HeldRanges(Message):
    """The leases that a member knows it holds in one partition."""

    topic_uuid: bytes
    partition: Int64
    ranges: list[Int64]
    """Flat ranges."""


MAX_LEASED_BYTES = 16 << 10


class AcquireRequest(Message):
    """Lease records in `shared` mode. Waits up to `wait_ms` if there are none."""

    group_id: str
    member_id: str
    member_epoch: Int64
    max_records: Int64
    wait_ms: Int64
    held: list[HeldRanges] | None = None
    """If set, the member's leases that are missing from this list are sent again."""
    paused: tuple[tuple[bytes, Int64], ...] = ()
    """(topic UUID, partition) pairs to skip."""
    handlers: Int64 = 1
    """As in `SettleRequest`. An isolation batch may have this size despite `max_records`."""
    only: tuple[tuple[bytes, Int64], ...] = ()
    """If not empty, the only (topic UUID, partition) pairs to lease from."""
    broker_id: Int64 = -1
    """The broker that asks for a Kafka share consumer. Each may have one request waiting."""
    priority: tuple[str, ...] = ()
    """The topics to lease from whenever they have records."""
    most_waiting: Int64 = -1
    """The most waiting records to lease while there are others, or -1 for no limit."""
    max_bytes: Int64 = 0
    """The most bytes of records that may come with the leases. The broker sends at most 16 KiB."""
    is_sample: bool = False
    """Whether to lease the newest records and some at random, instead of the oldest."""


class Acquired(Message):
    """Records [start, end) leased to the member until its session ends."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    start: Int64
    end: Int64
    attempt: Int64
    has_waited: bool = False
    """Whether the records have failed without using an attempt, as in an outage."""
    frame: Int64 = -1
    """The payload frame with the batches from `start` on, or -1 if the member must fetch them."""


class Gap(Message):
    """Unfinished, unleased records [start, end) that were deleted from the log."""

    topic: str
    partition: Int64
    start: Int64
    end: Int64


class AcquireResponse(Message):
    """The newly leased records."""

    ranges: list[Acquired]
    gaps: tuple[Gap, ...] = ()
    """Each gap is reported to one member only."""
    is_isolating: bool = False
    """Poison isolation may withhold records until the member has acknowledged all it holds."""
    lock_ms: Int64 = 0
    """For a Kafka share consumer, the time after which the leases expire."""


# -- Offsets -------------------------------------------------------------------------------


class CommitPartition(Message):
    """Mark all records below `offset` finished. A rewind marks the rest unfinished."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    leader_epoch: Int64 = -1
    metadata: str = ""
    only_forward: bool = False
    """Never rewind, which makes the commit safe to resend."""
    is_seek: bool = False
    """The commit is a seek: use `offset` even if it is below the log start."""
    read: tuple[tuple[Int64, Int64], ...] = ()
    """As in `SettlePartition`."""
    read_before: tuple[tuple[Int64, Int64], ...] = ()
    """`read` for earlier assignments.

    If the commit would pass any of those records that were lost, it is rejected but the member
    keeps the partition.
    """


class CommitOffsetsRequest(Message):
    """Move committed offsets forward or back. `only_first` sets only missing offsets."""

    group_id: str
    member_id: str
    member_epoch: Int64
    partitions: list[CommitPartition]
    only_first: bool = False


class CommitResult(Message):
    """The partition's progress after the commit."""

    ledger: LedgerView | None
    error: ErrorInfo | None = None


class CommitOffsetsResponse(Message):
    """One result per requested partition, in order."""

    results: list[CommitResult]


class CommittedPartition(Message):
    """A partition's committed offset, or -1 if it has none."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    leader_epoch: Int64
    metadata: str
    settled: tuple[Int64, ...] = ()
    """Flat finished ranges above `offset`, if `with_settled` was set."""
    rewinds: Rewinds = ()
    """Which redriven copies the group skips, if `with_settled` was set."""


class FetchCommittedRequest(Message):
    """Get a group's committed offsets for `topics`, or for all topics if None."""

    group_id: str
    topics: list[str] | None = None
    with_settled: bool = False


class FetchCommittedResponse(Message):
    """The partitions that have a committed offset."""

    partitions: list[CommittedPartition]
