"""The body of a configuration entry."""

import pytest

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.state.voters import Members, decode_voters, encode_voters


def test_members_round_trip_sorted() -> None:
    assert decode_voters(encode_voters(["c", "a", "b"], ["e", "d"])) == Members(
        ("a", "b", "c"), ("d", "e")
    )
    assert decode_voters(encode_voters([])) == Members((), ())
    assert decode_voters(encode_voters(["a"], generation=7)) == Members(("a",), (), 7)


def test_members_of_format_1_have_no_generation() -> None:
    assert decode_voters(b'\x01[["a"],["b"]]') == Members(("a",), ("b",), 0)


@pytest.mark.parametrize("body", [b"", b"\x03[[],[],0]"])
def test_unknown_format_is_rejected(body: bytes) -> None:
    with pytest.raises(WrongDirectory, match="format"):
        decode_voters(body)


@pytest.mark.parametrize("body", [b"\x01", b"\x01[", b"\x01[[1],[]]", b'\x01["a"]', b"\x01\xff"])
def test_invalid_body_is_rejected(body: bytes) -> None:
    with pytest.raises(WrongDirectory, match="cannot be decoded"):
        decode_voters(body)
