"""Opening and locking a data directory, and checking its identity in `broker.json`.

The outcome depends on the directory's contents and on how the broker is started:

    | Directory                  | Standalone | With ZooKeeper          | With --adopt |
    |----------------------------|------------|-------------------------|--------------|
    | absent or empty            | created    | created with cluster id | rejected     |
    | standalone broker's        | opened     | rejected                | opened       |
    | cluster member's           | rejected   | opened                  | opened       |
    | files, but no broker.json  | rejected   | rejected                | rejected     |

- A rejected directory is never modified, and only one process at a time can open a directory.
- `directory_id` is generated once and never changes. Raft votes belong to it, not to the broker id.
  The registry uses it to decide whether a new directory may replace a lost one.
- `join_cluster` converts a standalone directory atomically and irreversibly. Versions without
  cluster support cannot open it afterwards.
"""

import enum
import random
import uuid
from typing import Final, NamedTuple

import msgspec

from ringlog.storage.errors import FileMissing, WrongDirectory
from ringlog.storage.fs.interface import FAILED_FLUSH_NAME, Directory, DirectoryLock
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX, LoadedState, load_state, write_state
from ringlog.storage.shell import quote
from ringlog.storage.types import BrokerId

IDENTITY_NAME: Final = "broker.json"
IDENTITY_FORMAT: Final = 2
"""Newest format of `broker.json`. Standalone directories use format 1, which predates clusters."""

_STANDALONE_FORMAT: Final = 1

_IGNORED_NAMES: Final = frozenset(
    {"lock", "lost+found", FAILED_FLUSH_NAME, IDENTITY_NAME + TEMPORARY_SUFFIX}
)
"""Entries allowed in an "empty" directory, left by the file system or an interrupted start."""

NAMES_OF_A_NEW_DIRECTORY: Final = _IGNORED_NAMES | {IDENTITY_NAME}
"""All entries that can exist after `open_data_directory` has initialized a new directory."""


class RegistryKind(enum.StrEnum):
    """Where the topic metadata for a data directory is stored."""

    STANDALONE = "standalone"
    """In a file in the data directory itself."""
    ZOOKEEPER = "zookeeper"


class DirectoryIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of `broker.json`."""

    cluster_id: str
    broker_id: BrokerId
    directory_id: str
    """The directory's UUID."""
    registry: RegistryKind = RegistryKind.STANDALONE


class DataDirectory:
    """An open data directory, locked by this process until `close`."""

    __slots__ = ("_lock", "directory", "identity")

    def __init__(
        self, directory: Directory, identity: DirectoryIdentity, lock: DirectoryLock
    ) -> None:
        self.directory = directory
        self.identity = identity
        self._lock = lock

    def join_cluster(self, cluster_id: str, broker_id: BrokerId) -> None:
        """Atomically and durably convert a standalone directory into a cluster member's.

        This commits an adoption. Afterwards the directory can only be opened with ZooKeeper.

        Raises:
            DiskFull: There is no space. The directory is still standalone.
            LogDirFailed: Any other failure. The broker must stop, and the next start finds either
                the old or the new identity.
        """
        assert self.identity.registry is RegistryKind.STANDALONE, (
            "the directory is already in a cluster"
        )
        identity = DirectoryIdentity(
            cluster_id, broker_id, self.identity.directory_id, RegistryKind.ZOOKEEPER
        )
        _write_identity(self.directory, identity)
        self.identity = identity

    def close(self) -> None:
        """Release the directory's lock. Idempotent."""
        self._lock.release()


def open_data_directory(
    directory: Directory,
    *,
    cluster_id: str | None,
    broker_id: BrokerId,
    rng: random.Random,
    registry: RegistryKind = RegistryKind.STANDALONE,
    adopt: bool = False,
) -> DataDirectory:
    """Lock a data directory and check its identity, or initialize it if it is absent or empty.

    Args:
        directory: The data directory, which need not exist.
        cluster_id: The expected cluster id. None accepts any, and generates one for a new
            standalone directory.
        broker_id: The expected broker id. Not checked for a directory that is being adopted.
        rng: The source of new UUIDs. A real broker passes `random.SystemRandom()`.
        registry: The expected kind of registry.
        adopt: With ZooKeeper, also accept a standalone directory. It is opened unchanged, and the
            caller completes the adoption with `join_cluster`.

    Raises:
        DirectoryInUse: Another process has the directory open.
        WrongDirectory: The directory has another broker id, cluster id or registry kind, has a
            newer format, contains files but no `broker.json`, or is new while the cluster id is
            unknown.
        DamagedState: Both copies in `broker.json` are corrupt.
        DiskFull: There is no space to create the directory.
        LogDirFailed: The directory cannot be created or locked.
    """
    expected = _Expected(cluster_id, broker_id, registry, adopt)
    _check(directory, peek_identity(directory), expected)
    directory.create()
    lock = directory.lock()
    try:
        # Check again, as another process may have changed the directory before it was locked.
        found = peek_identity(directory)
        _check(directory, found, expected)
        if found is None:
            identity = _new_identity(expected, rng)
            _write_identity(directory, identity)
        else:
            identity = found
            _repair_identity(directory)
    except BaseException:
        lock.release()
        raise
    return DataDirectory(directory, identity, lock)


def peek_identity(directory: Directory) -> DirectoryIdentity | None:
    """Read a directory's identity without locking it. Return None if it is absent or empty.

    Raises:
        WrongDirectory: The directory contains files but no `broker.json`, or has a newer format.
        DamagedState: Both copies in `broker.json` are corrupt.
    """
    try:
        names = directory.names()
    except FileMissing:
        return None
    if IDENTITY_NAME in names:
        return _load(directory).value
    others = [name for name in names if name not in _IGNORED_NAMES]
    if others:
        raise WrongDirectory(
            f"{directory.path} contains files ({', '.join(others[:3])}) but no {IDENTITY_NAME}",
            hint="specify an empty directory, or restore broker.json from a backup of this "
            "directory",
        )
    return None


def check_identity(
    directory: Directory,
    identity: DirectoryIdentity | None,
    *,
    cluster_id: str | None,
    broker_id: BrokerId,
    registry: RegistryKind,
    adopt: bool,
) -> None:
    """Run the identity checks of `open_data_directory` early, without any side effects.

    A new cluster directory passes even without `cluster_id`, which can still be read from
    ZooKeeper.

    Raises:
        WrongDirectory: `open_data_directory` would reject the directory.
    """
    if identity is None and registry is RegistryKind.ZOOKEEPER and not adopt:
        return
    _check(directory, identity, _Expected(cluster_id, broker_id, registry, adopt))


class _Expected(NamedTuple):
    cluster_id: str | None
    broker_id: BrokerId
    registry: RegistryKind
    adopt: bool


def _load(directory: Directory) -> LoadedState[DirectoryIdentity]:
    return load_state(directory, IDENTITY_NAME, DirectoryIdentity, format=IDENTITY_FORMAT)


def _repair_identity(directory: Directory) -> None:
    loaded = _load(directory)
    if loaded.damaged_copy:
        _write_identity(directory, loaded.value)


def _write_identity(directory: Directory, identity: DirectoryIdentity) -> None:
    alone = identity.registry is RegistryKind.STANDALONE
    written_format = _STANDALONE_FORMAT if alone else IDENTITY_FORMAT
    write_state(directory, IDENTITY_NAME, identity, format=written_format)


def _new_identity(expected: _Expected, rng: random.Random) -> DirectoryIdentity:
    cluster_id = expected.cluster_id or random_uuid(rng)
    return DirectoryIdentity(cluster_id, expected.broker_id, random_uuid(rng), expected.registry)


def random_uuid(rng: random.Random) -> str:
    """Return a random version 4 UUID generated from `rng`."""
    return str(uuid.UUID(int=rng.getrandbits(128), version=4))


def _check(directory: Directory, identity: DirectoryIdentity | None, expected: _Expected) -> None:
    """Raise WrongDirectory if the directory is rejected by the table in the module docstring."""
    if identity is None:
        _check_new(directory, expected)
    elif identity.registry is not expected.registry:
        _check_other_registry(directory, identity, expected)
    else:
        _check_same_registry(directory, identity, expected)


def _check_new(directory: Directory, expected: _Expected) -> None:
    if expected.adopt:
        raise WrongDirectory(
            f"{directory.path} is absent or empty: there is nothing to adopt",
            hint="omit --adopt to start a new broker, or pass the standalone broker's "
            "directory as --data-dir",
        )
    if expected.registry is RegistryKind.ZOOKEEPER and expected.cluster_id is None:
        raise WrongDirectory(
            f"{directory.path} is new, and the id of the cluster to join is unknown",
            hint="restart the broker once ZooKeeper is reachable",
        )


def _check_other_registry(
    directory: Directory, identity: DirectoryIdentity, expected: _Expected
) -> None:
    if expected.registry is RegistryKind.STANDALONE:
        raise WrongDirectory(
            f"{directory.path} belongs to cluster {identity.cluster_id}, but the broker "
            "was started without ZooKeeper",
            hint=f"ringlog broker --zookeeper HOST:PORT --id {identity.broker_id} "
            f"--data-dir {quote(directory.path)}",
        )
    if not expected.adopt:
        raise WrongDirectory(
            f"{directory.path} belongs to a standalone broker, not to a cluster",
            hint=f"ringlog broker --zookeeper HOST:PORT --id {expected.broker_id} --data-dir "
            f"{quote(directory.path)} --adopt permanently moves its topics and records into "
            "the cluster",
        )


def _check_same_registry(
    directory: Directory, identity: DirectoryIdentity, expected: _Expected
) -> None:
    if identity.broker_id != expected.broker_id:
        raise WrongDirectory(
            f"{directory.path} belongs to broker {identity.broker_id}, "
            f"not to broker {expected.broker_id}",
            hint="correct broker_id (--id) or the data directory; do not copy directories",
        )
    if expected.cluster_id is not None and identity.cluster_id != expected.cluster_id:
        raise WrongDirectory(
            f"{directory.path} belongs to cluster {identity.cluster_id}, "
            f"not to {expected.cluster_id}",
            hint="correct the cluster's address or the data directory",
        )
