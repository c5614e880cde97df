"""`tools/zookeeper` runs a server in the foreground and stops it on exit."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ringlog.tools.launch.ports import free_port
from ringlog.tools.launch.zookeeper_server import ZooKeeperServer
from tests.fixtures.paths import ROOT
from tests.fixtures.software import ZOOKEEPER, needs
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import ZooKeeperProcess

pytestmark = needs(*ZOOKEEPER)


@contextmanager
def script(*arguments: str | Path) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(
        [ROOT / "tools/zookeeper", *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=WAIT_TIMEOUT_S)


def text_of(process: subprocess.Popen[str]) -> str:
    """Wait until the server is ready, and return the script's start-up output."""
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if line.startswith("Press Ctrl-C"):
            break
    return "".join(lines)


def server_in(text: str) -> int:
    """Extract the server's process id from the start-up output."""
    words = text.splitlines()[0].split()
    assert words[:3] == ["ZooKeeper", "serves", "on"], words
    return int(words[-1])


def runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.usefixtures("no_ignored_signals")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_stops_the_server_and_exits_0(tmp_path: Path, number: signal.Signals) -> None:
    port = free_port()
    with script("--port", str(port), "--data-dir", tmp_path / "zookeeper") as process:
        text = text_of(process)
        until(ZooKeeperServer(tmp_path, port=port).serves)
        process.send_signal(number)
        _, stderr = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert (process.returncode, stderr) == (0, "")
    assert f"--zookeeper 127.0.0.1:{port}" in text
    assert str(tmp_path / "zookeeper/zookeeper.log") in text
    assert not runs(server_in(text))


def test_repeated_signals_during_shutdown_leave_no_server_running(tmp_path: Path) -> None:
    with script("--port", str(free_port()), "--data-dir", tmp_path) as process:
        pid = server_in(text_of(process))
        for _ in range(20):
            process.send_signal(signal.SIGINT)
        process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode in {0, 130}, "a repeated signal may force the exit"
    assert not runs(pid)


def test_server_crash_exits_1_and_shows_its_log(tmp_path: Path) -> None:
    with script("--port", str(free_port()), "--data-dir", tmp_path) as process:
        os.kill(server_in(text_of(process)), signal.SIGKILL)
        _, stderr = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode == 1
    assert "error: ZooKeeper exited unexpectedly" in stderr
    assert (tmp_path / "zookeeper.log").read_text().splitlines()[-1] in stderr
    assert "Traceback" not in stderr


def test_port_in_use_prints_error_and_hint(
    tmp_path: Path, shared_zookeeper: ZooKeeperProcess
) -> None:
    with script("--port", str(shared_zookeeper.port), "--data-dir", tmp_path) as process:
        _, stderr = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode == 1
    assert (
        stderr
        == f"error: address already in use: {shared_zookeeper.address}\nhint: choose another port\n"
    )


@pytest.mark.parametrize("port", ["0", "65536", "x"])
def test_invalid_port_is_rejected(tmp_path: Path, port: str) -> None:
    with script("--port", port, "--data-dir", tmp_path) as process:
        _, stderr = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode == 2
    assert "argument --port" in stderr
