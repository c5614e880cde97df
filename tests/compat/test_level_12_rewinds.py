"""A group's rewinds as 0.12.0 stores them in the group log."""

import pytest

from ringlog.broker.groups.state.commands import decode_commands
from ringlog.broker.groups.state.ledger import Ledger

UUID = "c410" + "75" * 16
START_COMMIT_AND_RESET = (
    f"0193 9714{UUID}0002ffff9193022424 9a15{UUID}0014ffa0c3ffc090"
    f"9a15{UUID}0005ffa0c2ffc0929302242493052828"
)
SNAPSHOT = f"0191 9d1e{UUID}0005ffa000000000ff00929302242493052828"


@pytest.mark.parametrize("stored", [START_COMMIT_AND_RESET, SNAPSHOT], ids=["log", "snapshot"])
def test_the_rewinds_open(stored):
    ledger = Ledger(b"u" * 16, 0)
    for command in decode_commands(bytes.fromhex(stored)):
        ledger.apply(command)
    assert (ledger.committed, ledger.rewinds) == (5, ((2, 36, 36), (5, 40, 40)))
