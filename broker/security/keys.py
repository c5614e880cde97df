"""The broker's key file, whose lists of trusted keys can change while the broker runs.

The listeners keep the secret key that they started with. A file that becomes unusable is reported,
and its last good contents stay in force.

A broker that requires keys leaves an empty file in its data directory. While that file exists, the
broker does not start without keys unless `require_keys` is off. That setting cannot be left over
from an earlier run, because it also turns the keys off.
"""

import logging
from collections.abc import Callable
from functools import partial

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.credentials import ADMIN, BROKER, PLAINTEXT, Credentials
from ringlog.registry.access import AccessState
from ringlog.storage.errors import DiskFull
from ringlog.storage.fs.interface import Directory
from ringlog.storage.shell import shell_command

RELOAD_MS = 1_000
MARKER_NAME = "keys-required"

KEY_CHARACTERS = 64
"""The length of a public key. It ends the `Reply.sender` of every authenticated connection."""

_log = logging.getLogger(__name__)


class KeyRing:
    """The current contents of the `broker_key` file. Reactor thread only."""

    def __init__(self, config: BrokerConfig) -> None:
        """Read the file, or raise ConfigError."""
        self.credentials = _load(config.broker_key)
        self._problem = ""
        if not config.require_keys and PLAINTEXT not in self.credentials.broker_keys:
            raise ConfigError(
                f"require_keys is off, but {config.broker_key} does not allow connections to "
                "brokers that do not require keys",
                hint="run " + shell_command("ringlog keys trust", config.broker_key, add=PLAINTEXT),
            )

    def superuser(self, public_key: str) -> str | None:
        """Return the name of the built-in user that has this key, or None."""
        if public_key in self.credentials.broker_keys:
            return BROKER
        return ADMIN if public_key in self.credentials.admin_keys else None

    def watch(self, runtime: Runtime, on_change: Callable[[], None]) -> None:
        """Read the file again every `RELOAD_MS`, and call `on_change` when it has changed."""

        def loaded(found: Credentials | None, error: Exception | None) -> None:
            if found is None and str(error) != self._problem:
                _log.warning("%s; keeping the keys that were read before", error)
            self._problem = str(error)
            if found is not None and found != self.credentials:
                self.credentials = found
                _log.info("reloaded the trusted keys from %s", found.path)
                on_change()
            self.watch(runtime, on_change)

        load = partial(_load, self.credentials.path)
        runtime.call_at(runtime.monotonic_ms() + RELOAD_MS, lambda: runtime.run(load, loaded))


def check_keys_kept(config: BrokerConfig, directory: Directory) -> None:
    """Raise ConfigError if the broker last ran with keys required, and has lost its key setting."""
    if config.require_keys and not config.broker_key and directory.exists(MARKER_NAME):
        raise ConfigError(
            f"the broker in {directory.path} has run with keys required, but broker_key is not set",
            hint="set broker_key (--broker-key FILE); to drop the keys and let anyone who can "
            "connect do everything, start once with --no-require-keys",
        )


def check_users_enforced(config: BrokerConfig, access: AccessState) -> None:
    """Raise ConfigError if a cluster has users, and this broker has no key to enforce them."""
    if config.require_keys and not config.broker_key and (access.users or access.error):
        raise ConfigError(
            "the cluster has users and ACLs, but broker_key is not set, so this broker would let "
            "anyone do everything",
            hint="set broker_key (--broker-key FILE); while you switch the cluster to keys or away "
            "from them, start with --no-require-keys",
        )


def remember_keys(config: BrokerConfig, directory: Directory) -> None:
    """Durably record whether the broker requires keys, for `check_keys_kept`."""
    if config.is_secured == directory.exists(MARKER_NAME):
        return
    try:
        if config.is_secured:
            directory.open(MARKER_NAME, create=True).close()
        else:
            _log.warning("dropping the keys that this broker required: require_keys is off")
            directory.unlink(MARKER_NAME)
        directory.sync()
    except DiskFull as error:  # the broker must still start, so that topics can be deleted
        _log.warning("cannot record whether keys are required until the next start: %s", error)


def _load(path: str) -> Credentials:
    try:
        found = Credentials.load(path)
    except InvalidArgument as error:
        raise ConfigError(f"broker_key: {error.cause}", hint=error.hint) from None
    if found.user != BROKER or found.public_key not in found.broker_keys:
        raise ConfigError(
            f"broker_key: {path} is not a broker's key file, or does not trust its own key",
            hint="use the broker.key that ringlog keys init wrote",
        )
    return found
