"""What is told of a process that ends while a benchmark needs it."""

import os
import queue
import subprocess
from pathlib import Path

import pytest

from ringlog.tools.bench import baseline_process, watch
from ringlog.tools.cli.exits import one_line
from ringlog.tools.launch.errors import ProcessFailed

PATIENCE_S = 60


@pytest.mark.parametrize(
    ("script", "told"),
    [
        ("echo hello; echo no room; exit 3", "ended with exit code 3; its last words: no room"),
        ("kill -9 $$", "was ended by signal 9 (Killed); it wrote nothing"),
        ("rm log", "ended with exit code 0; it wrote nothing"),
    ],
)
def test_an_error_that_comes_of_an_end_is_told_as_that_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, told: str
) -> None:
    monkeypatch.setattr(watch, "SOON_S", PATIENCE_S)
    log = tmp_path / "log"
    with (
        log.open("wb") as out,
        subprocess.Popen(["sh", "-c", script], stdout=out, cwd=tmp_path) as process,
        pytest.raises(ProcessFailed) as raised,
        watch.watched("server", process.pid, log),
    ):
        raise ConnectionError
    assert one_line(raised.value) == f"server (process {process.pid}) {told}"


def test_who_waits_for_a_yardstick_that_has_failed_is_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch, "SOON_S", 0)
    told: queue.Queue[ProcessFailed] = queue.Queue()
    with (
        watch.given_up_by(told.put),
        pytest.raises(ProcessFailed, match="server 1 of the raw loop"),
        baseline_process.serving(os.chdir, ("/nowhere",)),
    ):
        failure = told.get(timeout=PATIENCE_S)
    assert failure.hint.startswith("its last words: FileNotFoundError")
