"""Read ZooKeeper credentials from files without exposing them.

No error message, `repr` or `str` from this module contains a password or a key. A file that other
users can open is rejected; `storage.fs.local` does that check.
"""

from typing import Final, NamedTuple

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.client.runtime.credentials import AUTH_FILE_NAME
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.cross_platform import file_beside, read_secret_file

_LIMIT_BYTES: Final = 1024
_KEY_LIMIT_BYTES: Final = 64 * 1024


class Credentials(NamedTuple):
    """A user name and password for ZooKeeper's `digest` authentication scheme."""

    user: str
    password: str

    def __repr__(self) -> str:
        """Hide the password, which would otherwise appear in the `repr` of any container too."""
        return f"Credentials(user={self.user!r}, password=...)"


def zookeeper_auth_file(config: BrokerConfig) -> str:
    """Return the setting of that name, or else the file beside the broker's key, or else ""."""
    if config.zookeeper_auth_file or not config.broker_key:
        return config.zookeeper_auth_file
    return file_beside(config.broker_key, AUTH_FILE_NAME)


def check_zookeeper_protected(config: BrokerConfig) -> None:
    """Raise ConfigError if a cluster's broker requires keys, but has no password for ZooKeeper."""
    if config.zookeeper and config.is_secured and not zookeeper_auth_file(config):
        raise ConfigError(
            "ZooKeeper holds the users and ACLs, so a broker with keys needs a password for it, "
            f"but there is no {AUTH_FILE_NAME} beside {config.broker_key}",
            hint="copy the file that ringlog keys init wrote, or set zookeeper_auth_file; for a "
            "cluster that has had no password, see docs/operations/zookeeper.md",
        )


def read_credentials(path: str, setting: str = "zookeeper_auth_file") -> Credentials | None:
    """Read a file containing the single line `USER:PASSWORD`. Return None if `path` is empty.

    The password may contain colons.

    Raises:
        ConfigError: The file is missing, malformed or accessible to other users.
    """
    if not path:
        return None
    data = _read(setting, path, _LIMIT_BYTES)
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        # Suppress the original exception, because it contains the file's bytes.
        raise _malformed(setting, path, "it is not UTF-8") from None
    line = text.removesuffix("\n").removesuffix("\r")
    if not line.isprintable():
        raise _malformed(
            setting, path, "it has more than one line or contains unprintable characters"
        )
    user, colon, password = line.partition(":")
    if not (user and colon and password):
        raise _malformed(setting, path, "the user, the colon or the password is missing")
    return Credentials(user, password)


def check_key_file(path: str, setting: str = "zookeeper_tls_key") -> None:
    """Check the file of a TLS key, if there is one, before the TLS library reads it.

    Raises:
        ConfigError: The file is missing, empty or accessible to other users.
    """
    if path and not _read(setting, path, _KEY_LIMIT_BYTES).strip():
        raise ConfigError(f"{setting}: {path} is empty", hint="set it to the PEM file of the key")


def _read(setting: str, path: str, limit_bytes: int) -> bytes:
    try:
        return read_secret_file(path, limit_bytes=limit_bytes)
    except StorageError as error:
        hint = error.hint or f"check the value of {setting}"
        raise ConfigError(f"{setting}: {error}", hint=hint) from error


def _malformed(setting: str, path: str, why: str) -> ConfigError:
    return ConfigError(
        f"{setting}: {path} cannot be used: {why}",
        hint="the file must contain the single line USER:PASSWORD, with a printable password",
    )
