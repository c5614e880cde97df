"""What a group stores about its pause and its outputs stays readable. Never change the samples."""

import msgspec

from ringlog.broker.groups.state.commands import decode_commands
from ringlog.client.protocol.mirror import LINEAGE_SETTING, GroupNotes, GroupProgress, lineage_of

NEW_OUTPUTS = (("sales", "ab", (5, 7)),)
IN_THE_GROUP_LOG = bytes.fromhex(
    "0191943d9ca76f726465726564a6737469636b7904cd01f4cd7530a8636f6e74696e7565cd7530ce000493e0cd"
    "2710a46175746fc2c291a573616c65739193a573616c6573a26162920507"
)
IN_A_CHECKPOINT = bytes.fromhex(
    "9ca67072696365729aa76f726465726564a6737469636b7904cd01f4cd7530a36b6579cd7530ce000493e0cd27"
    "10a46175746fa66f7264657273c410757575757575757575757575757575750005a090c0c0c09393cd03e8a461"
    "6e6e61a377687991a573616c65739193a573616c6573a26162920507"
)
WITH_A_RATE = bytes.fromhex(
    "0191943d9da76f726465726564a6737469636b7904cd01f4cd7530a8636f6e74696e7565cd7530ce000493e0cd"
    "2710a46175746fc2c2a633302f6d696ec0c0"
)
WITH_AN_OVERRIDDEN_RATE = bytes.fromhex(
    "0191943d9ea76f726465726564a6737469636b7904cd01f4cd7530a8636f6e74696e7565cd7530ce000493e0cd"
    "2710a46175746fc2c2a3312f73a432302f73c0c0"
)
LINEAGE = '{"origin":"ab","promotions":[[2,[10],"east",false,1000,[],1700000000000]]}'


def test_the_group_log_has_the_new_outputs():
    (altered,) = decode_commands(IN_THE_GROUP_LOG)
    assert (altered.outputs, altered.new_outputs) == (("sales",), NEW_OUTPUTS)


def test_a_checkpoint_has_the_notes():
    row = msgspec.msgpack.decode(IN_A_CHECKPOINT, type=GroupProgress)
    assert row.notes == GroupNotes((1_000, "anna", "why"), ("sales",), NEW_OUTPUTS)


def test_the_group_log_has_the_rate():
    (altered,) = decode_commands(WITH_A_RATE)
    assert altered.settings.rate == "30/min"
    assert decode_commands(IN_THE_GROUP_LOG)[0].settings.rate == ""


def test_the_group_log_has_the_rate_that_an_operator_has_overridden():
    (altered,) = decode_commands(WITH_AN_OVERRIDDEN_RATE)
    assert (altered.settings.rate, altered.settings.overridden_rate) == ("1/s", "20/s")


def test_a_promotion_has_its_time():
    (promotion,) = lineage_of({LINEAGE_SETTING: LINEAGE}).promotions
    assert (promotion.gap, promotion.time_ms) == (1_000, 1_700_000_000_000)
