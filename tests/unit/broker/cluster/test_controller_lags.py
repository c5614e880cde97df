"""The controller with lost responses, lagging brokers and concurrent requests."""

import pytest

from ringlog.client.errors import BrokerError, InvalidPartitions, RequestTimedOut
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import PrepareGroupRequest
from tests.unit.broker.cluster.test_controller import (
    create,
    delete,
    metadata,
    send_create,
    send_delete,
    state_of,
)
from tests.unit.broker.cluster_bench import ClusterBench


def test_controller_has_applied_the_settings_when_alter_returns() -> None:
    cluster = ClusterBench(1)
    create(cluster, partitions=1)
    body = m.AlterTopicRequest("t", {"retention.ms": "5000"}, 60_000)
    reply = cluster.controller.send(m.ApiKey.ALTER_TOPIC, body)
    while not reply.done:
        assert cluster.step()
    hosted = cluster.controller.core.partitions.topics["t"]
    assert hosted.settings.values["retention.ms"] == "5000"


def test_alter_waits_for_a_lagging_broker() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    cluster.registries[3].is_lazy = True
    body = m.AlterTopicRequest("t", {"retention.ms": "5000"}, 60_000)
    reply = cluster.controller.send(m.ApiKey.ALTER_TOPIC, body)
    cluster.settle()
    assert reply.body is None
    cluster.registries[3].catch_up()
    cluster.settle()
    reply.result(m.Done)


@pytest.mark.parametrize("lost", [0, 1])
def test_create_succeeds_when_registry_responses_are_lost(lost: int) -> None:
    cluster = ClusterBench(2)
    cluster.registries[1].faults = ["none"] * lost + ["unknown"]
    reply = send_create(cluster.controller)
    cluster.settle()
    if lost == 0:  # the first write's response was lost, so the client must retry
        with pytest.raises(RequestTimedOut):
            reply.result(m.CreateTopicResponse)
        reply = send_create(cluster.controller)
        cluster.settle()
    assert reply.result(m.CreateTopicResponse).topic_uuid == cluster.topic().topic_uuid
    assert state_of(cluster) == "online"


def test_delete_succeeds_when_the_last_registry_response_is_lost() -> None:
    cluster = ClusterBench(2)
    create(cluster)
    cluster.registries[1].faults = ["none", "unknown"]
    delete(cluster)
    assert cluster.shared.state.topics == {}


def test_step_is_retried_when_the_registry_was_unavailable() -> None:
    cluster = ClusterBench(2)
    cluster.registries[1].faults = ["none", "away"]
    reply = send_create(cluster.controller)
    cluster.settle()
    assert state_of(cluster) == "creating"
    cluster.advance(1100)
    reply.result(m.CreateTopicResponse)


def test_topic_whose_creation_timed_out_is_reported_as_creating_and_can_be_deleted() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    creation = send_create(cluster.controller)
    cluster.settle()
    found = metadata(cluster.controller)
    assert found.topic_uuid == cluster.topic().topic_uuid
    assert found.error is not None
    assert found.error.cause == "topic 't' is still being created"
    assert "topic delete t" in found.error.hint
    deletion = send_delete(cluster.controller)
    cluster.settle()
    assert state_of(cluster) == "deleting"
    found = metadata(cluster.controller)
    assert found.error is not None
    # A broker that applies this later may find another topic with the same name.
    assert "topic delete" not in found.error.hint
    cluster.brokers[3].hold_calls = False
    cluster.settle()
    deletion.result(m.Done)
    assert cluster.shared.state.topics == {}
    with pytest.raises(BrokerError):
        creation.result(m.CreateTopicResponse)


def test_controller_waits_for_a_broker_that_lost_only_its_session() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    cluster.expire(3)
    cluster.advance(1000)
    cluster.brokers[3].hold_calls = True
    reply = send_delete(cluster.controller)
    cluster.settle()
    assert not reply.done
    cluster.brokers[3].hold_calls = False
    cluster.settle()
    reply.result(m.Done)
    assert cluster.shared.state.deleted == {}


def test_concurrent_add_partitions_requests_do_not_add_up() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=2)
    replies = [
        cluster.controller.send(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", total, 60_000))
        for total in [5, 5, 7, 5, 7, 7]
    ]
    cluster.settle()
    ends = {5 if reply.error is None else type(reply.error) for reply in replies}
    assert ends == {5, InvalidPartitions}
    assert len(cluster.topic().partitions) == 5  # the first request wins


def test_repeated_add_partitions_joins_the_one_in_progress() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=2)
    cluster.brokers[3].hold_flushes = True
    body = m.AddPartitionsRequest("t", 8, 60_000)
    first = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, body)
    cluster.settle()
    assert len(cluster.topic().partitions) == 8
    again = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, body)
    more = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", 9, 60_000))
    cluster.settle()
    cluster.brokers[3].hold_flushes = False
    cluster.settle()
    for reply in (first, again, more):
        reply.result(m.Done)
    assert len(cluster.topic().partitions) == 9


@pytest.mark.parametrize("name", ["t", "__groups"])
def test_metadata_for_use_is_retriable_while_the_topic_is_being_created(name: str) -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    if name == "t":
        send_create(cluster.controller)
    else:
        cluster.controller.send(m.ApiKey.PREPARE_GROUP, PrepareGroupRequest("g", [], "", 60_000))
    cluster.settle()
    body = m.MetadataRequest(["other", name], for_use=True)
    error = cluster.controller.send(m.ApiKey.METADATA, body).error
    assert error is not None
    assert error.retriable
    assert ("topic delete" in error.hint) == (name == "t"), "internal topics cannot be deleted"
    cluster.brokers[3].hold_calls = False
    cluster.settle()
    found = cluster.controller.request(m.ApiKey.METADATA, body, m.MetadataResponse).topics
    assert [one.error is None for one in found] == [False, True]
