"""Followers can commit records that the leader has not yet written to its own disk."""

import pytest
from msgspec.structs import replace

from ringlog.broker.runtime.coroutines import Task
from ringlog.client.network.partition_read import batches_in, partition_read
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.cluster.checks.liveness import is_quiescent, replicas_of
from ringlog.tools.simulator.cluster.options import Topic, draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld, logging_disabled, lowered_limits
from ringlog.tools.simulator.transactions.worker import send

LEADER = AtLeader("t", 0)


@pytest.fixture
def ask():
    """Return a function that makes a request while offset 9, with timestamp 9, is not written."""
    topics = (Topic("t", 1, 3, {"segment.bytes": "200", "retention.ms": "-1"}),)
    options = replace(
        draw_options(0), brokers=3, clock_rates=(1_000,) * 3, topics=topics, group=None, sync_us=300
    )
    world = ClusterWorld(0, options=options)
    client = world.client("c")

    def call(*request):
        responses = []

        async def wait():
            responses.append(await send(client, *request))

        Task(wait()).resume()
        while not responses:
            world.events.step()
        return responses[0]

    with lowered_limits(), logging_disabled():
        world._boot()
        world._until(lambda: is_quiescent(world), 10_000_000, str)
        (leader,) = (one for one in replicas_of(world, world.partitions[0]) if one.is_ready)
        (disk,) = (
            one.speed for one in world.brokers.values() if one.directory_id == leader.group.me
        )
        disk.hang(world.events.now_us)
        produce = m.ProduceRequest(m.ACKS_ALL, 5_000, [m.ProducePartition("t", b"", 0)])
        for number in range(10):
            call(LEADER, produce, [encode_batch([b"record %d" % number], timestamps=number)])
        assert leader.log.written.offset < 9 < leader.high_watermark
        world.events.after_ms(100, disk.repair)
        yield call


def test_a_fetch_waits_for_the_write(ask):
    response = ask(*partition_read(m.FetchPartition("t", b"", 0, 9, 1_000), wait_ms=2_000))
    assert b"record 9" in bytes(batches_in(response, 9))


def test_a_search_by_time_does_not_miss_the_record(ask):
    response = ask(LEADER, m.ListOffsetsRequest([m.ListOffsetsPartition("t", b"", 0, 9)]))
    assert response.body.results[0].offset == 9
