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
        assert life.server._data is not None
        life.server._data.directory.open("segment", create=True)
        life.server.request_stop()

    life = ServerHarness(tmp_path)
    life.then = serving
    assert life.server.serve() == 0
    assert not any(path.is_relative_to(tmp_path) for path in descriptors())


def test_server_announces_readiness_and_stops_the_core_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def serving() -> None:
        assert life.ready.read_text() == f"{life.server.endpoint}\n"
        life.server.request_stop()
        life.server.request_stop()

    def stop(on_done: Callable[[], None]) -> None:
        assert not life.ready.exists()
        assert life.server._dispatcher is not None
        assert life.server._dispatcher.stopping
        on_done()

    caplog.set_level(logging.INFO, server_module.__name__)
    life = ServerHarness(tmp_path)
    life.ready.write_text("of a broker that was killed")
    life.then, life.core.stop.side_effect = serving, stop
    assert (life.server.serve(), life.server.failure) == (0, None)
    directory, policy, address = life.lines
    assert life.config.data_dir in directory
    assert "flush policy" in policy
    assert address == f"listening on {life.server.endpoint}"
    assert caplog.messages[-2:] == ["stopping", "stopped"]
    assert (life.core.stop.call_count, life.core.abandon.call_count) == (1, 0)


def test_startup_that_finishes_during_shutdown_announces_nothing(tmp_path: Path) -> None:
    life = ServerHarness(tmp_path)
    life.core.start.side_effect = lambda _: life.server.request_stop()
    life.core.stop.side_effect = lambda done: (life.core.start.call_args.args[0](None), done())
    assert (life.server.serve(), life.lines) == (0, [])


def test_core_startup_error_becomes_the_server_failure(tmp_path: Path) -> None:
    life = ServerHarness(tmp_path)
    life.core.start.side_effect = lambda on_done: on_done(KeyError("bug"))
    with pytest.raises(KeyError):
        life.server.start()
    assert (life.server.wait(), life.lines, life.core.abandon.call_count) == (1, [], 0)


def test_data_directory_stays_locked_until_shutdown(tmp_path: Path) -> None:
    life = ServerHarness(tmp_path)
    life.then = lambda: None
    assert life.server.start() == life.server.endpoint
    try:
        with pytest.raises(TimeoutError):
            life.server.wait(0)
        with pytest.raises(StorageError):
            ServerHarness(tmp_path).server.start()
        assert life.ready.exists(), "the file is the first one's"
    finally:
        assert life.server.stop() == 0
    assert ServerHarness(tmp_path).server.serve() == 0


@pytest.mark.parametrize("error", [KeyError("bug"), StorageFailed("no disk", hint="get one")])
def test_first_fatal_error_fails_all_pending_requests(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, error: Exception
) -> None:
    def fail() -> None:
        life.server.fatal(error)
        life.server.fatal(ValueError("a second"))
        life.server.request_stop()

    life = ServerHarness(tmp_path)
    life.then = fail
    assert (life.server.serve(), life.server.failure) == (1, error)
    (call,) = life.core.abandon.mock_calls
    assert isinstance(call.args[0], StorageFailed)
    assert (life.core.stop.call_count, life.ready.exists()) == (0, False)
    assert ("please report it" in caplog.text) == isinstance(error, KeyError)


def test_server_exits_after_a_second_core_failure(tmp_path: Path) -> None:
    life = ServerHarness(tmp_path)
    life.core.stop.side_effect, life.core.abandon.side_effect = None, KeyError("again")
    life.then = lambda: life.server.fatal(ValueError("first"))
    assert (life.server.serve(), str(life.server.failure)) == (1, "first")


def test_hung_shutdown_is_aborted(tmp_path: Path) -> None:
    life = ServerHarness(tmp_path, stop_timeout_ms=100)
    life.core.stop.side_effect = None
    assert life.server.serve() == 1
    assert "stop_timeout_ms = 100" in str(life.server.failure)
    assert isinstance(life.core.abandon.call_args.args[0], BrokerStopping)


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
    life = ServerHarness(tmp_path)
    monkeypatch.setattr(server_module, "connection_cap", lambda *_: 0)
    tries = iter(range(TIMEOUT_S * 1000))
    with socket.socket() as stranger:

        def is_held() -> bool:
            assert life.server.endpoint is not None
            stranger.connect_ex((life.server.endpoint.host, life.server.endpoint.port))
            return next(tries) == 0 or not is_closed_by_peer(stranger)

        refuse_opens(monkeypatch, name, is_held)
        assert life.server.serve() == 0
    assert life.server._reactor.connections.refused == 1


def test_stop_aborts_a_startup_waiting_for_a_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    life = ServerHarness(tmp_path)
    tries = iter(range(100))
    refuse_opens(monkeypatch, "durable-marks", lambda: next(tries) >= 0)
    life.server.request_stop()
    assert life.server.serve() == 1
    assert isinstance(life.server.failure, LogDirFailed)


def test_worker_waits_for_a_descriptor_until_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    life = ServerHarness(tmp_path)
    tries: list[None] = []

    def stop_at_the_third() -> bool:
        tries.append(None)
        if len(tries) == 3:
            life.server.request_stop()
        return len(tries) < TIMEOUT_S * 1000

    def open_one() -> None:
        directory = life.server._directory
        assert directory is not None
        life.server._workers.run(
            lambda: directory.open("wanted", create=True), lambda *_: life.server.request_stop()
        )

    refuse_opens(monkeypatch, "wanted", stop_at_the_third)
    life.then = open_one
    assert life.server.serve() == 0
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
    life = ServerHarness(tmp_path)
    life.server._give_up = give_up = mock.Mock()
    end(life.server)
    armed = give_up.call_count
    life.server.serve()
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
    life = ServerHarness(tmp_path)
    if is_stopped:
        life.server.request_stop()
    with mock.patch.object(server_module, "open_registry", side_effect=RegistryUnreachable("away")):
        assert life.server.serve() == code


def test_callback_exception_is_fatal_and_closes_the_registry(tmp_path: Path) -> None:
    life = ServerHarness(tmp_path)
    life.core.stop.side_effect = KeyError("bug")
    with mock.patch.object(server_module, "open_registry") as open_registry:
        assert life.server.serve() == 1
    life.core.abandon.assert_called_once()
    open_registry().close.assert_called_once()
