"""`membership().brokers` lists the live brokers without a request to ZooKeeper."""

from collections.abc import Iterator

import pytest

from tests.fixtures.registries import QUICK_RENEWAL_SESSION_MS, Registries
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperProcess

pytestmark = pytest.mark.cluster


@pytest.fixture
def world(own_zookeeper: ZooKeeperProcess) -> Iterator[Registries]:
    with Registries(own_zookeeper.address, QUICK_RENEWAL_SESSION_MS) as made:
        made.fetch()
        yield made


def test_brokers_are_listed_with_their_endpoints(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one, _, _ = world.open(1), world.open(2), world.open(3)
    until(lambda: len(one.membership().brokers) == 3)
    listed = one.membership().brokers
    assert [broker.broker_id for broker in listed] == [1, 2, 3]
    assert [broker.endpoint for broker in listed] == [
        *("127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003")
    ]
    own_zookeeper.kill()
    until(lambda: not one.membership().connected)
    assert one.membership().brokers == listed  # the last known list
