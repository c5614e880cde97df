"""B31: `ServiceRegistry(hosts)` with the paths brokers, topics and consumers below one root.

Ours: `/ringlog` below a chroot of the user's choice. Consumers are no znodes: groups live in an
internal topic, so that a rebalance costs ZooKeeper nothing.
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


def test_b31_paths_of_the_registry(world: Registries) -> None:
    world.fetch()
    controller_of(world.open(1)).create_topic(topic("orders"))
    with world.client() as client:
        assert client.get_children("/") == ["ringlog"]
        assert set(client.get_children("/ringlog")) == {
            *("brokers", "cluster_id", "controller", "controller_epoch", "deleted"),
            *("feature_level", "plans", "topics"),
        }
        assert client.get_children("/ringlog/brokers") == ["ids"]
        assert client.get_children("/ringlog/brokers/ids") == ["1"]
        assert client.get_children("/ringlog/topics") == ["orders"]


def test_b31_two_clusters_share_one_zookeeper(world: Registries) -> None:
    for name in ("a", "b"):
        settings = world.settings(f"{world.hosts}/{name}")
        assert world.fetch(settings, propose=f"cluster-{name}") == f"cluster-{name}"
        world.open(len(name), settings=settings, cluster_id=f"cluster-{name}")
        world.directories.clear()
    with world.client() as client:
        assert set(client.get_children("/")) == {"a", "b"}
