"""The broker as a process: signal handling, exit codes and output."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.framing import ResponseHeader
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import WAIT_TIMEOUT_S
from tests.fixtures.wire_client import WireClient
from tests.unit.broker.runtime.test_stdio import full_pipe

PROGRAM = """
import json, os, sys
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker import server
if "HANG_STOP" in os.environ:
    from ringlog.broker.core import BrokerCore
    BrokerCore.stop = lambda self, on_done: None
if "STICK" in os.environ:
    import ctypes, signal
    def stick(self, error):
        # Simulate a blocking disk call that signals cannot interrupt.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGINT])
        print("listening on nothing", flush=True)
        if os.environ["STICK"] == "fatal":
            self.fatal(OSError("planted EIO"))
        ctypes.CDLL(None).sleep(600)
    server.Server._core_started = stick
    server.LAST_REPLIES_MS = 0
if "LOG_AT_START" in os.environ:
    import logging, threading, warnings
    def log_at_start(self, error, real=server.Server._core_started):
        logging.warning("a line")
        warnings.warn("a warning")
        thread = threading.Thread(target=lambda: 1 / 0)
        thread.start()
        thread.join()
        real(self, error)
    server.Server._core_started = log_at_start
if "BREAK_SYNC" in os.environ:
    from ringlog.storage.errors import LogDirFailed
    from ringlog.storage.fs.local import RealFile
    def sync(self, real=RealFile.sync):
        if self.name.endswith(".log") and os.path.exists(os.environ["BREAK_SYNC"]):
            raise LogDirFailed(f"{self.name}: planted EIO", hint="check the disk")
        real(self)
    RealFile.sync = sync
sys.exit(server.run(BrokerConfig(**json.loads(sys.argv[1]))))
"""


class PipedServer:
    """`server.run` in a child process, with its standard output and error on separate pipes.

    `ringlog.tools.launch` cannot be used here: it writes both to one log file, and these tests
    check each stream, also when nobody reads it.
    """

    def __init__(self, directory: Path, *, environment: dict[str, str] | None = None,
                 stderr: int = subprocess.PIPE, **settings: object) -> None:  # fmt: skip
        values = {"listen": "127.0.0.1:0", "data_dir": str(directory / "data"), **settings}
        self.process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, json.dumps(values)],
            cwd=ROOT,
            env={**os.environ, **(environment or {})},
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        )

    def endpoint(self) -> str:
        """Wait until the broker is listening, and return the address that it printed."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if line.startswith("listening on "):
                return line.removeprefix("listening on ").strip()
        raise AssertionError(f"the broker exited: {self.end()}")

    def end(self) -> tuple[int, str]:
        """Wait for the process to exit, and return its exit code and standard error."""
        try:
            _, stderr = self.process.communicate(timeout=WAIT_TIMEOUT_S)
        finally:
            if self.process.poll() is None:
                self.process.kill()
        return self.process.returncode, stderr


@pytest.mark.usefixtures("no_ignored_signals")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_stops_broker_gracefully_with_exit_code_0(tmp_path: Path, number: int) -> None:
    broker = PipedServer(tmp_path)
    with WireClient(broker.endpoint()) as client:
        client.create_topic("orders")
        broker.process.send_signal(number)
        code, stderr = broker.end()
    assert code == 0, stderr
    assert "Traceback" not in stderr
    # Standard error has only log lines, and no final error message.
    assert "ringlog broker:" not in stderr


@pytest.mark.usefixtures("no_ignored_signals")
def test_repeated_sighup_does_not_force_exit(
    tmp_path: Path,
) -> None:
    broker = PipedServer(tmp_path, environment={"HANG_STOP": "1"}, stop_timeout_ms=1_000)
    broker.endpoint()
    broker.process.send_signal(signal.SIGHUP)
    wait_for_stop(broker)
    broker.process.send_signal(signal.SIGHUP)
    code, stderr = broker.end()
    assert (code, "the stop took longer" in stderr) == (1, True)


def test_sighup_stays_ignored_under_nohup(tmp_path: Path) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        broker = PipedServer(tmp_path)
    finally:
        signal.signal(signal.SIGHUP, before)
    with WireClient(broker.endpoint()) as client:
        broker.process.send_signal(signal.SIGHUP)
        client.create_topic("orders")
    broker.process.terminate()
    assert broker.end()[0] == 0


def test_startup_output(tmp_path: Path) -> None:
    broker = PipedServer(tmp_path)
    assert broker.process.stdout is not None
    lines = [broker.process.stdout.readline().strip() for _ in range(3)]
    assert lines[0] == f"data directory {tmp_path / 'data'}"
    assert "flush policy majority" in lines[1]
    endpoint = parse_endpoint(lines[2].removeprefix("listening on "), listener=True)
    assert endpoint.host == "127.0.0.1"
    broker.process.terminate()
    assert broker.end()[0] == 0


def test_second_signal_exits_immediately(tmp_path: Path) -> None:
    broker = PipedServer(tmp_path, environment={"HANG_STOP": "1"})
    broker.endpoint()
    broker.process.terminate()
    wait_for_stop(broker)
    broker.process.send_signal(signal.SIGINT)
    assert broker.end()[0] == 128 + signal.SIGINT


def test_broker_serves_and_stops_cleanly_with_blocked_stderr(tmp_path: Path) -> None:
    with full_pipe() as (_, unread):
        broker = PipedServer(tmp_path, environment={"LOG_AT_START": "1"}, stderr=unread.fileno())
        with WireClient(broker.endpoint()) as client:
            client.create_topic("orders")
        broker.process.terminate()
        assert broker.end()[0] == 0


def test_stop_with_stuck_reactor_forces_exit_and_reports_it(tmp_path: Path) -> None:
    broker = PipedServer(tmp_path, environment={"STICK": "1"}, stop_timeout_ms=100)
    broker.endpoint()
    broker.process.terminate()
    code, stderr = broker.end()
    assert (code, "ended by force" in stderr) == (1, True)


def test_fatal_error_with_stuck_reactor_exits_and_reports_it(tmp_path: Path) -> None:
    broker = PipedServer(tmp_path, environment={"STICK": "fatal"}, stop_timeout_ms=100)
    code, stderr = broker.end()
    assert (code, stderr.splitlines()[-1]) == (1, "ringlog broker: planted EIO")


def test_second_signal_exits_with_stuck_reactor_and_blocked_stderr(tmp_path: Path) -> None:
    with full_pipe() as (_, unread):
        environment = {"STICK": "1", "LOG_AT_START": "1"}
        broker = PipedServer(tmp_path, environment=environment, stderr=unread.fileno())
        broker.endpoint()
        broker.process.terminate()
        broker.process.send_signal(signal.SIGINT)
        assert broker.end()[0] - 128 in {signal.SIGINT, signal.SIGTERM}


def wait_for_stop(broker: PipedServer) -> None:
    """Read the broker's log until it reports that it is stopping."""
    assert broker.process.stderr is not None
    for line in broker.process.stderr:
        if line.endswith("stopping\n"):
            break


def test_failed_flush_exits_1_with_cause_and_hint(tmp_path: Path) -> None:
    broken_from_now_on = tmp_path / "broken"
    broker = PipedServer(tmp_path, environment={"BREAK_SYNC": str(broken_from_now_on)})
    with WireClient(broker.endpoint()) as client:
        client.create_topic("orders")
        broken_from_now_on.touch()
        request = m.ProduceRequest(-1, 10_000, [m.ProducePartition("orders", b"", 0)])
        client.send(m.ApiKey.PRODUCE, request, [batch()])
        header, _ = client.receive()
        code, stderr = broker.end()
    assert response_error_code(header) == ErrorCode.STORAGE_FAILED
    assert code == 1
    last = stderr.strip().splitlines()[-1]
    assert last.startswith("ringlog broker: ")
    assert "planted EIO" in last
    assert "check the disk" in last


def response_error_code(header: ResponseHeader) -> int:
    """Return the error code of a single-batch produce response, at request or batch level."""
    if header.error is not None:
        return header.error.code
    (result,) = msgspec.msgpack.decode(header.body, type=m.ProduceResponse).results
    assert result.error is not None
    return result.error.code


def batch() -> bytes:
    return encode_batch([b"x"], timestamps=time.time_ns() // 1_000_000)


def test_failed_start_prints_one_line_with_hint(tmp_path: Path) -> None:
    # 192.0.2.1 is reserved for documentation, so it is never a local address.
    code, stderr = PipedServer(tmp_path, listen="192.0.2.1:5555", insecure=True).end()
    assert code == 1
    (line,) = stderr.strip().splitlines()
    assert "cannot listen on 192.0.2.1:5555" in line
    assert "; " in line


def test_second_process_cannot_use_locked_data_directory(tmp_path: Path) -> None:
    first = PipedServer(tmp_path)
    first.endpoint()
    code, stderr = PipedServer(tmp_path).end()
    assert code == 1
    assert str(first.process.pid) in stderr
    first.process.kill()
    first.end()
    # A killed broker leaves no lock behind.
    second = PipedServer(tmp_path)
    second.endpoint()
    second.process.terminate()
    assert second.end()[0] == 0
