"""A full disk fails a save, unless the broker is passive. Then the state is written later."""

from contextlib import closing

import pytest

from ringlog.registry.zookeeper.cache_writer import CacheWriter
from ringlog.registry.zookeeper.local_cache import CachedRegistry, RegistryCache
from ringlog.storage.errors import DiskFull
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.fixtures.waiting import until


def test_a_passive_writer_saves_the_state_once_there_is_space():
    disk = SimulatedDisk(capacity_bytes=0)
    disk.directory().create()
    old = CachedRegistry("c")
    new = CachedRegistry("c", feature_level=6)
    attempts = []
    writer = CacheWriter(RegistryCache(disk.directory()), old, lambda: attempts.append(None))
    writer.start()
    with closing(writer):
        with pytest.raises(DiskFull):
            writer.save(new)
        writer.set_passive(is_passive=True)
        writer.save(new)
        until(lambda: len(attempts) >= 2)
        assert writer.stored == old
        disk.capacity_bytes = 1 << 20
        until(lambda: writer.stored == new)
    assert RegistryCache(disk.directory()).load("c") == new
