"""Requests are relayed around a broken link, but not around one that is still connecting."""

import pytest

from ringlog.broker.peers.gossip import CONNECT_MS
from tests.unit.broker.cluster.test_controller import create
from tests.unit.broker.cluster_bench import ClusterBench


@pytest.fixture
def cluster():
    """Broker 3 is restarting. Its link to broker 2 will come up, but not that to broker 1."""
    cluster = ClusterBench(3)
    create(cluster, partitions=3)
    cluster.kill(3)
    cluster.settle()
    cluster.cut.add(frozenset((1, 3)))
    cluster.start(3)
    return cluster


def record_paths(cluster, broker_id):
    paths = []
    cluster.brokers[broker_id].context.internal_client.set_paths = paths.append
    return paths


@pytest.mark.parametrize("here", [1, 3])
def test_link_that_comes_up_last_is_never_cut_off(cluster, here):
    paths = record_paths(cluster, here)
    cluster.advance(CONNECT_MS - 100)
    assert paths[-1].relays == (2,)
    cluster.restore_link(1, 3)
    cluster.advance(CONNECT_MS)
    assert len(paths[-1].relays) == 2
    assert not any(one.cut_off for one in paths)


@pytest.mark.parametrize(("here", "there"), [(1, 3), (3, 1)])
def test_link_that_never_comes_up_is_cut_off(cluster, here, there):
    paths = record_paths(cluster, here)
    cluster.advance(CONNECT_MS + 200)
    assert paths[-1].cut_off == {there}


def test_new_link_that_was_up_is_cut_off_at_once(cluster):
    paths = record_paths(cluster, 3)
    cluster.restore_link(1, 3)
    cluster.advance(1000)
    cluster.cut_link(1, 3)
    cluster.settle()
    assert paths[-1].cut_off == {1}
