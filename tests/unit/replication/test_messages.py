"""Tests for encoding and validating Raft messages."""

import contextlib
import random

import msgspec
import pytest

from ringlog.replication.messages import (
    FORMAT,
    MAX_BODY_BYTES,
    Accepted,
    Addressed,
    Append,
    BadMessage,
    ControlRow,
    GiveUp,
    Heartbeat,
    HeartbeatAnswer,
    Held,
    LifeKnown,
    Message,
    Refused,
    Reset,
    TimeoutNow,
    Vote,
    VoteAnswer,
    Wanted,
    decode,
    decode_start,
    encode,
    encode_start,
    with_checksum,
)
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import MAX_NUMBER, Buffer, Offset, Position

UUID = bytes(range(16))


def at(offset: int, own: int = 1) -> Position:
    return Position(Offset(offset), own)


ROW = ControlRow(7, 3, EntryKind.CONFIGURATION, b"body")
MESSAGES: list[Message] = [
    Append(3, at(7), 2, at(9, 2), at(5), (ROW,)),
    Accepted(3, at(9, 2), 1),
    Refused(3, at(7), at(5), 2, 1, is_blank=True, may_vote=False),
    Heartbeat(3, at(5)),
    HeartbeatAnswer(3, at(5), 0, 1, may_vote=False),
    Vote(4, 3, at(9), is_trial=True, by_transfer=False),
    VoteAnswer(4, is_trial=True, granted=True),
    TimeoutNow(3),
    Reset(3),
    LifeKnown(3, at(5), 1),
    GiveUp(3, 1),
    Wanted(3, 7, 9, is_proven=True),
    Held(3, 7),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_message_round_trips(message: Message) -> None:
    addressed = Addressed(UUID, 5, message, (b"one", b"two"))
    assert decode(encode([addressed])) == [addressed]


def test_messages_share_a_frame_and_keep_their_payloads() -> None:
    sent = [
        Addressed(UUID, 0, MESSAGES[0], (b"batch",)),
        Addressed(UUID, 1, MESSAGES[3]),
        Addressed(bytes(16), 2, MESSAGES[8], (b"start",)),
    ]
    frames = encode(sent)
    assert frames[1:] == [b"batch", b"start"]
    assert decode(frames) == sent


@pytest.mark.parametrize(
    "frames",
    [
        [],
        [b""],
        with_checksum(b"\xc1"),
        with_checksum(msgspec.msgpack.encode([FORMAT])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [99, 1]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [7, -1]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [7, MAX_NUMBER + 1]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID[1:], 0, 0, [7, 1]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [3, 1, [-1, 0]]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [3, 1, [0, 2**63]]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [9, 1, [0, -1], 1]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 1, [7, 1]]]])),
        with_checksum(msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [7, 1]]]]), [b"left over"]),
    ],
)
def test_malformed_message_is_rejected(frames: list[Buffer]) -> None:
    with pytest.raises(BadMessage):
        decode(frames)


def test_newer_format_is_named_in_the_error() -> None:
    with pytest.raises(BadMessage, match=f"format {FORMAT + 1}"):
        decode(with_checksum(msgspec.msgpack.encode([FORMAT + 1, "anything"])))


def test_oversized_control_entry_is_rejected() -> None:
    row = ControlRow(7, 3, EntryKind.CONFIGURATION, bytes(MAX_BODY_BYTES + 1))
    message = Append(3, at(7), 2, at(7, 2), at(5), (row,))
    with pytest.raises(BadMessage):
        decode(encode([Addressed(UUID, 0, message)]))


def test_trailing_fields_from_a_newer_version_are_ignored() -> None:
    frame = msgspec.msgpack.encode([FORMAT, [[UUID, 0, 0, [7, 1, "new"], "new"]]])
    assert decode(with_checksum(frame)) == [Addressed(UUID, 0, TimeoutNow(1))]


def test_flipped_bit_in_any_frame_is_detected() -> None:
    """Network checksums can miss corruption, and a corrupt ack could commit missing entries."""
    frames = encode([Addressed(UUID, 5, MESSAGES[1], (b"payload",))])
    for place, frame in enumerate(frames):
        for bit in range(8 * len(frame)):
            flipped = bytearray(frame)
            flipped[bit // 8] ^= 1 << bit % 8
            with pytest.raises(BadMessage, match="corrupted in transit"):
                decode([*frames[:place], flipped, *frames[place + 1 :]])


def test_corrupt_input_decodes_or_raises_only_bad_message() -> None:
    rng = random.Random(5)
    whole = bytes(encode([Addressed(UUID, 5, message) for message in MESSAGES])[0])[:-4]
    for _ in range(3_000):
        data = bytearray(whole)
        for _ in range(rng.randint(1, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        with contextlib.suppress(BadMessage):
            decode(with_checksum(data[: rng.randint(0, len(data))] if rng.random() < 0.3 else data))


def test_start_state_round_trips() -> None:
    start = StartState(base_offset=Offset(5), log_start=Offset(6), configuration=("a",))
    assert decode_start(encode_start(start)) == start


@pytest.mark.parametrize(
    "start",
    [
        StartState(base_offset=Offset(5), log_start=Offset(4), configuration=("a",)),
        StartState(base_offset=Offset(-5), configuration=("a",)),
        StartState(),
    ],
)
def test_inconsistent_start_state_is_rejected(start: StartState) -> None:
    with pytest.raises(BadMessage):
        decode_start(encode_start(start))


@pytest.mark.parametrize("payload", [(), (b"",), (b"\xc1",), (b"a", b"b")])
def test_malformed_start_state_is_rejected(payload: tuple[bytes, ...]) -> None:
    with pytest.raises(BadMessage):
        decode_start(payload)


def test_format_3_encoding_is_stable() -> None:
    said = [
        [0, 3, [7, 1], 2, [9, 2], [5, 1], [[7, 3, 2, b"body"]]],
        [1, 3, [9, 2], 1, True],
        [2, 3, [7, 1], [5, 1], 2, 1, True, False],
        [3, 3, [5, 1], 0],
        [4, 3, [5, 1], 0, 1, False],
        [5, 4, 3, [9, 1], True, False],
        [6, 4, True, True],
        [7, 3],
        [8, 3],
        [9, 3, [5, 1], 1],
        [10, 3, 1],
        [11, 3, 7, 9, True],
        [12, 3, 7],
    ]
    frames = with_checksum(msgspec.msgpack.encode([3, [[UUID, 0, 0, row] for row in said]]))
    assert [one.message for one in decode(frames)] == MESSAGES
