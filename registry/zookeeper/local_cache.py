"""The broker's copy of the registry in `cluster.json`, for running without ZooKeeper.

A state is saved here before the broker applies it to replicas, so they never go back to an older
state after a restart. The file records its cluster id and is rejected in any other cluster. After a
write fails for any reason but a full disk, no more writes are attempted, because the file's
contents are unknown.
"""

from typing import Final

import msgspec

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.zookeeper.znodes import Journal
from ringlog.storage.errors import DamagedState, DiskFull, StorageError
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import load_state, write_state

FILE_NAME: Final = "cluster.json"
FORMAT: Final = 1

DAMAGED_HINT: Final = (
    f"restore {FILE_NAME} from a backup, or, if ZooKeeper was never wiped or restored "
    "from a backup, remove it so that the broker reloads it from ZooKeeper"
)


class CachedRegistry(msgspec.Struct, frozen=True):
    """The registry contents as this broker last read them."""

    cluster_id: str
    state: RegistryState = RegistryState()
    journal: Journal = Journal()
    """The journal at the same version as `state`."""
    brokers: tuple[BrokerInfo, ...] = ()
    feature_level: int = 0


class RegistryCache:
    """Reads and writes `cluster.json`. Not thread-safe."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._cached: CachedRegistry | None = None
        self.failure: StorageError | None = None
        """The write error that prevents further saves, if any."""

    def load(self, cluster_id: str) -> CachedRegistry | None:
        """Return the cached registry, or None if the file does not exist.

        Raises:
            DamagedState: Both copies of the file's contents fail their checksum.
            WrongDirectory, ReadFailed: The file cannot be read or used.
            RegistryRefused: The file belongs to another cluster.
        """
        if not self._directory.exists(FILE_NAME):
            return None
        try:
            loaded = load_state(self._directory, FILE_NAME, CachedRegistry, format=FORMAT)
        except DamagedState as error:
            error.hint = error.hint or DAMAGED_HINT
            raise
        cached = loaded.value
        if cached.cluster_id != cluster_id:
            raise RegistryRefused(
                f"{self._directory.path}/{FILE_NAME} belongs to cluster "
                f"{cached.cluster_id}, but this data directory belongs to cluster "
                f"{cluster_id}",
                hint=f"remove {FILE_NAME} if it was copied here by mistake",
            )
        if loaded.damaged_copy:
            write_state(self._directory, FILE_NAME, cached, format=FORMAT)
        self._cached = cached
        return cached

    def save(self, cached: CachedRegistry) -> None:
        """Save the registry durably, unless it equals the copy already saved.

        Raises:
            DiskFull: The disk is full. The file keeps its previous contents.
            StorageError: This write or an earlier one failed.
        """
        if self.failure is not None:
            raise self.failure
        if cached == self._cached:
            return
        try:
            write_state(self._directory, FILE_NAME, cached, format=FORMAT)
        except DiskFull:
            raise  # the file still holds the previous state
        except StorageError as error:
            self.failure = error
            raise
        self._cached = cached
