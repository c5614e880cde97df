"""Tests for parsing separator and `NAME=VALUE` arguments."""

import pytest

from ringlog.client.errors import InvalidArgument
from ringlog.tools.cli.options import parse_separator, parse_settings


@pytest.mark.parametrize(
    ("typed", "data"),
    [
        (r"\n", b"\n"),
        (r"\r\n", b"\r\n"),
        (r"\t", b"\t"),
        (r"\0", b"\0"),
        (r"\x00\xFf", b"\x00\xff"),
        (r"\\", b"\\"),
        (r"\\n", b"\\n"),
        (":", b":"),
        ("--", b"--"),
        ("é€", "é€".encode()),
        (r"€\n", "€\n".encode()),
        ("\udcff", b"\xff"),  # how Python decodes a non-UTF-8 byte in an argument
        ("\n", b"\n"),
    ],
)
def test_escapes_are_expanded_and_other_text_is_kept(typed: str, data: bytes) -> None:
    assert parse_separator(typed) == data


@pytest.mark.parametrize("typed", ["\\", r"\q", r"\x", r"\x1", r"\xzz", r"\u0041", "a\\"])
def test_unknown_escape_is_rejected_with_the_valid_ones(typed: str) -> None:
    with pytest.raises(
        InvalidArgument, match=r"--key-separator: unknown escape sequence"
    ) as caught:
        parse_separator(typed, "--key-separator")
    assert r"\xNN" in caught.value.hint


def test_empty_delimiter_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="--delimiter is empty"):
        parse_separator("")


def test_setting_value_may_be_empty_or_contain_equals_signs() -> None:
    assert parse_settings(("a=1", "b=x=y", "c=")) == {"a": "1", "b": "x=y", "c": ""}


@pytest.mark.parametrize("pair", ["retention.ms", "=5", ""])
def test_setting_without_name_or_value_is_rejected(pair: str) -> None:
    with pytest.raises(InvalidArgument, match="does not have the form NAME=VALUE"):
        parse_settings((pair,))


def test_duplicate_setting_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match=r"sets a twice: '1' and '2'.*each setting once"):
        parse_settings(("a=1", "b=1", "a=2"))
