"""What a broker keeps of the cluster's registry, to start and serve without ZooKeeper.

Owns `cluster.json` in the data directory. Must not know ZooKeeper.

Invariants:
    KR1 What is shown was kept before: after a restart a broker never knows less than it did.
    KR2 The file says which cluster it is of; in another one it is refused.
    KR3 After it could not be written (but for a full disk), nothing more is: what is on disk is
        unknown.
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
    f"put {FILE_NAME} back from a backup, or, if ZooKeeper was never wiped or put back, remove "
    f"it: the broker then takes ZooKeeper's word"
)


class KeptRegistry(msgspec.Struct, frozen=True):
    """The registry as this broker last saw it."""

    cluster_id: str
    state: RegistryState = RegistryState()
    journal: Journal = Journal()
    """Of the same version as `state`."""
    brokers: tuple[BrokerInfo, ...] = ()
    feature_level: int = 0


class Keeper:
    """Reads and writes the file. One thread at a time."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._kept: KeptRegistry | None = None
        self.failure: StorageError | None = None
        """Why nothing more can be kept (KR3)."""

    def load(self, cluster_id: str) -> KeptRegistry | None:
        """What was kept; None when nothing was.

        Raises:
            DamagedState: both copies fail their check.
            WrongDirectory, ReadFailed: the file cannot be used.
            RegistryRefused: it is of another cluster (KR2).
        """
        if not self._directory.exists(FILE_NAME):
            return None
        try:
            loaded = load_state(self._directory, FILE_NAME, KeptRegistry, format=FORMAT)
        except DamagedState as error:
            error.hint = error.hint or DAMAGED_HINT
            raise
        kept = loaded.value
        if kept.cluster_id != cluster_id:
            raise RegistryRefused(
                f"{self._directory.path}/{FILE_NAME} is of cluster {kept.cluster_id}, this data "
                f"directory of {cluster_id}",
                hint=f"remove {FILE_NAME} if it was copied here by mistake",
            )
        if loaded.damaged_copy:
            write_state(self._directory, FILE_NAME, kept, format=FORMAT)
        self._kept = kept
        return kept

    def keep(self, kept: KeptRegistry) -> None:
        """Make it durable; no write when it is what is kept already.

        Raises:
            DiskFull: no space; the old one stands.
            StorageError: it could not be written, now or before (KR3).
        """
        if self.failure is not None:
            raise self.failure
        if kept == self._kept:
            return
        try:
            write_state(self._directory, FILE_NAME, kept, format=FORMAT)
        except DiskFull:
            raise  # the old value stands
        except StorageError as error:
            self.failure = error
            raise
        self._kept = kept
