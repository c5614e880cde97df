"""What a broker keeps of the cluster's registry: it comes back, or is refused by name."""

import msgspec
import pytest

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.zookeeper.local_cache import FILE_NAME, Keeper, KeptRegistry
from ringlog.registry.zookeeper.znodes import Journal
from ringlog.storage.errors import DamagedState, DiskFull, LogDirFailed
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.fs.state_file import write_state

KEPT = KeptRegistry(
    "c", RegistryState(1), Journal().extended("0" * 16, ["topics/a"]), (BrokerInfo(1, "h:1"),), 1
)


@pytest.fixture
def directory() -> MemoryDirectory:
    made = MemoryDirectory()
    made.create()
    return made


def test_nothing_is_kept_in_a_new_directory(directory: MemoryDirectory) -> None:
    assert Keeper(directory).load("c") is None


def test_it_is_refused_in_another_cluster(directory: MemoryDirectory) -> None:
    Keeper(directory).keep(KEPT)
    with pytest.raises(RegistryRefused, match="is of cluster c, this data directory of d"):
        Keeper(directory).load("d")


def test_one_damaged_copy_is_mended_and_two_are_told(directory: MemoryDirectory) -> None:
    Keeper(directory).keep(KEPT)
    file = directory.open(FILE_NAME)
    whole = file.pread(file.size_bytes(), 0)
    file.pwrite([b"XX"], 40)
    assert Keeper(directory).load("c") == KEPT
    again = directory.open(FILE_NAME)
    assert again.pread(again.size_bytes(), 0) == whole
    again.pwrite([b"XX"], 40)
    again.pwrite([b"XX"], len(whole) // 2 + 40)
    with pytest.raises(DamagedState) as info:
        Keeper(directory).load("c")
    assert "remove it" in info.value.hint


class Counting(MemoryDirectory):
    """A directory that counts replacements, and fails them when told to."""

    writes = 0
    error: Exception | None = None

    def rename(self, old: str, new: str) -> None:
        self.writes += 1
        if self.error is not None:
            raise self.error
        super().rename(old, new)


def test_what_is_kept_already_is_not_written_again() -> None:
    directory = Counting()
    directory.create()
    keeper = Keeper(directory)
    keeper.keep(KEPT)
    keeper.keep(msgspec.structs.replace(KEPT))
    assert directory.writes == 1
    keeper = Keeper(directory)
    keeper.load("c")
    keeper.keep(KEPT)
    assert directory.writes == 1


def test_a_full_disk_may_be_tried_again_and_another_failure_not() -> None:
    directory = Counting()
    directory.create()
    keeper = Keeper(directory)
    directory.error = DiskFull("full")
    with pytest.raises(DiskFull):
        keeper.keep(KEPT)
    directory.error = None
    keeper.keep(KEPT)
    directory.error = LogDirFailed("gone")
    later = msgspec.structs.replace(KEPT, feature_level=2)
    with pytest.raises(LogDirFailed, match="gone"):
        keeper.keep(later)
    directory.error = None
    with pytest.raises(LogDirFailed, match="gone"):
        keeper.keep(later)
    assert keeper.failure is not None


def test_a_newer_format_is_refused(directory: MemoryDirectory) -> None:
    write_state(directory, FILE_NAME, KEPT, format=2)
    with pytest.raises(Exception, match="newer ringlog"):
        Keeper(directory).load("c")
