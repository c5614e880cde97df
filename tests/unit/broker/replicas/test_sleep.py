"""Idle Raft groups sleep, and wake for work and for failures."""

import sys

import pytest

from ringlog.client.protocol import messages as m
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.replication.state import RaftSettings
from tests.unit.broker.replicated import Replicated

SETTINGS = RaftSettings()


def asleep(cluster):
    return [number for number in cluster.brokers if cluster.partition_on(number).group.is_asleep]


def sleeping_cluster():
    cluster = Replicated()
    cluster.produce(b"1")
    cluster.until(lambda: asleep(cluster) == [1, 2, 3], 2_000)
    return cluster


def idle_calls(cluster):
    cluster.advance(10_000)
    calls = 0

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        cluster.advance(10_000)
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.own_process
def test_idle_partitions_cost_no_calls():
    cluster = sleeping_cluster()
    narrow = idle_calls(cluster)
    row = Assignment((1, 2, 3), directories=tuple(map(cluster.directory_id, (1, 2, 3))))
    topic = TopicInfo("wide", b"w" * 16, TopicState.CREATING, {}, (row,) * 20, 1)
    cluster.registries[cluster.shared.controller_id].create_topic(topic)
    cluster.settle()
    assert idle_calls(cluster) < narrow * 1.05
    assert cluster.bench(1).core.partitions.find("wide", b"", 19).group.is_asleep


def test_group_wakes_for_records_and_reads_and_keeps_its_leader():
    cluster = sleeping_cluster()
    epoch = cluster.partition_on(1).leader_epoch
    cluster.advance(20_000)
    assert cluster.partition_on(1).group.is_dispensable
    assert cluster.produce(b"2") == [1]
    assert asleep(cluster) == []
    cluster.until(lambda: asleep(cluster) == [1, 2, 3], 2_000)
    assert [cluster.partition_on(number).high_watermark for number in (1, 2, 3)] == [2, 2, 2]
    cluster.advance(20_000)
    body = m.ListOffsetsRequest([m.ListOffsetsPartition("t", b"", 0, m.LATEST)])
    reply = cluster.bench(1).send(m.ApiKey.LIST_OFFSETS, body)
    cluster.settle()
    assert reply.result(m.ListOffsetsResponse).results[0].offset == 2
    assert (cluster.leaders(), cluster.partition_on(1).leader_epoch) == ([1], epoch)


def test_hung_leader_is_replaced_within_an_election_timeout_and_notices_its_stall():
    cluster = sleeping_cluster()
    hung = cluster.brokers.pop(1)  # its links stay up
    cluster.advance(SETTINGS.election_max_ms)
    assert cluster.leaders() in ([2], [3])
    hung.clock_ms += SETTINGS.election_max_ms
    for _ in range(2):
        hung.timers.run_due(hung.clock_ms)
    assert not hung.core.partitions.topics["t"].slots[0].partition.is_ready


def test_group_stays_awake_if_a_broker_sends_no_heartbeats():
    cluster = sleeping_cluster()
    epoch = cluster.partition_on(1).leader_epoch
    cluster.bench(3).core.raft_links.heartbeats.stop()
    cluster.advance(5_000)
    assert (asleep(cluster), cluster.partition_on(1).leader_epoch) == ([], epoch)
