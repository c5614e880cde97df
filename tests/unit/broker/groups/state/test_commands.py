"""Encoding and decoding of group commands."""

import msgspec
import pytest

from ringlog.broker.groups.state import commands as c
from ringlog.broker.groups.state.commands import (
    FORMAT,
    SESSION_ENDED,
    Command,
    GroupMade,
    MemberJoined,
    MemberLeft,
    MemberSubscribed,
    Partitions,
    PartitionsGranted,
    PartitionsReleased,
    UnreadableCommands,
    decode_commands,
    encode_commands,
)
from ringlog.broker.groups.state.settings import Settings

MEMBER = "0123456789abcdef0123456789abcdef"
COMMANDS: list[Command] = [
    MemberJoined(MEMBER, "client", ("orders", "users")),
    MemberSubscribed(MEMBER, ()),
    PartitionsGranted(MEMBER, 2, (Partitions(b"u" * 16, (0, 7)), Partitions(b"v" * 16, (300,)))),
    PartitionsReleased(MEMBER, (Partitions(b"u" * 16, (7,)),)),
    MemberLeft(MEMBER, SESSION_ENDED),
]


def test_membership_commands_round_trip_in_order() -> None:
    value = encode_commands(COMMANDS)
    assert value[0] == FORMAT
    assert decode_commands(value) == COMMANDS
    assert decode_commands(memoryview(value)) == COMMANDS


def test_encoded_grant_is_compact() -> None:
    grant = PartitionsGranted(MEMBER, 2, (Partitions(b"u" * 16, (7,)),))
    assert len(encode_commands([grant])) <= len(MEMBER) + 16 + 14


@pytest.mark.parametrize(
    "value",
    [
        b"",
        bytes([FORMAT + 1, 0x90]),
        bytes([FORMAT]),
        bytes([FORMAT, 0xC1]),
        bytes([FORMAT, 0x91, 0x91, 0x7F]),
        encode_commands(COMMANDS)[:-1],
        encode_commands(COMMANDS) + b"\x00",
        encode_commands([GroupMade(Settings(max_attempts=77))]).replace(b"\x4d", b"\x00"),
        encode_commands([MemberSubscribed("a", ())]).replace(b"a", b"\xff"),
    ],
    ids=[
        "empty",
        "newer",
        "cut",
        "no message",
        "unknown tag",
        "short",
        "long",
        "over a limit",
        "no text",
    ],
)
def test_invalid_bytes_are_unreadable(value: bytes) -> None:
    with pytest.raises(UnreadableCommands):
        decode_commands(value)


U = b"u" * 16
STORED: list[tuple[list[object], Command]] = [
    ([1, "m", "c", ["t"]], MemberJoined("m", "c", ("t",))),
    ([2, "m", ["t"]], MemberSubscribed("m", ("t",))),
    ([3, "m", 1], MemberLeft("m", SESSION_ENDED)),
    ([4, "m", 2, [[U, [7]]]], PartitionsGranted("m", 2, (Partitions(U, (7,)),))),
    ([5, "m", []], PartitionsReleased("m", ())),
    ([20, U, 0, 5, 1], c.Begun(U, 0, offset=5, leader_epoch=1)),
    ([21, U, 0, 5, 1, "x"], c.OffsetCommitted(U, 0, 5, 1, "x")),
    ([22, U, 0, [1, 2], 0], c.Settled(U, 0, [1, 2])),
    ([23, U, 0, [1, 2], 3, 4, "x"], c.Retried(U, 0, [1, 2], 3, 4, "x")),
    ([24, U, 0, [1, 2], 3, "x", "m", 4], c.ParkingStarted(U, 0, [1, 2], 3, "x", "m", 4)),
    ([25, U, 0, 1, 2, 3, 4], c.CopyNumbered(U, 0, 1, 2, 3, 4)),
    ([26, U, 0, 1], c.Parked(U, 0, 1)),
    ([25, U, 0, 1, 2, 3, 0, [5, 6]], c.CopyNumbered(U, 0, 1, 2, 3, 0, (5, 6))),
    ([26, U, 0, 1, True, False, [5]], c.Parked(U, 0, 1, others=(5,))),
    ([27, U, 0, 1], c.Gone(U, 0, 1)),
    ([28, U, 0, 1, 2, "m", 3, True], c.Leased(U, 0, 1, 2, "m", 3, is_alone=True)),
    ([29, U, 0, "m", 1], c.LetGo(U, 0, "m", 1)),
    ([30, U, 0, 1, 2, "x", 3, 4, 5, 6], c.LedgerRestored(U, 0, 1, 2, "x", 3, 4, 5, 6)),
    ([31, U, 0], c.CareEnded(U, 0)),
    ([60, ["shared"]], GroupMade(Settings(group_mode="shared"))),
    ([61, ["shared"]], c.GroupAltered(Settings(group_mode="shared"))),
    ([62, 1], c.GroupEmptied(1)),
    ([63], c.GroupDeleted()),
    ([64, U, "t"], c.TopicNamed(U, "t")),
    ([65, U], c.TopicForgotten(U)),
    ([66, "t", U, 2], c.TopicMet("t", U, 2)),
    ([67, True], c.DeletionRecorded(was_mirrored=True)),
    ([61, ["shared"], ["t"]], c.GroupAltered(Settings(group_mode="shared"), ("t",))),
    ([68, 1, "u", "why"], c.GroupPaused(1, "u", "why")),
    ([69], c.GroupResumed()),
]


def test_stored_format_1_bytes_still_decode() -> None:
    for row, command in STORED:
        assert decode_commands(b"\x01" + msgspec.msgpack.encode([row])) == [command]
