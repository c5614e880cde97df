"""Tests of finding the executables of other brokers."""

from pathlib import Path

import pytest

from ringlog.tools.bench import nats_peer, peers
from ringlog.tools.bench.programs import find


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
    own.touch(0o700)
    assert "no nats-server" not in peers.missing().get(nats_peer.NAME, "")
