"""The registry's znodes are under `/ringlog`, below an optional chroot.

Consumers have no znodes. Groups are stored in an internal topic, so a rebalance puts no load on
ZooKeeper.
"""

from collections.abc import Iterator

import pytest

from tests.fixtures.registries import Registries, controller_of, topic
from tests.fixtures.zookeeper import ZooKeeperChroot

pytestmark = pytest.mark.cluster


@pytest.fixture
def world(zookeeper: ZooKeeperChroot) -> Iterator[Registries]:
    with Registries(zookeeper.hosts) as made:
        yield made


def test_registry_znode_layout(world: Registries) -> None:
    world.fetch()
    controller_of(world.open(1)).create_topic(topic("orders"))
    with world.client() as client:
        assert client.get_children("/") == ["ringlog"]
        assert set(client.get_children("/ringlog")) == {
            *("brokers", "cluster_id", "controller", "controller_epoch", "deleted"),
            *("balance", "feature_level", "plans", "topics"),
        }
        assert client.get_children("/ringlog/brokers") == ["ids"]
        assert client.get_children("/ringlog/brokers/ids") == ["1"]
        assert client.get_children("/ringlog/topics") == ["orders"]


def test_two_clusters_can_share_one_zookeeper(world: Registries) -> None:
    for name in ("a", "b"):
        settings = world.settings(f"{world.hosts}/{name}")
        assert world.fetch(settings, propose=f"cluster-{name}") == f"cluster-{name}"
        world.open(len(name), settings=settings, cluster_id=f"cluster-{name}")
        world.directories.clear()
    with world.client() as client:
        assert set(client.get_children("/")) == {"a", "b"}
