"""Credentials for ZooKeeper: read from a file, and kept out of every text.

Owns the content of the files that `zookeeper_auth_file` and `zookeeper_tls_key` name. Must not
know ZooKeeper. Whether others can open the file is `storage.fs.local`' to check.

Invariants:
    SE1 No error, `repr` or `str` from here holds anything of a file's content.
    SE2 A file that another user owns, or that others can open, is refused before it is used.
"""

from typing import Final, NamedTuple

from ringlog.broker.config.broker import ConfigError
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.local import read_secret_file

_LIMIT_BYTES: Final = 1024
_KEY_LIMIT_BYTES: Final = 64 * 1024


class Credentials(NamedTuple):
    """A user and a password (ZooKeeper's scheme `digest`)."""

    user: str
    password: str

    def __repr__(self) -> str:
        """The user alone (SE1), also inside of what holds it."""
        return f"Credentials(user={self.user!r}, password=...)"


def read_credentials(path: str) -> Credentials | None:
    """Read the one line `USER:PASSWORD` of a file; none for an empty path.

    The password may hold further colons.

    Raises:
        ConfigError: the file is missing, can be opened by others, or holds something else.
    """
    if not path:
        return None
    data = _read("zookeeper_auth_file", path, _LIMIT_BYTES)
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        # Without its cause: that quotes the bytes.
        raise _malformed(path, "it is not UTF-8") from None
    line = text.removesuffix("\n").removesuffix("\r")
    if not line.isprintable():
        raise _malformed(path, "it has more than one line, or unprintable characters")
    user, colon, password = line.partition(":")
    if not (user and colon and password):
        raise _malformed(path, "the user, the colon or the password is missing")
    return Credentials(user, password)


def check_key_file(path: str) -> None:
    """Refuse a `zookeeper_tls_key` that others can open, before a library reads it.

    An empty path passes: there is none.

    Raises:
        ConfigError: the file is missing, or can be opened by others.
    """
    if path and not _read("zookeeper_tls_key", path, _KEY_LIMIT_BYTES).strip():
        raise ConfigError(f"zookeeper_tls_key: {path} is empty", hint="name the key's PEM file")


def _read(setting: str, path: str, limit_bytes: int) -> bytes:
    try:
        return read_secret_file(path, limit_bytes=limit_bytes)
    except StorageError as error:
        hint = error.hint or f"correct {setting}"
        raise ConfigError(f"{setting}: {error}", hint=hint) from error


def _malformed(path: str, why: str) -> ConfigError:
    return ConfigError(
        f"zookeeper_auth_file: {path} cannot be used: {why}",
        hint="write one line into it, USER:PASSWORD, with a printable password",
    )
