"""Tests for the `ringlog` entry point: help, lazy loading, errors and exit codes."""

import logging
import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from ringlog import __version__
from ringlog.tools import cli
from ringlog.tools.cli import COMMANDS, main
from ringlog.tools.cli.exits import Exit

ROOT = Path(__file__).resolve().parents[4]
PROGRAM = "import sys; from ringlog.tools.cli import main; sys.exit(main())"


def test_help_loads_and_lists_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == Exit.DONE
    out = capsys.readouterr().out
    for name in COMMANDS:
        assert f"\n  {name} " in out
    # click keeps the help option of a command's first context, and other tests make their own.
    program = "from ringlog.tools.cli import main\n"
    program += f"assert not any(main([name, '-h']) for name in {[*COMMANDS]})"
    assert b"Example" in subprocess.check_output([sys.executable, "-c", program])


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == Exit.DONE
    assert __version__ in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [["nothing"], ["topic", "nothing"], ["topic", "create"],
                                       ["topic", "list", "--nothing"]])  # fmt: skip
def test_usage_error_is_reported_with_exit_2(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == Exit.USAGE
    out, err = capsys.readouterr()
    assert out == ""
    assert "Error: " in err


@pytest.mark.parametrize("name", ["nothing", "group_id", "self"])
def test_setting_named_like_a_parameter_is_reported_as_unknown(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["group", "alter", "billing", "--config", f"{name}=3"]) == Exit.USAGE
    assert f"unknown group setting {name!r}" in capsys.readouterr().err


def ending(monkeypatch: pytest.MonkeyPatch, error: BaseException | None, result: object) -> None:
    """Replace `ringlog doctor` with a command that has the given outcome."""

    @click.command(name="doctor")
    def command() -> object:
        if error is not None:
            raise error
        return result

    monkeypatch.setattr("ringlog.tools.cli.diagnosis.doctor.command", command)


@pytest.mark.parametrize(
    ("error", "result", "code"),
    [
        (None, None, Exit.DONE),
        (None, 6, Exit.DAMAGED),
        (KeyboardInterrupt(), None, Exit.INTERRUPTED),
        (click.Abort(), None, Exit.INTERRUPTED),
        (click.exceptions.Exit(3), None, Exit.REFUSED),
        (ZeroDivisionError("a\nb\x1b"), None, Exit.FAILED),
    ],
)
def test_command_outcome_determines_the_exit_code(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: BaseException | None,
    result: object,
    code: Exit,
) -> None:
    monkeypatch.delenv("RINGLOG_DEBUG", raising=False)
    ending(monkeypatch, error, result)
    assert main(["doctor"]) == code
    err = capsys.readouterr().err
    if isinstance(error, ZeroDivisionError):
        assert err == "ringlog: ZeroDivisionError: a b\\x1b; set RINGLOG_DEBUG=1 for a traceback\n"
    else:
        assert err.strip() == ""


def test_traceback_is_shown_only_in_debug_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RINGLOG_DEBUG", "1")
    ending(monkeypatch, ZeroDivisionError(), None)
    with pytest.raises(ZeroDivisionError):
        main(["doctor"])


BUFFERED = {name: text for name, text in os.environ.items() if name != "PYTHONUNBUFFERED"}
BUFFERING = pytest.mark.parametrize("shell", [BUFFERED, {**BUFFERED, "PYTHONUNBUFFERED": "1"}])


def run_into(stdout: int, shell: dict[str, str], *arguments: str) -> tuple[int, bytes]:
    """Run `ringlog` with its output redirected, and return its exit code and standard error."""
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM, *arguments],
        stdout=stdout, stderr=subprocess.PIPE, check=False, cwd=ROOT, timeout=60, env=shell,
    )  # fmt: skip
    return process.returncode, process.stderr


@BUFFERING
def test_closed_pipe_is_not_an_error(tmp_path: Path, shell: dict[str, str]) -> None:
    (tmp_path / ("0" * 20 + ".log")).write_bytes(b"")
    reading, writing = os.pipe()
    os.close(reading)
    try:
        for typed in (["--help"], ["topic", "--help"], ["log", "dump", str(tmp_path)]):
            assert run_into(writing, shell, *typed) == (Exit.DONE, b"")
    finally:
        os.close(writing)


@BUFFERING
def test_output_to_a_full_disk_is_an_error(tmp_path: Path, shell: dict[str, str]) -> None:
    (tmp_path / ("0" * 20 + ".log")).write_bytes(b"")
    full = os.open("/dev/full", os.O_WRONLY)
    try:
        for typed in (["--help"], ["log", "dump", str(tmp_path)]):
            code, err = run_into(full, shell, *typed)
            assert (code, err) == (Exit.FAILED, b"ringlog: No space left on device\n")
    finally:
        os.close(full)


@BUFFERING
def test_output_precedes_the_error_message(tmp_path: Path, shell: dict[str, str]) -> None:
    path = tmp_path / "both"
    program = (
        "import sys, click; from ringlog.tools import cli\n"
        "@click.command()\n"
        "def command(): sys.stdout.write('output\\n'); raise ValueError('why')\n"
        "import ringlog.tools.cli.diagnosis.doctor as doctor; doctor.command = command\n"
        "sys.exit(cli.main(['doctor']))"
    )
    with path.open("wb") as both:
        process = subprocess.run(
            [sys.executable, "-c", program],
            stdout=both, stderr=both, check=False, cwd=ROOT, timeout=60, env=shell,
        )  # fmt: skip
    assert process.returncode == Exit.FAILED
    assert path.read_text().startswith("output\nringlog: ValueError: why")


def test_commands_are_imported_lazily() -> None:
    code = "import sys, ringlog.tools.cli; print('ringlog.broker' in str(sorted(sys.modules)))"
    found = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert found.stdout == "False\n"
    assert cli.cli.list_commands(click.Context(cli.cli)) == list(COMMANDS)


def test_client_warnings_are_printed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    client = logging.getLogger("ringlog.client")
    monkeypatch.setattr(client, "handlers", [])

    @click.command(name="doctor")
    def command() -> None:
        client.warning("offsets %d to %d were deleted", 3, 5)

    monkeypatch.setattr("ringlog.tools.cli.diagnosis.doctor.command", command)
    assert main(["doctor"]) == Exit.DONE
    assert capsys.readouterr().err == "ringlog: offsets 3 to 5 were deleted\n"


def test_shell_completion_lists_options(monkeypatch, capsys):
    monkeypatch.setenv("_RINGLOG_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "ringlog consume --si")
    monkeypatch.setenv("COMP_CWORD", "2")
    assert main([]) == Exit.DONE
    assert capsys.readouterr().out == "plain,--since\n"
