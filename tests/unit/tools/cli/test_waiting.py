"""When a command says that it waits: after a while, and once per reason."""

import itertools
import threading

import pytest

from ringlog.tools.cli import waiting
from ringlog.tools.cli.waiting import QUIET_S, Patience, waits_told


def never() -> str:
    raise AssertionError("no reason is wanted")


def test_nothing_is_said_before_its_time_nor_while_there_is_progress() -> None:
    patience = Patience()
    for step in range(100):
        assert patience.look(step, never, step * QUIET_S) == ""
    assert patience.look(99, never, 99 * QUIET_S + QUIET_S - 0.1) == ""


def test_nothing_is_said_while_nothing_is_waited_for() -> None:
    patience = Patience()
    for step in range(100):
        assert patience.look(None, never, step * QUIET_S) == ""


def test_a_reason_is_said_once_until_it_changes_or_there_was_progress() -> None:
    patience = Patience()
    now_s = itertools.count(0, QUIET_S)

    def look(token: object, reason: str) -> str:
        return patience.look(token, lambda: reason, next(now_s))

    assert look(1, "nobody leads") == ""
    assert look(1, "nobody\n leads") == "waiting: nobody leads"
    assert look(1, "nobody leads") == ""
    assert look(1, "") == ""
    assert look(1, "12 bytes are free") == "waiting: 12 bytes are free"
    assert look(1, "9 bytes are free") == ""
    assert look(1, "no broker answers") == "waiting: no broker answers"
    assert look(2, "no broker answers") == ""
    assert look(2, "no broker answers") == "waiting: no broker answers"


def test_a_command_that_waits_says_so_on_standard_error_and_a_reason_may_take_its_time(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(waiting, "QUIET_S", 0.0)
    monkeypatch.setattr(waiting, "LOOK_EVERY_S", 0.0)
    asked, hold = threading.Event(), threading.Event()
    reasons = iter(["nobody leads", "nobody leads", "later"])

    def reason() -> str:
        text = next(reasons)
        if text == "later":
            asked.set()
            hold.wait(60)  # a broker that does not answer holds up nobody
        return text

    with waits_told(lambda: 1, reason):
        assert asked.wait(60)
    hold.set()
    for thread in threading.enumerate():
        if thread.name == "ringlog-waiting":
            thread.join(60)
    assert capsys.readouterr() == ("", "waiting: nobody leads\n")
