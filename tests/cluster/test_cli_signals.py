"""Commands that a signal ends take along what they have started, and what they hold."""

import os
import signal
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from ringlog.client import Admin
from ringlog.tools.launch.signals import SAME_S
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker, command, environment
from tests.fixtures.waiting import PATIENCE_S, until

pytestmark = pytest.mark.usefixtures("no_ignored_signals")


def by_terminal(program: "subprocess.Popen[bytes]") -> None:
    """Ctrl-C, which all processes of a terminal get."""
    os.killpg(program.pid, signal.SIGINT)


def by_timeout(program: "subprocess.Popen[bytes]") -> None:
    """As `timeout` does: to the process, and again to all of its group."""
    program.send_signal(signal.SIGTERM)
    os.killpg(program.pid, signal.SIGTERM)


def by_hangup(program: "subprocess.Popen[bytes]") -> None:
    """The terminal is closed."""
    os.killpg(program.pid, signal.SIGHUP)


def started(*arguments: str | Path) -> "subprocess.Popen[bytes]":
    """A command in a session of its own."""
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
    """Command lines of processes that work in `folder`."""
    found = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = entry.read_bytes().replace(b"\0", b" ").decode()
        except OSError:  # it has ended since
            continue
        if str(folder) in line:
            found.append(line)
    return found


def by_somebody_who_insists(program: "subprocess.Popen[bytes]") -> None:
    """Ctrl-C, and again as soon as that counts as another one."""
    by_terminal(program)
    threading.Event().wait(1.5 * SAME_S)
    if program.poll() is None:
        by_terminal(program)


@pytest.mark.parametrize(
    ("end", "code"),
    [(by_terminal, 130), (by_timeout, 143), (by_hangup, 129), (by_somebody_who_insists, 130)],
)
def test_a_benchmark_leaves_neither_processes_nor_data(
    end: Callable[["subprocess.Popen[bytes]"], None], code: int, tmp_path: Path
) -> None:
    program = started("bench", "produce", "--records", "1024", "--value-bytes", "0",
                      "--runs", "1000000", "--data-dir", tmp_path)  # fmt: skip
    until(lambda: list(tmp_path.glob("*/raw.log")))  # of the yardstick's process: the last to begin
    assert processes_at(tmp_path)
    end(program)
    _, said = program.communicate(timeout=PATIENCE_S)
    assert said.strip() == b""
    # A second Ctrl-C may find only the interpreter's own end left, and kill it: 130 to a shell.
    killed = -signal.SIGINT if end is by_somebody_who_insists else code
    assert program.returncode in {code, killed}
    assert not processes_at(tmp_path)
    assert not list(tmp_path.iterdir())


def test_a_member_leaves_its_group_at_sigterm(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("orders")
        program = started("consume", "orders", "--group", "billing", "-b", broker.address)
        until(lambda: admin.list_groups() and admin.describe_group("billing").members)
        program.send_signal(signal.SIGTERM)
        program.communicate(timeout=PATIENCE_S)
        assert program.returncode == 143
        assert admin.describe_group("billing").members == ()


def test_the_second_ctrl_c_ends_a_soak_though_a_fault_still_runs(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        begun = tmp_path / "begun"
        fault = f"touch {begun}; tail -f {begun}; true"  # two processes that do not end
        program = started("soak", "-b", broker.address, "--fault", fault, "--fault-every", "0.1")
        until(begun.exists)
        by_terminal(program)
        assert program.stderr is not None
        lines = [program.stderr.readline().decode() for _ in range(2)]
        assert lines[0].startswith("interrupted: ")
        assert lines[1].endswith(f"for the end of: {fault}\n")
        by_terminal(program)
        program.communicate(timeout=PATIENCE_S)
        assert program.returncode == 130
        until(lambda: not [line for line in processes_at(tmp_path) if "tail" in line])


def test_the_second_ctrl_c_ends_a_command_whose_broker_hangs(tmp_path: Path) -> None:
    """The first one waits for the fate of what was sent, and says so."""
    with CliBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("orders")
        program = started("produce", "orders", "-b", broker.address)
        assert program.stdin is not None
        program.stdin.write(b"one\n")
        program.stdin.flush()
        until(lambda: admin.describe_topic("orders").partitions[0].high_watermark == 1)
        broker.signal(signal.SIGSTOP)
        try:
            # More than a pipe holds, so that some are on their way.
            program.stdin.write((b"two" * 300 + b"\n") * 1_000)
            program.stdin.flush()
            by_somebody_who_insists(program)
            _, err = program.communicate(timeout=PATIENCE_S)
            assert program.returncode == 130
            assert b"; again to end at once\n" in err
            assert b"the first 1 records are stored; resume at record 2, which may be" in err
        finally:
            broker.signal(signal.SIGCONT)
