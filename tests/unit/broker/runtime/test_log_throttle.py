"""Tests for log rate limiting and the escaping of untrusted text."""

import logging

import pytest

from ringlog.broker.runtime.log_throttle import MAX_TEXT, LimitedLog, escaped

LOGGER = logging.getLogger("ringlog.broker.test")


def test_lines_over_the_limit_are_suppressed_and_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = LimitedLog(LOGGER, burst=2, interval_ms=100)
    for _ in range(10):
        log.log("noise", logging.WARNING, 0, "noise from %s", "peer")
    log.log("other", logging.WARNING, 0, "another kind")
    assert [record.getMessage() for record in caplog.records] == [
        "noise from peer",
        "noise from peer",
        "another kind",
    ]
    caplog.clear()
    log.log("noise", logging.WARNING, 100, "noise again")
    assert [record.getMessage() for record in caplog.records] == [
        "suppressed 8 more log lines (noise)",
        "noise again",
    ]


def test_tracebacks_are_rate_limited_too(caplog: pytest.LogCaptureFixture) -> None:
    log = LimitedLog(LOGGER, burst=1, interval_ms=100)
    for _ in range(3):
        log.failure("bugs", ValueError("planted"), 0, "it failed")
    assert caplog.text.count("planted") == 1


@pytest.mark.parametrize("text", ["a\nb", "\x1b[31mred", "\u202eabc", "\x00", "ü"])
def test_untrusted_text_cannot_inject_lines_or_control_codes(text: str) -> None:
    assert escaped(text).isascii()
    assert escaped(text).isprintable()


def test_long_text_is_truncated() -> None:
    assert len(escaped("x" * 100_000)) <= MAX_TEXT + 3


def test_lines_below_the_log_level_are_not_counted(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "limits")
    limited = LimitedLog(logging.getLogger("limits"), burst=1, interval_ms=1000)
    for at_ms in range(10):
        limited.log("links", logging.DEBUG, at_ms, "unseen")
    limited.log("links", logging.WARNING, 10, "seen")
    limited.log("links", logging.WARNING, 2000, "later")
    assert caplog.messages == ["seen", "later"]
