"""The feature level in ZooKeeper is raised only after every broker supports it."""

import msgspec
import pytest

from ringlog.registry.errors import FeatureRefused, RegistryRefused
from ringlog.registry.features import FEATURE_LEVEL, OLDEST_PEER_LEVEL, REGISTERED_VERSION
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.local_cache import RegistryCache
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.fixtures.clusters import LONG_SESSION, cluster_of
from tests.fixtures.registries import CLUSTER, Registries, controller_of, create, topic
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import zookeeper_client

LAST_RELEASE = "0.14.0+level14"


@pytest.fixture
def world(zookeeper):
    with Registries(zookeeper.hosts) as registries:
        registries.fetch()
        yield registries


@pytest.fixture
def client(zookeeper):
    with zookeeper_client(zookeeper.hosts) as connected:
        yield connected


def store_level(client, level):
    client.set(znodes.FEATURE_LEVEL, znodes.encode_feature_level(level))


def stored_level(client):
    return znodes.decode_feature_level(client.get(znodes.FEATURE_LEVEL)[0])


def test_a_new_cluster_has_the_highest_level(world):
    assert world.open(1).membership().feature_level == FEATURE_LEVEL


def test_the_first_start_waits_for_older_brokers_to_stop(world, client):
    older = world.open(2, software_version="0.13.0+level13")
    store_level(client, 1)
    with pytest.raises(RegistryRefused, match=r"cannot start .* 0\.13\.0: 2") as refused:
        world.open(1)
    assert "killed counts until its ZooKeeper session expires" in refused.value.hint
    assert stored_level(client) == 1
    older.close()
    world.open(1)
    assert stored_level(client) == OLDEST_PEER_LEVEL


@pytest.mark.parametrize("level", [1, OLDEST_PEER_LEVEL])
def test_a_full_disk_does_not_prevent_the_first_start(world, client, level):
    disk = SimulatedDisk()
    world.directories[1] = disk.directory()
    disk.directory().create()
    store_level(client, OLDEST_PEER_LEVEL)
    world.open(1, software_version=LAST_RELEASE).close()
    cache = RegistryCache(disk.directory())
    cache.save(msgspec.structs.replace(cache.load(CLUSTER), feature_level=level))
    store_level(client, level)

    disk.capacity_bytes = 0
    upgraded = world.open(1, software_version=REGISTERED_VERSION)
    assert upgraded.membership().connected
    assert stored_level(client) == OLDEST_PEER_LEVEL

    disk.capacity_bytes = 1 << 20
    until(lambda: cache.load(CLUSTER).brokers[0].software_version == REGISTERED_VERSION)


def test_the_highest_level_waits_for_the_last_replica_holder(world, client):
    store_level(client, OLDEST_PEER_LEVEL)
    new = controller_of(world.open(1, software_version=REGISTERED_VERSION))
    old = world.open(2, software_version=LAST_RELEASE)
    with pytest.raises(FeatureRefused, match=r"cannot test .* 0\.14\.0: 2"):
        new.require_feature_level("test")

    create(topic("orders", replicas=(1, 2)), new, old)
    until(lambda: len(new.membership().brokers) == 2)
    old.close()
    until(lambda: len(new.membership().brokers) == 1)
    with pytest.raises(FeatureRefused, match=r"cannot test .* 0\.14\.0: 2"):
        new.require_feature_level("test")
    assert stored_level(client) == OLDEST_PEER_LEVEL

    upgraded = world.open(2, software_version=REGISTERED_VERSION)
    assert stored_level(client) == OLDEST_PEER_LEVEL
    upgraded.require_feature_level("test")
    assert upgraded.membership().feature_level == FEATURE_LEVEL
    until(lambda: new.membership().feature_level == FEATURE_LEVEL)


def test_a_level_that_zookeeper_has_lost_is_published_at_start(world, client):
    store_level(client, OLDEST_PEER_LEVEL)
    world.open(1).close()
    cache = RegistryCache(world.directories[1])
    cache.save(msgspec.structs.replace(cache.load(CLUSTER), feature_level=FEATURE_LEVEL))
    old = world.open(2, software_version=LAST_RELEASE)
    with pytest.raises(RegistryRefused, match=r"0\.14\.0: 2"):
        world.open(1)
    old.close()
    upgraded = world.open(2, software_version=REGISTERED_VERSION)
    world.open(1)
    until(lambda: upgraded.membership().feature_level == FEATURE_LEVEL)


def test_a_topic_that_may_grow_does_not_end_a_rollback(world, client, zookeeper, tmp_path):
    store_level(client, OLDEST_PEER_LEVEL)
    with (
        cluster_of(tmp_path, zookeeper.hosts, 1, LONG_SESSION) as cluster,
        cluster.admin() as admin,
    ):
        admin.create_topic("grows")
    stored = client.get(znodes.topic_path("grows"))[0]
    assert znodes.decode_topic("grows", stored).factor_choice == "automatic"
    assert stored_level(client) == OLDEST_PEER_LEVEL
