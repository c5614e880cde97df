"""Tests for parsing separators, amounts and `NAME=VALUE` arguments."""

import click
import pytest

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.units import DURATION
from ringlog.tools.cli.options import Amount, FiniteRange, parse_separator, parse_settings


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


def test_amount_is_converted_to_the_unit_of_the_option_and_checked():
    seconds = Amount(DURATION, "s", FiniteRange(0.2, 100))
    assert [seconds(text) for text in ("1.5", "1500ms", "1m")] == [1.5, 1.5, 60]
    for text, why in (("2m", "range"), ("nan", "finite"), ("1GiB", "not a duration")):
        with pytest.raises(click.BadParameter, match=why):
            seconds(text)
    with pytest.raises(click.BadParameter, match="not a multiple of 1s"):
        Amount(DURATION, "s", click.IntRange(min=1))("1500ms")
