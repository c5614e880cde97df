"""Tests for the server's startup and shutdown sequence, with a fake core."""

import errno
import logging
import os
import signal
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from ringlog.broker import server as server_module
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.runtime.interface import Core
from ringlog.broker.server import Server
from ringlog.client.errors import BrokerStopping, StorageFailed
from ringlog.registry.errors import RegistryUnreachable
from ringlog.storage.errors import LogDirFailed, StorageError
from tests.unit.broker.socket_bench import TIMEOUT_S, is_closed_by_peer


class ServerHarness:
    """A server that runs on the test's thread and calls `then` once it is ready."""

    def __init__(self, folder: Path, stop_timeout_ms: int = 20_000) -> None:
        self.ready = folder / "ready"
        self.config = BrokerConfig(
            listen="127.0.0.1:0", data_dir=str(folder / "data"), ready_file=str(self.ready),
            stop_timeout_ms=stop_timeout_ms,
        )  # fmt: skip
        self.lines: list[str] = []
        self.core = mock.Mock(Core, handlers=dict)
        self.core.start.side_effect = self._start
        self.core.stop.side_effect = lambda on_done: on_done()
        self.server = Server(
            self.config, build_core=lambda _: self.core, announce=self.lines.append
        )
        self.then: Callable[[], object] = self.server.request_stop

    def _start(self, on_done: Callable[[Exception | None], None]) -> None:
        assert not self.ready.exists()
        on_done(None)
        self.then()


def descriptors() -> Counter[Path]:
    return Counter(each.readlink() for each in Path("/proc/self/fd").iterdir() if each.is_symlink())


@pytest.fixture(autouse=True)
def nothing_is_left() -> Iterator[None]:
    threads, before = set(threading.enumerate()), descriptors()
    yield
    for thread in set(threading.enumerate()) - threads:
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()
    assert descriptors() <= before


def test_server_closes_files_that_the_core_left_open(tmp_path: Path) -> None:
    def serving() -> None:
        assert harness.server._data is not None
        harness.server._data.directory.open("segment", create=True)
        harness.server.request_stop()

    harness = ServerHarness(tmp_path)
    harness.then = serving
    assert harness.server.serve() == 0
    assert not any(path.is_relative_to(tmp_path) for path in descriptors())


def test_server_announces_readiness_and_stops_the_core_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def serving() -> None:
        assert harness.ready.read_text() == f"{harness.server.endpoint}\n"
        harness.server.request_stop()
        harness.server.request_stop()

    def stop(on_done: Callable[[], None]) -> None:
        assert not harness.ready.exists()
        assert harness.server._dispatcher is not None
        assert harness.server._dispatcher.stopping
        on_done()

    caplog.set_level(logging.INFO, server_module.__name__)
    harness = ServerHarness(tmp_path)
    harness.ready.write_text("of a broker that was killed")
    harness.then, harness.core.stop.side_effect = serving, stop
    assert (harness.server.serve(), harness.server.failure) == (0, None)
    directory, policy, address = harness.lines
    assert harness.config.data_dir in directory
    assert "flush policy" in policy
    assert address == f"listening on {harness.server.endpoint}"
    assert caplog.messages[-2:] == ["stopping", "stopped"]
    assert (harness.core.stop.call_count, harness.core.abandon.call_count) == (1, 0)


def test_startup_that_finishes_during_shutdown_announces_nothing(tmp_path: Path) -> None:
    harness = ServerHarness(tmp_path)
    harness.core.start.side_effect = lambda _: harness.server.request_stop()
    harness.core.stop.side_effect = lambda done: (
        harness.core.start.call_args.args[0](None),
        done(),
    )
    assert (harness.server.serve(), harness.lines) == (0, [])


def test_core_startup_error_becomes_the_server_failure(tmp_path: Path) -> None:
    harness = ServerHarness(tmp_path)
    harness.core.start.side_effect = lambda on_done: on_done(KeyError("bug"))
    with pytest.raises(KeyError):
        harness.server.start()
    assert (harness.server.wait(), harness.lines, harness.core.abandon.call_count) == (1, [], 0)


def test_data_directory_stays_locked_until_shutdown(tmp_path: Path) -> None:
    harness = ServerHarness(tmp_path)
    harness.then = lambda: None
    assert harness.server.start() == harness.server.endpoint
    try:
        with pytest.raises(TimeoutError):
            harness.server.wait(0)
        with pytest.raises(StorageError):
            ServerHarness(tmp_path).server.start()
        assert harness.ready.exists(), "the file is the first one's"
    finally:
        assert harness.server.stop() == 0
    assert ServerHarness(tmp_path).server.serve() == 0


@pytest.mark.parametrize("error", [KeyError("bug"), StorageFailed("no disk", hint="get one")])
def test_first_fatal_error_fails_all_pending_requests(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, error: Exception
) -> None:
    def fail() -> None:
        harness.server.fatal(error)
        harness.server.fatal(ValueError("a second"))
        harness.server.request_stop()

    harness = ServerHarness(tmp_path)
    harness.then = fail
    assert (harness.server.serve(), harness.server.failure) == (1, error)
    (call,) = harness.core.abandon.mock_calls
    assert isinstance(call.args[0], StorageFailed)
    assert (harness.core.stop.call_count, harness.ready.exists()) == (0, False)
    assert ("please report it" in caplog.text) == isinstance(error, KeyError)


def test_server_exits_after_a_second_core_failure(tmp_path: Path) -> None:
    harness = ServerHarness(tmp_path)
    harness.core.stop.side_effect, harness.core.abandon.side_effect = None, KeyError("again")
    harness.then = lambda: harness.server.fatal(ValueError("first"))
    assert (harness.server.serve(), str(harness.server.failure)) == (1, "first")


def test_hung_shutdown_is_aborted(tmp_path: Path) -> None:
    harness = ServerHarness(tmp_path, stop_timeout_ms=100)
    harness.core.stop.side_effect = None
    assert harness.server.serve() == 1
    assert "stop_timeout_ms = 100" in str(harness.server.failure)
    assert isinstance(harness.core.abandon.call_args.args[0], BrokerStopping)


def refuse_opens(monkeypatch: pytest.MonkeyPatch, name: str, while_: Callable[[], bool]) -> None:
    """Make opening files with this name fail for lack of file descriptors."""
    real = os.open

    def opening(path: str, flags: int, mode: int = 0o777) -> int:
        if path.endswith(name) and while_():
            raise OSError(errno.EMFILE, "Too many open files")
        return real(path, flags, mode)

    monkeypatch.setattr(os, "open", opening)


@pytest.mark.parametrize("name", ["durable-marks", "ready.tmp"])
def test_startup_out_of_descriptors_closes_excess_connections_and_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    harness = ServerHarness(tmp_path)
    monkeypatch.setattr(server_module, "connection_cap", lambda *_: 0)
    tries = iter(range(TIMEOUT_S * 1000))
    with socket.socket() as stranger:

        def is_held() -> bool:
            assert harness.server.endpoint is not None
            stranger.connect_ex((harness.server.endpoint.host, harness.server.endpoint.port))
            return next(tries) == 0 or not is_closed_by_peer(stranger)

        refuse_opens(monkeypatch, name, is_held)
        assert harness.server.serve() == 0
    assert harness.server._reactor.connections.refused == 1


def test_stop_aborts_a_startup_waiting_for_a_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = ServerHarness(tmp_path)
    tries = iter(range(100))
    refuse_opens(monkeypatch, "durable-marks", lambda: next(tries) >= 0)
    harness.server.request_stop()
    assert harness.server.serve() == 1
    assert isinstance(harness.server.failure, LogDirFailed)


def test_worker_waits_for_a_descriptor_until_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = ServerHarness(tmp_path)
    tries: list[None] = []

    def stop_at_the_third() -> bool:
        tries.append(None)
        if len(tries) == 3:
            harness.server.request_stop()
        return len(tries) < TIMEOUT_S * 1000

    def open_one() -> None:
        directory = harness.server._directory
        assert directory is not None
        harness.server._workers.run(
            lambda: directory.open("wanted", create=True), lambda *_: harness.server.request_stop()
        )

    refuse_opens(monkeypatch, "wanted", stop_at_the_third)
    harness.then = open_one
    assert harness.server.serve() == 0
    assert 3 <= len(tries) < TIMEOUT_S * 1000


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """Mock every process-wide side effect of `run`."""
    stand_in = mock.Mock()
    for name in (
        "os._exit", "gc.freeze", "sys.setswitchinterval", "logging.basicConfig", "threading.Timer",
        "ringlog.broker.server.limit_arenas", "faulthandler.dump_traceback_later", "signal.alarm",
        "ringlog.broker.server.handle_signals", "ringlog.broker.runtime.stdio.install",
        "ringlog.broker.runtime.stdio.drain", "signal.getsignal",
    ):  # fmt: skip
        monkeypatch.setattr(name, getattr(stand_in, name.rpartition(".")[2]))
    return stand_in


@pytest.mark.parametrize(("second", "exits"), [(signal.SIGHUP, []), (signal.SIGINT, [(130,)])])
def test_first_signal_stops_cleanly_and_second_exits_unless_it_is_sighup(
    tmp_path: Path,
    process: mock.Mock,
    capsys: pytest.CaptureFixture[str],
    second: int,
    exits: list[tuple[int]],
) -> None:
    def send_signals(_address: str) -> None:
        numbers, handler = process.handle_signals.call_args.args
        for number in (signal.SIGTERM, second):
            assert number in numbers
            handler(number)

    config = BrokerConfig(listen="127.0.0.1:0", data_dir=str(tmp_path))
    with mock.patch("ringlog.broker.server.ReadyFile.announce", side_effect=send_signals):
        assert server_module.run(config) == 0
    assert [call.args for call in process._exit.mock_calls] == exits
    assert "listening on 127.0.0.1:" in capsys.readouterr().out
    assert process.basicConfig.call_args.kwargs["level"] == "INFO"
    wait_s, give_up = process.Timer.call_args.args
    assert wait_s * 1000 > config.stop_timeout_ms
    assert process.Timer().daemon is process.Timer().start.called is True
    assert process.dump_traceback_later.call_args.args[0] > wait_s
    assert process.alarm.call_args.args[0] > process.dump_traceback_later.call_args.args[0]
    assert process.drain.call_count == len(exits)
    give_up()
    assert process.mock_calls[-2:] == [mock.call.drain(), mock.call._exit(1)]


@pytest.mark.parametrize("end", [Server.request_stop, lambda server: server.fatal(KeyError())])
def test_forced_exit_is_armed_by_the_caller_not_the_reactor(
    tmp_path: Path, end: Callable[[Server], None]
) -> None:
    harness = ServerHarness(tmp_path)
    harness.server._give_up = give_up = mock.Mock()
    end(harness.server)
    armed = give_up.call_count
    harness.server.serve()
    assert (armed, give_up.call_count) == (1, 1)


def test_run_freezes_the_garbage_collector_before_exit(tmp_path: Path, process: mock.Mock) -> None:
    with mock.patch.object(server_module, "Server") as server:
        server().serve, server().failure = process.serve, None
        server_module.run(BrokerConfig(listen="127.0.0.1:0", data_dir=str(tmp_path)))
    assert process.mock_calls[-2:] == [mock.call.serve(), mock.call.freeze()]


def test_failed_run_prints_one_error_line(
    tmp_path: Path, process: mock.Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    error = StorageFailed("no disk", hint="get one")
    with mock.patch.object(server_module, "open_data", side_effect=error):
        assert server_module.run(BrokerConfig(data_dir=str(tmp_path))) == 1
    assert capsys.readouterr().err == "ringlog broker: no disk; get one\n"


@pytest.mark.parametrize(("is_stopped", "code"), [(True, 0), (False, 1)])
def test_unavailable_registry_is_not_a_failure_after_a_stop_request(
    tmp_path: Path, is_stopped: bool, code: int
) -> None:
    harness = ServerHarness(tmp_path)
    if is_stopped:
        harness.server.request_stop()
    with mock.patch.object(server_module, "open_registry", side_effect=RegistryUnreachable("away")):
        assert harness.server.serve() == code


def test_callback_exception_is_fatal_and_closes_the_registry(tmp_path: Path) -> None:
    harness = ServerHarness(tmp_path)
    harness.core.stop.side_effect = KeyError("bug")
    with mock.patch.object(server_module, "open_registry") as open_registry:
        assert harness.server.serve() == 1
    harness.core.abandon.assert_called_once()
    open_registry().close.assert_called_once()
