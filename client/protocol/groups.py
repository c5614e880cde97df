"""Bodies about consumer groups: membership, settlement, offsets.

Owns their field order on the wire, as `client.protocol.messages` does for the others. Must not know
frames, sockets, nor what a coordinator decides.

A group's coordinator is the leader of partition `crc32(group id) % 16` of the topic `__groups`
(`coordinator_partition`). Offset ranges travel flat: `[start, end, start, end, ...]`, ends
exclusive, sorted, not touching.

Invariants:
    GM1 Every request of a member carries its id and epoch; whoever was put out is told so by an
        error, never answered as if it were still in.
    GM2 Times to come travel as milliseconds from now: clocks of client and broker may differ.

Source: KIP-848 (one heartbeat for join, leave and reconciliation), KIP-932 (acquire, verdicts).
"""

import zlib

from ringlog.client.errors import ErrorInfo, InvalidGroup
from ringlog.client.protocol.struct import Int64, Message

GROUPS_TOPIC = "__groups"
GROUP_PARTITIONS = 16
JOINING = 0
"""Member epoch of a heartbeat that asks to be let in."""
LEAVING = -1
"""Member epoch of a heartbeat that says goodbye: what is held goes back, no attempt counted."""
FAILING = -2
"""The same of a member that failed and cannot say with which record: judged like a lost one."""
NO_OFFSET = -1
MAX_METADATA_BYTES = 4_096


def coordinator_partition(group_id: str) -> int:
    """Partition of `__groups` whose leader coordinates a group."""
    return zlib.crc32(group_id.encode()) % GROUP_PARTITIONS


class GroupSettings(Message):
    """Settings of a group. None: not named by who asks (or, in `AlterGroup`, left as it is)."""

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
    """`auto`, a topic's name, or empty: off."""


DAY_MS = 86_400_000
LIMITS = {
    "max_attempts": (1, 1_000),
    "retry_backoff_ms": (0, DAY_MS),
    "retry_backoff_max_ms": (0, DAY_MS),
    "ack_timeout_ms": (100, DAY_MS),
    "max_processing_ms": (100, 7 * DAY_MS),
    "session_timeout_ms": (1_000, 3_600_000),
}
"""Smallest and largest value of a setting, both inclusive."""


def check_limits(name: str, value: int) -> int:
    """Return `value` if that setting may have it. Raises InvalidGroup."""
    low, high = LIMITS[name]
    if not low <= value <= high:
        raise InvalidGroup(f"{name} is {value}", hint=f"it may be {low} to {high}")
    return value


# -- Before a group's first member ---------------------------------------------------------


class PrepareGroupRequest(Message):
    """Make `__groups` and the dead-letter topics of `topics`, unless they exist. To the controller.

    A member asks for `__groups` alone, where its metadata lacks it: without a registry groups go
    on. A coordinator asks for the dead letters of a topic when there is the first one.
    """

    group_id: str
    topics: list[str]
    dead_letter_topic: str
    """As in `GroupSettings`."""
    timeout_ms: Int64


class PrepareGroupResponse(Message):
    """`dead_letter_topics[i]` belongs to `topics[i]`; empty: off."""

    dead_letter_topics: list[str]


# -- Membership ----------------------------------------------------------------------------


class PartitionSet(Message):
    """Partitions of one topic."""

    topic: str
    topic_uuid: bytes
    partitions: list[Int64]


class Extent(Message):
    """How far a member may have handed out records of a partition: below `end`."""

    topic_uuid: bytes
    partition: Int64
    end: Int64


class Retry(Message):
    """Records [start, end) that failed and are to be delivered again."""

    start: Int64
    end: Int64
    attempt: Int64
    """Number of the next delivery: 2 after the first failure."""
    wait_ms: Int64
    """Time until they may be handed out; 0: now."""


class LedgerView(Message):
    """What a new owner needs to know of a partition."""

    committed: Int64
    """Everything below is settled; `NO_OFFSET`: nothing was ever committed, see `Begin`."""
    leader_epoch: Int64
    settled: list[Int64]
    """Settled ranges above `committed`."""
    retries: list[Retry]
    parking: list[Int64]
    """Ranges on their way to the dead-letter topic: not to be handed out."""
    careful_until: Int64
    """Below this offset records are handed out alone: each is named as `SettlePartition.alone`
    before, and while it is out the member hands out nothing else of any partition."""
    log_epoch: Int64 = -1
    """Leader epoch of the log that its offsets are of; -1: not known."""


class Grant(Message):
    """A partition that the member is to hold. `ledger` only where it may be new to it."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    epoch: Int64
    """Member epoch of the grant: verdicts of older epochs are refused."""
    ledger: LedgerView | None = None
    from_start: bool = False
    """It came after the group began with a topic of this name: no record of it is too old."""


class Hanging(Message):
    """Nothing that this member began ends: it can begin with nothing new."""

    why: str
    hint: str
    keeps: list[PartitionSet]
    """What it is busy with: that stays with it, and others get the rest."""


class GroupHeartbeatRequest(Message):
    """Join, stay, reconcile, leave. The answer waits up to `wait_ms` while nothing changes."""

    group_id: str
    member_id: str
    """32 hex digits, made by the member."""
    member_epoch: Int64
    client_id: str
    wait_ms: Int64
    topics: list[str] | None = None
    """Subscription; named when joining and when it changes."""
    settings: GroupSettings | None = None
    """Named when joining."""
    owned: list[PartitionSet] | None = None
    """All partitions it holds, after its latest revocation was settled; None: as said before."""
    extents: list[Extent] | None = None
    hanging: Hanging | None = None
    """Named in each heartbeat as long as it lasts."""


class GroupHeartbeatResponse(Message):
    """What the member is to hold. What it owns and is not named it gives back."""

    member_epoch: Int64
    heartbeat_interval_ms: Int64
    settings: GroupSettings
    """Those in force, every field named."""
    assignment: list[Grant] | None = None
    """All partitions to hold; None: as said before."""
    health: str = "ok"
    """`ok`, `waiting` or `stuck`."""
    why: str = ""
    hint: str = ""


# -- Delivery ------------------------------------------------------------------------------

NACK, ACK_TIMEOUT, REJECT, GIVEN_BACK = range(4)
"""Kinds of a failed delivery: come again; took too long; straight to the dead letters; nobody got
to it: come again at once, no attempt counted."""


class Failure(Message):
    """Records [start, end) that were not processed."""

    start: Int64
    end: Int64
    kind: Int64
    delay_ms: Int64
    """Wait before the next delivery; -1: the group's backoff."""
    reason: str
    attempt: Int64
    """Number of the delivery that failed: a verdict that is sent twice counts once."""


USUAL_ATTEMPTS = 4
"""`max_attempts` by default. A record beyond it may go on failing for long: the others do not
wait for it."""

NO_LOT = -2
"""As `SettlePartition.alone`: what is left of the last lot is not handed out."""

NO_CARE = -3
"""Likewise: the member waits for more before it settles, so nothing that it reads comes in lots."""


class SettlePartition(Message):
    """Verdicts on records of one partition."""

    topic_uuid: bytes
    partition: Int64
    acked: list[Int64]
    """Flat ranges."""
    failed: list[Failure]
    handed_end: Int64
    """As `Extent.end`."""
    alone: Int64 = NO_OFFSET
    """Below `careful_until`: the first record of the next lot, handed out once this is answered.
    -2 (`NO_LOT`): the last one is over. -3 (`NO_CARE`): so is care, in all the member reads."""
    read: tuple[tuple[Int64, Int64], ...] = ()
    """(leader epoch, exclusive end) of what it has fetched since the grant, of the newest epochs.
    Where the log has lost any of that, the member is fenced: it has other records in hand."""


class SettleRequest(Message):
    """Verdicts of one member. Repeating one changes nothing: what is settled stays settled."""

    group_id: str
    member_id: str
    member_epoch: Int64
    partitions: list[SettlePartition]
    handlers: Int64 = 1
    """How many records the member works on at once."""


class SettleResult(Message):
    """What became of it. Committed when this is read."""

    committed: Int64
    retries: list[Retry]
    """For each failure that comes again."""
    parking: list[Int64]
    """Flat ranges that go to the dead letters."""
    is_full: bool
    """`max_unsettled` is reached: hand out nothing more of it until the oldest is settled."""
    error: ErrorInfo | None = None
    alone_end: Int64 = NO_OFFSET
    """Exclusive end of the lot that begins at `SettlePartition.alone`; NO_OFFSET: one record."""
    keeps_care: bool = False
    """`NO_CARE` is refused: it was granted too often with the committed offset where it is."""


class SettleResponse(Message):
    """`results[i]` belongs to `partitions[i]` of the request."""

    results: list[SettleResult]


class HeldRanges(Message):
    """Records of a partition that a member has leases of, as it knows."""

    topic_uuid: bytes
    partition: Int64
    ranges: list[Int64]
    """Flat."""


class AcquireRequest(Message):
    """Mode `shared`: take records to process. Held back up to `wait_ms` while there are none."""

    group_id: str
    member_id: str
    member_epoch: Int64
    max_records: Int64
    wait_ms: Int64
    held: list[HeldRanges] | None = None
    """All that it has in hand; leases beside it are told again. None: it does not say."""
    paused: tuple[tuple[bytes, Int64], ...] = ()
    """(topic UUID, partition) of which it wants nothing."""
    handlers: Int64 = 1
    """As in `SettleRequest`: a lot may have so many records, whatever `max_records` says."""


class Acquired(Message):
    """Records [start, end) leased to the member until its session ends."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    start: Int64
    end: Int64
    attempt: Int64


class Gap(Message):
    """Records [start, end) that were deleted while they were neither settled nor leased."""

    topic: str
    partition: Int64
    start: Int64
    end: Int64


class AcquireResponse(Message):
    """What was taken."""

    ranges: list[Acquired]
    gaps: tuple[Gap, ...] = ()
    """Each is told to one member."""
    is_isolating: bool = False
    """Whether records may be kept back, behind a loss, until the member has settled all it has."""


# -- Offsets -------------------------------------------------------------------------------


class CommitPartition(Message):
    """Everything below `offset` is settled; if that goes back, nothing from it on."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    leader_epoch: Int64 = -1
    metadata: str = ""
    only_forward: bool = False
    """It never goes back: sent again, it may meet the offset that it has led to."""
    is_seek: bool = False
    """The member reads from there: it counts as it is, also where retention has passed it."""
    read: tuple[tuple[Int64, Int64], ...] = ()
    """As in `SettlePartition`."""
    read_before: tuple[tuple[Int64, Int64], ...] = ()
    """The same of earlier grants, as far as `offset` may stem from it. Where the log has lost any
    of that and the commit would pass its offsets, it is refused; the member keeps the partition."""


class CommitOffsetsRequest(Message):
    """Move committed offsets, either way. `only_first`: only where there is none (a beginning)."""

    group_id: str
    member_id: str
    member_epoch: Int64
    partitions: list[CommitPartition]
    only_first: bool = False


class CommitResult(Message):
    """The ledger in force."""

    ledger: LedgerView | None
    error: ErrorInfo | None = None


class CommitOffsetsResponse(Message):
    """`results[i]` belongs to `partitions[i]` of the request."""

    results: list[CommitResult]


class CommittedPartition(Message):
    """A committed offset; `NO_OFFSET`: none."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    leader_epoch: Int64
    metadata: str
    settled: tuple[Int64, ...] = ()
    """Settled ranges above `offset`, flat, where they are asked for."""


class FetchCommittedRequest(Message):
    """Committed offsets of a group, of the topics named or of all (None)."""

    group_id: str
    topics: list[str] | None = None
    with_settled: bool = False


class FetchCommittedResponse(Message):
    """Partitions that have one."""

    partitions: list[CommittedPartition]
