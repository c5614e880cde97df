"""Credentials: read whole or refused, and never in a text."""

import os
import traceback
from pathlib import Path

import pytest

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.credentials import Credentials, check_key_file, read_credentials


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "auth"


def put(path: Path, data: bytes, mode: int = 0o600) -> str:
    path.write_bytes(data)
    path.chmod(mode)
    return str(path)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"ringlog:s3cret\n", ("ringlog", "s3cret")),
        (b"ringlog:s3cret", ("ringlog", "s3cret")),
        (b"ringlog:s3cret\r\n", ("ringlog", "s3cret")),
        (b"ringlog:s:3:\n", ("ringlog", "s:3:")),
        ("ringlög:pass wörd\n".encode(), ("ringlög", "pass wörd")),
    ],
)
def test_one_line_is_read(path: Path, data: bytes, expected: tuple[str, str]) -> None:
    assert read_credentials(put(path, data)) == expected


def test_a_file_that_its_owner_may_only_read_is_fine(path: Path) -> None:
    assert read_credentials(put(path, b"a:b", 0o400)) == ("a", "b")


def test_no_file_no_credentials() -> None:
    assert read_credentials("") is None
    check_key_file("")


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "missing"),
        (b"\n", "missing"),
        (b"hunter2\n", "missing"),
        (b":hunter2\n", "missing"),
        (b"hunter2:\n", "missing"),
        (b"ringlog:hunter2\nother:hunter2\n", "more than one line"),
        (b"ringlog:hunter2\n\n", "more than one line"),
        (b"ringlog:hunter2\x00", "unprintable"),
        (b"ringlog:\x1b[31mhunter2", "unprintable"),
        (b"ringlog:hunter2\xff", "not UTF-8"),
        (b"ringlog:hunter2" * 99, "longer than 1024 bytes"),
    ],
)
def test_anything_else_is_refused_without_showing_it(path: Path, data: bytes, why: str) -> None:
    with pytest.raises(ConfigError, match=why) as caught:
        read_credentials(put(path, data))
    shown = "".join(traceback.format_exception(caught.value)) + caught.value.hint
    assert str(path) in shown
    assert "hunter2" not in shown
    assert "zookeeper_auth_file" in str(caught.value)
    assert caught.value.hint


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o602, 0o660, 0o644, 0o610])
def test_a_file_that_others_can_open_is_refused(path: Path, mode: int) -> None:
    name = put(path, b"ringlog:hunter2\n", mode)
    with pytest.raises(ConfigError, match=f"has mode {mode:04o}: others can open it") as caught:
        read_credentials(name)
    assert f"chmod 600 {path}" in caught.value.hint
    with pytest.raises(ConfigError, match=r"zookeeper_tls_key: .* others can open it"):
        check_key_file(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_another_users_file_is_refused(path: Path) -> None:
    name = put(path, b"ringlog:hunter2\n")
    os.chown(path, 12345, -1)
    with pytest.raises(ConfigError, match="belongs to user 12345"):
        read_credentials(name)


def test_a_file_that_is_not_there_is_named(path: Path) -> None:
    with pytest.raises(ConfigError, match=r"zookeeper_auth_file: .*auth.* does not exist"):
        read_credentials(str(path))


def test_a_key_is_not_looked_into_but_must_be_there(path: Path) -> None:
    check_key_file(put(path, b"-----BEGIN PRIVATE KEY-----\n"))
    with pytest.raises(ConfigError, match="is empty"):
        check_key_file(put(path, b"\n"))


def test_the_password_is_in_no_text() -> None:
    credentials = Credentials("ringlog", "hunter2")
    for text in (repr(credentials), str(credentials), f"{credentials}", repr([credentials])):
        assert "hunter2" not in text
        assert "ringlog" in text
