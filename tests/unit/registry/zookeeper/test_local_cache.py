"""Tests for the registry cache in `cluster.json`."""

import msgspec
import pytest

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.zookeeper.local_cache import FILE_NAME, CachedRegistry, RegistryCache
from ringlog.registry.zookeeper.znodes import Journal
from ringlog.storage.errors import DamagedState, DiskFull, LogDirFailed
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.fs.state_file import write_state

KEPT = CachedRegistry(
    "c", RegistryState(1), Journal().extended("0" * 16, ["topics/a"]), (BrokerInfo(1, "h:1"),), 1
)


@pytest.fixture
def directory() -> MemoryDirectory:
    made = MemoryDirectory()
    made.create()
    return made


def test_new_directory_has_no_cache(directory: MemoryDirectory) -> None:
    assert RegistryCache(directory).load("c") is None


def test_cache_from_another_cluster_is_rejected(directory: MemoryDirectory) -> None:
    RegistryCache(directory).save(KEPT)
    with pytest.raises(RegistryRefused, match=r"belongs to cluster c, but .* to cluster d"):
        RegistryCache(directory).load("d")


def test_one_damaged_copy_is_repaired_and_two_are_an_error(directory: MemoryDirectory) -> None:
    RegistryCache(directory).save(KEPT)
    file = directory.open(FILE_NAME)
    whole = file.pread(file.size_bytes(), 0)
    file.pwrite([b"XX"], 40)
    assert RegistryCache(directory).load("c") == KEPT
    again = directory.open(FILE_NAME)
    assert again.pread(again.size_bytes(), 0) == whole
    again.pwrite([b"XX"], 40)
    again.pwrite([b"XX"], len(whole) // 2 + 40)
    with pytest.raises(DamagedState) as info:
        RegistryCache(directory).load("c")
    assert "remove it" in info.value.hint


class Counting(MemoryDirectory):
    """A directory that counts file replacements and can be made to fail them."""

    writes = 0
    error: Exception | None = None

    def rename(self, old: str, new: str) -> None:
        self.writes += 1
        if self.error is not None:
            raise self.error
        super().rename(old, new)


def test_unchanged_registry_is_not_rewritten() -> None:
    directory = Counting()
    directory.create()
    cache = RegistryCache(directory)
    cache.save(KEPT)
    cache.save(msgspec.structs.replace(KEPT))
    assert directory.writes == 1
    cache = RegistryCache(directory)
    cache.load("c")
    cache.save(KEPT)
    assert directory.writes == 1


def test_save_can_be_retried_only_after_a_full_disk() -> None:
    directory = Counting()
    directory.create()
    cache = RegistryCache(directory)
    directory.error = DiskFull("full")
    with pytest.raises(DiskFull):
        cache.save(KEPT)
    directory.error = None
    cache.save(KEPT)
    directory.error = LogDirFailed("gone")
    later = msgspec.structs.replace(KEPT, feature_level=2)
    with pytest.raises(LogDirFailed, match="gone"):
        cache.save(later)
    directory.error = None
    with pytest.raises(LogDirFailed, match="gone"):
        cache.save(later)
    assert cache.failure is not None


def test_newer_format_is_rejected(directory: MemoryDirectory) -> None:
    write_state(directory, FILE_NAME, KEPT, format=2)
    with pytest.raises(Exception, match="newer ringlog"):
        RegistryCache(directory).load("c")
