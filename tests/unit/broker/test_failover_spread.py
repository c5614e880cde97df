"""The leaderships of a broker that dies or stops are spread over the others, at no cost in time."""

from collections import Counter

import pytest
from msgspec.structs import replace

from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.replication.succession import rotated, spread_of
from tests.unit.broker.cluster_bench import ClusterBench

PARTITIONS = 12
SHARED = {2: 5, 3: 7}


def cluster_led_by_one():
    cluster = ClusterBench(3, leader_balance_interval_ms=600_000)
    row = Assignment((1, 2, 3), directories=tuple(map(cluster.directory_id, (1, 2, 3))))
    topic = TopicInfo("t", bytes(range(16)), TopicState.CREATING, {}, (row,) * PARTITIONS, 1)
    cluster.registries[cluster.shared.controller_id].create_topic(topic)
    cluster.settle()
    cluster.advance(1000)
    assert leaderships(cluster) == {1: PARTITIONS}
    return cluster


def leaderships(cluster):
    return Counter(
        number
        for number, bench in cluster.brokers.items()
        for slot in bench.core.partitions.topics["t"].slots.values()
        if slot.partition is not None and slot.partition.is_leader
    )


def register_as_0_4_0(cluster, number):
    cluster.shared.brokers[number] = replace(
        cluster.shared.brokers[number], software_version="0.4.0+level4"
    )
    for registry in cluster.registries.values():
        registry.catch_up()
    cluster.settle()


def after_killing_one(cluster):
    """Return the leaderships long before the second candidates would campaign."""
    cluster.kill(1)
    cluster.advance(20)
    return leaderships(cluster)


def test_survivors_share_the_leaderships_of_a_dead_broker():
    assert after_killing_one(cluster_led_by_one()) == SHARED


def test_a_broker_that_stops_shares_out_its_leaderships():
    cluster = cluster_led_by_one()
    cluster.brokers[1].core.stop(lambda: None)
    cluster.advance(100)
    assert leaderships(cluster) == SHARED


def test_the_release_of_the_dead_broker_does_not_matter():
    cluster = cluster_led_by_one()
    register_as_0_4_0(cluster, 1)
    assert after_killing_one(cluster) == SHARED


@pytest.mark.parametrize("survivors", ["ab", "abcd"])
@pytest.mark.parametrize("brokers", range(2, 8))
def test_any_regular_share_of_a_topic_is_spread(survivors, brokers):
    led = range(0, 40 * brokers, brokers)
    firsts = Counter(rotated(survivors, spread_of(bytes(16), number))[0] for number in led)
    assert all(abs(firsts[one] - 40 / len(survivors)) <= 3 for one in survivors)
