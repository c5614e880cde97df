"""Tests of how a benchmark reports a child process that exits early."""

import os
import queue
import subprocess
from pathlib import Path

import pytest

from ringlog.tools.bench import baseline_process, watch
from ringlog.tools.cli.exits import one_line
from ringlog.tools.launch.errors import ProcessFailed

TIMEOUT_S = 60


@pytest.mark.parametrize(
    ("script", "reported"),
    [
        ("echo hello; echo no room; exit 3", "exited with code 3; last log line: no room"),
        ("kill -9 $$", "was killed by signal 9 (Killed); its log is empty"),
        ("rm log", "exited with code 0; its log is empty"),
    ],
)
def test_process_exit_replaces_the_secondary_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, reported: str
) -> None:
    monkeypatch.setattr(watch, "GRACE_S", TIMEOUT_S)
    log = tmp_path / "log"
    with (
        log.open("wb") as out,
        subprocess.Popen(["sh", "-c", script], stdout=out, cwd=tmp_path) as process,
        pytest.raises(ProcessFailed) as raised,
        watch.watched("server", process.pid, log),
    ):
        raise ConnectionError
    assert one_line(raised.value) == f"server (process {process.pid}) {reported}"


def test_abort_handler_runs_when_a_block_hangs_on_a_dead_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch, "GRACE_S", 0)
    reported: queue.Queue[ProcessFailed] = queue.Queue()
    with (
        watch.abort_handler(reported.put),
        pytest.raises(ProcessFailed, match="server 1 of the raw loop"),
        baseline_process.serving(os.chdir, ("/nowhere",)),
    ):
        failure = reported.get(timeout=TIMEOUT_S)
    assert failure.hint.startswith("last log line: FileNotFoundError")
