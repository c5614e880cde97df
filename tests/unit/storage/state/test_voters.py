"""The body of a configuration entry."""

import pytest

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.state.voters import Members, decode_voters, encode_voters


def test_members_read_back_sorted() -> None:
    assert decode_voters(encode_voters(["c", "a", "b"], ["e", "d"])) == Members(
        ("a", "b", "c"), ("d", "e")
    )
    assert decode_voters(encode_voters([])) == Members((), ())
    assert decode_voters(encode_voters(["a"], generation=7)) == Members(("a",), (), 7)


def test_members_of_format_1_have_no_generation() -> None:
    assert decode_voters(b'\x01[["a"],["b"]]') == Members(("a",), ("b",), 0)


@pytest.mark.parametrize("body", [b"", b"\x03[[],[],0]"])
def test_another_format_is_refused(body: bytes) -> None:
    with pytest.raises(WrongDirectory, match="format"):
        decode_voters(body)


@pytest.mark.parametrize("body", [b"\x01", b"\x01[", b"\x01[[1],[]]", b'\x01["a"]', b"\x01\xff"])
def test_what_is_no_configuration_is_refused(body: bytes) -> None:
    with pytest.raises(WrongDirectory, match="does not decode"):
        decode_voters(body)
