"""B32: `register_broker(broker_id, endpoint)` makes an ephemeral znode.

Ours: it also says who made it, so that a broker knows its own node from one it left behind.
"""

import json
from collections.abc import Iterator

import pytest

from ringlog.registry.zookeeper.znodes import FORMAT
from tests.cluster.registry_world import SHORT_SESSION_MS, World, crash, until
from tests.zookeeper_process import ZooKeeperRoom

pytestmark = pytest.mark.cluster


@pytest.fixture
def world(zookeeper: ZooKeeperRoom) -> Iterator[World]:
    made = World(zookeeper.hosts)
    made.fetch()
    yield made
    made.close()


def test_b32_a_registered_broker_is_an_ephemeral_node(world: World) -> None:
    world.open(7)
    with world.client() as client:
        data, stat = client.get("/ringlog/brokers/ids/7")
    assert stat.ephemeralOwner
    node = json.loads(data)
    assert node["endpoint"] == "127.0.0.1:5007"
    assert node["format"] == FORMAT
    assert node["boot_id"]
    assert node["directory_id"] == "directory-7"


def test_b32_it_vanishes_when_the_broker_leaves_or_dies(world: World) -> None:
    left, _, died = (
        world.open(1),
        world.open(2),
        world.open(3, settings=world.settings(session_timeout_ms=SHORT_SESSION_MS)),
    )
    with world.client() as client:
        left.close()
        assert "1" not in client.get_children("/ringlog/brokers/ids")
        crash(died)
        until(lambda: client.get_children("/ringlog/brokers/ids") == ["2"])
