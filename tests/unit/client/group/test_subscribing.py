"""A member changes its subscription, and the coordinator refuses the change."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client.errors import BrokerError, DeadLetterTopicTaken, NoBrokerReachable
from ringlog.client.network.requests import Response
from ringlog.client.protocol.groups import LEAVING, GroupHeartbeatRequest
from ringlog.client.protocol.messages import Message
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.group.group_world import ZERO, joined
from tests.unit.client.group.scripted_coordinator import Coordinator

OTHER = "t.g.dlq"


def refuse_other(coordinator: Coordinator) -> None:
    serve = coordinator.heartbeat

    def heartbeat(body: GroupHeartbeatRequest) -> Message | BrokerError | None:
        return DeadLetterTopicTaken("taken") if OTHER in (body.topics or ()) else serve(body)

    coordinator.heartbeat = heartbeat  # type: ignore[method-assign]  # patch this instance


def test_a_refused_subscribe_raises_and_changes_nothing(world: World) -> None:
    refuse_other(world.coordinator)
    revoked: list[object] = []
    with world.consumer() as consumer:
        consumer.subscribe("t", on_revoke=revoked.append)
        (record,) = consumer.poll(FAR_S, 1)
        with pytest.raises(DeadLetterTopicTaken):
            consumer.subscribe(OTHER)
        assert consumer.ack(record)
        assert [one.offset for one in consumer.poll(FAR_S, 1)] == [1]
    assert revoked == [[ZERO]]
    assert world.leave_request() == (LEAVING, {})


def test_refusal_without_a_waiting_call_is_reported_once_and_not_retried() -> None:
    world, client = joined(3)
    refuse_other(world.coordinator)
    client.handle_events()
    client.join(OTHER)
    assert [type(one.error) for one in client.handle_events()] == [DeadLetterTopicTaken]
    client.core._groups_topic.recheck(world.now_ms)
    world.run(100)
    assert client.handle_events() == []
    assert client.offsets() == [0, 1, 2]


def test_failed_groups_topic_check_refuses_only_the_new_subscription() -> None:
    _, client = joined(3)
    client.core.join([OTHER], {})
    client.core._groups_topic.take_requests()[0][3](
        Response(error=(error := NoBrokerReachable("cut"))), 0
    )
    assert (client.member.failure, client.member.refusal) == (None, error)


def test_subscription_is_not_accepted_before_the_coordinator_responds() -> None:
    world, client = joined(3)
    client.lost = True
    client.member.join([OTHER])
    world.run(100)
    joins = [client.core.is_joined]
    client.lost = False
    world.run(100)
    assert [*joins, client.core.is_joined] == [False, True]


def test_concurrent_subscribe_calls_each_get_their_own_result(world: World) -> None:
    refuse_other(world.coordinator)
    with world.consumer() as consumer, ThreadPoolExecutor(2) as pool:
        consumer.subscribe("t")
        for _ in range(5):
            calls = [pool.submit(consumer.subscribe, OTHER) for _ in range(2)]
            assert [type(call.exception()) for call in calls] == [DeadLetterTopicTaken] * 2
