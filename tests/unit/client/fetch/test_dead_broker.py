"""Waiting for a dead broker takes as many wake-ups and requests for many partitions as for few."""

import pytest

from ringlog.client.errors import NoBrokerReachable
from tests.unit.client.fetch_world import FetchWorld


@pytest.mark.parametrize("partitions", [5, 500])
def test_the_partitions_of_a_dead_broker_are_retried_together(partitions):
    world = FetchWorld(partitions)
    world.assign(*range(partitions))
    world.exchange(1)
    times = []
    while len(times) < 40:
        for request in world.fetcher.build_requests(world.now_ms, world.metadata):
            world.refuse(request, NoBrokerReachable("refused"))
        world.now_ms = world.fetcher.next_deadline_ms(world.now_ms)
        times.append(world.now_ms)
    assert times[-1] - times[-21] >= 9 * 500  # the two brokers have a timer each
    assert times[-1] - times[-2] <= 1_000
    requests = world.fetcher.build_requests(world.now_ms + 1_000, world.metadata)
    assert sum(len(one.states) for one in requests) == partitions
