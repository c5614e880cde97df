"""Secrets are read only from files that no other user can access."""

import os
from pathlib import Path

import pytest

from ringlog.storage.errors import AccessRefused, FileMissing
from ringlog.storage.fs.local import read_secret_file


def test_a_secret_is_read_up_to_its_limit(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(b"x" * 10)
    path.chmod(0o400)
    assert read_secret_file(path, limit_bytes=10) == b"x" * 10
    link = tmp_path / "link"
    link.symlink_to(path)  # like a mounted secret
    assert read_secret_file(link, limit_bytes=10) == b"x" * 10
    with pytest.raises(AccessRefused, match="longer than 9 bytes"):
        read_secret_file(path, limit_bytes=9)


def test_secret_accessible_to_others_is_rejected_even_through_a_link(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(b"hunter2")
    path.chmod(0o640)
    link = tmp_path / "link"
    link.symlink_to(path)
    for name in (path, link):
        with pytest.raises(AccessRefused, match="mode 0640") as refused:
            read_secret_file(name, limit_bytes=10)
        assert "hunter2" not in str(refused.value)


def test_named_pipe_as_secret_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    for path in (tmp_path, tmp_path / "pipe"):
        with pytest.raises(AccessRefused, match="is not a regular file"):
            read_secret_file(path, limit_bytes=10)
    with pytest.raises(FileMissing):
        read_secret_file(tmp_path / "absent", limit_bytes=10)
