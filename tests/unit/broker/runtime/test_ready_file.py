"""Tests for creating, replacing and removing the ready file."""

from pathlib import Path

import pytest

from ringlog.broker.runtime.ready_file import ReadyFile


def test_file_contains_the_address_until_it_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "ready"
    ready = ReadyFile(str(path))
    ready.remove()
    (tmp_path / "ready.tmp").write_text("left by a crash, and longer than an address")
    ready.announce("127.0.0.1:12345")
    assert path.read_text(encoding="utf-8") == "127.0.0.1:12345\n"
    ready.announce("127.0.0.1:1")
    assert path.read_text(encoding="utf-8") == "127.0.0.1:1\n"
    assert [entry.name for entry in tmp_path.iterdir()] == ["ready"]
    ready.remove()
    assert list(tmp_path.iterdir()) == []


def test_relative_path_is_in_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    ReadyFile("ready").announce("x")
    assert (tmp_path / "ready").exists()


def test_empty_path_creates_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    ready = ReadyFile("")
    ready.announce("x")
    ready.remove()
    assert list(tmp_path.iterdir()) == []
