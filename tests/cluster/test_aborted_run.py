"""Killing a pytest run also kills the brokers that it started (see tests/conftest.py)."""

import contextlib
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

from tests.fixtures.paths import ROOT

WAIT_TIMEOUT_S = 30
WAITS_WITH_A_BROKER = """
import sys, time, pytest
from ringlog.tools.launch.broker_process import BrokerProcess

@pytest.mark.cluster
def test_waits(tmp_path):
    broker = BrokerProcess(tmp_path)
    broker.start()
    print(broker.pid, file=sys.stderr, flush=True)
    time.sleep(60)
"""


def test_broker_exits_when_pytest_is_killed(tmp_path: Path) -> None:
    waiting = tmp_path / "test_waiting.py"
    waiting.write_text(WAITS_WITH_A_BROKER)
    options = ["-s", "-c", "setup.cfg", "-p", "tests.conftest", "--basetemp", str(tmp_path / "run")]
    with subprocess.Popen(
        [sys.executable, "-m", "pytest", *options, str(waiting)],
        cwd=ROOT,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    ) as run:
        assert run.stderr is not None
        broker = os.pidfd_open(int(run.stderr.readline()))
        run.kill()
    try:
        assert select.select([broker], [], [], WAIT_TIMEOUT_S)[0]
    finally:
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(broker, signal.SIGKILL)
        os.close(broker)
