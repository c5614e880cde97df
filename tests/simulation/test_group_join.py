"""A joining member does not pause consumption, even on the partitions that move to it.

`tests/cluster/test_group_rebalance.py` measures the same on real brokers, where the machine's speed
also affects the result.
"""

import itertools

from ringlog.client.network.requests import AtLeader, Request
from ringlog.client.protocol.messages import ACKS_ALL, ProducePartition, ProduceRequest
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.world import logging_disabled
from tests.simulation.fault_free_group import TOPIC, FaultFreeWorld

PARTITIONS = 12
MEMBERS = 6
PACE_US = 10_000
WINDOW_US = 500_000
"""The length of the measurement windows before and after the join."""


def load(client: ClientProcess, pace_us: int = PACE_US) -> None:
    """Produce one record to each partition every `pace_us`."""
    for number in range(PARTITIONS):
        body = ProduceRequest(ACKS_ALL, 30_000, [ProducePartition(TOPIC, b"", number)])
        batch = encode_batch([b"x"])
        client.submit(
            Request(
                AtLeader(TOPIC, number), body, [batch], timeout_ms=30_000, on_done=lambda *_: None
            )
        )
    client.later(pace_us, Kind.CALL, lambda _: load(client, pace_us))


def longest_gap_ms(world: FaultFreeWorld, begin_us: int, end_us: int) -> float:
    """Return the longest gap between a partition's processed records that ends in the window."""
    gaps_us = []
    for number in range(PARTITIONS):
        times = [at_us for partition, at_us in world.processed if partition == number]
        gaps_us += [
            later - earlier
            for earlier, later in itertools.pairwise(times)
            if begin_us <= later < end_us
        ]
    return max(gaps_us) / 1000


def test_joining_member_does_not_pause_consumption() -> None:
    world = FaultFreeWorld(PARTITIONS)
    with logging_disabled():
        world._begin()
        for number in range(MEMBERS):
            world.start_member(number)
        world.until(lambda: world.have_joined(MEMBERS) and world.is_balanced())
        producer = world.client("p")
        producer.call(lambda: load(producer))
        loaded_us = world.events.now_us
        world.until(lambda: world.events.now_us >= loaded_us + 2 * WINDOW_US)
        joined_us = world.events.now_us
        world.start_member(MEMBERS)
        world.until(lambda: world.events.now_us >= joined_us + WINDOW_US)
    assert world.have_joined(MEMBERS + 1)
    assert world.is_balanced()
    before_ms = longest_gap_ms(world, joined_us - WINDOW_US, joined_us)
    after_ms = longest_gap_ms(world, joined_us, joined_us + WINDOW_US)
    assert after_ms <= 1.5 * before_ms
