"""Whose data directory this is: `broker.json`, the lock, and refusing a directory that is not ours.

Owns the identity of a data directory and the order of checks when it is opened. Must not know
partitions or what a registry holds, only which kind the directory follows. Whether a directory
with a *new* identity may take the place of a lost one is the registry's question: it compares
`directory_id`.

    | `broker.json`   | started alone | with ZooKeeper      | with ZooKeeper, adopting |
    |-----------------|---------------|---------------------|--------------------------|
    | none, empty     | made          | made, id is needed  | refused                  |
    | stands alone    | opened        | refused             | opened; then `become`    |
    | of a cluster    | refused       | opened              | opened                   |
    | none, not empty | refused       | refused             | refused                  |

Invariants:
    ID1 Nothing is created or changed in a directory that is not empty and not ours.
    ID2 `directory_id` is drawn once and never changes: votes belong to it, not to a broker id.
    ID3 No two processes have the directory open at once.
    ID4 A directory follows one registry. It goes from its own to a cluster's once (`become`), as
        a whole, and never back; a software that knows no clusters cannot read it from then on.
"""

import enum
import random
import uuid
from typing import Final, NamedTuple

import msgspec

from ringlog.storage.errors import FileMissing, WrongDirectory
from ringlog.storage.fs.interface import Directory, DirectoryLock
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX, LoadedState, load_state, write_state
from ringlog.storage.types import BrokerId

IDENTITY_NAME: Final = "broker.json"
IDENTITY_FORMAT: Final = 2
"""Newest format. A directory that stands alone is written in format 1, as before clusters."""

_FORMAT_ALONE: Final = 1

_NOT_CONTENT: Final = frozenset({"lock", "lost+found", IDENTITY_NAME + TEMPORARY_SUFFIX})
"""Names that an empty directory may hold: a mount's own, and those of a start cut short."""

NAMES_OF_A_NEW_DIRECTORY: Final = _NOT_CONTENT | {IDENTITY_NAME}
"""All that `open_data_directory` leaves in a directory that was absent or empty."""


class RegistryKind(enum.StrEnum):
    """What says which topics a data directory holds."""

    STANDALONE = "standalone"
    """A file in the directory itself."""
    ZOOKEEPER = "zookeeper"


class DirectoryIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of `broker.json`."""

    cluster_id: str
    broker_id: BrokerId
    directory_id: str
    """UUID of this directory."""
    registry: RegistryKind = RegistryKind.STANDALONE


class DataDirectory:
    """An open, locked data directory. Owned by the broker process until `close`."""

    __slots__ = ("_lock", "created", "directory", "identity")

    def __init__(
        self,
        directory: Directory,
        identity: DirectoryIdentity,
        lock: DirectoryLock,
        *,
        created: bool,
    ) -> None:
        self.directory = directory
        self.identity = identity
        self.created = created
        """Whether the identity was drawn by this start: the directory was absent or empty."""
        self._lock = lock

    def become(self, cluster_id: str, broker_id: BrokerId) -> None:
        """Make a directory that stands alone the cluster's, durably and as a whole (ID4).

        The last step of an adoption: afterwards the directory is opened only beside ZooKeeper.

        Raises:
            DiskFull: no space; the directory still stands alone.
            LogDirFailed: any other failure; the broker must stop. The next start reads which of
                the two it is.
        """
        assert self.identity.registry is RegistryKind.STANDALONE, "ID4: once, and never back"
        identity = DirectoryIdentity(
            cluster_id, broker_id, self.identity.directory_id, RegistryKind.ZOOKEEPER
        )
        _write_identity(self.directory, identity)
        self.identity = identity

    def close(self) -> None:
        """Let another process have it. Idempotent."""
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
    """Lock a data directory and check that it is the one asked for; make it when absent or empty.

    Args:
        directory: the data directory; need not exist.
        cluster_id: cluster it must belong to; None takes any, or, alone, draws a new one.
        broker_id: broker it must belong to, unless it is to be adopted.
        rng: source of new identities; `random.SystemRandom()` in a real broker.
        registry: kind of registry it must follow.
        adopt: whether one that stands alone may be opened to be adopted (ZooKeeper only). It is
            opened as it is: whoever adopts calls `become`.

    Raises:
        DirectoryInUse: another process has it open.
        WrongDirectory: it is another broker's or cluster's, follows another registry, is of a
            newer format, holds files but no `broker.json`, or is new and its cluster unknown.
        DamagedState: both copies of `broker.json` fail their check.
        DiskFull: no space to make it.
        LogDirFailed: it cannot be made or locked.
    """
    asked = _Asked(cluster_id, broker_id, registry, adopt)
    _check(directory, peek_identity(directory), asked)
    directory.create()
    lock = directory.lock()
    try:
        # Again: it may have been filled, or adopted, before we had the lock.
        found = peek_identity(directory)
        _check(directory, found, asked)
        if found is None:
            identity = _new_identity(asked, rng)
            _write_identity(directory, identity)
        else:
            identity = found
            _mend(directory)
    except BaseException:
        lock.release()
        raise
    return DataDirectory(directory, identity, lock, created=found is None)


def peek_identity(directory: Directory) -> DirectoryIdentity | None:
    """Whose a data directory is, without its lock and without a change; None: absent or empty.

    Raises:
        WrongDirectory: it holds files but no `broker.json`, or is of a newer format.
        DamagedState: both copies of `broker.json` fail their check.
    """
    try:
        names = directory.names()
    except FileMissing:
        return None
    if IDENTITY_NAME in names:
        return _load(directory).value
    others = [name for name in names if name not in _NOT_CONTENT]
    if others:
        raise WrongDirectory(
            f"{directory.path} holds files ({', '.join(others[:3])}) but no {IDENTITY_NAME}",
            hint="name an empty directory, or restore broker.json from a backup of this one",
        )
    return None


def check_asked(
    directory: Directory,
    identity: DirectoryIdentity | None,
    *,
    cluster_id: str | None,
    broker_id: BrokerId,
    registry: RegistryKind,
    adopt: bool,
) -> None:
    """Refuse what `open_data_directory` would refuse, before anything else is asked or made.

    With `cluster_id` None a new directory passes: its cluster can still be asked for.

    Raises:
        WrongDirectory: as there.
    """
    if identity is None and registry is RegistryKind.ZOOKEEPER and not adopt:
        return
    _check(directory, identity, _Asked(cluster_id, broker_id, registry, adopt))


class _Asked(NamedTuple):
    cluster_id: str | None
    broker_id: BrokerId
    registry: RegistryKind
    adopt: bool


def _load(directory: Directory) -> LoadedState[DirectoryIdentity]:
    return load_state(directory, IDENTITY_NAME, DirectoryIdentity, format=IDENTITY_FORMAT)


def _mend(directory: Directory) -> None:
    loaded = _load(directory)
    if loaded.damaged_copy:
        _write_identity(directory, loaded.value)


def _write_identity(directory: Directory, identity: DirectoryIdentity) -> None:
    alone = identity.registry is RegistryKind.STANDALONE
    written_format = _FORMAT_ALONE if alone else IDENTITY_FORMAT
    write_state(directory, IDENTITY_NAME, identity, format=written_format)


def _new_identity(asked: _Asked, rng: random.Random) -> DirectoryIdentity:
    cluster_id = asked.cluster_id or draw_uuid(rng)
    return DirectoryIdentity(cluster_id, asked.broker_id, draw_uuid(rng), asked.registry)


def draw_uuid(rng: random.Random) -> str:
    """A random UUID, as identities of directories, clusters and runs are."""
    return str(uuid.UUID(int=rng.getrandbits(128), version=4))


def _check(directory: Directory, identity: DirectoryIdentity | None, asked: _Asked) -> None:
    """The table of this module. Raises WrongDirectory."""
    if identity is None:
        _check_new(directory, asked)
    elif identity.registry is not asked.registry:
        _check_other_registry(directory, identity, asked)
    else:
        _check_same_registry(directory, identity, asked)


def _check_new(directory: Directory, asked: _Asked) -> None:
    if asked.adopt:
        raise WrongDirectory(
            f"{directory.path} is absent or empty: there is nothing to adopt",
            hint="leave --adopt out to start a new broker, or name the directory of the one "
            "that stood alone (--data-dir)",
        )
    if asked.registry is RegistryKind.ZOOKEEPER and asked.cluster_id is None:
        raise WrongDirectory(
            f"{directory.path} is new, and which cluster it will belong to is not known",
            hint="start it again once ZooKeeper can be reached",
        )


def _check_other_registry(directory: Directory, identity: DirectoryIdentity, asked: _Asked) -> None:
    if asked.registry is RegistryKind.STANDALONE:
        raise WrongDirectory(
            f"{directory.path} belongs to cluster {identity.cluster_id} beside ZooKeeper, and "
            f"the broker was started without it",
            hint=f"ringlog broker --zookeeper HOST:PORT --id {identity.broker_id} "
            f"--data-dir {directory.path}",
        )
    if not asked.adopt:
        raise WrongDirectory(
            f"{directory.path} belongs to a broker that stands alone, not to a cluster",
            hint=f"ringlog broker --zookeeper HOST:PORT --id {asked.broker_id} "
            f"--data-dir {directory.path} --adopt takes its topics and records into the cluster, "
            f"for good",
        )


def _check_same_registry(directory: Directory, identity: DirectoryIdentity, asked: _Asked) -> None:
    if identity.broker_id != asked.broker_id:
        raise WrongDirectory(
            f"{directory.path} belongs to broker {identity.broker_id}, "
            f"not to broker {asked.broker_id}",
            hint="correct broker_id (--id) or the data directory; do not copy directories",
        )
    if asked.cluster_id is not None and identity.cluster_id != asked.cluster_id:
        raise WrongDirectory(
            f"{directory.path} belongs to cluster {identity.cluster_id}, not to {asked.cluster_id}",
            hint="correct the cluster's address or the data directory",
        )
