"""Tests of how the CLI prints a `ProcessFailed` error."""

import click
import pytest

from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.launch.errors import ProcessFailed


@pytest.mark.parametrize(
    ("log", "output"),
    [
        ("", "ringlog: no java; install it\n"),
        ("one\ntwo\x1b", "one\ntwo\\x1b\nringlog: no java; see the end of its log above\n"),
    ],
)
def test_log_tail_is_printed_above_the_error(
    log: str, output: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    @click.command(name="doctor")
    def command() -> None:
        raise ProcessFailed("no java", hint="install it", log=log)

    monkeypatch.delenv("RINGLOG_DEBUG", raising=False)
    monkeypatch.setattr("ringlog.tools.cli.diagnosis.doctor.command", command)
    assert main(["doctor"]) == Exit.FAILED
    assert capsys.readouterr().err == output
