"""Messages between the replicas of a partition, and their wire encoding.

The first frame is a MessagePack array `[format, rows]` followed by a CRC-32C. Each row holds one
message, so many messages for the same broker share that frame. The payload frames of all rows
follow in order. The sender is identified by its connection, never by the message.

    row = [topic UUID 16 bytes, partition, number of payload frames, [kind, fields ...]]

    | kind | message         | payload frames                                  |
    |------|-----------------|-------------------------------------------------|
    | 0    | Append          | one or more whole, unmodified batches per frame |
    | 1    | Accepted        |                                                 |
    | 2    | Refused         |                                                 |
    | 3    | Heartbeat       |                                                 |
    | 4    | HeartbeatAnswer |                                                 |
    | 5    | Vote            |                                                 |
    | 6    | VoteAnswer      |                                                 |
    | 7    | TimeoutNow      |                                                 |
    | 8    | Reset           | the leader's start-state                        |
    | 9    | LifeKnown       |                                                 |
    | 10   | GiveUp          |                                                 |
    | 11   | Wanted          |                                                 |
    | 12   | Held            | one frame of whole, unmodified batches          |

The first 16 bytes of an appended batch are ignored, because the message determines its position. A
`life` field is the incarnation number of a follower's log, which increases each time the log is
discarded.

Input is untrusted. Decoding raises only `BadMessage`, allocates memory in proportion to the input
size, and checks the bounds of every number and list. The CRC covers all frames, because a flipped
bit in an ack could commit entries that no majority has. `replication.follower` checks that the
entries of an append are consistent with each other.

See the Raft paper, figure 2 and section 6, and the Raft thesis, sections 3.10 (TimeoutNow) and 9.6
(pre-vote).
"""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from crc32c import crc32c
from msgspec import Meta

from ringlog.storage.log.segment_times import SegmentAge
from ringlog.storage.records.batch import KEEP_GIL
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import MAX_NUMBER, Buffer, Position

FORMAT: Final = 3
MAX_CONTROL_ENTRIES: Final = 1_000
"""Maximum number of control entries in one append."""
MAX_BODY_BYTES: Final = 64 << 10
"""Maximum size of a control entry's body."""
MAX_FRAMES: Final = 10_000
"""Maximum number of payload frames per message, and of rows per frame."""

Term = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
Incarnation = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
LogOffset = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]


class BadMessage(Exception):
    """A message is malformed or violates the protocol.

    The error text never includes text supplied by the sender.
    """


class ControlRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A control entry in an `Append`. Its number is implied by its place in the message."""

    offset: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    term: Term
    kind: EntryKind
    body: Annotated[bytes, Meta(max_length=MAX_BODY_BYTES)]


class Append(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """Raft's AppendEntries request, with the entries that follow `previous`.

    An append without entries probes whether the follower's log matches at `previous`.
    """

    term: Term
    previous: Position
    previous_term: Term
    end: Position
    """End position of the last entry, or `previous` if there are no entries."""
    commit: Position
    own: Annotated[tuple[ControlRow, ...], Meta(max_length=MAX_CONTROL_ENTRIES)] = ()
    log_start: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """The leader's log start offset, for followers low on disk space. Set only in probes."""
    horizon: LogOffset = 0
    """The offset below which tombstones may be missing from the leader's log."""
    age: SegmentAge | None = None
    """The times of the last batch's segment. Set only for a follower that is catching up."""


class Accepted(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """A successful `Append` response: the log matches and is flushed up to `stored`."""

    term: Term
    stored: Position
    life: Incarnation
    may_vote: bool = True
    """False while the follower is restricted because it has discarded its log."""


class Refused(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """A failed `Append` response: the log differs at `previous`, or the term is stale."""

    term: Term
    previous: Position
    hint: Position
    """Position from which the leader should retry."""
    hint_term: Term
    """Term of the follower's entry that ends at `hint`."""
    life: Incarnation
    is_blank: bool
    """Whether the follower has no log and needs a reset."""
    may_vote: bool


class Heartbeat(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """The leader's periodic heartbeat, which is the same for all followers."""

    term: Term
    commit: Position
    round: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """A counter that the leader increments when it needs to confirm its leadership."""
    target: LogOffset = 0
    """The offset up to which replicas should compact their logs."""
    horizon: LogOffset = 0
    """The offset below which replicas should remove tombstones."""
    sleep: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """The generation of the leader's broker if the followers should sleep, otherwise 0."""


class HeartbeatAnswer(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    """A follower's response to a heartbeat. Fields shared with `Accepted` mean the same."""

    term: Term
    stored: Position
    life: Incarnation
    round: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """The `round` of the heartbeat that this responds to."""
    may_vote: bool = True
    clean: LogOffset = 0
    """The offset up to which the follower has compacted its log."""
    is_asleep: bool = False


class Vote(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    """Raft's RequestVote request, or a pre-vote request if `is_trial` is set."""

    term: Term
    """The term in which the candidate would lead."""
    last_term: Term
    end: Position
    is_trial: bool
    by_transfer: bool
    """Whether the election is a leadership transfer, so voters must ignore a live leader."""


class VoteAnswer(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    """The response to a vote or pre-vote request."""

    term: Term
    """The request's term if the vote was granted, otherwise the voter's current term."""
    is_trial: bool
    granted: bool


class TimeoutNow(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    """An order to the target of a leadership transfer to campaign now, without a pre-vote."""

    term: Term


class Reset(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """Raft's InstallSnapshot request: replace the log with the start-state in the payload."""

    term: Term


class LifeKnown(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=9):
    """A notice to a restricted follower that the leader knows its log incarnation `life`.

    The leader no longer counts acks from earlier incarnations. Every entry that such acks helped to
    commit is below `commit`.
    """

    term: Term
    commit: Position
    life: Incarnation


class GiveUp(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=10):
    """An order to discard and re-replicate log incarnation `life`, whose acks no longer count."""

    term: Term
    life: Incarnation


class Wanted(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=11):
    """A repair request to any replica for the whole batches between `offset` and `end`."""

    term: Term
    offset: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    end: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    is_proven: bool
    """Whether the responder must first check the segment against its seal.

    The requester sets this when it has no checksum to verify the batches with.
    """
    clean: LogOffset = 0
    """The offset up to which the requester has compacted its log."""


class Held(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=12):
    """The response to `Wanted`. The payload holds flushed batches starting at `offset`."""

    term: Term
    offset: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]


FollowerResponse = HeartbeatAnswer | Accepted | Refused
FromLeader = Append | Heartbeat | Reset | TimeoutNow | LifeKnown | GiveUp
RepairMessage = Wanted | Held
"""Repair messages. They bypass Raft, and their `term` is not interpreted as a Raft term."""
Message = FromLeader | FollowerResponse | Vote | VoteAnswer | RepairMessage
Payload = tuple[Buffer, ...]


class Addressed(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message together with its payload and its partition."""

    topic_uuid: bytes
    partition: int
    message: Message
    payload: Payload = ()


Row = tuple[bytes, int, int, Message]
"""An outgoing row: topic UUID, partition, number of payload frames, and message."""


class _Row(msgspec.Struct, array_like=True, frozen=True, gc=False):
    topic_uuid: Annotated[bytes, Meta(min_length=16, max_length=16)]
    partition: Annotated[int, Meta(ge=0, le=2**31 - 1)]
    frames: Annotated[int, Meta(ge=0, le=MAX_FRAMES)]
    message: Message


class _Frame(msgspec.Struct, array_like=True, frozen=True):
    format: int
    rows: msgspec.Raw


_CRC_BYTES: Final = 4
_encoder = msgspec.msgpack.Encoder()
_frames = msgspec.msgpack.Decoder(_Frame)
_rows = msgspec.msgpack.Decoder(Annotated[list[_Row], Meta(max_length=MAX_FRAMES)])
_starts = msgspec.msgpack.Decoder(StartState)


def encode(messages: Sequence[Addressed]) -> list[Buffer]:
    """Encode messages for one broker as a header frame followed by their payload frames."""
    rows = [(m.topic_uuid, m.partition, len(m.payload), m.message) for m in messages]
    return encode_rows(rows, [frame for m in messages for frame in m.payload])


def encode_rows(rows: Sequence[Row], payloads: Sequence[Buffer] = ()) -> list[Buffer]:
    """Encode rows for one broker. `payloads` holds the payload frames of all rows in order."""
    return with_checksum(_encoder.encode((FORMAT, rows)), payloads)


def with_checksum(head: bytes | bytearray, payloads: Sequence[Buffer] = ()) -> list[Buffer]:
    """Return the frames to send, with the CRC of all frames appended to the first."""
    return [head + _crc_of(head, payloads), *payloads]


def _crc_of(head: Buffer, payloads: Sequence[Buffer]) -> bytes:
    crc = crc32c(head)
    for payload in payloads:
        crc = crc32c(payload, crc, KEEP_GIL)
    return crc.to_bytes(_CRC_BYTES, "big")


def decode(frames: Sequence[Buffer]) -> list[Addressed]:
    """Decode the frames received from a broker. Raise BadMessage if they are invalid."""
    if not frames:
        raise BadMessage("the message has no frames")
    rest, crc = memoryview(frames[0])[:-_CRC_BYTES], bytes(frames[0][-_CRC_BYTES:])
    if crc != _crc_of(rest, frames[1:]):
        raise BadMessage("checksum mismatch: the message was corrupted in transit")
    try:
        head = _frames.decode(rest)
        if head.format != FORMAT:
            raise BadMessage(
                f"unsupported message format {head.format}; this broker reads format {FORMAT}"
            )
        rows = _rows.decode(head.rows)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # This includes ValidationError, whose text gives paths and types but no values.
        raise BadMessage(str(error)) from error
    found, at = [], 1
    for row in rows:
        if not row.frames:
            found.append(Addressed(row.topic_uuid, row.partition, row.message))
            continue
        payload = tuple(frames[at : at + row.frames])
        if len(payload) != row.frames:
            raise BadMessage(f"got {len(payload)} payload frames, expected {row.frames}")
        found.append(Addressed(row.topic_uuid, row.partition, row.message, payload))
        at += row.frames
    if at != len(frames):
        raise BadMessage(f"{len(frames) - at} unexpected frames after the last message")
    return found


def encode_start(start: StartState) -> Payload:
    """Encode a start-state as the payload of a `Reset`."""
    return (_encoder.encode(start.expanded()),)


def decode_start(payload: Payload) -> StartState:
    """Decode the start-state in the payload of a `Reset`. Raise BadMessage if it is invalid."""
    if len(payload) != 1:
        raise BadMessage(f"a reset has {len(payload)} payload frames, expected 1")
    try:
        start = _starts.decode(payload[0])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadMessage(str(error)) from error
    numbers: tuple[int, ...] = (
        start.base_offset,
        start.base_own,
        start.term_before,
        start.log_start,
    )
    numbers += (start.compaction.horizon if start.compaction else 0,)
    if not all(0 <= number <= MAX_NUMBER for number in numbers):
        raise BadMessage("the start-state contains an out-of-range number")
    if start.log_start < start.base_offset or not start.configuration:
        raise BadMessage("the start-state has no voters, or its log start offset is below its base")
    return start
