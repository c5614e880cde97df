"""The feature level in ZooKeeper is raised only after every broker supports it."""

import msgspec
import pytest

from ringlog.registry.errors import FeatureRefused, RegistryRefused
from ringlog.registry.features import REGISTERED_VERSION, Feature
from ringlog.registry.zookeeper.local_cache import RegistryCache
from tests.fixtures.registries import CLUSTER, Registries, controller_of, create, topic
from tests.fixtures.waiting import until


def test_level_is_raised_only_after_the_last_replica_holder_is_upgraded(zookeeper):
    compacted = msgspec.structs.replace(topic("state", 2), config={"cleanup.policy": "compact"})
    with Registries(zookeeper.hosts) as world:
        world.fetch()
        new = controller_of(world.open(1, software_version=REGISTERED_VERSION))
        old = world.open(2, software_version="0.1.0")
        with pytest.raises(FeatureRefused, match=r"cleanup\.policy=compact .* 0\.1\.0: 2"):
            new.create_topic(compacted)

        create(topic("orders", replicas=(1, 2)), new, old)
        until(lambda: len(new.membership().brokers) == 2)
        old.close()
        until(lambda: len(new.membership().brokers) == 1)
        with pytest.raises(FeatureRefused, match=r"cannot test .* 0\.1\.0: 2"):
            new.require_feature_level(Feature(2, "test"))
        assert new.membership().feature_level == 1
        assert "state" not in new.view().topics

        upgraded = world.open(2, software_version="0.2.0.dev0")
        upgraded.require_feature_level(Feature(2, "test"))
        assert upgraded.membership().feature_level == 2
        until(lambda: new.membership().feature_level == 2)
        create(compacted, new, upgraded)
        with pytest.raises(FeatureRefused, match=r"cannot test .* 0\.2\.0\.dev0: 2$"):
            new.require_feature_level(Feature(3, "test"))
        assert new.membership().feature_level == 2

        upgraded.close()
        world.open(2, software_version=REGISTERED_VERSION).require_feature_level(Feature(3, "test"))
        until(lambda: new.membership().feature_level == 3)


def test_level_that_an_offline_repair_has_raised_is_published_at_start(zookeeper):
    with Registries(zookeeper.hosts) as world:
        world.fetch()
        world.open(1).close()
        cache = RegistryCache(world.directories[1])
        cache.save(msgspec.structs.replace(cache.load(CLUSTER), feature_level=2))
        old = world.open(2, software_version="0.1.0")
        with pytest.raises(RegistryRefused, match=r"0\.1\.0: 2"):
            world.open(1)
        old.close()
        upgraded = world.open(2)
        world.open(1)
        until(lambda: upgraded.membership().feature_level == 2)
