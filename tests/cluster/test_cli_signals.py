"""Commands that are ended by a signal stop their child processes and release their resources."""

import os
import signal
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from ringlog.client import Admin
from ringlog.tools.launch.signals import DUPLICATE_WINDOW_S
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker, command, environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.usefixtures("no_ignored_signals")


def by_terminal(program: subprocess.Popen[bytes]) -> None:
    """Send SIGINT to the process group, as Ctrl-C in a terminal does."""
    os.killpg(program.pid, signal.SIGINT)


def by_timeout(program: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM to the process and then to its group, as `timeout` does."""
    program.send_signal(signal.SIGTERM)
    os.killpg(program.pid, signal.SIGTERM)


def by_hangup(program: subprocess.Popen[bytes]) -> None:
    """Send SIGHUP to the process group, as closing the terminal does."""
    os.killpg(program.pid, signal.SIGHUP)


def started(*arguments: str | Path) -> subprocess.Popen[bytes]:
    """Start a `ringlog` command in a new process session."""
    return subprocess.Popen(
        command(*arguments),
        cwd=ROOT,
        env=environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )


def processes_at(folder: Path) -> list[str]:
    """Return the command lines of all processes that have `folder` in their arguments."""
    found = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = entry.read_bytes().replace(b"\0", b" ").decode()
        except OSError:  # the process has just exited
            continue
        if str(folder) in line:
            found.append(line)
    return found


def by_double_ctrl_c(program: subprocess.Popen[bytes]) -> None:
    """Press Ctrl-C twice, far enough apart that the second is not ignored as a duplicate."""
    by_terminal(program)
    threading.Event().wait(1.5 * DUPLICATE_WINDOW_S)
    if program.poll() is None:
        by_terminal(program)


@pytest.mark.parametrize(
    ("end", "code"),
    [(by_terminal, 130), (by_timeout, 143), (by_hangup, 129), (by_double_ctrl_c, 130)],
)
def test_interrupted_benchmark_leaves_no_processes_or_data(
    end: Callable[[subprocess.Popen[bytes]], None], code: int, tmp_path: Path
) -> None:
    program = started("bench", "produce", "--records", "1024", "--value-bytes", "0",
                      "--runs", "1000000", "--data-dir", tmp_path)  # fmt: skip
    until(lambda: list(tmp_path.glob("*/raw.log")))  # written by the baseline, which starts last
    assert processes_at(tmp_path)
    end(program)
    _, stderr = program.communicate(timeout=WAIT_TIMEOUT_S)
    assert stderr.strip() == b""
    # The second Ctrl-C may arrive during interpreter shutdown and kill the process. A shell reports
    # that as 130 too.
    killed = -signal.SIGINT if end is by_double_ctrl_c else code
    assert program.returncode in {code, killed}
    assert not processes_at(tmp_path)
    assert not list(tmp_path.iterdir())


def test_consumer_leaves_its_group_on_sigterm(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("orders")
        program = started("consume", "orders", "--group", "billing", "--ack", "-b", broker.address)
        until(lambda: admin.list_groups() and admin.describe_group("billing").members)
        program.send_signal(signal.SIGTERM)
        program.communicate(timeout=WAIT_TIMEOUT_S)
        assert program.returncode == 143
        assert admin.describe_group("billing").members == ()


def test_second_ctrl_c_ends_soak_while_fault_command_runs(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        begun = tmp_path / "begun"
        fault = f"touch {begun}; tail -f {begun}; true"  # two processes that never exit
        program = started("soak", "-b", broker.address, "--fault", fault, "--fault-every", "0.1")
        until(begun.exists)
        by_terminal(program)
        assert program.stderr is not None
        lines = [program.stderr.readline().decode() for _ in range(2)]
        assert lines[0].startswith("interrupted: ")
        assert lines[1].endswith(f"for this command to finish: {fault}\n")
        by_terminal(program)
        program.communicate(timeout=WAIT_TIMEOUT_S)
        assert program.returncode == 130
        until(lambda: not [line for line in processes_at(tmp_path) if "tail" in line])


def test_second_ctrl_c_ends_produce_while_broker_hangs(tmp_path: Path) -> None:
    """After the first Ctrl-C, the command reports that it is waiting for in-flight records."""
    with CliBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("orders")
        program = started("produce", "orders", "-b", broker.address)
        assert program.stdin is not None
        program.stdin.write(b"one\n")
        program.stdin.flush()
        until(lambda: admin.describe_topic("orders").partitions[0].high_watermark == 1)
        broker.signal(signal.SIGSTOP)
        try:
            # Write more than the pipe buffer holds, so that some records are in flight.
            program.stdin.write((b"two" * 300 + b"\n") * 1_000)
            program.stdin.flush()
            by_double_ctrl_c(program)
            _, err = program.communicate(timeout=WAIT_TIMEOUT_S)
            assert program.returncode == 130
            assert b"; interrupt again to exit immediately\n" in err
            assert (
                b"the first 1 records are stored; resume at record 2; that record and later ones"
                in err
            )
        finally:
            broker.signal(signal.SIGCONT)
