"""When a child process of `ringlog bench` dies, the command names it, cleans up and exits."""

import os
import signal
from pathlib import Path

import pytest

from tests.fixtures.processes import environment, running
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def children_of(pid: int) -> dict[int, str]:
    """Return the command lines of a process's children, by process id."""
    found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return {int(each): command_line(int(each)) for each in found}


def command_line(pid: int) -> str:
    """Return a process's command line, or an empty string if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""


@pytest.mark.parametrize(
    ("typed", "word", "name"),
    [
        ("produce", "--ready-file", "broker"),
        pytest.param("produce", "spawn_main", "server 1 of the raw loop", marks=pytest.mark.long),
        pytest.param("cluster", "broker-2.ready", "broker 2", marks=pytest.mark.long),
        ("cluster", "QuorumPeerMain", "ZooKeeper"),
    ],
)
def test_killed_child_process_is_reported_by_name(
    tmp_path: Path, typed: str, word: str, name: str
) -> None:
    shell = environment(TMPDIR=str(tmp_path))
    endless = (
        "--records",
        "1",
        "--runs",
        "1000000",
        "--value-bytes",
        "0",
    )  # needs almost no disk space
    with running("bench", typed, *endless, shell=shell) as bench:
        try:
            until(lambda: any(tmp_path.glob("*/raw*.log")), "the last child process starts")
            started = children_of(bench.pid)
            (victim,) = (pid for pid, line in started.items() if word in line)
            os.kill(victim, signal.SIGKILL)
            _, stderr = bench.communicate(
                timeout=WAIT_TIMEOUT_S / 2
            )  # shorter than the bench timeouts
        finally:
            bench.terminate()  # SIGKILL would orphan its child processes
            bench.wait(WAIT_TIMEOUT_S)
    assert bench.returncode == 1
    message = f"ringlog: {name} (process {victim}) was killed by signal 9 (Killed); "
    assert stderr.decode().splitlines()[-1].startswith(message)
    assert stderr.count(b" (process ") == 1, "only the first process to die is named"
    assert b"Traceback" not in stderr
    until(lambda: not any(map(command_line, started)), "all child processes exit")
    assert not list(tmp_path.iterdir())
