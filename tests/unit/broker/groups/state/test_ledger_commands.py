"""Commands of ledgers: bytes there and back, and tags that stay what they are."""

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
"""A tag is for ever: logs of older versions have it."""


def test_every_ledger_command_comes_back() -> None:
    commands = list(TAGGED.values())
    assert decode_commands(encode_commands(commands)) == commands


def test_tags_stay() -> None:
    for tag, command in TAGGED.items():
        assert encode_commands([command])[2:4][-1] == tag


def test_an_ack_costs_its_bounds_and_the_partition() -> None:
    assert len(encode_commands([Settled(*KEY, [2**40, 2**40 + 500])])) <= 48
