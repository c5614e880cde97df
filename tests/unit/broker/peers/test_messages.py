"""Tests for encoding, decoding and validating gossip messages."""

import random

import msgspec
import pytest

from ringlog.broker.peers.messages import (
    FORMAT,
    MAX_MESSAGE_BYTES,
    MAX_NAMES,
    MAX_STATES_PER_MESSAGE,
    Announce,
    Digest,
    Hello,
    Message,
    Refusal,
    RefusedMessage,
    Resend,
    Wish,
    decode,
    encode,
)
from ringlog.broker.peers.replica_states import MAX_INT, MAX_TEXT, ReplicaState, ReplicaStatus
from ringlog.client.errors import ErrorInfo

TOPIC = b"t" * 16
ROW = ReplicaState(TOPIC, 3, ReplicaStatus.FAILED, -1, ErrorInfo(5, "cause", "hint"))
MESSAGES: list[Message] = [
    Hello("cluster", 1, "boot", "directory", "1.0"),
    Announce(1, 2, 3, True, [ROW], [(TOPIC, -1)]),
    Digest(1, 2, 3, 4, 2**64 - 1),
    Resend(7),
    Wish(["orders"]),
]


def refusal_of(*frames: bytes) -> Refusal:
    with pytest.raises(RefusedMessage) as caught:
        decode(frames)
    return caught.value.refusal


def raw(kind: int, body: object, form: int = FORMAT) -> bytes:
    return msgspec.msgpack.encode([form, kind, body])


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_round_trip(message: Message) -> None:
    assert decode([encode(message)]) == message
    assert decode([memoryview(encode(message))]) == message


def test_encoding_matches_the_documented_bytes() -> None:
    assert msgspec.msgpack.decode(encode(MESSAGES[0])) == [
        1, 0, ["cluster", 1, "boot", "directory", "1.0"],
    ]  # fmt: skip
    assert msgspec.msgpack.decode(encode(MESSAGES[1])) == [
        *(1, 1),
        [
            1,
            2,
            3,
            True,
            [[TOPIC, 3, 2, -1, [5, "cause", "hint", -1, "", -1], None, 0, False, [], None]],
            [[TOPIC, -1]],
        ],
    ]
    assert [msgspec.msgpack.decode(encode(m))[1] for m in MESSAGES] == [0, 1, 2, 3, 4]


def test_fields_added_by_a_later_version_are_ignored() -> None:
    assert decode([raw(3, [7, "later"])]) == Resend(7)
    assert decode([raw(0, ["c", 1, "b"])]) == Hello("c", 1, "b")


def test_other_formats_and_kinds_are_refused() -> None:
    assert refusal_of(raw(3, [7], FORMAT + 1)) is Refusal.NEWER_FORMAT
    assert refusal_of(raw(5, [])) is Refusal.UNKNOWN_KIND
    assert refusal_of(raw(-1, [])) is Refusal.UNKNOWN_KIND


def test_message_must_be_one_frame_within_the_size_limit() -> None:
    assert refusal_of() is Refusal.TOO_LARGE
    assert refusal_of(encode(Resend(1)), b"") is Refusal.MALFORMED
    assert refusal_of(bytes(MAX_MESSAGE_BYTES + 1)) is Refusal.TOO_LARGE
    assert refusal_of(bytes(MAX_MESSAGE_BYTES)) is Refusal.MALFORMED


BAD_BODIES = {
    "no cluster": (0, ["", 1, "b"]),
    "a broker below 0": (0, ["c", -1, "b"]),
    "a broker over 31 bits": (0, ["c", 2**31, "b"]),
    "a boot over 64 characters": (0, ["c", 1, "b" * 65]),
    "a version over 64 characters": (0, ["c", 1, "b", "d", "v" * 65]),
    "a round below 0": (1, [-1, 0, 0, True, [], []]),
    "a round over 63 bits": (1, [2**63, 0, 0, True, [], []]),
    "a version below -1": (1, [0, 0, -2, True, [], []]),
    "a number for a flag": (1, [0, 0, 0, 1, [], []]),
    "a row too many": (1, [0, 0, 0, True, [[TOPIC, 1, 0]] * (MAX_STATES_PER_MESSAGE + 1), []]),
    "a key too many": (1, [0, 0, 0, True, [], [[TOPIC, 1]] * (MAX_STATES_PER_MESSAGE + 1)]),
    "a short UUID": (1, [0, 0, 0, True, [[TOPIC[1:], 1, 0]], []]),
    "a long UUID to remove": (1, [0, 0, 0, True, [], [[TOPIC + b"x", 1]]]),
    "a partition below -1": (1, [0, 0, 0, True, [[TOPIC, -2, 0]], []]),
    "a partition over 31 bits": (1, [0, 0, 0, True, [[TOPIC, 2**31, 0]], []]),
    "an unknown state": (1, [0, 0, 0, True, [[TOPIC, 1, 6]], []]),
    "an epoch below -1": (1, [0, 0, 0, True, [[TOPIC, 1, 0, -2]], []]),
    "a cause too long": (1, [0, 0, 0, True, [[TOPIC, 1, 0, 1, [1, "x" * (MAX_TEXT + 1)]]], []]),
    "a hint too long": (1, [0, 0, 0, True, [[TOPIC, 1, 0, 1, [1, "", "x" * (MAX_TEXT + 1)]]], []]),
    "an endpoint too long": (
        *(1,),
        [0, 0, 0, True, [[TOPIC, 1, 0, 1, [1, "", "", 1, "x" * (MAX_TEXT + 1)]]], []],
    ),
    "rows below 0": (2, [0, 0, 0, -1, 0]),
    "a digest below 0": (2, [0, 0, 0, 0, -1]),
    "a number as a text": (3, ["1"]),
    "a fraction": (3, [1.5]),
    "nothing": (3, []),
    "no array": (3, {"round": 1}),
    "an empty name": (4, [[""]]),
    "a name over 249 characters": (4, [["n" * 250]]),
    "a name too many": (4, [["n"] * (MAX_NAMES + 1)]),
}


@pytest.mark.parametrize("body", BAD_BODIES.values(), ids=BAD_BODIES)
def test_values_outside_the_bounds_are_refused(body: tuple[int, object]) -> None:
    assert refusal_of(raw(*body)) is Refusal.MALFORMED


def test_values_at_the_bounds_are_accepted() -> None:
    error = ErrorInfo(1, "x" * MAX_TEXT, "x" * MAX_TEXT, -1, "x" * MAX_TEXT)
    row = ReplicaState(TOPIC, 2**31 - 1, ReplicaStatus.GONE, MAX_INT, error)
    for message in (
        Hello("c" * 64, 2**31 - 1, "b" * 64, "d" * 64, "v" * 64),
        Announce(
            MAX_INT,
            MAX_INT,
            MAX_INT,
            False,
            [row] * MAX_STATES_PER_MESSAGE,
            [(TOPIC, -1)] * MAX_STATES_PER_MESSAGE,
        ),
        Wish(["n" * 249] * MAX_NAMES),
    ):
        assert decode([encode(message)]) == message


def test_the_largest_message_fits_the_largest_frame() -> None:
    widest = "\U0001f600"
    error = ErrorInfo(2**62, widest * MAX_TEXT, widest * MAX_TEXT)
    row = ReplicaState(TOPIC, 2**31 - 1, ReplicaStatus.GONE, MAX_INT, error)
    keys = [(TOPIC, 2**31 - 1)] * MAX_STATES_PER_MESSAGE
    announce = Announce(MAX_INT, MAX_INT, MAX_INT, True, [row] * MAX_STATES_PER_MESSAGE, keys)
    assert len(encode(announce)) <= MAX_MESSAGE_BYTES
    assert len(encode(Wish([widest * 249] * MAX_NAMES))) <= MAX_MESSAGE_BYTES


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"\xdd\xff\xff\xff\xff",
        b"\x93\x01\x01\x96\x00\x00\x00\xc3\xdd\xff\xff\xff\xff",
        b"\x93\x01\x03" + b"\x91" * 100_000,
        b"\x93\x01\x04\x91\x91\xa2\xc3\x28",
        b"\x93\x01\x04\x91\x91\xdb\xff\xff\xff\xff",
        encode(Resend(1)) + b"\x00",
    ],
    ids=lambda frame: frame[:12].hex() or "empty",
)
def test_false_lengths_deep_nesting_and_junk_are_rejected(frame: bytes) -> None:
    assert refusal_of(frame) is Refusal.MALFORMED


def test_truncated_or_corrupted_message_is_rejected_or_within_bounds() -> None:
    rng = random.Random(1)
    for message in MESSAGES:
        good = encode(message)
        damaged = [good[:end] for end in range(len(good))]
        for place in range(len(good)):
            for bit in range(8):
                flipped = bytearray(good)
                flipped[place] ^= 1 << bit
                damaged.append(bytes(flipped))
        damaged += [rng.randbytes(rng.randrange(40)) for _ in range(500)]
        for frame in damaged:
            try:
                taken = decode([frame])
            except RefusedMessage:
                continue
            assert decode([encode(taken)]) == taken
