"""Tests for the output helpers, especially the escaping of untrusted text."""

import io
import json
import logging
import os
import sys

import pytest

from ringlog.tools.cli import output

EVIL = "a\x1b[31mred\x07\r\x9b1m\u202eb"


class Terminal(io.StringIO):
    """A stream that pretends to be a terminal."""

    def isatty(self) -> bool:
        return True


def test_closed_pipe_is_detected_without_writing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reader, writer = os.pipe()
    monkeypatch.setattr(output, "STDOUT", writer)
    try:
        output.check_stdout_reader()
        os.close(reader)
        with pytest.raises(BrokenPipeError):
            output.check_stdout_reader()
    finally:
        os.close(writer)


@pytest.mark.parametrize(
    "text", ["plain", "grüße €", "1\u00a0kg", "a\u200cb \U0001f469\u200d\U0001f4bb", ""]
)
def test_printable_text_is_unchanged(text: str) -> None:
    assert output.escape_text(text) == text
    assert output.escape_bytes(text.encode()) == text.encode()


def test_control_and_bidi_characters_are_escaped() -> None:
    assert output.escape_text(EVIL) == r"a\x1b[31mred\x07\r\x9b1m\u202eb"
    assert output.escape_text("a\nb\tc") == r"a\nb\tc"


def test_escaped_record_bytes_keep_tabs_and_valid_utf8() -> None:
    assert output.escape_bytes("ü\t1".encode()) == "ü\t1".encode()
    assert output.escape_bytes(b"\xff\x1b[2J\n") == rb"\xff\x1b[2J\n"
    assert output.escape_bytes(EVIL.encode()).isascii()


def test_messages_tables_and_titles_are_escaped(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    output.say(EVIL)
    output.print_table(("name",), [(EVIL,), ("[bold]no markup[/bold]",)], title=EVIL)
    out, err = capsys.readouterr()
    assert "\x1b" not in out + err
    assert out.count(r"\x1b[31mred") == 2
    assert "[bold]no markup[/bold]" in out


def test_json_is_utf8_in_a_pipe_and_ascii_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    value = {"name": f"ü{EVIL}"}
    for stream, ascii_only in ((io.StringIO(), False), (Terminal(), True)):
        monkeypatch.setattr(sys, "stdout", stream)
        output.print_json(value)
        assert json.loads(stream.getvalue()) == value
        assert stream.getvalue().count("\n") == 1
        assert stream.getvalue().isascii() is ascii_only


def test_progress_bar_is_shown_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for stream, total, shown in (
        (io.StringIO(), 3, False),
        (Terminal(), None, False),
        (Terminal(), 3, True),
    ):
        monkeypatch.setattr(sys, "stderr", stream)
        with output.bar("reading", total) as advance:
            advance(2)
        assert ("reading" in stream.getvalue()) is shown


def test_progress_yields_every_item(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", Terminal())
    assert list(output.progress([3, 1, 2], "reading")) == [3, 1, 2]
    assert list(output.progress([], "reading")) == []


def test_info_messages_are_shown_only_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    log = logging.getLogger("steps.of.a.test")
    output.show_info_messages("steps.of")
    log.info("to nobody")
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    output.show_info_messages("steps.of")
    log.info("run %d", 1)
    assert terminal.getvalue() == "ringlog: run 1\n"
    assert capsys.readouterr().err == ""


def test_client_warnings_are_printed_and_can_be_suppressed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    log = logging.getLogger("ringlog.client")
    for _ in range(2):
        output.show_warnings()
    log.info("nothing for people")
    log.warning("%s\nwas %s", "a\x1b", "lost")
    assert capsys.readouterr() == ("", "ringlog: a\\x1b was lost\n")
    with output.without_warnings():
        log.warning("said by the command")
        log.error("a bug")
    assert capsys.readouterr().err == "ringlog: a bug\n"
    log.warning("again")
    assert capsys.readouterr().err == "ringlog: again\n"
