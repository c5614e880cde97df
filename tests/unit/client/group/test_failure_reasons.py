"""Converting failure reasons to strings that can be sent."""

import re

import msgspec
import pytest

from ringlog.client.group.failure_reasons import MAX_REASON_CHARACTERS, reason_of, sendable


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise SystemExit


def test_exception_is_formatted_with_its_message_or_only_its_type() -> None:
    assert reason_of(ValueError("no")) == "ValueError: no"
    assert reason_of(TimeoutError()) == "TimeoutError"
    assert reason_of(UnprintableError()) == f"{__name__}.UnprintableError"
    assert reason_of(re.error("bad")) == f"re.{re.error.__name__}: bad"


def test_reason_is_one_short_line_with_the_cause_and_without_the_record() -> None:
    undecoded = UnicodeDecodeError("utf-8", b"secret\xe9", 6, 7, "invalid start byte")
    assert reason_of(undecoded).endswith("in position 6: invalid start byte")
    assert "secret" not in reason_of(undecoded)
    assert "rates.csv" in reason_of(FileNotFoundError(2, "No such file", "rates.csv"))
    assert reason_of(ValueError("two\n  lines")) == "ValueError: two lines"
    assert len(reason_of(ValueError("x" * 10_000))) == MAX_REASON_CHARACTERS
    of_tasks = ExceptionGroup(
        "unhandled errors in a TaskGroup", [KeyError("id"), UnprintableError()]
    )
    assert reason_of(of_tasks) == f"ExceptionGroup: KeyError: 'id'; {__name__}.UnprintableError"


@pytest.mark.parametrize("output", ["", "größer als 5 €", "a" * 2_000, "\udcff" * 2_000, "x\ud800"])
def test_every_reason_is_encodable_and_bounded(output: str) -> None:
    text = sendable(output)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(text)) == text
    assert len(text) <= MAX_REASON_CHARACTERS
    if output.isprintable():
        assert text == output[:MAX_REASON_CHARACTERS]
