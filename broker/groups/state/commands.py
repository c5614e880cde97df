"""The commands that change group state, and their encoding in the `__groups` log.

A record value is a format byte followed by a MessagePack array of commands. Each command is an
array that starts with its tag: 1-19 for membership, 20-59 for ledgers, 60-79 for the group itself,
and 80 and up for a transactional id. Never reuse a tag, and add new fields only at the end, with
defaults. An older broker ignores new fields, but cannot replay a new tag.

A command contains the complete result of a decision, so applying it needs no clock, randomness or
topic metadata. Decoding invalid bytes raises only `UnreadableCommands`.
"""

from collections.abc import Sequence

import msgspec

from ringlog.broker.groups.state.settings import Settings
from ringlog.client.errors import InvalidGroup
from ringlog.client.group_info import GroupPause
from ringlog.client.protocol.group_admin import NewOutputs
from ringlog.client.protocol.groups import Rewinds
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.transactions import EMPTY, Participant
from ringlog.storage.types import Buffer

FORMAT = 1


class UnreadableCommands(Exception):
    """A record value does not contain commands in a format that this version supports."""


# -- Membership (`broker.groups.state.membership`) -----------------------------------------------

LEFT, SESSION_ENDED, REVOCATION_OVERDUE, FAILED = range(4)
"""Reasons for `MemberLeft`: the member left cleanly, its session expired, it kept a revoked
partition too long, or it failed and could not identify the record responsible.
"""


class Partitions(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A set of partitions of one topic."""

    topic_uuid: bytes
    numbers: tuple[int, ...]
    """Partition numbers in ascending order."""


NATIVE, CLASSIC, CONSUMER, SHARE = "native", "classic", "consumer", "share"
"""The protocols that members speak: ringlog's own, and Kafka's two (`consumer` is KIP-848)."""


class KafkaMember(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What is stored about a member that is a Kafka client."""

    protocol: str
    host: str = ""
    instance_id: str | None = None
    """The `group.instance.id` of a static member."""
    session_timeout_ms: int = 0
    rebalance_timeout_ms: int = 0
    assignor: str = ""
    """The classic protocol that its generation chose, or the server-side assignor that it wants."""

    # Classic members only
    protocol_type: str = ""
    protocols: tuple[tuple[str, bytes], ...] = ()
    """The names and metadata that it offered, in order of preference."""
    generation: int = 0
    """The generation of `assignment`."""
    generation_size: int = 0
    """The number of members in that generation, or 0 if this member waits for the next."""
    is_leader: bool = False
    assignment: bytes = b""

    # KIP-848 members only
    rack_id: str | None = None
    named_topics: tuple[str, ...] = ()
    pattern: str = ""
    is_away: bool = False
    """True if this static member has stopped, and its partitions wait for its successor."""


class MemberJoined(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=1):
    """Adds a member with epoch 1 and no partitions."""

    member_id: str
    client_id: str
    topics: tuple[str, ...]
    """The subscribed topics, sorted."""
    kafka: KafkaMember | None = None


class MemberSubscribed(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=2):
    """Changes a member's subscription. Its partitions are released separately."""

    member_id: str
    topics: tuple[str, ...]
    kafka: KafkaMember | None = None
    """None if unchanged."""


class MemberLeft(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=3):
    """Removes a member and frees its partitions."""

    member_id: str
    reason: int


class PartitionsGranted(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=4):
    """Grants unowned partitions to a member and raises its epoch."""

    member_id: str
    epoch: int
    """The member's new epoch, which is also the epoch of these grants."""
    topics: tuple[Partitions, ...]


class PartitionsReleased(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=5):
    """Frees partitions that their owner released or whose topic was deleted."""

    member_id: str
    topics: tuple[Partitions, ...]


MembershipCommand = (
    MemberJoined | MemberSubscribed | MemberLeft | PartitionsGranted | PartitionsReleased
)

# -- Ledger of one partition (`broker.groups.state.ledger`) --------------------------------------


class LedgerCommand(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Base class of the commands that change one partition's ledger.

    Ranges are flat lists, as on the wire. Times are the coordinator's wall-clock milliseconds.

    `log_epoch` sets the ledger's leader epoch (see `broker.groups.truncation`). The commands that
    store acks and commits all carry it, so the epoch becomes unknown after a stored command
    without the field.
    """

    topic_uuid: bytes
    partition: int


class Begun(LedgerCommand, frozen=True, gc=False, array_like=True, tag=20):
    """Sets the initial committed offset. Ignored if the partition already has one."""

    offset: int
    leader_epoch: int
    log_epoch: int = NO_EPOCH
    rewinds: Rewinds = ()


class OffsetCommitted(LedgerCommand, frozen=True, gc=False, array_like=True, tag=21):
    """Sets the committed offset and clears the state above it, except pending dead letters."""

    offset: int
    leader_epoch: int
    metadata: str
    keeps: bool = False
    """If True, the state at and above `offset` is kept."""
    log_epoch: int = NO_EPOCH
    cut: int | None = None
    """The offset at which the log was truncated.

    Only the state below it is kept.
    """
    rewinds: Rewinds = ()
    """Replaces the ledger's rewinds, unless `keeps` or `cut` is set."""


class Settled(LedgerCommand, frozen=True, gc=False, array_like=True, tag=22):
    """Marks records as finished."""

    ranges: list[int]
    rejected: int = 0
    """Number of these records that were rejected while dead letters were disabled."""
    log_epoch: int = NO_EPOCH
    lost: int = 0
    """Number of these records that were lost to damage."""


class Retried(LedgerCommand, frozen=True, gc=False, array_like=True, tag=23):
    """Schedules records for redelivery at or after `not_before_ms`."""

    ranges: list[int]
    attempt: int
    """Attempt number of the next delivery."""
    not_before_ms: int
    reason: str


class ParkingStarted(LedgerCommand, frozen=True, gc=False, array_like=True, tag=24):
    """Queues records for the dead-letter topic. They are unfinished until `Parked`."""

    ranges: list[int]
    attempts: int
    """Number of deliveries made."""
    reason: str
    member_id: str
    started_ms: int


class CopyNumbered(LedgerCommand, frozen=True, gc=False, array_like=True, tag=25):
    """Fixes the producer id, epoch and sequence that every retry of a dead-letter copy uses."""

    offset: int
    producer_id: int
    producer_epoch: int
    sequence: int
    others: tuple[int, ...] = ()
    """The offsets of the other records in the same batch."""


class Parked(LedgerCommand, frozen=True, gc=False, array_like=True, tag=26):
    """Finishes a record whose dead-letter copy has been stored, or that no longer exists."""

    offset: int
    is_stored: bool = True
    is_lost: bool = False
    """True if the record was lost to damage. One that compaction removed is not counted."""
    others: tuple[int, ...] = ()
    """The offsets of more records with the same outcome."""


class Gone(LedgerCommand, frozen=True, gc=False, array_like=True, tag=27):
    """Skips records that retention deleted below `log_start`. Unfinished ones count as lost."""

    log_start: int


class Leased(LedgerCommand, frozen=True, gc=False, array_like=True, tag=28):
    """Leases records [start, end) to a member until it acknowledges or releases them."""

    start: int
    end: int
    member_id: str
    attempt: int
    """Attempt number of this delivery."""
    is_alone: bool
    """True if the member holds no other records, so that a crash is blamed on these."""


class LetGo(LedgerCommand, frozen=True, gc=False, array_like=True, tag=29):
    """Ends all of a member's leases in the partition."""

    member_id: str
    careful_until: int
    """Records below this offset become suspected poison records, to be delivered in isolation. 0 if
    there are none.
    """
    crashed: tuple[int, ...] = ()
    """Flat ranges that were in flight at a crash. Another crash on them starts isolation."""


class CareEnded(LedgerCommand, frozen=True, gc=False, array_like=True, tag=31):
    """Abandons poison-record isolation, because a member cannot make progress under it."""


class LedgerRestored(LedgerCommand, frozen=True, gc=False, array_like=True, tag=30):
    """Restores a ledger's scalar fields from a snapshot. Later commands restore its ranges."""

    committed: int
    leader_epoch: int
    metadata: str
    careful_until: int
    parked: int
    lost: int
    rejected: int
    log_epoch: int = NO_EPOCH
    rewound: int = 0
    rewinds: Rewinds = ()


class Held(LedgerCommand, frozen=True, gc=False, array_like=True, tag=32):
    """Sets what a producer's transaction does here if it commits."""

    producer_id: int
    number: int
    """The number of the transaction."""
    ranges: list[int]
    """The records to finish."""
    commit: OffsetCommitted | None = None


class HoldEnded(LedgerCommand, frozen=True, gc=False, array_like=True, tag=33):
    """Removes a producer's hold. After a commit, its effects are commands of their own."""

    producer_id: int


AnyLedgerCommand = (
    Begun
    | Held
    | HoldEnded
    | OffsetCommitted
    | Settled
    | Retried
    | ParkingStarted
    | CopyNumbered
    | Parked
    | Gone
    | Leased
    | LetGo
    | CareEnded
    | LedgerRestored
)

# -- The group itself (`broker.groups.state.group`) ----------------------------------------------


class GroupMade(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=60):
    """Creates an empty group, or marks an existing one as mirrored."""

    settings: Settings
    is_mirrored: bool = False
    """Whether a mirror has imported the group's progress from another site."""
    has_transactions: bool = False
    """In a snapshot: whether a transaction has ever held something in the group."""


class GroupAltered(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=61):
    """Replaces the group's settings."""

    settings: Settings
    outputs: tuple[str, ...] | None = None
    """Replaces `Group.outputs`, unless it is None."""
    new_outputs: tuple[NewOutputs, ...] | None = None
    """Replaces `Group.new_outputs`, unless it is None."""


class GroupEmptied(
    msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True, tag=62
):
    """Records when the last member left, which starts the offset retention period."""

    at_ms: int
    last_protocol: tuple[str, str] | None = None
    """In a snapshot, `Group.last_protocol`."""


class GroupDeleted(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=63):
    """Deletes the group and its ledgers."""


class TopicNamed(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=64):
    """Records the name of a topic UUID that ledger commands refer to."""

    topic_uuid: bytes
    name: str


class TopicForgotten(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=65):
    """Removes the ledgers of a topic that was deleted, or whose offsets were."""

    topic_uuid: bytes
    name: str = ""
    """If set, the group also forgets that it has ever read a topic with this name."""


class TopicMet(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=66):
    """Records a topic's UUID and size when the group first read it. Kept after its deletion."""

    name: str
    topic_uuid: bytes
    partitions: int


class DeletionRecorded(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=67):
    """Tells a mirror that the group or some of its offsets were deleted.

    It outlives the group.
    """

    was_mirrored: bool


class GroupPaused(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=68):
    """Stops all deliveries for an operator."""

    since_ms: int
    user: str
    reason: str

    def describe(self) -> str:
        """Say since when the group is paused, by whom and why."""
        return str(GroupPause(self.since_ms, self.user, self.reason))


class GroupResumed(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=69):
    """Ends the pause."""


GroupCommand = (
    DeletionRecorded
    | GroupMade
    | GroupAltered
    | GroupEmptied
    | GroupDeleted
    | TopicNamed
    | TopicForgotten
    | TopicMet
    | GroupPaused
    | GroupResumed
)

# -- A transactional id (`broker.groups.state.transactions`) -------------------------------------


class TransactionChanged(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=80):
    """Replaces the state of a transactional id. A finished transaction loses its participants."""

    producer: tuple[int, int]
    """The id and epoch that the producer must use."""
    previous: tuple[int, int] | None = None
    """What the same producer used before. It may not have learned of the change yet."""
    previous_committed: bool = False
    """Whether the last transaction with `previous` has committed."""
    timeout_ms: int = 0
    user: str = ""
    instance: bytes = b""
    """Identifies a native producer. Empty for a Kafka client."""
    state: str = EMPTY
    number: int = 0
    """Counts the transactions of this id."""
    producer_id: int = -1
    """The producer id of the latest transaction's batches."""
    began_ms: int = 0
    changed_ms: int = 0
    site_epoch: int = 0
    """The mirror's epoch when a producer last took over the id or ended a transaction here."""


class ParticipantsAdded(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=81):
    """Adds partitions and groups to the open transaction."""

    participants: list[Participant]


class TransactionForgotten(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=82):
    """Removes a transactional id."""


TransactionCommand = TransactionChanged | ParticipantsAdded | TransactionForgotten

# -- Encoding ------------------------------------------------------------------------------

Command = MembershipCommand | AnyLedgerCommand | GroupCommand | TransactionCommand

_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(list[Command])


def encode_commands(commands: Sequence[Command]) -> bytes:
    """Encode commands as a record value."""
    return bytes((FORMAT,)) + _ENCODER.encode(commands)


def decode_commands(value: Buffer) -> list[Command]:
    """Decode a record value into commands. Raises UnreadableCommands."""
    if not value or value[0] != FORMAT:
        found = f"format {value[0]}" if value else "no format"
        raise UnreadableCommands(
            f"the commands have {found}, but this broker supports only format {FORMAT}"
        )
    try:
        return _DECODER.decode(memoryview(value)[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, InvalidGroup) as error:
        raise UnreadableCommands(f"cannot decode commands: {error}") from error
