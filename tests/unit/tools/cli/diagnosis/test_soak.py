"""Tests for the report and exit codes of `ringlog soak`."""

import json
from pathlib import Path

import pytest

from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import check_file
from ringlog.tools.soak.run import Report


def written(path: Path, *, end: int) -> str:
    """Write a history with two acknowledged records and a log that ends at `end`."""
    with Journal(path, "t", lambda: 0) as journal:
        journal.add("send", "p1", 0, 0, 2)
        journal.add("stored", "p1", 0, 0, 2, 0)
        journal.add("there", 0, 0, "p1", 0, end)
        journal.add("rest", 0, 0, end)
        journal.add("judge")
    return str(path)


def test_clean_history_exits_0(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = written(tmp_path / "h", end=2)
    assert main(["soak", "--judge", path]) == Exit.DONE
    assert "All 2 records passed the check." in capsys.readouterr().out


def test_lost_record_is_reported_with_exit_6(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = written(tmp_path / "h", end=1)
    assert main(["soak", "--judge", path]) == Exit.DAMAGED
    assert "lost: p1/0/1, acknowledged at t-0@1" in capsys.readouterr().out
    assert main(["soak", "--judge", path, "--json"]) == Exit.DAMAGED
    verdict = json.loads(capsys.readouterr().out)["verdict"]
    assert (verdict["judged"], verdict["anomalies"]) == (2, {"lost": 1})


def test_invalid_history_file_is_a_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "h").write_text("no\n")
    assert main(["soak", "--judge", str(tmp_path / "h")]) == Exit.USAGE
    assert "not a history file" in capsys.readouterr().err


def test_run_without_checked_records_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Journal(tmp_path / "h", "t", lambda: 0) as journal:
        journal.add("send", "p1", 0, 0, 2)
    assert main(["soak", "--judge", str(tmp_path / "h")]) == Exit.FAILED
    reported = capsys.readouterr()
    assert "no record was checked" in reported.err
    assert "passed the check" not in reported.out


@pytest.mark.parametrize(
    ("begun", "failed", "code"), [(2, 2, Exit.FAILED), (0, 0, Exit.FAILED), (2, 1, Exit.DONE)]
)
def test_run_fails_unless_a_requested_fault_was_injected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, begun: int, failed: int, code: Exit
) -> None:
    verdict = check_file(Path(written(tmp_path / "h", end=2)))
    report = Report(verdict, faults=begun, failed_faults=failed)
    monkeypatch.setattr("ringlog.tools.cli.diagnosis.soak.run", lambda _plan, _tell: report)
    assert main(["soak", "--check", "--fault", "harm"]) == code
