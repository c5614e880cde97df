"""`ringlog bench` ends when one of its processes does, says which, and leaves nothing."""

import os
import signal
from pathlib import Path

import pytest

from tests.fixtures.processes import environment, running
from tests.fixtures.waiting import PATIENCE_S, until


def children_of(pid: int) -> dict[int, str]:
    """With their command lines."""
    found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return {int(each): command_line(int(each)) for each in found}


def command_line(pid: int) -> str:
    """Empty if it has ended."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""


@pytest.mark.parametrize(
    ("typed", "word", "name"),
    [
        ("produce", "--ready-file", "broker"),
        ("produce", "spawn_main", "server 1 of the raw loop"),
        ("cluster", "broker-2.ready", "broker 2"),
        ("cluster", "QuorumPeerMain", "ZooKeeper"),
    ],
)
def test_a_process_that_is_killed_is_named(
    tmp_path: Path, typed: str, word: str, name: str
) -> None:
    shell = environment(TMPDIR=str(tmp_path))
    endless = "--records", "1", "--runs", "1000000", "--value-bytes", "0"  # any disk has room
    with running("bench", typed, *endless, shell=shell) as bench:
        try:
            until(lambda: any(tmp_path.glob("*/raw*.log")), "the last of them serves")
            started = children_of(bench.pid)
            (victim,) = (pid for pid, line in started.items() if word in line)
            os.kill(victim, signal.SIGKILL)
            _, said = bench.communicate(timeout=PATIENCE_S / 2)  # less than its own deadlines
        finally:
            bench.terminate()  # a kill would leave what it has started
            bench.wait(PATIENCE_S)
    assert bench.returncode == 1
    told = f"ringlog: {name} (process {victim}) was ended by signal 9 (Killed); "
    assert said.decode().splitlines()[-1].startswith(told)
    assert said.count(b" (process ") == 1, "those that were ended behind it are not named"
    assert b"Traceback" not in said
    until(lambda: not any(map(command_line, started)), "all have ended")
    assert not list(tmp_path.iterdir())
