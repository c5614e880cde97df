"""Tests of how `cluster local` reports servers that exit, and when it exits itself."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest

from ringlog.tools.launch.cluster_command import ClusterRun
from ringlog.tools.launch.local_cluster import BrokerPlace, LocalBroker, LocalCluster
from ringlog.tools.launch.zookeeper_server import ZooKeeperServer


class Process:
    """A fake `subprocess.Popen` that supports only `pid` and `poll`."""

    pid = 4711

    def __init__(self) -> None:
        self.code: int | None = None

    def poll(self) -> int | None:
        return self.code


class Server:
    """A fake of the ZooKeeper server that `cluster local` starts."""

    is_running = True
    pid = 4712
    port, folder = 1, Path("zk")

    def log(self) -> str:
        return "out of memory"


class World:
    """A fake one-broker cluster that runs one scripted event per polling interval."""

    def __init__(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        place = BrokerPlace(1, "127.0.0.1:1", "127.0.0.1:2", tmp_path, "zk:1")
        self.broker = LocalBroker(place, {}, [])
        self.process = Process()
        self.broker._process = cast("subprocess.Popen[bytes]", self.process)
        self.brokers = [self.broker]
        self.taken: list[str] = []
        self.happens: list[Callable[[], None]] = []
        self.run = ClusterRun(tmp_path, 1, 1)
        monkeypatch.setattr(time, "sleep", self._sleep)

    def _sleep(self, _seconds: float) -> None:
        if not self.happens:
            raise KeyboardInterrupt
        self.happens.pop(0)()

    def died(self) -> list[LocalBroker]:
        return [self.broker] if self.process.code is not None else []

    def taken_ports(self) -> list[str]:
        return self.taken

    def end(self, code: int) -> Callable[[], None]:
        def ends() -> None:
            self.process.code = code

        return ends

    def watch(self) -> None:
        self.run._watch(cast("LocalCluster", self))


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    return World(tmp_path, monkeypatch)


def test_clean_broker_shutdown_is_not_a_crash(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    world.happens = [world.end(0)]
    world.watch()
    output = capsys.readouterr().err.splitlines()
    assert output[0].startswith(
        "broker 1 stopped cleanly; restart it with: ringlog broker --listen "
    )
    assert " --id 1 " in output[0]
    assert output[1:] == ["no broker is running any more; exiting"]
    assert not world.run.has_crashes


def test_killed_broker_is_reported_as_a_crash(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    world.happens = [world.end(-9)]
    world.watch()
    assert "error: broker 1 died: signal 9\n" in capsys.readouterr().err
    assert world.run.has_crashes


def test_zookeeper_keeps_running_for_manually_restarted_brokers(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server()
    world.run._zookeeper = cast("ZooKeeperServer", server)
    world.happens = [world.end(0), lambda: None]
    with pytest.raises(KeyboardInterrupt):
        world.watch()
    output = capsys.readouterr().err
    assert output.count("ZooKeeper keeps running so that you can restart them; press Ctrl-C") == 1
    server.is_running = False
    world.watch()
    output = capsys.readouterr().err
    assert "error: ZooKeeper died; last log lines:\nout of memory" in output
    assert output.endswith("no broker is running any more; exiting\n")
    assert world.run.has_crashes


def test_keeps_running_while_another_process_uses_a_broker_address(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    world.taken = ["127.0.0.1:1"]
    world.happens = [world.end(0), lambda: None, world.taken.clear]
    world.watch()
    output = capsys.readouterr().err
    assert output.count("another process is listening on 127.0.0.1:1; press Ctrl-C") == 1
    assert world.happens == []


def test_log_excludes_output_of_earlier_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = LocalBroker(BrokerPlace(1, "h:1", "h:2", tmp_path, "zk:1"), {}, [])
    broker.log_path.write_text("the run before\n")
    monkeypatch.setattr(subprocess, "Popen", lambda *_arguments, **_named: Process())
    broker.spawn()
    assert broker.log() == ""
    with broker.log_path.open("a") as log:
        log.write("this run\n")
    assert broker.log() == "this run"
