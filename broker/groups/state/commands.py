"""Commands: every change of a group, as it stands in the log of its `__groups` partition.

Owns their fields and bytes. Must not know what a command does: whoever keeps the state it
changes applies it.

The value of a record is a format byte and a MessagePack array of commands, each an array that
begins with its tag: 1-19 membership, 20-59 ledger, 60 and up the group itself. Tags are never
reused; new fields go to the end, with defaults.

Invariants:
    GC1 What is encoded here decodes to equal commands, in their order.
    GC2 Anything else raises `UnreadableCommands`, and nothing else.
    GC3 A command names everything that was decided: applying it needs no clock, no randomness
        and no view of topics.
"""

from collections.abc import Sequence

import msgspec

from ringlog.broker.groups.state.settings import Settings
from ringlog.client.errors import InvalidGroup
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.storage.types import Buffer

FORMAT = 1


class UnreadableCommands(Exception):
    """A record value is not commands of a format known here."""


# -- Membership (`broker.groups.state.membership`) -----------------------------------------------

LEFT, SESSION_ENDED, REVOCATION_OVERDUE, FAILED = range(4)
"""Why a member is gone: it said so; no heartbeat came; it kept what it was to give back; a record
was too much for it, and it cannot say which."""


class Partitions(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Partitions of one topic."""

    topic_uuid: bytes
    numbers: tuple[int, ...]
    """Ascending."""


class MemberJoined(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=1):
    """A member is in, with epoch 1 and without partitions."""

    member_id: str
    client_id: str
    topics: tuple[str, ...]
    """Subscription, sorted."""


class MemberSubscribed(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=2):
    """A member wants other topics. What it owns it gives back by and by."""

    member_id: str
    topics: tuple[str, ...]


class MemberLeft(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=3):
    """A member is out; all it owned is free."""

    member_id: str
    reason: int


class PartitionsGranted(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=4):
    """A member owns free partitions from now on. In mode `shared` only its epoch grows."""

    member_id: str
    epoch: int
    """The member's epoch from now on, and that of the grants."""
    topics: tuple[Partitions, ...]


class PartitionsReleased(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=5):
    """A member owns these no longer: it gave them back, or their topic is gone."""

    member_id: str
    topics: tuple[Partitions, ...]


MembershipCommand = (
    MemberJoined | MemberSubscribed | MemberLeft | PartitionsGranted | PartitionsReleased
)

# -- Ledger of one partition (`broker.groups.state.ledger`) --------------------------------------


class LedgerCommand(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Base of those that change the ledger of one partition.

    Ranges are flat lists as on the wire. Times are wall-clock milliseconds of the coordinator.
    `log_epoch` is the ledger's from then on (`broker.groups.truncation`). All commands that settle
    have it, so that it is not known any more once a broker that knows none has settled anything.
    """

    topic_uuid: bytes
    partition: int


class Begun(LedgerCommand, frozen=True, gc=False, array_like=True, tag=20):
    """The first committed offset; passed over where there is one."""

    offset: int
    leader_epoch: int
    log_epoch: int = NO_EPOCH


class OffsetCommitted(LedgerCommand, frozen=True, gc=False, array_like=True, tag=21):
    """Everything below `offset` is settled, nothing from it on; copies under way go on."""

    offset: int
    leader_epoch: int
    metadata: str
    keeps: bool = False
    """Whether what is known from `offset` on stays instead."""
    log_epoch: int = NO_EPOCH
    cut: int | None = None
    """The log has lost its records from there on: what is known below stays, and nothing else.
    A broker that does not know this field forgets more, which comes twice then."""


class Settled(LedgerCommand, frozen=True, gc=False, array_like=True, tag=22):
    """Records that are done with."""

    ranges: list[int]
    rejected: int = 0
    """How many of them were rejected without a dead-letter topic."""
    log_epoch: int = NO_EPOCH


class Retried(LedgerCommand, frozen=True, gc=False, array_like=True, tag=23):
    """Records that are to be delivered again, not before a time."""

    ranges: list[int]
    attempt: int
    """Number of the next delivery."""
    not_before_ms: int
    reason: str


class ParkingStarted(LedgerCommand, frozen=True, gc=False, array_like=True, tag=24):
    """Records that go to the dead-letter topic; unsettled until `Parked`."""

    ranges: list[int]
    attempts: int
    """Deliveries made."""
    reason: str
    member_id: str
    started_ms: int


class CopyNumbered(LedgerCommand, frozen=True, gc=False, array_like=True, tag=25):
    """The copy of a parking record has these numbers, however often it is sent."""

    offset: int
    producer_id: int
    producer_epoch: int
    sequence: int


class Parked(LedgerCommand, frozen=True, gc=False, array_like=True, tag=26):
    """The copy is stored: the record is settled."""

    offset: int


class Gone(LedgerCommand, frozen=True, gc=False, array_like=True, tag=27):
    """Retention took everything below `log_start`: what was unsettled there is lost."""

    log_start: int


class Leased(LedgerCommand, frozen=True, gc=False, array_like=True, tag=28):
    """A member holds records [start, end) until they are settled or it lets go."""

    start: int
    end: int
    member_id: str
    attempt: int
    """Number of this delivery."""
    is_alone: bool
    """The member holds nothing else of the group: if it is lost, this was the cause."""


class LetGo(LedgerCommand, frozen=True, gc=False, array_like=True, tag=29):
    """A member holds nothing of the partition any more."""

    member_id: str
    careful_until: int
    """Records below may have been in the hands of a lost member: from now on alone. 0: none."""


class CareEnded(LedgerCommand, frozen=True, gc=False, array_like=True, tag=31):
    """Nothing is handed out alone any more: a member cannot get on with that."""


class LedgerRestored(LedgerCommand, frozen=True, gc=False, array_like=True, tag=30):
    """The numbers of a ledger in a snapshot; commands behind it bring its ranges."""

    committed: int
    leader_epoch: int
    metadata: str
    careful_until: int
    parked: int
    lost: int
    rejected: int
    log_epoch: int = NO_EPOCH
    rewound: int = 0


AnyLedgerCommand = (
    Begun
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
    """A group begins, without members."""

    settings: Settings


class GroupAltered(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=61):
    """Settings from now on."""

    settings: Settings


class GroupEmptied(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=62):
    """The last member left. Until somebody joins the group's offsets may expire."""

    at_ms: int


class GroupDeleted(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=63):
    """The group is forgotten, its ledgers with it."""


class TopicNamed(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=64):
    """What the topic of ledgers to come is called."""

    topic_uuid: bytes
    name: str


class TopicForgotten(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=65):
    """The topic was deleted, and its ledgers are of no more use."""

    topic_uuid: bytes


class TopicMet(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=66):
    """What there was when the group first began with a topic of this name. Outlives the topic."""

    name: str
    topic_uuid: bytes
    partitions: int


GroupCommand = (
    GroupMade | GroupAltered | GroupEmptied | GroupDeleted | TopicNamed | TopicForgotten | TopicMet
)

# -- All of them ---------------------------------------------------------------------------

Command = MembershipCommand | AnyLedgerCommand | GroupCommand

_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(list[Command])


def encode_commands(commands: Sequence[Command]) -> bytes:
    """The value of a record."""
    return bytes((FORMAT,)) + _ENCODER.encode(commands)


def decode_commands(value: Buffer) -> list[Command]:
    """The commands of a record value. Raises UnreadableCommands."""
    if not value or value[0] != FORMAT:
        found = f"format {value[0]}" if value else "no format"
        raise UnreadableCommands(f"commands of {found}; this broker reads format {FORMAT}")
    try:
        return _DECODER.decode(memoryview(value)[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, InvalidGroup) as error:
        raise UnreadableCommands(f"commands that cannot be read: {error}") from error
