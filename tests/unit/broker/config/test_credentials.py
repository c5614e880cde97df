"""Tests for reading credential files without revealing their contents."""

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
def test_user_and_password_are_read(path: Path, data: bytes, expected: tuple[str, str]) -> None:
    assert read_credentials(put(path, data)) == expected


def test_read_only_file_is_accepted(path: Path) -> None:
    assert read_credentials(put(path, b"a:b", 0o400)) == ("a", "b")


def test_empty_path_means_no_credentials() -> None:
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
def test_malformed_file_is_rejected_without_quoting_it(path: Path, data: bytes, why: str) -> None:
    with pytest.raises(ConfigError, match=why) as caught:
        read_credentials(put(path, data))
    shown = "".join(traceback.format_exception(caught.value)) + caught.value.hint
    assert str(path) in shown
    assert "hunter2" not in shown
    assert "zookeeper_auth_file" in str(caught.value)
    assert caught.value.hint


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o602, 0o660, 0o644, 0o610])
def test_file_accessible_to_other_users_is_rejected(path: Path, mode: int) -> None:
    name = put(path, b"ringlog:hunter2\n", mode)
    with pytest.raises(
        ConfigError, match=f"has mode {mode:04o}, so other users can open it"
    ) as caught:
        read_credentials(name)
    assert f"chmod 600 {path}" in caught.value.hint
    with pytest.raises(ConfigError, match=r"zookeeper_tls_key: .* other users can open it"):
        check_key_file(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_file_owned_by_another_user_is_rejected(path: Path) -> None:
    name = put(path, b"ringlog:hunter2\n")
    os.chown(path, 12345, -1)
    with pytest.raises(ConfigError, match="belongs to user 12345"):
        read_credentials(name)


def test_error_names_a_missing_file(path: Path) -> None:
    with pytest.raises(ConfigError, match=r"zookeeper_auth_file: .*auth.* does not exist"):
        read_credentials(str(path))


def test_key_file_must_exist_but_is_not_parsed(path: Path) -> None:
    check_key_file(put(path, b"-----BEGIN PRIVATE KEY-----\n"))
    with pytest.raises(ConfigError, match="is empty"):
        check_key_file(put(path, b"\n"))


def test_password_is_hidden_in_repr_and_str() -> None:
    credentials = Credentials("ringlog", "hunter2")
    for text in (repr(credentials), str(credentials), f"{credentials}", repr([credentials])):
        assert "hunter2" not in text
        assert "ringlog" in text
