"""Tests for the encoding of LOG_START control entries."""

import pytest

from ringlog.replication.entries import decode_log_start, encode_log_start
from ringlog.storage.errors import WrongDirectory
from ringlog.storage.types import Offset


@pytest.mark.parametrize("offset", [0, 1, 2**63 - 1])
def test_log_start_round_trips(offset: int) -> None:
    assert decode_log_start(encode_log_start(Offset(offset))) == offset


def test_encoding_matches_the_documented_layout() -> None:
    assert encode_log_start(Offset(258)) == bytes.fromhex("01" + "0000000000000102")


@pytest.mark.parametrize("body", [b"", b"\x01", b"\x02" + bytes(8), b"\x01" + bytes(9)])
def test_unknown_format_is_rejected_with_a_hint(body: bytes) -> None:
    with pytest.raises(WrongDirectory) as caught:
        decode_log_start(body)
    assert "newer" in caught.value.hint
