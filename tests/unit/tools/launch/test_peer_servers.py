"""Tests of finding and starting other brokers."""

from pathlib import Path

import pytest

from ringlog.tools.launch.downloads import find
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.peer_servers import Server
from ringlog.tools.launch.ports import free_port


def test_virtual_environment_is_searched_before_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, other = tmp_path / "own" / "nats-server", tmp_path / "other" / "nats-server"
    for program in (own, other):
        program.parent.mkdir()
        program.touch(0o700)
    monkeypatch.setattr("sys.executable", str(own.with_name("python")))
    monkeypatch.setenv("PATH", str(other.parent))
    assert find("nats-server") == str(own)
    own.rename(own.with_name("away"))
    assert find("nats-server") == str(other)
    other.unlink()
    assert find("nats-server") is None


def test_server_that_exits_is_reported_with_its_log(tmp_path):
    server = Server(tmp_path, ["sh", "-c", "echo bad setting; exit 3"], free_port())
    with pytest.raises(ProcessFailed, match="sh exited with code 3") as raised:
        server.start()
    assert raised.value.hint == "last log line: bad setting"
