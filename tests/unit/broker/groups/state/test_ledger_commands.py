"""Encoding of ledger commands, and stability of their tags."""

from ringlog.broker.groups.state.commands import (
    AnyLedgerCommand,
    Begun,
    CopyNumbered,
    Gone,
    Leased,
    LedgerRestored,
    LetGo,
    OffsetCommitted,
    Parked,
    ParkingStarted,
    Retried,
    Settled,
    decode_commands,
    encode_commands,
)

UUID = bytes(range(16))
KEY = (UUID, 1_000)
TAGGED: dict[int, AnyLedgerCommand] = {
    20: Begun(*KEY, 2**40, 3),
    21: OffsetCommitted(*KEY, 5, -1, "né"),
    22: Settled(*KEY, [1, 2, 5, 2**40], rejected=2),
    23: Retried(*KEY, [4, 9], 2, 1_700_000_000_000, "why"),
    24: ParkingStarted(*KEY, [4, 5], 4, "why", "m" * 32, 1_700_000_000_000),
    25: CopyNumbered(*KEY, 4, 2**62, 1, 7),
    26: Parked(*KEY, 4),
    27: Gone(*KEY, 2**40),
    28: Leased(*KEY, 3, 4, "m" * 32, 2, is_alone=True),
    29: LetGo(*KEY, "m" * 32, 0),
    30: LedgerRestored(*KEY, -1, -1, "", 9, 1, 2, 3),
}
"""Tags must never change, because logs written by older versions contain them."""


def test_every_ledger_command_round_trips() -> None:
    commands = list(TAGGED.values())
    assert decode_commands(encode_commands(commands)) == commands


def test_tags_are_stable() -> None:
    for tag, command in TAGGED.items():
        assert encode_commands([command])[2:4][-1] == tag


def test_encoded_ack_is_compact() -> None:
    assert len(encode_commands([Settled(*KEY, [2**40, 2**40 + 500])])) <= 48
