"""Tests for reporting stalls: only after a delay, and once per reason."""

import itertools
import threading

import pytest

from ringlog.tools.cli import waiting
from ringlog.tools.cli.waiting import STALL_S, StallDetector, report_stalls


def never() -> str:
    raise AssertionError("the reason should not be requested")


def test_no_report_before_the_delay_or_during_progress() -> None:
    detector = StallDetector()
    for step in range(100):
        assert detector.check(step, never, step * STALL_S) == ""
    assert detector.check(99, never, 99 * STALL_S + STALL_S - 0.1) == ""


def test_no_report_while_nothing_is_pending() -> None:
    detector = StallDetector()
    for step in range(100):
        assert detector.check(None, never, step * STALL_S) == ""


def test_reason_is_repeated_only_after_a_change_or_progress() -> None:
    detector = StallDetector()
    now_s = itertools.count(0, STALL_S)

    def look(token: object, reason: str) -> str:
        return detector.check(token, lambda: reason, next(now_s))

    assert look(1, "no leader") == ""
    assert look(1, "no\n leader") == "waiting: no leader"
    assert look(1, "no leader") == ""
    assert look(1, "") == ""
    assert look(1, "12 bytes are free") == "waiting: 12 bytes are free"
    assert look(1, "9 bytes are free") == ""
    assert look(1, "no broker answers") == "waiting: no broker answers"
    assert look(2, "no broker answers") == ""
    assert look(2, "no broker answers") == "waiting: no broker answers"


def test_stall_is_reported_on_standard_error_and_a_slow_reason_does_not_block(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(waiting, "STALL_S", 0.0)
    monkeypatch.setattr(waiting, "POLL_INTERVAL_S", 0.0)
    asked, hold = threading.Event(), threading.Event()
    reasons = iter(["no leader", "no leader", "later"])

    def reason() -> str:
        text = next(reasons)
        if text == "later":
            asked.set()
            hold.wait(60)  # an unresponsive broker must not block the command
        return text

    with report_stalls(lambda: 1, reason):
        assert asked.wait(60)
    hold.set()
    for thread in threading.enumerate():
        if thread.name == "ringlog-waiting":
            thread.join(60)
    assert capsys.readouterr() == ("", "waiting: no leader\n")
