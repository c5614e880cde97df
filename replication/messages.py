"""What the replicas of a partition say to each other: typed messages, and strict decoding.

Owns the bytes. Must not know roles, sockets, or what a message leads to. Who sent a message is
told by the link it came on, never by the message.

The first frame is a MessagePack array `[format, rows]` and a CRC-32C; many rows for one broker
travel in one frame, and their payloads behind it:

    row = [topic UUID 16 bytes, partition, payload frames, [kind, fields ...]]

    | kind | message         | payload frames                                               |
    |------|-----------------|--------------------------------------------------------------|
    | 0    | Append          | record batches, one or more whole ones each, untouched       |
    | 1    | Accepted        |                                                              |
    | 2    | Refused         |                                                              |
    | 3    | Heartbeat       |                                                              |
    | 4    | HeartbeatAnswer |                                                              |
    | 5    | Vote            |                                                              |
    | 6    | VoteAnswer      |                                                              |
    | 7    | TimeoutNow      |                                                              |
    | 8    | Reset           | the leader's start-state                                     |
    | 9    | LifeKnown       |                                                              |
    | 10   | GiveUp          |                                                              |
    | 11   | Wanted          |                                                              |
    | 12   | Held            | whole record batches, untouched, in one frame                |

The first 16 bytes of a batch are not used: its place in the log follows from the message.

Invariants:
    RM1 Decoding untrusted bytes raises `BadMessage` and nothing else, and allocates in
        proportion to the bytes that came.
    RM2 Nothing is decoded that was damaged on the way: the CRC is of all frames. A flipped bit in
        an ack would commit what no majority holds.
    RM3 Every number and list of a decoded message is within the bounds written here; whether
        its entries fit one another is checked by `replication.follower`.

Source: Raft figure 2 and section 6; thesis sections 3.10 (TimeoutNow) and 9.6 (pre-vote).
"""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from crc32c import crc32c
from msgspec import Meta

from ringlog.storage.records.batch import KEEP_GIL
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import MAX_NUMBER, Buffer, Position

FORMAT: Final = 3
MAX_OWN_ENTRIES: Final = 1_000
"""Own entries of one append."""
MAX_BODY_BYTES: Final = 64 << 10
"""Body of one own entry."""
MAX_FRAMES: Final = 10_000
"""Payload frames of one message, and rows of one frame."""

Term = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
Life = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]


class BadMessage(Exception):
    """A message that nobody who keeps the rules sends. Its text has no words of the sender."""


class OwnRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An own entry; its number follows from its place in the append."""

    offset: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    term: Term
    kind: EntryKind
    body: Annotated[bytes, Meta(max_length=MAX_BODY_BYTES)]


class Append(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """Entries behind `previous`, in order. With none it asks whether `previous` is held."""

    term: Term
    previous: Position
    previous_term: Term
    end: Position
    """Where the last entry ends; `previous` without entries."""
    commit: Position
    own: Annotated[tuple[OwnRow, ...], Meta(max_length=MAX_OWN_ENTRIES)] = ()
    log_start: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """The leader's, for a follower without room; told only where there are no entries."""


class Accepted(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Everything below `stored` is flushed here and equal to the leader's log."""

    term: Term
    stored: Position
    life: Life
    may_vote: bool = True
    """False: its log was given up, and the bar is not lifted yet."""


class Refused(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """The append behind `previous` does not fit this log, or is of an old term."""

    term: Term
    previous: Position
    hint: Position
    """Where to go on."""
    hint_term: Term
    """Term before `hint` here."""
    life: Life
    is_blank: bool
    """There is no log here: only a reset helps."""
    may_vote: bool


class Heartbeat(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """The leader lives. For all followers alike."""

    term: Term
    commit: Position
    round: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """Grows when the leader has to know that it still leads."""


class HeartbeatAnswer(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    """The follower lives; as `Accepted`."""

    term: Term
    stored: Position
    life: Life
    round: Annotated[int, Meta(ge=0, le=MAX_NUMBER)] = 0
    """That of the heartbeat."""
    may_vote: bool = True


class Vote(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    """Ask for a vote, or with `is_trial` whether there would be one."""

    term: Term
    """The term to be led."""
    last_term: Term
    end: Position
    is_trial: bool
    by_transfer: bool
    """The leader asked for it: a living leader is no reason to refuse."""


class VoteAnswer(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    """A vote, or its refusal."""

    term: Term
    """That of the request when granted, else the voter's own."""
    is_trial: bool
    granted: bool


class TimeoutNow(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    """Campaign at once, without a trial: leadership is handed over."""

    term: Term


class Reset(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """Drop the log and begin at the base of the start-state in the payload."""

    term: Term


class LifeKnown(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=9):
    """For one follower that may not vote: no ack of an earlier life of its log counts any more.

    All that was committed while such acks did is below `commit`.
    """

    term: Term
    commit: Position
    life: Life


class GiveUp(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=10):
    """For one follower: what its log of this life acknowledges counts no more; fetch it anew."""

    term: Term
    life: Life


class Wanted(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=11):
    """For any replica: the batches from `offset` on, none of them reaching over `end`."""

    term: Term
    offset: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    end: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    is_proven: bool
    """From a segment that was just compared with its seal: nobody can judge them here."""


class Held(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=12):
    """Batches from `offset` on, as they were flushed."""

    term: Term
    offset: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]


Answer = HeartbeatAnswer | Accepted | Refused
FromLeader = Append | Heartbeat | Reset | TimeoutNow | LifeKnown | GiveUp
AboutBatches = Wanted | Held
"""Between the disks of two replicas: Raft hears nothing of them, and their term means nothing."""
Message = FromLeader | Answer | Vote | VoteAnswer | AboutBatches
Payload = tuple[Buffer, ...]


class Addressed(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message with its payload, and the partition it is about."""

    topic_uuid: bytes
    partition: int
    message: Message
    payload: Payload = ()


Row = tuple[bytes, int, int, Message]
"""A row to be sent: topic UUID, partition, number of payload frames, message."""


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
    """The frames of messages for one broker: the rows, then all payloads in order."""
    rows = [(m.topic_uuid, m.partition, len(m.payload), m.message) for m in messages]
    return encode_rows(rows, [frame for m in messages for frame in m.payload])


def encode_rows(rows: Sequence[Row], payloads: Sequence[Buffer] = ()) -> list[Buffer]:
    """The frames of rows for one broker; `payloads` are those of all rows, in order."""
    return sealed(_encoder.encode((FORMAT, rows)), payloads)


def sealed(head: bytes | bytearray, payloads: Sequence[Buffer] = ()) -> list[Buffer]:
    """The frames of a message, with the CRC of all of them behind the first (RM2)."""
    return [head + _crc_of(head, payloads), *payloads]


def _crc_of(head: Buffer, payloads: Sequence[Buffer]) -> bytes:
    crc = crc32c(head)
    for payload in payloads:
        crc = crc32c(payload, crc, KEEP_GIL)
    return crc.to_bytes(_CRC_BYTES, "big")


def decode(frames: Sequence[Buffer]) -> list[Addressed]:
    """The messages of frames that came from a broker. Raises BadMessage (RM1)."""
    if not frames:
        raise BadMessage("no frame")
    rest, crc = memoryview(frames[0])[:-_CRC_BYTES], bytes(frames[0][-_CRC_BYTES:])
    if crc != _crc_of(rest, frames[1:]):
        raise BadMessage("it was damaged on the way, or is of an older version")
    try:
        head = _frames.decode(rest)
        if head.format != FORMAT:
            raise BadMessage(f"format {head.format}; this broker reads {FORMAT}")
        rows = _rows.decode(head.rows)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # ValidationError is a DecodeError; its text names places and types, no values.
        raise BadMessage(str(error)) from error
    found, at = [], 1
    for row in rows:
        if not row.frames:
            found.append(Addressed(row.topic_uuid, row.partition, row.message))
            continue
        payload = tuple(frames[at : at + row.frames])
        if len(payload) != row.frames:
            raise BadMessage(f"{len(payload)} payload frames instead of {row.frames}")
        found.append(Addressed(row.topic_uuid, row.partition, row.message, payload))
        at += row.frames
    if at != len(frames):
        raise BadMessage(f"{len(frames) - at} frames belong to no message")
    return found


def encode_start(start: StartState) -> Payload:
    """The payload of a reset."""
    return (_encoder.encode(start),)


def decode_start(payload: Payload) -> StartState:
    """The start-state in the payload of a reset. Raises BadMessage."""
    if len(payload) != 1:
        raise BadMessage(f"a reset has {len(payload)} payload frames")
    try:
        start = _starts.decode(payload[0])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadMessage(str(error)) from error
    numbers = (start.base_offset, start.base_own, start.term_before, start.log_start)
    if not all(0 <= number <= MAX_NUMBER for number in numbers):
        raise BadMessage("a number of the start-state is out of bounds")
    if start.log_start < start.base_offset or not start.configuration:
        raise BadMessage("the fields of the start-state contradict one another")
    return start
