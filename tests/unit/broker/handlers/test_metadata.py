"""Metadata and DescribeTopic on any broker, including automatic topic creation."""

import pytest

from ringlog.broker.handlers.metadata import AUTO_CREATE_MS
from ringlog.client.errors import ErrorCode, UnknownTopic
from ringlog.client.protocol import messages as m
from tests.unit.broker.cluster.test_controller import create, send_create
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, FakeReply, batch


def ask(bench: Bench, *names: str) -> FakeReply:
    return bench.send(m.ApiKey.METADATA, m.MetadataRequest(list(names)))


def test_every_broker_lists_all_topics_and_brokers() -> None:
    cluster = ClusterBench(3)
    create(cluster, "a", 2)
    create(cluster, "b", 2)
    for bench in cluster.brokers.values():
        answer = bench.request(m.ApiKey.METADATA, m.MetadataRequest(None), m.MetadataResponse)
        assert {topic.name for topic in answer.topics} == {"a", "b"}
        assert [broker.broker_id for broker in answer.brokers] == [1, 2, 3]
        assert answer.controller_id == 1


def test_only_the_leader_reports_offsets_and_sizes() -> None:
    cluster = ClusterBench(2)
    create(cluster, partitions=4)
    for number in range(4):
        owner = cluster.owner(partition=number)
        cluster.brokers[owner].produce(batch(b"a", b"b"), partition=number)
    for broker_id, bench in cluster.brokers.items():
        described = bench.describe()
        assert described.state == "online"
        for row in described.partitions:
            assert row.leader == cluster.owner(partition=row.partition)
            assert row.error is None
            assert row.conditions == ("leading",)
            is_own = row.leader == broker_id
            assert (row.log_end, row.log_start) == ((2, 0) if is_own else (-1, -1))


def test_topic_being_created_is_described_without_partitions() -> None:
    cluster = ClusterBench(2)
    cluster.brokers[2].hold_flushes = True
    body = m.CreateTopicRequest("t", 4, 1, {}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    described = cluster.controller.describe()
    assert (described.state, described.partitions) == ("creating", [])


def test_describing_an_unknown_topic_fails_on_every_broker() -> None:
    cluster = ClusterBench(2)
    for bench in cluster.brokers.values():
        with pytest.raises(UnknownTopic):
            bench.describe("nope")


def test_ignored_auto_create_request_times_out() -> None:
    cluster = ClusterBench(2, auto_create_topics=True)
    bench = cluster.brokers[2]
    cluster.cut_link(1, 2)
    cluster.settle()
    reply = ask(bench, "wished")
    cluster.settle()
    assert not reply.done
    cluster.advance(AUTO_CREATE_MS + 100)
    (topic,) = reply.result(m.MetadataResponse).topics
    assert topic.error is not None
    assert topic.error.code == ErrorCode.UNKNOWN_TOPIC


def test_rejected_auto_create_responds_at_once_with_the_reason() -> None:
    cluster = ClusterBench(2, auto_create_topics=True)
    reply = ask(cluster.controller, "no such name!")
    cluster.settle()
    (topic,) = reply.result(m.MetadataResponse).topics
    assert topic.error is not None
    assert topic.error.code == ErrorCode.INVALID_TOPIC_NAME


def test_response_waits_for_all_of_its_auto_created_topics() -> None:
    cluster = ClusterBench(2, auto_create_topics=True)
    create(cluster, "there", 1)
    reply = ask(cluster.brokers[2], "x", "there", "y")
    cluster.settle()
    answer = reply.result(m.MetadataResponse)
    assert [topic.name for topic in answer.topics] == ["x", "there", "y"]
    assert all(topic.error is None for topic in answer.topics)


def test_topic_is_not_reported_unknown_while_the_registry_is_down() -> None:
    cluster = ClusterBench(2)
    registry = cluster.registries[2]
    registry.is_disconnected = True
    registry.catch_up()
    send_create(cluster.controller)
    cluster.settle()
    bench = cluster.brokers[2]
    (topic,) = bench.request(m.ApiKey.METADATA, m.MetadataRequest(["t"]), m.MetadataResponse).topics
    assert topic.error is not None
    assert topic.error.code == ErrorCode.REGISTRY_UNAVAILABLE
